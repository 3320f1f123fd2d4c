"""Lets the worker that ends a step go on with its run, so that the step needs no turn.

The run then goes on before the ledger has settled the step. If the node dies in between, the step is in doubt,
although later steps may have begun. So the worker reports a result only after it has stored the step's *mark*, and
while the step cannot be in doubt yet. Each later attempt and check finds that mark, so the handler never runs
again.

Nothing waits for a report. One that is lost or fails leaves the step to its turn, or to its run's guard.
"""

from __future__ import annotations

from collections.abc import Callable

from oncekeeper.context import CurrentTask, TaskHost
from oncekeeper.dedup.ids import TaskId
from oncekeeper.log.port import TaskResult
from oncekeeper.runs import entries as e
from oncekeeper.runs.handlers import engine_of
from oncekeeper.runs.history import VALUE_BYTES_MAX
from oncekeeper.runs.names import birth_of_step, run_of_step, serial_of_step
from oncekeeper.runs.run_turn import RunTurn, StepReport
from oncekeeper.submits.owned_records import mark_of
from oncekeeper.worker.messages import Work


class StepReports:
    """Safe for threads."""

    def __init__(self, host: TaskHost) -> None:
        self._host = host
        self._handlers = host.results.handlers
        self._engine = engine_of(host)
        self._to_report: dict[tuple[int, TaskId], bool] = {}
        """For each running step that will be reported, by its fence and id: whether it has its mark."""

    def begin(self, work: Work) -> None:
        """Call it before the first task of a Work with ``run_keys`` starts."""
        if not (work.may_report and self._reports(work.handler, work.queue)):
            return
        # A step that runs beside an earlier one of its run has a turn anyway.
        earliest: dict[str, int] = {}
        for task, key in zip(work.ids, work.run_keys, strict=True):
            run = run_of_step(key)
            serial = serial_of_step(key)
            if 0 < serial <= earliest.get(run, serial):
                earliest[run] = serial
                self._to_report[work.fence, task] = False

    def mark_for(self, task: CurrentTask) -> TaskResult | None:
        if not (self._engine.has_marks and (task.fence, task.id) in self._to_report):
            return None
        mark = mark_of(task.id, task.handler)
        return TaskResult(mark.id, mark.handler, mark.text)

    def marked(self, task: CurrentTask) -> None:
        self._to_report[task.fence, task.id] = True

    def ended(
        self,
        work: Work,
        position: int,
        task: TaskId,
        result: bytes | None,
        on_done: Callable[[], object] = lambda: None,
    ) -> None:
        """Call it at each end of an attempt or a check. ``result``: None unless the task is done, has no note, and
        cannot be in doubt. ``on_done``: called when the report is over, or if there is none."""
        if (is_marked := self._to_report.pop((work.fence, task), None)) is None:
            on_done()
            return
        key = work.run_keys[position]
        if result is None or not is_marked or len(result) > VALUE_BYTES_MAX:
            result = None
        elif not self._handlers[work.handler].keeps_for_runs:
            result = b"null"
        report = StepReport(serial_of_step(key), task, result, work.near)
        turn = RunTurn("", run_of_step(key), birth_of_step(key), report, attempt=1, handlers=self._handlers)
        turn.may_call = self._may_call
        turn.may_entrust = self._may_entrust
        turn.on_done = on_done
        try:
            self._engine.take(turn)
        except RuntimeError:  # the machine lacks threads
            on_done()

    def _reports(self, name: str, queue: str) -> bool:
        """A report is never repeated, so its page must not be stored without its tasks. And only attempts of a
        handler that owns its submits look for a mark."""
        if self._engine.is_atomic is False:
            return False
        handler = self._handlers.get(name)
        if handler is None or handler.kind != "io" or handler.starts_runs or not handler.owns_tasks:
            return False
        return any(each.starts_runs and each.queue == queue for each in self._handlers.values())

    def _may_call(self, called: e.Called) -> bool:
        return self._host.inline is not None and self._host.inline.takes(called.handler, called.queue)

    def _may_entrust(self, called: e.Called) -> bool:
        return self._reports(called.handler, called.queue)
