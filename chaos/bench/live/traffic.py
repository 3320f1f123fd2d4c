"""Sends live traffic to a task system, and counts its effects from outside.

It works with any task system: examples/compare/compare.py uses this class to measure other systems. The system's
handlers must append a record in the format START to one file. Processor time and written bytes are measured for the
whole machine. So they include the programs, the kernel and every server, and are useful only on a quiet machine.
"""

from __future__ import annotations

import itertools
import json
import os
import select
import signal
import subprocess
import tempfile
import time
from array import array
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import IO

from attrs import define

from oncekeeper.chaos.bench.counting import Inexact
from oncekeeper.chaos.bench.effect_files import START
from oncekeeper.chaos.bench.live.cases import LiveCase
from oncekeeper.chaos.bench.measure import percentile
from oncekeeper.chaos.bench.processes import MB, cpu_s, machine_cpu_s, machine_written, memory
from oncekeeper.chaos.harness.process_trees import family
from oncekeeper.cli.output import CliError

PRODUCER = Path(__file__).with_name("producer.py")
SENDER_TASKS_MAX = 10**9
POLL_S = 0.01
STALL_S_MAX = 30.0
"""If no task has taken effect for this long, the tasks that have no effect yet count as lost."""
ANSWER_S_MAX = 120.0

# Processes are calm when they use less than this share of a core for CALM_S. We wait no longer than CALM_S_MAX.
CALM_S = 0.2
CALM_SHARE = 0.15
CALM_S_MAX = 5.0

Figures = dict[str, float]


