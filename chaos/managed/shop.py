"""The web application: it submits tasks through every fault, and reads in the sink what became of them."""

from __future__ import annotations

import itertools
import random
import threading
from pathlib import Path
from typing import Any

from oncekeeper.chaos.managed.judge import S, WatchedTask
from oncekeeper.chaos.strike_and_heal import now_ns
from oncekeeper.chaos.workload.sink import EFFECT, Sink
from oncekeeper.client import Client
from oncekeeper.errors import OncekeeperError
from oncekeeper.handle import Handle

HANDLERS = ("order", "order", "pay", "push", "quote", "render", "poll")
KEEP_RESULTS = ("order", "quote", "render", "export")
PAUSE_S = 0.2
EXPORT_EACH_S = 60


class Shop:
    def __init__(self, url: str, home: Path, draw: random.Random) -> None:
        self.tasks: dict[int, WatchedTask] = {}
        """All tasks by number, as of the last ``look``."""
        self.handles: dict[int, Handle[Any]] = {}
        self.pids: dict[int, int] = {}
        """By number: the process in which the task has started last."""
        self.failures: list[str] = []
        """The errors of submits that were none of Oncekeeper's own."""
        self.sink = Sink(home / "effects")
        self._client = Client(url)
        self._draw = draw
        self._numbers = itertools.count(2, 2)  # the odd number after an order is its receipt's
        self._submitted: dict[int, WatchedTask] = {}  # the submitting thread adds to it
        self._records_read = 0
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._submit_all, name="shop", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._stopping.set()
        self._thread.join(120)

    def close(self) -> None:
        self._stopping.set()
        self._client.close()

    def look(self) -> None:
        """Brings ``tasks`` up to date."""
        records = list(self.sink.read(self._records_read))
        self._records_read += len(records)
        self.tasks.update(self._submitted.copy())  # after the records, so that each of them has its task
        for record in records:
            task = self.task(int(record.id_text), record.t_ns)
            if record.what != EFFECT:
                task.starts_ns.append(record.t_ns)
                self.pids[task.number] = record.pid
                continue
            task.effects_ns.append(record.t_ns)
            if task.handler == "order":
                self.task(task.number + 1, record.t_ns)

    def task(self, number: int, seen_ns: int) -> WatchedTask:
        """Returns a task that was submitted here, or a receipt or tick, which is submitted when first seen."""
        handler = "receipt" if number % 2 else "tick"
        return self.tasks.setdefault(number, WatchedTask(number, handler, seen_ns, seen_ns, due_ns=0))

    def _submit_all(self) -> None:
        export_ns = 0
        while not self._stopping.wait(PAUSE_S):
            if export_ns < now_ns():
                export_ns = now_ns() + EXPORT_EACH_S * S
                self._submit("export", self._draw.uniform(100, 200), delay_s=0)
            handler = self._draw.choice(HANDLERS)
            seconds = self._draw.choice((0, 0.05, 0.5, 3))
            self._submit(handler, seconds, delay_s=self._draw.choice((0, 0, 0, 0, 1, 15)))

    def _submit(self, handler: str, seconds: float, delay_s: int) -> None:
        number = next(self._numbers)
        task = WatchedTask(
            number, handler, now_ns(), answered_ns=None, due_ns=now_ns() + delay_s * S - S // 10
        )
        self._submitted[number] = task
        options: dict[str, Any] = {"queue": "default"}
        if delay_s:
            options["delay"] = delay_s
        if self._draw.random() < 0.3:
            options["key"] = str(number)
        try:
            body = {"n": number, "seconds": seconds}
            self.handles[number] = self._client.submit(f"managed.{handler}", body, **options)
        except OncekeeperError:
            return
        except Exception as error:  # noqa: BLE001 - the run fails for it
            self.failures.append(f"the submit of {task} raised {error!r}")
            return
        task.answered_ns = now_ns()
