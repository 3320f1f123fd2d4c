"""A real cluster that runs value_app.py, programs that submit to it in every way, and the count at the end.

``python -m tests.support.value_stage HOME CLUSTER NAME WAYS`` is such a program. It ends when HOME/stop exists."""

from __future__ import annotations

import importlib.util
import itertools
import json
import math
import os
import signal
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import asdict
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Any
from unittest import mock

from oncekeeper.chaos.harness.waiting import NotInTime, eventually
from oncekeeper.cli.api import connect_directory
from oncekeeper.cli.output import CliError
from oncekeeper.errors import ClusterUnreachable, SubmitFailed, UnknownSubmit
from tests.support import value_oracles as oracles
from tests.support.value_oracles import Run, Task

if TYPE_CHECKING:
    from tests.support.real_cluster import RealCluster

APP = "tests.support.value_app:app"
ORDERED = ("deposit", "withdraw")
LATE_S = 1.0
SECRET = "s3cr3t"
"""A part of each value that the programs submit."""


def _lines(path: Path) -> list[Any]:
    """Decodes all whole lines in one call, because tests ask very often."""
    lines = path.read_bytes().split(b"\n")[:-1] if path.exists() else []
    return json.loads(b"[%b]" % b",".join(lines))


class Program:
    """Submits tasks, and writes down when it did."""

    def __init__(self, home: Path, data: Path, name: str) -> None:
        spec = importlib.util.find_spec(APP.partition(":")[0])
        self.code = importlib.util.module_from_spec(spec)
        with mock.patch.dict(os.environ, ONCE_TEST_HOME=str(home), ONCE_TEST_CLUSTER=str(data)):
            spec.loader.exec_module(self.code)
        self._home = home
        self._data = data
        self._name = name
        self._numbers = itertools.count()
        self._api = None

    def close(self) -> None:
        self.code.app.client.close()
        self.code.engine.dispose()

    def submit(
        self, handler: str, values: Sequence[str], way: str = "many", mishap: str = "", **options: Any
    ) -> list[Any]:
        """Submits a task for each value. ``way``: many, single, key, outbox or http. Returns handles, or ids."""
        program = f"{self._name}.outbox" if way == "outbox" else self._name
        tasks = [
            Task(f"{program}-{number}", handler, value, program, number, time.time(), math.inf, mishap=mishap)
            for value, number in zip(values, self._numbers, strict=False)
        ]
        try:
            handles = self._send(handler, [(each.value, each.name, mishap) for each in tasks], way, options)
        except UnknownSubmit, SubmitFailed, ClusterUnreachable, CliError:
            handles = []
        for task in tasks:
            task.is_sure, task.stored = bool(handles), math.inf if way == "outbox" else time.time()
        with (self._home / "submits.jsonl").open("ab", buffering=0) as file:
            file.write("".join(json.dumps(asdict(task)) + "\n" for task in tasks).encode())
        return handles

    def _send(self, handler: str, calls: list[tuple[str, str, str]], way: str, options: Any) -> list[Any]:
        task = getattr(self.code, handler)
        if way == "many":
            return list(task.options(**options).submit_many(calls))
        if way == "outbox":
            with self.code.engine.begin() as connection:
                return [task.options(**options).submit_in(connection, *call) for call in calls]
        if way == "http":
            self._api = self._api or connect_directory(self._data)
            bodies = [dict(zip(("value", "name", "mishap"), call, strict=True)) for call in calls]
            tasks = [{"handler": task.name, "body": body, "key": body["name"]} for body in bodies]
            return self._api.post("/v1/tasks", {"tasks": tasks})["ids"]
        return [
            task.options(**options, **({"key": call[1]} if way == "key" else {})).submit(*call)
            for call in calls
        ]

    def keep_submitting(self, ways: Sequence[str]) -> None:
        """All programs share twelve accounts, and three values of each other handler."""
        random = Random(self._name)
        others = ("notify", "export", "call", "refresh", "rebuild", "index")
        while not (self._home / "stop").exists():
            handler = random.choice(random.choice((ORDERED, others)))
            count = 12 if handler in ORDERED else 3
            values = [f"{SECRET}-{random.randrange(count)}" for _ in range(random.choice((1, 1, 2, 5)))]
            self.submit(handler, values, random.choice(ways), "fail" * (random.random() < 0.1))
            time.sleep(0.1)  # the pace of the load


