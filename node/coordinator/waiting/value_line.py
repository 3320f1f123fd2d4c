"""The tasks of one value that wait for a permit. This file alone decides which of them is next (pure).

These tasks are the value's *line*. A line lists the offsets of its tasks, wherever in the node the tasks themselves
are. Only the first offset may ask for a permit. An offset leaves the list in two ways: the ledger has dealt with
its task (``finish``), or the store must be asked about it again (``release``). So if any other part of the node
delays, misplaces or loses a task, the later ones wait for it. They cannot overtake it (docs/internals/order.md).

A long line goes on in the log's store of waiting tasks, from which it is *loaded* again. An ordered task that waits
there for a time or for other tasks has a *reservation*, which keeps its place in the line.

If very many tasks of one value come, listing each would take too long. So rows of the log that have only this value
are kept whole, as the line's *overflow*. Nothing behind the first offset of the overflow may ask.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from enum import Enum, auto
from itertools import filterfalse, islice
from operator import itemgetter
from typing import Final

import msgspec

from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.log.delay_port import Reservation
from oncekeeper.node.coordinator.base.slices import TaskSlice, is_keyed
from oncekeeper.node.coordinator.base.store_requests import ALL
from oncekeeper.raft.ledger.value_table import Permit

UNKNOWN: Final = -1


class LineState(Enum):
    OPEN = auto()
    """The line waits for a free permit, for a load, or for an absent task."""
    ASKING = auto()
    """It is queued to ask the ledger for a permit, or has asked and has no answer yet."""
    LEAVING = auto()
    """It cannot go on, so its tasks are moving to the store. Then it is forgotten, until its value has a free
    permit, or a periodic search through the store (a *sweep*) finds it."""
    LEAVING_FOR_SWEEP = auto()
    """The same, but it might go on, and only lacks room in memory. No freed permit will bring it back, so the store
    must be swept soon."""


# These are read for each task, and Python finds a global faster than a member of an enum.
OPEN: Final = LineState.OPEN
ASKING: Final = LineState.ASKING


class InLine(msgspec.Struct, eq=False, gc=False):
    """A task that is present in its line."""

    piece: TaskSlice
    """Contains the task, and usually tasks of other lines, too. ``slices_of`` cuts it."""
    rule: ValueRule
    """The rule for its value, such as its limit."""


def slices_of(tasks: Iterable[tuple[int, InLine]]) -> Iterator[TaskSlice]:
    """Yields the tasks at these offsets, in the same order. Neighbours stay in one slice."""
    piece = None
    first = 0
    end = 0
    for offset, entry in tasks:
        if offset != end or entry.piece is not piece:
            if piece is not None:
                yield piece.part(first - piece.offset, end - first)
            piece = entry.piece
            first = offset
        end = offset + 1
    if piece is not None:
        yield piece.part(first - piece.offset, end - first)


def may_be_stale(permit: Permit, piece: TaskSlice, offset: int) -> bool:
    """Whether only a lagging replica may show this permit. A person may have cancelled its task and retried it, and
    then this later copy needs a new one."""
    return (
        permit.rule.keeps_order
        and permit.partition == piece.partition
        and permit.offset < offset
        and not piece.is_sure
    )


class ValueLine(msgspec.Struct, eq=False, gc=False):
    partition: int
    key: bytes
    """The value's key: a hash of it, by which the ledger gives permits."""
    short_hash: int
    """The store finds the value's rows by this shorter hash. Rarely, another value has the same one."""
    known_to: int
    """How far ``tasks`` is complete: below this offset, the store has no further task of this line. Only a task
    below it may ask for a permit. UNKNOWN: the store was not asked yet. ALL: it has no further task at all."""
    cleared_to: int
    """The same for reservations: each one below this offset is in ``tasks``, or was found to be still waiting."""
    active_ms: int
    """When the line was made, or a task of it last got a permit (monotonic clock). An idle line leaves the
    memory."""
    tasks: dict[int, InLine | None] = {}
    """The listed tasks, by offset. None: the task is *absent*, which means anywhere else in the node. The others
    are *present*."""
    overflow: list[InLine] = []
    """Rows that have only this value, in order. Their offsets are listed when they leave the overflow."""
    count: int = 0
    """How many tasks are present."""
    end: int = 0
    """Above all offsets that the line has had, also those of the overflow."""
    is_sorted: bool = True
    """Whether ``tasks`` is in the order of the offsets. It is sorted only when that is needed."""
    passed: tuple[Reservation, ...] = ()
    """The reservations that later tasks may pass, because they were found to be still waiting. They are checked
    again each time that a task would ask. Of those that wait for a time, only the soonest is here."""
    state: LineState = OPEN
    is_swept: bool = False
    """Whether a sweep (a search through the store for lines that are not in memory) has opened it. Such a line has
    waited already, so it gets room in memory more easily."""

    @property
    def is_leaving(self) -> bool:
        return self.state is not OPEN and self.state is not ASKING

    def in_order(self) -> Iterable[tuple[int, InLine | None]]:
        if not self.is_sorted:
            self.tasks = dict(sorted(self.tasks.items()))
            self.is_sorted = True
        return self.tasks.items()

    def present(self) -> Iterator[tuple[int, InLine]]:
        return filter(itemgetter(1), self.in_order())  # type: ignore[arg-type]

    def absent(self) -> Iterator[int]:
        return (offset for offset, entry in self.in_order() if entry is None)

    def head(self) -> InLine | None:
        """Returns the task that is surely next, if it is present."""
        for offset, entry in self.tasks.items() if self.is_sorted else self.in_order():
            return entry if self._lists_all_before(offset) else None
        return None

    def _lists_all_before(self, offset: int) -> bool:
        if self.overflow and self.overflow[0].piece.offset <= offset:
            return False
        return self.known_to > offset < self.cleared_to

    def needs_overflow(self) -> bool:
        """Whether the next task is the first of the overflow."""
        for offset, _ in self.in_order():
            return min(offset, self.known_to) >= self.overflow[0].piece.offset
        return self.known_to >= self.overflow[0].piece.offset

    def needs_load(self) -> bool:
        """Whether the store must be asked before the line can know its next task."""
        for offset, entry in self.in_order():
            return offset > self.known_to if entry is None else self.head() is None
        return self.known_to != ALL

    def put(self, offset: int, entry: InLine | None) -> InLine | None:
        """Lists a task. If the line has it from the log and from the store, returns the copy that is spare."""
        if offset >= self.end:
            self.end = offset + 1
        elif offset not in self.tasks:
            self.is_sorted = False
        elif (other := self.tasks[offset]) is not None:
            if entry is None or entry.piece.row is None:
                return entry
            self.tasks[offset] = entry
            return other
        self.tasks[offset] = entry
        self.count += entry is not None
        return None

    def extends_overflow(self, entry: InLine, long: int) -> bool:
        """Adds a row to the overflow if it comes last, and the line is long or goes on in the store."""
        is_long = self.overflow or len(self.tasks) >= long or UNKNOWN < self.known_to < self.end
        if not is_long or entry.piece.offset < self.end:
            return False
        self.overflow.append(entry)
        self.end = entry.piece.end
        return True

    def list_overflow(self, most: int) -> InLine:
        """Takes the first tasks of the overflow, and lists them as absent unless a load has brought them
        already."""
        first = self.overflow.pop(0)
        if (piece := first.piece).count > most:
            self.overflow.insert(0, InLine(piece.part(most, piece.count - most), first.rule))
            first = InLine(piece.part(0, most), first.rule)
        self.is_sorted &= next(reversed(self.tasks), -1) < piece.offset
        self.tasks.update(dict.fromkeys(filterfalse(self.tasks.__contains__, first.piece.offsets)))
        return first

    def next_tasks(self, head: InLine, count: int) -> list[tuple[int, InLine]]:
        """Returns up to ``count`` tasks from the head on, as long as one proposal can ask for them."""
        if count == 1:
            return [(next(iter(self.tasks)), head)]
        found = []
        for offset, entry in islice(self.tasks.items(), count):
            if entry is None or not self._lists_all_before(offset):
                break
            if entry is not head and _kind_of(entry) != _kind_of(head):
                break
            found.append((offset, entry))
        return found

    def finish(self, offset: int) -> None:
        """The ledger shows that this absent task has a permit, or needs none."""
        if self.tasks.get(offset, True) is None:
            del self.tasks[offset]

    def release(self, offsets: Iterable[int]) -> int:
        """The store may have these tasks. Unless they are present, nothing behind them goes on before a load.
        Returns the first offset that has left the list."""
        gone = [*filterfalse(self.tasks.get, offsets)]
        for offset in gone:
            self.tasks.pop(offset, None)
        first = min(gone, default=ALL)
        self.known_to = min(self.known_to, first)
        self.cleared_to = min(self.cleared_to, first)
        return first

    def forget_passed(self) -> None:
        """Makes the next load check all reservations again, because one of their waits may be over."""
        if self.passed:
            self.cleared_to = 0
            self.passed = ()


def _kind_of(entry: InLine) -> object:
    """Keyed tasks and others go into two commands, in any order. That matters only for a debounce."""
    return entry.rule, entry.piece.batch.handler, entry.rule.debounce_ms and is_keyed(entry.piece)
