"""Runs parts side by side, and remembers in a folder which have passed."""

from __future__ import annotations

import hashlib
import os
import queue
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Container, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from oncekeeper.node.cluster.free_ports import PORTS_VARIABLE, port_range
from tests.nightly.leftovers import end_marked, new_mark

LINES_OF_A_FAILURE = 30
JOBS = min((os.cpu_count() or 1) + 1, 8)
"""Tests of real nodes often wait, so one more than there are cores. Any more would only slow each other down."""
LOWEST_PRIORITY = '{ echo 19 > /proc/self/autogroup; } 2>/dev/null; exec nice -n 19 sh -c "$1"'
"""A script for a new session. `nice` is not enough: Linux first shares the processors among sessions."""


def state_of(tree: Path) -> str:
    """Returns a name for the code in a clone: its commit, and a hash of what is not committed, if there is any."""

    def git(*words: str) -> bytes:
        return subprocess.check_output(["git", *words], cwd=tree)

    new_files = git("ls-files", "-z", "--others", "--exclude-standard").split(b"\0")[:-1]
    changes = git("diff", "--binary", "HEAD")
    changes += b"".join(name + (tree / os.fsdecode(name)).read_bytes() for name in new_files)
    commit = git("rev-parse", "--short=8", "HEAD").decode().strip()
    return f"{commit}-{hashlib.sha256(changes).hexdigest()[:8]}" if changes else commit


def chosen[T](commands: dict[str, T], starts: list[str]) -> dict[str, T]:
    """Returns the commands whose names begin with one of these texts; all, if there is none."""
    if unknown := [start for start in starts if not any(name.startswith(start) for name in commands)]:
        groups = sorted({name.partition("/")[0] for name in commands})
        sys.exit(f"no name begins with {' or '.join(unknown)}; there are {', '.join(groups)}")
    return {name: command for name, command in commands.items() if name.startswith(tuple(starts or [""]))}


class Runner:
    """Runs commands in ``tree``, up to ``jobs`` at a time, and keeps their output in ``folder``.

    At the end of a ``with`` block, it ends all processes that the commands have left behind."""

    def __init__(self, folder: Path, tree: Path, jobs: int) -> None:
        self.jobs = jobs
        self._folder = folder
        self._tree = tree
        self._mark = new_mark()
        self._printing = threading.Lock()
        self._background_pids: set[int] = set()
        """The shells of the commands that run in the background."""
        self._ports: queue.SimpleQueue[str] = queue.SimpleQueue()
        """A range for each job, because two clusters must not choose the same port at once."""
        first, after = port_range()
        share = (after - first) // jobs
        for start in range(first, first + jobs * share, share):
            self._ports.put(f"{start}-{start + share - 1}")

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        end_marked(self._mark)

    def output_of(self, name: str) -> str:
        return (self._folder / f"{name}.log").read_text(errors="replace")

    def passes(self, name: str, command: str, *, in_background: bool = False) -> bool:
        """Runs a command, and prints how it went.

        ``in_background``: it gets only the processor time that others leave."""
        log = self._folder / f"{name}.log"
        log.parent.mkdir(parents=True, exist_ok=True)
        ports = self._ports.get()
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        variables = os.environ | {"PATH": path, "NIGHTLY": str(self._folder), PORTS_VARIABLE: ports}
        variables[self._mark] = "1"
        words = ["sh", "-c", LOWEST_PRIORITY, "sh", command] if in_background else ["sh", "-c", command]
        began = time.monotonic()
        with log.open("wb") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            with subprocess.Popen(
                words, cwd=self._tree, env=variables, start_new_session=in_background, **streams
            ) as shell:
                if in_background:
                    self._background_pids.add(shell.pid)
                _, code, used = os.wait4(shell.pid, 0)
                self._background_pids.discard(shell.pid)
        self._ports.put(ports)
        times = f"{time.monotonic() - began:.0f} s ({used.ru_utime + used.ru_stime:.0f} s of a processor)"
        lines = [f"{'FAILED' if code else 'passed'} {name} in {times}"]
        if code:
            lines += [*self.output_of(name).splitlines()[-LINES_OF_A_FAILURE:], f"all is in {log}"]
        with self._printing:
            print("\n    ".join(lines), flush=True)
        return code == 0

    def end_background(self) -> None:
        """Ends the commands in the background, because Ctrl-C does not reach their sessions."""
        for pid in self._background_pids.copy():
            with suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGTERM)


def has_passed(folder: Path, name: str) -> bool:
    return (folder / f"{name}.passed").exists()


def run_parts(
    parts: dict[str, str],
    folder: Path,
    tree: Path,
    jobs: int,
    alone: Container[str] = (),
    only_compute: Container[str] = (),
    heavy: Container[str] = (),
) -> list[str]:
    """Runs the parts that have not passed, also after one has failed. Returns the names of those that failed.

    The parts in ``only_compute`` run in the background, one for each core, so that they use the processors
    while others wait. The jobs take what is left of them at the end. Those in ``alone`` run first, with only
    the background beside them. One job begins with those in ``heavy``, and the others take them last, so that
    they run beside parts that mostly wait."""
    cores = max(1, jobs - 1)
    runner = Runner(folder, tree, jobs + cores)
    left = [name for name in parts if not has_passed(folder, name)]
    unbegun = dict(parts)

    def run(names: Iterable[str], in_background: bool = False) -> None:
        for name in names:
            # ``pop`` is one step, so no two threads get the same part.
            command = unbegun.pop(name, None)
            if command is not None and runner.passes(name, command, in_background=in_background):
                (folder / f"{name}.passed").touch()

    print(f"{len(parts) - len(left)} of {len(parts)} parts have passed before", flush=True)
    together = [name for name in left if name not in alone]
    computing = [name for name in together if name in only_compute]
    heavy_ones = [name for name in together if name in heavy]
    light_ones = [name for name in together if name not in only_compute and name not in heavy]
    with runner, ThreadPoolExecutor(runner.jobs) as pool:
        try:
            lanes = [pool.submit(run, computing, in_background=True) for _ in range(cores)]
            # Not in this thread: Ctrl-C would interrupt the wait, and we would exit before the part has ended.
            pool.submit(run, [name for name in left if name in alone]).result()
            lanes.append(pool.submit(run, heavy_ones + light_ones + computing))
            lanes += [pool.submit(run, light_ones + heavy_ones + computing) for _ in range(jobs - 1)]
            for lane in lanes:
                lane.result()
        except BaseException:  # Ctrl-C reaches the other running parts by itself
            unbegun.clear()
            runner.end_background()
            raise
    return [name for name in left if not has_passed(folder, name)]
