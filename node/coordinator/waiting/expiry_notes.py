"""Finds the times of postponed tasks that must be saved, so that the tasks do not expire early (no I/O).

A task *expires*, and is cancelled, if it waits for longer than its handler's ``expires`` after it was due. If a
task with a due time was postponed, the wait counts from the new time. The task's message does not have that time,
and the places that have it lose it:

- Its *row* in the *store*, a table of waiting tasks beside the log, is overwritten when the task waits for
  something else, such as a paused queue. It is deleted when the task fails for good.
- The *ledger*, the cluster's replicated record of tasks, forgets the end of a retry's delay when it grants the next
  *claim*, the right to run the task.

So before that happens, the node sends the ledger a *note* with the time. A *reschedule* (a person's change of the
due time) tells the ledger itself, so its task needs a note only if it was cut short, or the ledger was restored
from a backup since. A task that is forwarded to another node's partition gets no note. A *piece* is some tasks in
memory that are in the same state.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from attrs import define

from oncekeeper.dedup.ids import Ids, ids_of
from oncekeeper.log.delay_port import WaitsFor
from oncekeeper.node.coordinator.base.messages import LedgerReads
from oncekeeper.node.coordinator.base.slices import TaskSlice
from oncekeeper.node.coordinator.waiting.delay_rules import far_retry_end_ms
from oncekeeper.raft.ledger.commands import PutOffExpiry
from oncekeeper.raft.ledger.steering import STEERING_SINCE
from oncekeeper.worker.messages import HandlerInfo


@define(eq=False)
class ExpiryNotes:
    _ledger: LedgerReads
    """This node's replica. If it lags, a time may be noted twice, which does no harm."""
    _info_of: Callable[[TaskSlice], HandlerInfo | None]
    """Returns the handler of a piece; None if this node lacks it."""

    def only_in_row_ms(self, piece: TaskSlice) -> int:
        """Returns the time in the piece's row (wall clock) if the tasks' expiry counts from it, and neither their
        message nor the ledger has it. Otherwise returns 0."""
        row = piece.row
        if row is None or row.reason is not WaitsFor.TIME or row.due_ms <= piece.batch.due_ms:
            return 0
        if not self._may_be_put_off(piece):
            return 0
        is_known = all(known_ms >= row.due_ms for _, known_ms in self._ledger.expires_from(piece.ids))
        return 0 if is_known else row.due_ms

    def commands(self, pieces: Iterable[TaskSlice], wall_ms: int) -> list[PutOffExpiry]:
        """Returns the command with the notes for these pieces, or none if they need no note. It must be made before
        their claim is granted."""
        times = tuple(
            each for piece in pieces if self._may_be_put_off(piece) for each in self._of(piece, wall_ms)
        )
        return [PutOffExpiry(times)] if times else []

    def _of(self, piece: TaskSlice, wall_ms: int) -> Iterator[tuple[Ids, int]]:
        if row_ms := self.only_in_row_ms(piece):
            yield piece.ids, row_ms
        for task_id in self._ledger.retried(piece.ids):
            known_ms = max(row_ms, self._ledger.expires_from_ms(task_id))
            if (end_ms := far_retry_end_ms(self._ledger, task_id, wall_ms)) > known_ms:
                yield ids_of([task_id]), end_ms

    def _may_be_put_off(self, piece: TaskSlice) -> bool:
        """Whether the tasks have a due time and may expire, and the ledger's version takes notes. A handler that
        this node lacks may have ``expires``."""
        if not piece.batch.due_ms or self._ledger.version < STEERING_SINCE:
            return False
        info = self._info_of(piece)
        return info is None or bool(info.expires_ms)