@define(eq=False, slots=False)
class LiveTraffic:
    """``python`` runs the programs, which submit through ``module`` (see producer.py). ``roots`` returns the pids
    of the system's servers, without those of their children. ``roots`` raises an error if a server has ended, so we
    keep calling it while we wait."""

    _python: str | Path
    _module: str
    _environment: Mapping[str, str]
    _effects: Path
    _roots: Callable[[], Iterable[int]]
    _stall_s: float = STALL_S_MAX
    submitted = 0
    """How many tasks all runs have submitted."""

    def __attrs_post_init__(self) -> None:
        self._firsts = itertools.count(SENDER_TASKS_MAX, SENDER_TASKS_MAX)
        self._effects.touch()

    def at_rest(self) -> Figures:
        """Returns the memory of all processes of the system, after it has run one task."""
        self.run(LiveCase("one task", programs=1), 0)
        self.wait_until_calm()
        pids = family(*self._roots())
        return {"memory_mb": round(sum(memory(pid).pss for pid in pids) / MB, 1), "processes": len(pids)}

    def wait_until_calm(self) -> None:
        """Waits until the system has started all its workers, and has finished the work of the run before."""
        deadline = time.monotonic() + CALM_S_MAX
        used = self._cpu_s()
        while time.monotonic() < deadline:
            time.sleep(CALM_S)
            before = used
            used = self._cpu_s()
            if abs(used - before) < CALM_S * CALM_SHARE:
                return

    def run(
        self,
        case: LiveCase,
        seconds: float,
        variables: Mapping[str, str] | None = None,
        holding: AbstractContextManager[object] | None = None,
    ) -> Figures:
        """Lets the programs submit for ``seconds``. Raises Inexact unless each task takes effect once.

        The rate is measured from the first submit to the last effect. ``holding`` keeps tasks from running while
        the programs submit; the rate is then measured from the first effect. ``variables`` are added to the
        programs' environment.
        """
        firsts = [[next(self._firsts) for _ in range(case.senders)] for _ in range(case.programs)]
        warming = [first for each in firsts for first in each]
        with tempfile.TemporaryDirectory(prefix="programs-", dir=self._effects.parent) as folder:
            orders = {"module": self._module, "folder": folder, "firsts": firsts, "seconds": seconds}
            orders |= {"per_s": case.per_s, "is_async": case.is_async, "way": case.way}
            command = [str(self._python), "-P", str(PRODUCER), json.dumps(orders)]
            with _programs(command, {**self._environment, **(variables or {})}) as run:
                run.hear(case.programs, 0, self._roots)
                self._take(warming)
                with holding or nullcontext():
                    written = _written(case)
                    cpu = machine_cpu_s()
                    run.go(case.programs)
                    count = run.hear(case.programs, seconds, self._roots)
                self._wait_for(self.submitted + count)
                cpu = machine_cpu_s() - cpu
                written = _written(case) - written
                run.finish()
            took = {first: array("Q", Path(folder, str(first)).read_bytes()) for first in warming}
        records = self._take([first + 1 + at for first, each in took.items() for at in range(len(each))])
        if not records:
            return {}
        began_ns = min(started if holding else sent for _, sent, started in records)
        elapsed_ns = max(started for _, _, started in records) - began_ns
        return {
            "tasks": len(records),
            "tasks_s": round(len(records) / max(elapsed_ns, 1) * 1e9),
            **_percentiles("submit", [ns for each in took.values() for ns in each]),
            **_percentiles("start", [started - sent for _, sent, started in records]),
            "cpu_ms": round(cpu * 1000 / len(records), 3),
            "written_kb": round(written / 1024 / len(records), 1),
        }

    def check_total(self) -> None:
        """Raises Inexact if a task took effect again after its run had ended."""
        self._take([])

    def _cpu_s(self) -> float:
        total = 0.0
        for pid in family(*self._roots()):
            with suppress(OSError):  # it has just ended
                total += cpu_s(pid)
        return total

    def _wait_for(self, total: int) -> None:
        """Waits until there are this many effects. Raises Inexact if they stop coming."""
        moved = time.monotonic()
        standing = -1
        while (found := self._effects.stat().st_size // START.size) < total:
            if found != standing:
                moved = time.monotonic()
                standing = found
            elif time.monotonic() - moved > self._stall_s:
                raise Inexact(
                    f"{total} tasks had {found} effects, and none was added for {self._stall_s:g} s: "
                    f"{total - found} are lost"
                )
            self._roots()
            time.sleep(POLL_S)

    def _take(self, numbers: Sequence[int]) -> list[tuple[int, int, int]]:
        """Returns the new effects. Raises Inexact unless each task in ``numbers`` has exactly one, and no other
        task has any."""
        self._wait_for(self.submitted + len(numbers))
        with self._effects.open("rb") as file:
            file.seek(self.submitted * START.size)
            content = file.read()
        records = list(START.iter_unpack(content[: len(content) // START.size * START.size]))
        if again := Counter(number for number, _, _ in records) - Counter(numbers):
            raise Inexact(f"{len(again)} tasks took effect twice, such as number {min(again)}")
        self.submitted += len(numbers)
        return records


def _written(case: LiveCase) -> int:
    if case.per_s:
        os.sync()  # with so few tasks, bytes that the kernel has not written yet would distort the figure
    return machine_written()


def _percentiles(name: str, ns: Sequence[int]) -> Figures:
    ordered = sorted(ns)
    return {f"{name}_p{part}_ms": round(percentile(ordered, part / 100) / 1e6, 3) for part in (50, 99)}


class _Programs:
    """Talks to the programs of producer.py, which share one input and one output."""

    def __init__(self, process: subprocess.Popen[bytes], errors: IO[bytes]) -> None:
        assert process.stdin is not None
        assert process.stdout is not None
        self._process = process
        self._input = process.stdin
        self._output = process.stdout
        self._errors = errors

    def hear(self, programs: int, seconds: float, check: Callable[[], object]) -> int:
        """Waits for a line of each program, and returns the sum of their numbers."""
        deadline = time.monotonic() + seconds + ANSWER_S_MAX
        said = b""
        while said.count(b"\n") < programs:
            if self._process.poll() is not None or time.monotonic() > deadline:
                raise self._failure()
            if select.select([self._output], [], [], 0.5)[0]:
                said += os.read(self._output.fileno(), 4096)
            else:
                check()
        return sum(map(int, said.split()))

    def go(self, programs: int) -> None:
        os.write(self._input.fileno(), b"." * programs)

    def finish(self) -> None:
        self._input.close()
        if self._process.wait(ANSWER_S_MAX):
            raise self._failure()

    def _failure(self) -> CliError:
        self._errors.seek(0)
        said = self._errors.read().decode(errors="replace")[-2000:].strip()
        return CliError(f"a program that submits has failed, or does not answer. It said:\n{said}")


@contextmanager
def _programs(command: Sequence[str], environment: Mapping[str, str]) -> Iterator[_Programs]:
    with (
        tempfile.TemporaryFile() as errors,
        subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=errors,
            env=environment,
            start_new_session=True,
        ) as process,
    ):
        try:
            yield _Programs(process, errors)
        except BaseException:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            raise
