"""Runs handlers in the test's own process, with the crashes that the test has planned for them."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from oncekeeper.chaos.testing.loops import HandlerLoop, call_as_a_worker
from oncekeeper.chaos.testing.steps import END, START, OwnCode, Place, Walk
from oncekeeper.context import CurrentTask
from oncekeeper.errors import Interruption
from oncekeeper.handlers import Handler
from oncekeeper.runs.names import HALTED, MESSAGE, TURN
from oncekeeper.worker.handlers import Calls


class WorkerDied(Interruption):
    """The worker process that ran the handler was killed, so it reports nothing."""


class NodeDied(WorkerDied):
    """The node was killed together with its worker."""


@dataclass
class CrashPlan:
    line: int | None
    at: str
    death: type[WorkerDied]
    file: str
    times: int


class Crashes:
    def __init__(self) -> None:
        self._plans: dict[str, list[CrashPlan]] = {}
        self.on_place: Callable[[CurrentTask, Place], None] | None = None
        """Is told of the start, the lines and the end of every task, and may raise WorkerDied."""
        self._is_own = OwnCode(())

    def plan(self, handler: Handler, at: str | int, *, node: bool, times: int) -> None:
        if times < 1:
            raise ValueError(f"times={times} must be at least 1")
        function = inspect.unwrap(handler.function)
        line = None if at in ("start", "end") else _line(function, at)
        death = NodeDied if node else WorkerDied
        plans = self._plans.setdefault(handler.name, [])
        plans.append(CrashPlan(line, str(at), death, function.__code__.co_filename, times))

    def run(self, task: CurrentTask, calls: Calls, arguments: Any, loop: HandlerLoop) -> object:
        plans = self._plans.get(calls.info.name)
        if not plans and self.on_place is not None:
            return self._walk(task, calls, arguments, loop, partial(self.on_place, task))
        if not plans:
            return call_as_a_worker(task, calls, arguments, None, loop)
        plan = plans[0]
        plan.times -= 1
        if not plan.times:
            plans.pop(0)
        if plan.at == "start":
            raise plan.death
        if plan.line is None:
            call_as_a_worker(task, calls, arguments, None, loop)
            raise plan.death

        def arrive(place: Place) -> None:
            if place.line == plan.line:
                raise plan.death

        walk = Walk({plan.file}.__contains__, arrive, calls=False)
        return call_as_a_worker(task, calls, arguments, walk, loop)

    def _walk(
        self,
        task: CurrentTask,
        calls: Calls,
        arguments: Any,
        loop: HandlerLoop,
        arrive: Callable[[Place], None],
    ) -> object:
        arrive(START)
        # The handlers of a workflow have no lines of the application, and to trace them takes long.
        is_ours = calls.info.starts_runs or task.handler.endswith((TURN, MESSAGE, HALTED))
        walk = None if is_ours else Walk(self._is_own, arrive, calls=False)
        value = call_as_a_worker(task, calls, arguments, walk, loop)
        arrive(END)
        return value


def _line(function: Callable[..., Any], at: str | int) -> int:
    """Returns the number of the line that ``at`` means. Raises ValueError unless ``at`` means exactly one line of
    the handler."""
    source, first = inspect.getsourcelines(function)
    if isinstance(at, int):
        if not first <= at < first + len(source):
            raise ValueError(
                f"at={at} must be a line of the handler, from {first} to {first + len(source) - 1}"
            )
        return at
    found = [first + number for number, text in enumerate(source) if at in text]
    if len(found) != 1:
        raise ValueError(f"at={at!r} must be in exactly one line of the handler, not in {len(found)}")
    return found[0]
