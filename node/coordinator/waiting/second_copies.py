"""Skips the second copy of a waiting task, for logs that cannot refuse it when it is submitted (pure).

On Kafka every submit of a key is a record. The ledger runs the id once, but each copy would wait by its own
options: a copy without a delay would start a task that is due tomorrow. So the owner of the partition looks for an
earlier copy of each task that has a key or a due time:

1. among the tasks that it has read, and that the position may not pass yet;
2. then in the store of delayed tasks. A task that the position has passed is there, or has ended.

A long backlog stays in the log, and other streams overtake it (node/coordinator/backlog.py). So the owner notes the
ids at the first read, which goes in the order of the log. It looks for earlier copies when a task gets room.

A copy may also be a task that somebody has retried. Then the earlier copy may be gone at any moment. So a copy is
skipped only if an up-to-date ledger says that nothing has happened to the task yet.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from itertools import groupby

from attrs import define, field

from oncekeeper.dedup.ids import Ids, TaskId
from oncekeeper.log.port import Fetched
from oncekeeper.message.envelope import ENQUEUED
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.partitions import Partitions
from oncekeeper.node.coordinator.base.slices import StreamName, TaskSlice, stream_name

LEFT_IDS_MAX = 1_000_000
"""How many ids a node notes of tasks that are left in the log. Each takes some 150 bytes."""


@define(slots=False)
class _Read:
    """The tasks that were read of one partition."""

    epoch: int
    first_offsets: dict[TaskId, int] = field(factory=dict)
    """Where the first copy of each task stands."""
    pieces: dict[StreamName, deque[tuple[int, Ids]]] = field(factory=dict)
    """The offset and the ids of each piece, in the order of the log."""
    left: int = 0
    """How many of the tasks were not looked up yet."""

    def forget(self, offset: int, ids: Ids) -> None:
        for at, task_id in enumerate(ids, offset):
            if self.first_offsets.get(task_id) == at:
                del self.first_offsets[task_id]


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
    _looking: Counter[tuple[StreamName, int]] = field(factory=Counter, init=False)
    """The tasks of ``_looks``, by stream and partition."""
    _suspected: set[TaskSlice] = field(factory=set, init=False)

    def __contains__(self, ticket: int) -> bool:
        return ticket in self._looks

    def pieces(self) -> Iterator[TaskSlice]:
        return (piece for look in self._looks.values() for piece in look.pieces)

    def looked_up_of(self, stream: StreamName, partition: int) -> int:
        """Returns how many tasks of a stream are being looked up."""
        return self._looking.get((stream, partition), 0)

    def has_room(self, partition: int) -> bool:
        """Whether further ids of this partition may be noted. A long backlog must not stop other partitions."""
        read = self._read.get(partition)
        if read is None or read.left <= LEFT_IDS_MAX // len(self._partitions):
            return True
        return sum(each.left for each in self._read.values()) <= LEFT_IDS_MAX

    def assign(self) -> None:
        """Forgets the partitions that were given up."""
        is_current = self._partitions.is_current
        self._read = {number: read for number, read in self._read.items() if is_current(number, read.epoch)}

    def note(self, number: int, epoch: int, pieces: Sequence[TaskSlice]) -> None:
        """Notes the pieces of a first read, after each of them was admitted or left in the log."""
        read = self._read.get(number)
        if read is not None:
            self._forget_passed(number, read)
        for piece in filter(may_have_copies, pieces):
            if read is None:
                read = self._read[number] = _Read(epoch)
            ids = piece.ids
            for at, task_id in enumerate(ids, piece.offset):
                read.first_offsets.setdefault(task_id, at)
            read.pieces.setdefault(stream_name(piece.batch), deque()).append((piece.offset, ids))
            read.left += piece.count

    def _forget_passed(self, number: int, read: _Read) -> None:
        """Each stream goes on by itself, because a slow one may hold the position for a day."""
        for stream, pieces in list(read.pieces.items()):
            while pieces:
                offset, ids = pieces[0]
                if not self._partitions.are_passed(number, stream, offset, offset + len(ids)):
                    break
                read.forget(*pieces.popleft())
            if not pieces:
                del read.pieces[stream]
        if not read.pieces:
            read.left = 0  # a second read may join tasks with and without keys in another way

    def look_up(self, pieces: list[TaskSlice]) -> m.LookUp:
        """Returns the look-up that asks the store for earlier copies of noted pieces of one partition."""
        number = pieces[0].partition
        read = self._read.setdefault(number, _Read(pieces[0].epoch))
        first_offset = read.first_offsets.get
        firsts = {
            task_id
            for piece in pieces
            for at, task_id in enumerate(piece.ids, piece.offset)
            if first_offset(task_id, at) >= at
        }
        ticket = next(self._numbers)
        self._looks[ticket] = _Look(pieces, firsts)
        for piece in pieces:
            self._looking[stream_name(piece.batch), number] += piece.count
            self.tasks += piece.count
            read.left -= piece.count
        return m.LookUp(
            ticket, tuple(Fetched(number, each.offset, each.own_batch) for each in pieces), by_id=True
        )

    def looked_up(self, event: m.LookedUp) -> tuple[list[TaskSlice], list[TaskSlice]]:
        """Returns the first copies, and the possible second copies. Pass those to ``confirmed`` after a Confirm."""
        look = self._looks.pop(event.ticket)
        count = sum(piece.count for piece in look.pieces)
        self.tasks -= count
        for piece in look.pieces:
            key = stream_name(piece.batch), piece.partition
            self._looking[key] -= piece.count
            if not self._looking[key]:
                del self._looking[key]
        if not self._partitions.is_ours(look.pieces[0]):
            return [], []
        new = look.firsts - event.stored
        if event.rows:
            # If the topic was created anew, other tasks may wait at these places. Then the store appends ours
            # again, and those copies must count.
            for piece in look.pieces:
                self._read[piece.partition].forget(piece.offset, piece.ids)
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
