"""Decides when a node looks for the lines (value_lines.py) of a partition that are only in the store (pure).

A *line* has the waiting tasks of one value. In the store, its rows have a *number*, which is a short hash of the
value. The lines of one handler, or of one order, have neighbouring numbers: a *shelf*. A *sweep* goes through a
shelf by number, and loads the first tasks of each. That finds the lines of a former owner, and lets the lines take
turns for which there was no room.

Two values can have the same number, because their hashes collide or a rule has changed. A sweep reads only the
first tasks of a number. If that value is stuck, the other one would never be found. So each owner of the partition
reads all rows of such a number once, and from then on remembers its values.
"""

from __future__ import annotations

import msgspec

from oncekeeper.log.delay_port import SHELF_NUMBERS

ROUND_MS_PER_LINE = 100
"""The pause between two sweeps grows by this for each line, up to ROUND_MS_MAX."""
ROUND_MS_MAX = 600_000


class ValueShelf(msgspec.Struct):
    first: int
    """Its lowest number."""
    round_ms: int  # when to sweep in any case
    cursor: int | None = None  # the number with which the sweep goes on; None: there is no sweep
    is_due: bool = False  # a sweep begins as soon as possible
    is_urgent: bool = False  # the next sweep follows soon after this one, however many lines there are
    was_swept: bool = False
    """Whether this owner of the partition has begun any sweep of it."""
    lines: int = 0  # that the last sweep has found
    crowded: dict[str, bool] = {}
    """Handlers that had too many lines in memory, or (True) too large tasks. The sweep waits for them."""
    long: dict[int, dict[bytes, None]] = {}
    """The numbers whose rows a sweep has not seen all of, each with its values that have left the memory."""

    def wants_sweep(self, now_ms: int) -> bool:
        return self.cursor is not None or self.is_due or now_ms >= self.round_ms

    def next_numbers(self) -> tuple[int, int]:
        """Begins a sweep if there is none. Returns the numbers that it has not gone through."""
        if self.cursor is None:
            self.cursor = self.first
            self.lines = 0
            self.was_swept = True
            self.is_due = self.is_urgent = False
        return self.cursor, self.first + SHELF_NUMBERS - 1

    def swept(self, lines: int, cursor: int | None, now_ms: int, round_ms_min: int) -> None:
        self.lines += lines
        self.cursor = cursor
        if cursor is None:
            pause_ms = 0 if self.is_urgent else self.lines * ROUND_MS_PER_LINE
            self.round_ms = now_ms + min(max(round_ms_min, pause_ms), ROUND_MS_MAX)