class Stage:
    def __init__(self, cluster: RealCluster) -> None:
        self.cluster = cluster
        self.home = cluster.home
        self._names = (f"p{number}" for number in itertools.count())
        self.program = self.new_program()
        self.program.code.app.outbox.create()
        self.submit = self.program.submit

    def new_program(self) -> Program:
        return Program(self.home, self.cluster.cluster.dir, next(self._names))

    @contextmanager
    def load(self) -> Iterator[None]:
        """Three programs submit until the block ends."""
        stop = self.home / "stop"
        stop.unlink(missing_ok=True)
        command = [sys.executable, "-m", __name__, self.home, self.cluster.cluster.dir]
        ways = "single,key,many", "single,outbox", "http,key,single"
        programs = [subprocess.Popen([*command, next(self._names), each]) for each in ways]
        try:
            yield
            stop.touch()
            assert [each.wait(120) for each in programs] == [0] * len(ways)
        finally:
            for each in programs:
                each.kill()
                each.wait()

    def open(self, value: str) -> None:
        (self.home / f"open-{value}").touch()

    # --- faults -------------------------------------------------------------------------------------------------

    def owners(self) -> dict[int, str]:
        def known() -> dict[int, str] | None:
            rows = (self.cluster.status() or {}).get("partitions", [])
            owners = {row["partition"]: row["owner"] for row in rows}
            return owners if set(owners.values()) <= set(self.cluster.processes) else None

        return eventually("each partition has an owner that runs", known)

    @contextmanager
    def without(self, fault: str, *nodes: str) -> Iterator[None]:
        """The nodes are killed, stopped or paused during the block. Afterwards they take work again."""
        cluster = self.cluster
        if fault == "pause":
            for node in nodes:
                cluster.pause(node)
            paused = {node: cluster.processes.pop(node) for node in nodes}  # so that nobody asks them
        else:
            getattr(cluster, fault)(*nodes)
        try:
            yield
        finally:
            if fault == "pause":
                cluster.processes |= paused
                for node in nodes:
                    cluster.signal(node, signal.SIGCONT)
            else:
                cluster.start(*nodes)
        cluster.wait_up()

    def wait_stored(self) -> None:
        """Waits until all that waits is in the store. No task may be running."""
        self.cluster.wait_committed()

    # --- what became of the tasks ---------------------------------------------------------------------------------

    def tasks(self, *values: str) -> list[Task]:
        tasks = {line["name"]: Task(**line) for line in _lines(self.home / "submits.jsonl")}
        for what, name, at in _lines(self.home / "runs.jsonl"):
            if (task := tasks.get(name)) and what == "start":
                task.runs.append(Run(at, at))
            elif task and task.runs[-1].has_effect:  # two runs of one task have overlapped
                task.runs.append(Run(at, at, what == "effect"))
            elif task:
                task.runs[-1].last = at
                task.runs[-1].has_effect = what == "effect"
        return [task for task in tasks.values() if not values or task.value in values]

    def effects(self, *values: str) -> int:
        return sum(len(task.effects) for task in self.tasks(*values))

    def starts(self, *values: str) -> int:
        return sum(len(task.runs) for task in self.tasks(*values))

    def wait_effects(self, count: int, *values: str) -> None:
        self._wait_for(count, lambda: self.effects(*values))

    def _wait_for(self, count: int, effects: Callable[[], int]) -> None:
        """A long line takes as long as it takes, but it must move."""
        while (seen := effects()) < count:
            try:
                eventually(f"effect {seen + 1} of {count}", lambda: effects() > seen, pause_s=0.5)
            except NotInTime as error:
                raise NotInTime(f"{error}: {self.cluster.status()}") from None

    def progress(self, count: int) -> None:
        """Waits for so many further effects. Use it only under a load, or there may be none left."""
        self.wait_effects(self.effects() + count)

    def check(self, troubled: tuple[str, ...] = ()) -> None:
        """Waits for all tasks, judges what the handlers have written, and forgets it for the next test."""
        tasks = self.tasks()
        merging = ("refresh", "rebuild", "index", "changing")
        sure = {each.name for each in tasks if each.is_sure and each.handler not in merging}
        self._wait_for(len(sure), lambda: sum(each.name in sure for each in self.tasks() if each.effects))
        with self.program.code.engine.connect() as connection:
            count = "SELECT count(*) FROM oncekeeper_outbox"
            eventually("the outbox is empty", lambda: not connection.exec_driver_sql(count).scalar())
        eventually("no task is left", self._is_empty, pause_s=0.3)
        groups = defaultdict(list)
        for task in self.tasks():
            groups["deposit" if task.handler in ORDERED else task.handler, task.value].append(task)
        wrong = [f"{key}: {text}" for key, some in groups.items() for text in self._wrong(key[0], some)]
        assert not wrong, f"{len(wrong)} faults in {self.home}:\n" + "\n".join(wrong[:20])
        self.cluster.check_logs(troubled)
        (self.home / "submits.jsonl").unlink()
        (self.home / "runs.jsonl").write_bytes(b"")

    def _is_empty(self) -> bool:
        status = self.cluster.status()
        if not status or not status["idle"]:
            return False
        return not any(status["tasks"][state] for state in ("waiting", "delayed", "running", "suspect"))

    def _wrong(self, handler: str, tasks: list[Task]) -> Iterator[str]:
        code = self.program.code
        yield from oracles.at_most_once(tasks)
        if handler in ("deposit", "notify", "export", "call"):
            yield from oracles.at_least_once(tasks)
        if handler in ("deposit", "notify"):  # a dead letter of ``notify`` is retried out of turn
            yield from oracles.in_order(
                [each for each in tasks if (each.handler, each.mishap) != ("notify", "die")]
            )
        if most := {"deposit": 1, "notify": 1, "rebuild": 1, "index": 1, "export": code.AT_ONCE}.get(handler):
            yield from oracles.at_once(tasks, most)
        if handler == "call":
            yield from oracles.within_rate(tasks, code.STARTS, code.WINDOW_S, LATE_S)
        if handler in ("refresh", "rebuild", "index", "changing"):
            yield from oracles.none_swallowed(tasks, by_running=handler == "rebuild")
        if handler == "index":
            yield from oracles.debounced(tasks, code.DEBOUNCE_S, code.DEBOUNCE_S_MAX)


@contextmanager
def staged(cluster: RealCluster) -> Iterator[Stage]:
    with cluster, closing((stage := Stage(cluster)).program):
        cluster.up()
        cluster.stop_watching()
        yield stage


if __name__ == "__main__":
    with closing(Program(Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[3])) as running:
        running.keep_submitting(sys.argv[4].split(","))
