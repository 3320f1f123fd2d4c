"""Skips the second copy of a waiting task, for logs that cannot refuse it when it is submitted (pure).

On Kafka every submit of a key is a record. The ledger runs the id once, but each copy would wait by its own
options: a copy without a delay would start a task that is due tomorrow. So the owner of the partition looks for an
earlier copy of each task that has a key or a due time:

1. among the tasks that it has read, and that the position has not passed;
2. then in the store of delayed tasks. A task that the position has passed is there, or has ended.

A copy may also be a task that somebody has retried. Then the earlier copy may be gone at any moment. So a copy is
skipped only if an up-to-date ledger says that nothing has happened to the task yet.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import groupby

from attrs import define, field

from oncekeeper.dedup.ids import TaskId
from oncekeeper.log.port import Fetched
from oncekeeper.message.envelope import ENQUEUED
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.partitions import Partitions
from oncekeeper.node.coordinator.base.slices import TaskSlice


@define(slots=False)
class _Read:
    """The tasks that were read of one partition."""

    epoch: int
    ids: set[TaskId] = field(factory=set)
    firsts: deque[tuple[int, set[TaskId]]] = field(factory=deque)
    """The same ids, grouped by read. Each group has the offset at which its read ended."""


@define(slots=False)
class _Look:
    pieces: list[TaskSlice]
    firsts: set[TaskId]


def may_have_copies(piece: TaskSlice) -> bool:
    """Whether a second copy could wait differently. Copies without a key are equal, so they differ only after one
    was rescheduled."""
    return bool(piece.batch.keys or piece.batch.due_ms) and piece.batch.then != ENQUEUED


@define(eq=False, slots=False)
class SecondCopies:
    _ledger: m.LedgerReads
    _partitions: Partitions
    _numbers: Iterator[int]

    tasks = 0
    """How many tasks are being looked up."""
    _read: dict[int, _Read] = field(factory=dict, init=False)
    _looks: dict[int, _Look] = field(factory=dict, init=False)
    _suspected: set[TaskSlice] = field(factory=set, init=False)

    def __contains__(self, ticket: int) -> bool:
        return ticket in self._looks

    def pieces(self) -> Iterator[TaskSlice]:
        return (piece for look in self._looks.values() for piece in look.pieces)

    def look_up(self, pieces: list[TaskSlice]) -> m.LookUp:
        """Returns the look-up that asks the store for earlier copies of the pieces of one read."""
        number, epoch = pieces[0].partition, pieces[0].epoch
        for each in [
            each for each, read in self._read.items() if not self._partitions.is_current(each, read.epoch)
        ]:
            del self._read[each]
        read = self._read.setdefault(number, _Read(epoch))
        while read.firsts and read.firsts[0][0] <= self._partitions.position(number):
            read.ids -= read.firsts.popleft()[1]
        firsts = {task_id for piece in pieces for task_id in piece.ids} - read.ids
        read.ids |= firsts
        read.firsts.append((pieces[-1].offset + pieces[-1].count, firsts))
        ticket = next(self._numbers)
        self._looks[ticket] = _Look(pieces, firsts)
        self.tasks += sum(piece.count for piece in pieces)
        return m.LookUp(
            ticket, tuple(Fetched(number, each.offset, each.own_batch) for each in pieces), by_id=True
        )

    def looked_up(self, event: m.LookedUp) -> tuple[list[TaskSlice], list[TaskSlice]]:
        """Returns the first copies, and the possible second copies. Pass those to ``confirmed`` after a Confirm."""
        look = self._looks.pop(event.ticket)
        count = sum(piece.count for piece in look.pieces)
        self.tasks -= count
        if not self._partitions.is_ours(look.pieces[0]):
            return [], []
        new = look.firsts - event.stored
        if event.rows:
            # If the topic was created anew, other tasks may wait at these places. Then the store appends ours
            # again, and those copies must count.
            self._read[look.pieces[0].partition].ids -= look.firsts
            look.firsts.clear()
        if len(new) == count:
            return look.pieces, []

        def is_first(task_id: TaskId) -> bool:
            if task_id not in new:
                return False
            new.remove(task_id)
            return True

        firsts, others = _divided(look.pieces, is_first)
        self._suspected.update(others)
        return firsts, others

    def confirmed(self, piece: TaskSlice) -> list[TaskSlice]:
        """Lets the position pass the second copies in the piece. Returns the rest of it."""
        if piece not in self._suspected:
            return [piece]
        self._suspected.remove(piece)
        copies, rest = _divided([piece], self._is_untouched)
        for copy in copies:
            self._partitions.settled(copy)
        return rest

    def _is_untouched(self, task_id: TaskId) -> bool:
        standing = self._ledger.describe(task_id)
        # "held": a reschedule holds the task.
        return standing.state == "new" or (standing.state, standing.why) == ("waiting", "held")


def _divided(
    pieces: Sequence[TaskSlice], test: Callable[[TaskId], bool]
) -> tuple[list[TaskSlice], list[TaskSlice]]:
    """Returns the parts whose tasks pass the test, and the other parts."""
    parts: dict[bool, list[TaskSlice]] = {True: [], False: []}
    for piece in pieces:
        at = 0
        for passes, same in groupby(map(test, piece.ids)):
            count = len(list(same))
            parts[passes].append(piece.part(at, count))
            at += count
    return parts[True], parts[False]
