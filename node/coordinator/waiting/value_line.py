"""The tasks of one value in one partition that wait for a place, in the order of the log (pure).

A task that was read is in ``entries``, in the store, or ``away``. It may ask for a place only if its offset is
below ``sure_to``. A new line is sure of nothing, and only an answer of the store changes that
(docs/internals/order.md).
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Iterator
from operator import attrgetter
from typing import Final

import msgspec

from oncekeeper.dedup.ids import TaskId
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.log.delay_port import Reservation
from oncekeeper.node.coordinator.base.slices import TaskSlice, is_keyed
from oncekeeper.node.coordinator.base.store_requests import ALL

UNKNOWN: Final = -1
_offset_of = attrgetter("piece.offset")


class InLine(msgspec.Struct, eq=False, gc=False):
    """Neighbouring tasks with the same value."""

    piece: TaskSlice
    key: bytes
    rule: ValueRule

    def part(self, at: int, count: int) -> InLine:
        return self if count == self.piece.count else InLine(self.piece.part(at, count), self.key, self.rule)


class ValueLine(msgspec.Struct, eq=False, gc=False):
    partition: int
    number: int
    """Stands for the value in the store. If two values have the same number, they share the line."""
    known_to: int
    """All rows of the line below this offset were loaded. UNKNOWN: the store was not asked yet."""
    cleared_to: int
    """The stored tasks below this offset that wait for a time or for other tasks were found to be still waiting."""
    active_ms: int
    """When it was opened, or a task got a place."""
    entries: list[InLine] = []
    """Sorted by their first offsets."""
    tasks: int = 0
    away: set[int] = set()
    """The offsets of tasks that were read, and have neither come to the line nor been stored or ended."""
    passed: tuple[Reservation, ...] = ()
    """The reservations on which ``cleared_to`` rests. Of those for a time, the soonest stands for all."""
    writing: dict[int, int] = {}
    """How many writes to the store are under way for the pieces at each offset."""
    load_to: int | None = None
    """During a load: the lowest offset that the load may miss, because it was written at the same time."""
    rests_to: int | None = None
    """The last load has found a task that is in the way. The next one waits until the log was read so far."""
    is_ready: bool = False  # its value has a free place, and it waits for its turn to ask
    is_asking: bool = False
    is_leaving: bool = False  # it is forgotten when the store has all its tasks
    needs_sweep: bool = False  # it leaves although it is not blocked, so no freed place will open it again
    is_swept: bool = False

    @property
    def sure_to(self) -> int:
        return min(self.known_to, self.cleared_to, *self.away)

    @property
    def head(self) -> InLine | None:
        """The tasks that are next, if they are in memory."""
        entries = self.entries
        return entries[0] if entries and entries[0].piece.offset < self.sure_to else None

    @property
    def needs_load(self) -> bool:
        if not self.entries:
            return self.known_to != ALL
        return self.entries[0].piece.offset >= min(self.known_to, self.cleared_to)

    def add(self, entry: InLine) -> None:
        if not self.entries or entry.piece.offset >= self.entries[-1].piece.offset:
            self.entries.append(entry)
        else:
            insort(self.entries, entry, key=_offset_of)
        self.tasks += entry.piece.count

    def take(self, count: int) -> list[InLine]:
        """Takes out up to ``count`` tasks from the head on, as long as they have its handler and value."""
        entries, taken, whole = self.entries, [], 0
        first, sure_to = entries[0], self.sure_to
        for entry in entries:
            piece = entry.piece
            some = min(count, piece.count, sure_to - piece.offset)
            if some <= 0 or entry.key != first.key or piece.batch.handler != first.piece.batch.handler:
                break
            if first.rule.debounce_ms and is_keyed(piece) != is_keyed(first.piece):
                break  # they would go into two commands, in any order
            taken.append(entry.part(0, some))
            count -= some
            self.tasks -= some
            if some < piece.count:
                entry.piece = piece.part(some, piece.count - some)
                break
            whole += 1
        del entries[:whole]
        # A new owner may have the same tasks from the log and from the store. The rest of one copy must then stand
        # behind the other copy, or a task that is put back would not find its place.
        if len(entries) > 1 and entries[0].piece.offset > entries[1].piece.offset:
            insort(entries, entries.pop(0), key=_offset_of)
        return taken

    def take_out(self, task_id: TaskId) -> TaskSlice | None:
        """Takes out this task, wherever it stands in memory."""
        for number, entry in enumerate(self.entries):
            if entry.piece.holds(task_id):
                at, count = list(entry.piece.ids).index(task_id), entry.piece.count
                del self.entries[number]
                self.tasks -= count
                for first, rest in ((0, at), (at + 1, count - at - 1)):
                    if rest:
                        self.add(entry.part(first, rest))
                return entry.piece.part(at, 1)
        return None

    def cut(self, kept: int) -> Iterator[TaskSlice]:
        """Takes out all tasks but the first ``kept``, for the store."""
        while self.tasks > kept:
            entry = self.entries[-1]
            piece = entry.piece
            if kept and entry is not self.entries[0] and piece.offset == self.entries[0].piece.offset:
                return  # the head came from the log and from the store, and would count as missed
            if (stays := piece.count - (self.tasks - kept)) > 0:
                entry.piece, piece = piece.part(0, stays), piece.part(stays, piece.count - stays)
            else:
                self.entries.pop()
            self.tasks -= piece.count
            yield piece

    def missed(self, offset: int) -> None:
        """The task at this offset may be in the store, or on its way there, and is not in memory."""
        self.known_to, self.cleared_to = min(self.known_to, offset), min(self.cleared_to, offset)
        self.rests_to = None
        if self.load_to is not None:
            self.load_to = min(self.load_to, offset)

    def forget_passed(self) -> None:
        if self.passed:
            self.cleared_to, self.passed = 0, ()

    def written(self, offset: int) -> None:
        if left := self.writing.pop(offset) - 1:
            self.writing[offset] = left

    def begin_load(self) -> bool:
        """Returns False if a load would find nothing that may go next, because of a write that is under way."""
        load_to = min(self.writing, default=ALL)
        if self.load_to is not None or (self.writing and load_to <= max(0, self.known_to)):
            return False
        self.load_to = load_to
        return True

    def loaded(self, known_to: int, cleared_to: int) -> None:
        assert self.load_to is not None
        self.known_to, self.cleared_to = min(known_to, self.load_to), min(cleared_to, self.load_to)
        self.load_to = None
