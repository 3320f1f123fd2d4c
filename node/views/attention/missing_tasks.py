"""Finds the tasks that the ledger has in doubt or waiting for another attempt, and that the task log has lost.

That happens if only the log goes back: by a restore, or when a replica that was behind takes over. No node reads
these tasks, so none decides about them or runs them.

They are only reported, and not held for a person. So a repeated submit of their keys lets the handler's
``on_doubt`` decide.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain, islice

from attrs import define, field

from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.log.locating import locate, parked_among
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

    ids: dict[TaskId, None] = field(factory=dict, init=False)
    """An ordered set of the tasks that the log lacked when it was last asked for them."""
    _page: list[TaskId] = field(factory=list, init=False)
    """The tasks to ask for next."""
    _rest: Iterator[TaskId] = field(factory=lambda: iter(()), init=False)
    """Those after them in the present pass through the ledger."""

    async def scan(self) -> Stall | None:
        """A task may seem to be missing for a moment, while the ledger or an index of the log is behind. So report
        only a stall that lasts. Raises LogUnusable."""
        ledger = self._node.ledger
        old_ms = ledger.now_ms - self._age_ms
        self.ids = {each: None for each in self.ids if self._waits(each, ledger.now_ms)}
        self._page = [each for each in self._page or self._next_page(old_ms) if self._waits(each, old_ms)]
        # The stall lasts as long as its first task, so ask for that one at each scan.
        asked = [*islice(self.ids, 1), *self._page[:ASKED_MAX]]
        answers = await self._node.with_log(partial(_are_missing, asked)) if asked else {}
        self._page = [each for each in self._page if each not in answers]
        for task_id, is_missing in answers.items():
            if not is_missing:
                self.ids.pop(task_id, None)
            elif len(self.ids) < KNOWN_MAX:
                self.ids[task_id] = None
        if not (answers and self.ids):
            return None
        names = [id_text(each) for each in islice(self.ids, NAMED_MAX)]
        return Stall("missing", len(self.ids), task=names[0], detail=f"Their ids include {', '.join(names)}")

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


def _are_missing(ids: Sequence[TaskId], log: TaskLog) -> dict[TaskId, bool]:
    """Answers for as many of the first tasks as SEARCHED_MAX allows."""
    found = locate(log, ids[: SEARCHED_MAX // max(1, log.find_cost())])
    return {task_id: copies.current is None and not copies.parked for task_id, copies in found.items()}


def missing_among(ids: Sequence[TaskId], log: TaskLog) -> list[TaskId]:
    """Returns those of the first tasks that the log lacks. Runs in the log's thread."""
    asked = ids[:ASKED_MAX]
    parked = {task.id for task in parked_among(log, asked)}  # for these, no search is needed
    answers = _are_missing([each for each in asked if each not in parked], log)
    return [task_id for task_id, is_missing in answers.items() if is_missing]
