"""The tasks of one value that wait for a permit. This file alone decides which of them is next (pure).

A line lists the offsets of its tasks, wherever in the node the tasks themselves are. Only the first offset may
ask for a permit. An offset leaves the list in two ways: the ledger has dealt with its task (``finish``), or the
store must be asked about it again (``release``). So if any other part of the node delays, misplaces or loses a
task, the later ones wait for it. They cannot overtake it (docs/internals/order.md).

The rows of a flood are kept whole, as the line's *tail*. Nothing behind the tail's first offset may ask.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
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


class InLine(msgspec.Struct, eq=False, gc=False):
    piece: TaskSlice
    """Contains the task, and usually tasks of other lines, too. ``slices_of`` cuts it."""
    rule: ValueRule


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
    number: int
    """Finds the value's rows in the store. Rarely, rows of another value have the same number."""
    known_to: int
    """The store has no row of this line below this offset that ``tasks`` lacks. UNKNOWN: it was not asked yet."""
    cleared_to: int
    """Each reservation below this offset is in ``tasks`` or in ``passed``."""
    active_ms: int
    """When the line was opened, or a task got a permit."""
    tasks: dict[int, InLine | None] = {}
    """By offset. None: the task is absent, which means anywhere else in the node."""
    tail: list[InLine] = []
    """Rows that have only this value, in order. Their offsets are listed when they leave the tail."""
    count: int = 0  # of the tasks that are present
    end: int = 0  # above all offsets, also those of the tail
    is_sorted: bool = True
    passed: tuple[Reservation, ...] = ()
    """Earlier tasks that were found to be still waiting. Of those that wait for a time, only the soonest."""
    has_turn: bool = False  # it is queued to ask the ledger, or is asking
    is_leaving: bool = False  # it is forgotten when the store has all its tasks
    needs_sweep: bool = False  # it leaves although it is not blocked, so no freed permit will open it again
    is_swept: bool = False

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
        if self.tail and self.tail[0].piece.offset <= offset:
            return False
        return self.known_to > offset < self.cleared_to

    def needs_tail(self) -> bool:
        """Whether the next task is the first of the tail."""
        for offset, _ in self.in_order():
            return min(offset, self.known_to) >= self.tail[0].piece.offset
        return self.known_to >= self.tail[0].piece.offset

    def needs_load(self) -> bool:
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

    def extends_tail(self, entry: InLine, long: int) -> bool:
        """Adds a row to the tail if it is the last of the line, and the line is long or goes on in the store."""
        is_long = self.tail or len(self.tasks) >= long or UNKNOWN < self.known_to < self.end
        if not is_long or entry.piece.offset < self.end:
            return False
        self.tail.append(entry)
        self.end = entry.piece.end
        return True

    def list_tail(self, most: int) -> InLine:
        """Takes the first tasks of the tail, and lists them as absent unless a load has brought them already."""
        first = self.tail.pop(0)
        if (piece := first.piece).count > most:
            self.tail.insert(0, InLine(piece.part(most, piece.count - most), first.rule))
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
        if self.passed:
            self.cleared_to = 0
            self.passed = ()


def _kind_of(entry: InLine) -> object:
    """Keyed tasks and others go into two commands, in any order. That matters only for a debounce."""
    return entry.rule, entry.piece.batch.handler, entry.rule.debounce_ms and is_keyed(entry.piece)
