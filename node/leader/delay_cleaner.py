"""Deletes rows of delayed tasks that have ended. Only the Raft leader does this.

Usually the row of a task is deleted when the task ends: by the node that cancels it, or by the node that ran it.
Three races leave a row behind:

- the task ends while a node is storing it, and that node dies or loses the partition before it knows that;
- a task was moved to an earlier time and has run, and a new owner of its partition reads it from the log again;
- a task was moved to an earlier time and appended to its queue before the owner of its partition had stored it.

When such a row is due, the ledger says that the task has ended, and the row is deleted. But the ledger forgets
cancelled ids and executed keyed ids after 35 days, and a row may wait for a year. Then the task would run.

So the leader goes through all rows, some hundreds a second, and deletes those whose tasks have ended in the
ledger. Ten million rows take half a day. If the leader's replica is behind, it may take an ended task for open,
and the next pass finds it. It catches up before it deletes a row. A dead task's message is parked, and a task
that was retried has been appended to the log again, so neither needs its old row.

A debounced task that a later submit has replaced leaves its row behind, too. The leader deletes these rows within
seconds, because they would count as delayed tasks until they are due.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial

from attrs import define, field

from oncekeeper.dedup.ids import Ids, TaskId
from oncekeeper.errors import LogUnusable
from oncekeeper.log.delay_port import LogPosition, fetch_heads
from oncekeeper.log.pages import Entry, StoreCursor, decoded, pages
from oncekeeper.log.port import TaskLog, UnknownAppend, Unsent
from oncekeeper.node.effects.retrying_log import RetryingLog
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.ledger import Ledger

_log = logging.getLogger("oncekeeper.node")

FIRST_MS = 600_000
"""The time from the start of the node, or from a pass that was given up, to the next pass."""
PASS_MS = 6 * 3_600_000
"""The time from the end of a complete pass to the next one."""
STEP_MS = 1_000
STEP_ROWS = 256
REPLACED_MAX = 100_000
"""The rows of further replaced tasks stay until they are due."""
_CLOSED = (Outcome.EXECUTED, Outcome.CANCELLED, Outcome.DEAD, Outcome.MERGED)


def closed_places(ledger: Ledger, found: Iterable[Entry]) -> list[LogPosition]:
    """Returns the places of those tasks in the rows that are executed, cancelled, dead or merged."""
    places: list[LogPosition] = []
    for item, _ in found:
        offset = item.base
        for span in ledger.classify(item.batch.ids):
            if span.outcome in _CLOSED:
                places.append(LogPosition(item.partition, offset, span.count))
            offset += span.count
    return places


def _entries_of(ids: Sequence[TaskId], log: TaskLog) -> list[Entry]:
    stored = log.delays.having_rows(ids)
    rows = sorted(row for task_id in ids if task_id in stored for row in log.delays.find(task_id))
    return decoded(fetch_heads(log.delays, rows))


class _Unreadable(Exception):
    pass


@define(eq=False, slots=False)
class DelayCleaner:
    _ledger: Ledger
    _log: RetryingLog
    _is_leader: Callable[[], bool]
    _barrier: Callable[[], Awaitable[bool]]
    """Waits until the replica has all that was decided before. Returns False if that cannot be known."""
    _step_ms: int = STEP_MS

    dropped = 0
    """How many tasks were deleted from the store since the start."""

    _replaced: list[TaskId] = field(factory=list, init=False)
    _has_replaced: asyncio.Event = field(factory=asyncio.Event, init=False)

    def replaced(self, ids: Ids) -> None:
        """Later submits have replaced these debounced tasks."""
        if self._is_leader() and len(self._replaced) < REPLACED_MAX:
            self._replaced += ids
            self._has_replaced.set()

    async def run(self) -> None:
        await asyncio.gather(self._passes(), self._drop_replaced())

    async def _drop_replaced(self) -> None:
        while await self._has_replaced.wait():
            await asyncio.sleep(self._step_ms / 1000)
            self._has_replaced.clear()
            ids = self._replaced
            self._replaced = []
            with suppress(_Unreadable):  # then the rows stay until they are due
                for at in range(0, len(ids), STEP_ROWS):
                    if found := await self._ask(partial(_entries_of, ids[at : at + STEP_ROWS])):
                        await self._step(found)

    async def _passes(self) -> None:
        wait_ms = FIRST_MS
        while True:
            await asyncio.sleep(wait_ms / 1000)
            wait_ms = PASS_MS if self._is_leader() and await self.sweep() else FIRST_MS

    async def sweep(self) -> bool:
        """Makes one pass. Returns False if it was given up: another node leads, or the store cannot be read."""
        try:
            partitions = await self._ask(lambda log: sorted(log.delays.counts()))
            cursors = (StoreCursor(STEP_ROWS, [each], any_order_from_ms=0) for each in partitions)
            async for found in pages(self._ask, *cursors):
                if not self._is_leader():
                    return False
                await self._step(found)
                await asyncio.sleep(self._step_ms / 1000)
        except _Unreadable as error:
            _log.info("looking for rows that outlived their tasks was given up: %s", error)
            return False
        return True

    async def _step(self, found: Sequence[Entry]) -> None:
        # A replica that is behind may show a task as dead although it was retried since, and needs this row.
        is_sure = bool(closed_places(self._ledger, found)) and await self._barrier()
        if is_sure and (places := closed_places(self._ledger, found)):
            self.dropped += await self._ask(lambda log: log.delays.drop(places))

    async def _ask[T](self, question: Callable[[TaskLog], T]) -> T:
        """Asks the store, in the log's thread. An error ends this pass, because the next pass may do the work."""

        def asked(log: TaskLog) -> T | _Unreadable:
            try:
                return question(log)
            except (LogUnusable, Unsent, UnknownAppend) as error:
                return _Unreadable(str(error))

        answer = await self._log.run(asked)
        if isinstance(answer, _Unreadable):
            raise answer
        return answer
