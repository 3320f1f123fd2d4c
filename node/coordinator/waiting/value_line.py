"""The tasks of one value that wait for a permit. This file alone decides which of them is next (no I/O).

With ``per="customer"``, each customer is a *value*. A task may start only with a *permit* for its value, for which
the node *asks* the *ledger* (the cluster's replicated record of tasks). The tasks of a value that have no permit
yet are its *line*, in the order of their offsets in one partition of the *log*, which has all submitted tasks.

A line *lists* offsets. A listed task is *present* if the line has its message, and *absent* if not: it is elsewhere
in the node, for example on its way to disk, or not read yet. A *piece* is some neighbouring tasks of one batch.
Tasks ask only from the front of the list, and never past an absent one. An offset leaves the list in two ways: its
task has got a permit or needs none (``finish``), or the line must look for it on disk again (``release``). So if
any other part of the node delays, misplaces or loses a task, the later ones wait for it. They cannot overtake it
(docs/internals/order.md).

Only the front of a long line is in memory. The rest is in the *store*, a table of waiting tasks beside the log,
from which the line *loads* it. A task that waits in the store for a time or for other tasks has a *reservation* in
its line, if it was submitted with ``ordered`` or ``debounce`` (a newer task replaces a waiting one). Later tasks
may pass it only while it is known to be still waiting. When its wait is over, it stands in the line at its original
offset, unless it is then appended to the log again (``when_due="enqueue"``).

If very many tasks of one value come, listing each would take too long. So batches from the log that have only this
value are kept whole, as the line's *overflow*. A task may ask only if its offset is below those of the overflow.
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
from oncekeeper.raft.ledger.permit import Permit

UNKNOWN: Final = -1
"""An offset below all tasks. Its counterpart, ALL, is an offset above all tasks."""


class LineState(Enum):
    OPEN = auto()
    """The line neither asks nor leaves the memory. It may be waiting, for example for a free permit, a load, an
    absent task, or an earlier task in another partition."""
    ASKING = auto()
    """It is queued to ask the ledger for a permit, or has asked and has no answer yet."""
    LEAVING = auto()
    """Its tasks are moving to the store, and then the node forgets the line. This happens if its first task cannot
    get a permit now, and memory is short or the line is idle (``active_ms``); or if its next row in the store
    cannot be decrypted. It comes back when its value has a free permit, or a periodic search through the store (a
    *sweep*) finds it."""
    LEAVING_FOR_SWEEP = auto()
    """As LEAVING, but its first task might get a permit. The line leaves because memory is short, too many lines
    wait to ask, or it is idle. Or it waits to ask until a paused queue is resumed, although its next task may now
    be in a running queue. Perhaps no permit will become free to bring it back, so the store must be swept soon."""


# These are read for each task, and Python finds a global faster than a member of an enum.
OPEN: Final = LineState.OPEN
ASKING: Final = LineState.ASKING


class InLine(msgspec.Struct, eq=False, gc=False):
    """A task that is present in its line. In an overflow it stands for all tasks of its piece."""

    piece: TaskSlice
    """Neighbouring tasks of one batch: this one, and usually tasks of other lines, too. They share one InLine. The
    key in ``ValueLine.tasks``, an offset, says which task is meant, and ``slices_of`` cuts it out."""
    rule: ValueRule
    """The limits or the order that apply to each value: the handler's rule, or a stricter one from the task's
    message."""


def slices_of(tasks: Iterable[tuple[int, InLine]]) -> Iterator[TaskSlice]:
    """Yields pieces that have exactly the tasks at these offsets, in the same order. Neighbours from one piece stay
    together."""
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
    """Whether the permit that our replica of the ledger shows for the task at ``offset`` may be gone already.

    If a person cancels a task and retries it, the task loses its permit, and is appended to the log again. A
    replica that lags still shows the permit, with the earlier offset. If the new copy used that permit, it would
    overtake the earlier tasks of its line. There is no such risk if the replica was found to be up to date for this
    piece (``is_sure``)."""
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
    """The store finds the value's tasks by this shorter hash. Rarely, another value has the same one."""
    known_to: int
    """How far ``tasks`` is complete: below this offset, the store has no further task of this line. Only a task
    below it may ask for a permit. UNKNOWN: the store was not asked yet. ALL: it has no further task at all."""
    cleared_to: int
    """How far the reservations are checked: each one below this offset is listed in ``tasks``, or was found to be
    still waiting. A task must be below this, too, to ask for a permit. UNKNOWN or 0: none is checked. ALL: all
    are."""
    active_ms: int
    """When the line was made, or the ledger last gave one of its tasks a permit, or answered that the task needs
    none (monotonic clock). When the setting ``idle_ms`` has passed since then, the line is *idle*, and may have to
    leave the memory. A line that is queued to ask usually stays longer (READY_IDLE in value_cache.py)."""
    tasks: dict[int, InLine | None] = {}
    """The listed tasks, by offset. None: the task is absent, for example on its way to the store."""
    overflow: list[InLine] = []
    """Batches that have only this value, in the order of their offsets. Tasks are taken from the front, so the
    first entry may be only the rest of a batch. A task's offset enters ``tasks`` when the task is taken from
    here."""
    count: int = 0
    """How many tasks are present. The overflow does not count."""
    end: int = 0
    """One more than the highest offset that the line has ever listed, or had in its overflow; 0: it has had no
    task."""
    is_sorted: bool = True
    """Whether ``tasks`` is in the order of the offsets. It is sorted only when that is needed."""
    passed: tuple[Reservation, ...] = ()
    """The reservations that the last load found to be still waiting, so that later tasks may pass them. Before a
    task asks, the caller checks that they still wait. If one does not, it calls ``forget_passed``. Of those that
    wait for a time, only the soonest is here, because no other is due before it. Some may belong to another value
    with the same ``short_hash``."""
    state: LineState = OPEN
    is_swept: bool = False
    """Whether a sweep (a search through the store for lines that are not in memory) has brought the line into
    memory. Such a line has waited already, so it may exceed the usual limit on the lines that are queued to ask.
    The flag is never reset."""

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
        """Whether no unlisted task can come before this offset: none in the overflow, none in the store
        (``known_to``), and none with a reservation (``cleared_to``)."""
        if self.overflow and self.overflow[0].piece.offset <= offset:
            return False
        return self.known_to > offset < self.cleared_to

    def needs_overflow(self) -> bool:
        """Whether the next task is the first of the overflow."""
        for offset, _ in self.in_order():
            return min(offset, self.known_to) >= self.overflow[0].piece.offset
        return self.known_to >= self.overflow[0].piece.offset

    def needs_load(self) -> bool:
        """Whether the store must be asked before the line can know its next task. If ``needs_overflow`` is true,
        take tasks from the overflow first. If the first listed task is absent, the line waits for it anyway, and
        loads only if the store may have an earlier one (``known_to``)."""
        for offset, entry in self.in_order():
            return offset > self.known_to if entry is None else self.head() is None
        return self.known_to != ALL

    def put(self, offset: int, entry: InLine | None) -> InLine | None:
        """Lists a task; as absent if ``entry`` is None. A task that is present stays so.

        The node may get a task twice, from the log and from the store (then ``piece.row`` is set). If the task is
        present already, the line keeps one copy: the new one if that is from the store, else the old one. It
        returns the other, which the caller sends to the store. Otherwise returns None."""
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
        """Tries to add a batch to the overflow, and returns whether it did.

        It does if the batch's offsets are above all that the line has had (``end``), and the line is long: it has
        an overflow, lists at least ``long`` tasks, or has some of its tasks only in the store."""
        is_long = self.overflow or len(self.tasks) >= long or UNKNOWN < self.known_to < self.end
        if not is_long or entry.piece.offset < self.end:
            return False
        self.overflow.append(entry)
        self.end = entry.piece.end
        return True

    def list_overflow(self, most: int) -> InLine:
        """Takes up to ``most`` tasks from the overflow's first batch, and returns them as one InLine. They are
        listed as absent, unless a load has made them present already."""
        first = self.overflow.pop(0)
        if (piece := first.piece).count > most:
            self.overflow.insert(0, InLine(piece.part(most, piece.count - most), first.rule))
            first = InLine(piece.part(0, most), first.rule)
        self.is_sorted &= next(reversed(self.tasks), -1) < piece.offset
        self.tasks.update(dict.fromkeys(filterfalse(self.tasks.__contains__, first.piece.offsets)))
        return first

    def next_tasks(self, head: InLine, count: int) -> list[tuple[int, InLine]]:
        """Returns up to ``count`` tasks that may ask together, beginning with ``head``, the line's first. It stops
        before a task that is absent, that an unlisted one may precede, or that is of another kind than the head
        (``_kind_of``)."""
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
        """Takes an absent task off the list. Call it when the ledger shows that the task has a permit, or needs
        none."""
        if self.tasks.get(offset, True) is None:
            del self.tasks[offset]

    def release(self, offsets: Iterable[int]) -> int:
        """Takes these tasks off the list, unless they are present. Call it when they may have gone to the store.

        The line then no longer knows what the store has from the lowest of them on, so no later task asks before
        the next load. Returns that lowest offset; ALL if all were present."""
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
    """Returns what tasks must have in common to ask together.

    An id is a number, or 16 bytes (``is_keyed``: the hash of an idempotency key, or random). The node sends the two
    kinds to the ledger in separate commands, which may lose the order between them. Debounced tasks that the ledger
    does not merge, such as retried ones, may run in the order in which they asked, so an older one could run last.
    So with a debounce, the two kinds must not ask together.

    Each queue has its own bound on permits, so tasks of different queues ask apart. With the option ``unique`` they
    may ask together, because usually at most one of them takes a permit, and the others are merged."""
    rule = entry.rule
    batch = entry.piece.batch
    return rule, batch.handler, bool(rule.unique) or batch.queue, rule.debounce_ms and is_keyed(entry.piece)
