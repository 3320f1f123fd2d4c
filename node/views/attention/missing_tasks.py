"""Finds the tasks that the ledger has in doubt or waiting for another attempt, and that no node will read soon. So
none decides about them or runs them. There are two causes:

    missing   The task log has lost them: it went back by a restore, or a replica that was behind took over.
    not_due   They are in doubt, and wait in the log's store for a later time. A recovery from a backup doubts such
              tasks if they may have been moved to an earlier time. Or a clock that was ahead has started them.

They are only reported, and not held for a person. So the handler's ``on_doubt`` still decides, when their keys are
submitted again or their time comes.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain, islice

from attrs import define, field

from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.log.delay_port import WaitRow, WaitsFor
from oncekeeper.log.locating import Whereabouts, locate, parked_among
from oncekeeper.log.port import TaskLog
from oncekeeper.node.api import LedgerAndLog
from oncekeeper.node.telemetry.stall import Stall

ASKED_MAX = 50
"""For how many tasks one scan asks the log."""
SEARCHED_MAX = 10_000
"""How many tasks one scan reads in a log without an index. While the backlog is longer, nothing is found."""
PAGE = 2_000
"""How many tasks are taken from the ledger at a time."""
KNOWN_MAX = 2_000
NAMED_MAX = 10


@define(eq=False, slots=False)
class MissingTasks:
    _node: LedgerAndLog
    _age_ms: int
    """The log is asked only for tasks that have been due, or in doubt, for this long."""

    causes: dict[TaskId, str] = field(factory=dict, init=False)
    """The tasks that were found, each with its cause as of the last look into the log."""
    _page: list[TaskId] = field(factory=list, init=False)
    """The tasks to ask for next."""
    _rest: Iterator[TaskId] = field(factory=lambda: iter(()), init=False)
    """Those after them in the present pass through the ledger."""

    async def scan(self, wall_ms: int) -> list[Stall]:
        """A task may seem to be missing for a moment, while the ledger or an index of the log is behind. So report
        only a stall that lasts. Raises LogUnusable."""
        ledger = self._node.ledger
        old_ms = ledger.now_ms - self._age_ms
        self.causes = {each: why for each, why in self.causes.items() if self._waits(each, ledger.now_ms)}
        self._page = [each for each in self._page or self._next_page(old_ms) if self._waits(each, old_ms)]
        # A stall lasts as long as its first task, so ask for that one at each scan.
        asked = [*(ids[0] for ids in self._by_cause().values()), *self._page[:ASKED_MAX]]
        answers = await self._node.with_log(partial(_look_for, asked)) if asked else {}
        self._page = [each for each in self._page if each not in answers]
        for task_id, copies in answers.items():
            if not (cause := self._cause_of(task_id, copies, wall_ms)):
                self.causes.pop(task_id, None)
            elif task_id in self.causes or len(self.causes) < KNOWN_MAX:
                self.causes[task_id] = cause
        return [_stall(cause, ids) for cause, ids in self._by_cause().items()] if answers else []

    def _by_cause(self) -> dict[str, list[TaskId]]:
        found: dict[str, list[TaskId]] = {}
        for task_id, cause in self.causes.items():
            found.setdefault(cause, []).append(task_id)
        return found

    def _cause_of(self, task_id: TaskId, copies: Whereabouts, wall_ms: int) -> str:
        """Returns "" if a node will read the task."""
        if _is_missing(copies):
            return "missing"
        row = copies.current
        waits = isinstance(row, WaitRow) and row.reason is WaitsFor.TIME and row.due_ms > wall_ms
        return "not_due" if waits and self._node.ledger.describe(task_id).state == "suspect" else ""

    def _next_page(self, old_ms: int) -> list[TaskId]:
        if page := list(islice(self._rest, PAGE)):
            return page
        self._rest = chain.from_iterable(self._node.ledger.unclaimed(old_ms))
        return list(islice(self._rest, PAGE))

    def _waits(self, task_id: TaskId, since_ms: int) -> bool:
        """Whether the task has needed a node since this time. Those that wait for a person are shown already."""
        known = self._node.ledger.describe(task_id)
        if known.state == "suspect":
            return not known.held_by and known.since_ms <= since_ms
        # "held": the task was rescheduled, perhaps by a year, and only the log knows its time.
        return known.state == "waiting" and known.why != "held" and known.due_ms <= since_ms


def _stall(cause: str, ids: Sequence[TaskId]) -> Stall:
    names = [id_text(each) for each in ids[:NAMED_MAX]]
    return Stall(cause, len(ids), task=names[0], detail=f"Their ids include {', '.join(names)}")


def _look_for(ids: Sequence[TaskId], log: TaskLog) -> dict[TaskId, Whereabouts]:
    """Answers for as many of the first tasks as SEARCHED_MAX allows."""
    return locate(log, ids[: SEARCHED_MAX // max(1, log.find_cost())])


def _is_missing(copies: Whereabouts) -> bool:
    return copies.current is None and not copies.parked


def missing_among(ids: Sequence[TaskId], log: TaskLog) -> list[TaskId]:
    """Returns those of the first tasks that the log lacks. Runs in the log's thread."""
    asked = ids[:ASKED_MAX]
    parked = {task.id for task in parked_among(log, asked)}  # for these, no search is needed
    answers = _look_for([each for each in asked if each not in parked], log)
    return [task_id for task_id, copies in answers.items() if _is_missing(copies)]
