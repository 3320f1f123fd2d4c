"""A hierarchical timing wheel (no I/O). It tells to the millisecond what is due, at a constant cost for each timer.

Source: Varghese and Lauck, "Hashed and Hierarchical Timing Wheels", SOSP 1987, scheme 7. Level ``n`` has 64 slots
of ``64**n`` milliseconds. So level ``n`` stands for the bits ``6n`` to ``6n + 5`` of a time. A timer is kept in the
level of the highest bit in which its due time differs from the wheel's time, so that

- all timers of a level are later than the wheel's time, and earlier than all timers of higher levels. So the next
  timer is in the lowest occupied slot of the lowest occupied level, and a jump over empty time costs nothing;
- the slot of a timer follows from the wheel's time and the due time, so cancelling needs no search;
- a timer moves down a level at most seven times, whatever its delay: the eight levels span all times that a
  task may have (48 bits of milliseconds since the epoch, beyond the year 10000).

The wheel's time never goes back. A new timer can be due at or before it if the timer is overdue, or the wall clock
was set back. Such timers wait in a heap beside the wheel, and fire once the wall clock (the ``now_ms`` of
``advance``) has reached their due time. So no timer fires early by that clock. If a due time was computed while the
clock was a minute fast, and the clock is then corrected, the timer fires a minute later than was meant.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Hashable

_BITS = 6
_SLOTS = 1 << _BITS
_LEVELS = 8
DUE_MS_MAX = (1 << _BITS * _LEVELS) - 1  # the latest time that the levels span; a later one raises ValueError


class TimingWheel[T: Hashable]:
    """Items (the timers) by due time. An item is in the wheel once: inserting it again moves it. All times are
    milliseconds since the epoch (wall clock)."""

    __slots__ = ("_at", "_behind", "_due", "_occupied", "_serials", "_slots")

    def __init__(self, now_ms: int) -> None:
        self._at = _checked(now_ms)
        """The wheel's time: the latest that it was advanced to."""
        self._due: dict[T, int] = {}
        """The due time of each item."""
        self._slots: list[dict[T, None] | None] = [None] * (_LEVELS * _SLOTS)
        """The slots of all levels, at the index ``level * _SLOTS + slot``. Each is an ordered set of items, which
        are all due after ``_at``. None: the slot is empty."""
        self._occupied = [0] * _LEVELS  # for each level: a bit mask of its slots that are not empty
        # A heap of the items that are due at or before ``_at``: (due time, serial, item). An entry stays when its
        # item is cancelled or moved, and is skipped if ``_due`` no longer has that time for the item.
        self._behind: list[tuple[int, int, T]] = []
        self._serials = itertools.count()
        """Keeps the items of one millisecond in ``_behind`` in the order of their insertion."""

    def __len__(self) -> int:
        return len(self._due)

    def __contains__(self, item: T) -> bool:
        return item in self._due

    # --- in and out -------------------------------------------------------------------------------------------

    def insert(self, due_ms: int, item: T) -> None:
        _checked(due_ms)
        self.cancel(item)
        self._due[item] = due_ms
        self._place(due_ms, item)

    def cancel(self, item: T) -> bool:
        """Takes an item out. Returns False if it was not in the wheel."""
        due_ms = self._due.pop(item, None)
        if due_ms is None:
            return False
        if due_ms > self._at:
            level, index = self._slot_of(due_ms)
            slot = self._slots[index]
            if slot is None or item not in slot:
                raise RuntimeError(f"wheel: an item due at {due_ms} is not in its slot at {self._at}")
            del slot[item]
            if not slot:
                self._vacate(level, index)
        elif len(self._behind) > 64 and len(self._behind) > 4 * len(self._due):
            # Entries of cancelled items stay in the heap and are skipped later. Remove them when they are too many.
            self._behind = [entry for entry in self._behind if self._due.get(entry[2]) == entry[0]]
            heapq.heapify(self._behind)
        return True

    def _place(self, due_ms: int, item: T) -> None:
        if due_ms <= self._at:
            heapq.heappush(self._behind, (due_ms, next(self._serials), item))
            return
        level, index = self._slot_of(due_ms)
        slot = self._slots[index]
        if slot is None:
            self._slots[index] = {item: None}
            self._occupied[level] |= 1 << (index & (_SLOTS - 1))
        else:
            slot[item] = None

    def _slot_of(self, due_ms: int) -> tuple[int, int]:
        """Returns the level and the index in ``_slots`` for a due time after the wheel's time."""
        level = ((due_ms ^ self._at).bit_length() - 1) // _BITS
        return level, level * _SLOTS + (due_ms >> level * _BITS & _SLOTS - 1)

    def _vacate(self, level: int, index: int) -> None:
        self._slots[index] = None
        self._occupied[level] &= ~(1 << (index & (_SLOTS - 1)))

    # --- time -------------------------------------------------------------------------------------------------

    def next_due_ms(self) -> int | None:
        """Returns a time before which nothing is due, or None if the wheel is empty.

        It is exact if the next item is in level 0, or in ``_behind``. Otherwise it is the start of that item's
        slot, and so may be too early by up to the slot's width; then the caller finds nothing due at that time, and
        asks again.
        """
        if not self._due:
            return None
        while self._behind and self._due.get(self._behind[0][2]) != self._behind[0][0]:
            heapq.heappop(self._behind)
        if self._behind:
            return self._behind[0][0]
        found = self._first_slot()
        return found[2] if found is not None else None

    def advance(self, now_ms: int) -> list[T]:
        """Takes out and returns what is due, in due order. Items of the same millisecond keep their insertion
        order. But an item in ``_behind`` that is inserted again for the same time may keep its old place, because
        its old entry is still in the heap."""
        fired: list[T] = []
        behind = self._behind
        while behind and behind[0][0] <= now_ms:
            due_ms, _, item = heapq.heappop(behind)
            if self._due.get(item) == due_ms:
                del self._due[item]
                fired.append(item)
        if now_ms <= self._at:
            return fired  # the clock has not moved, or was set back
        _checked(now_ms)
        while self._due and (found := self._first_slot()) is not None and found[2] <= now_ms:
            self._empty(*found, fired)
        self._at = now_ms
        return fired

    def _first_slot(self) -> tuple[int, int, int] | None:
        """Returns the level, the index and the start time of the next occupied slot."""
        for level, occupied in enumerate(self._occupied):
            if occupied:
                slot = (occupied & -occupied).bit_length() - 1
                shift = level * _BITS
                start_ms = self._at >> shift + _BITS << shift + _BITS | slot << shift
                return level, level * _SLOTS + slot, start_ms
        return None

    def _empty(self, level: int, index: int, start_ms: int, fired: list[T]) -> None:
        """Moves the wheel's time to the start of a slot. The slot's items that are due then are appended to
        ``fired``, and the others go to lower levels."""
        slot = self._slots[index] or {}
        self._vacate(level, index)
        self._at = start_ms
        due = self._due
        if level == 0:
            for item in slot:
                del due[item]
            fired.extend(slot)
            return
        for item in slot:
            due_ms = due[item]
            if due_ms == start_ms:
                del due[item]
                fired.append(item)
            else:
                self._place(due_ms, item)


def _checked(time_ms: int) -> int:
    if not 0 <= time_ms <= DUE_MS_MAX:
        raise ValueError(f"time_ms={time_ms} must be from 0 to {DUE_MS_MAX}, milliseconds since the epoch")
    return time_ms
