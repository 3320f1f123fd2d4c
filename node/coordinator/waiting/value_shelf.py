"""What a node knows of the lines (value_lines.py) that are only in the store, for one partition (pure).

The lines of one handler, or of one order, have neighbouring numbers: a *shelf*. The node keeps a fixed number of
bits for a shelf, however many values it has. A set bit says that a line may be in the store, so that a freed permit
opens it. The order does not depend on the bits.

A *sweep* goes through a shelf by number, and opens each line. That finds the lines of a former owner, lets the
lines take turns for which there was no room, and clears the bits of lines that are gone.
"""

from __future__ import annotations

from bitarray import bitarray

from oncekeeper.log.delay_port import SHELF_NUMBERS

BITS = 1 << 20
ROUND_MS_PER_LINE = 100
ROUND_MS_MAX = 600_000


class ValueShelf:
    def __init__(self, first: int, round_ms: int) -> None:
        """``round_ms``: when to sweep in any case."""
        self.first, self.last = first, first + SHELF_NUMBERS - 1
        self._bits = self._fresh = bitarray(BITS)
        self.cursor: int | None = None
        """The number with which the sweep goes on; None: there is no sweep."""
        self.is_due = False
        """Whether to begin a sweep as soon as possible."""
        self.round_ms = round_ms
        self.was_swept = False
        self.crowded: dict[str, bool] = {}
        """Handlers that had too many lines in memory, or (True) too large tasks. The sweep waits for them."""
        self._lines = 0
        self._is_urgent = False

    def note(self, number: int) -> None:
        """The line is in the store, and no longer in memory."""
        self._bits[_bit(number)] = self._fresh[_bit(number)] = 1

    def is_noted(self, number: int) -> bool:
        is_swept = self.cursor is not None and number < self.cursor
        return bool((self._fresh if is_swept else self._bits)[_bit(number)])

    def sweep_by(self, round_ms: int) -> None:
        """A line must be opened again at this time, or soon after the present sweep, however many lines there
        are."""
        self.round_ms, self._is_urgent = min(self.round_ms, round_ms), True

    def wants_sweep(self, now_ms: int) -> bool:
        return self.cursor is not None or self.is_due or now_ms >= self.round_ms

    def next_numbers(self) -> tuple[int, int]:
        """Begins a sweep if there is none. Returns the numbers that it has not gone through."""
        if self.cursor is None:
            self.cursor, self.is_due, self._lines, self._is_urgent = self.first, False, 0, False
            self._fresh, self.was_swept = bitarray(BITS), True
        return self.cursor, self.last

    def swept(self, lines: int, cursor: int | None, now_ms: int, round_ms_min: int) -> None:
        """The caller has opened all lines below the number ``cursor``; None: all lines."""
        self._lines += lines
        self.cursor = cursor
        if cursor is None:
            self._bits = self._fresh
            pause_ms = 0 if self._is_urgent else self._lines * ROUND_MS_PER_LINE
            self.round_ms = now_ms + min(max(round_ms_min, pause_ms), ROUND_MS_MAX)

    @property
    def is_empty(self) -> bool:
        return self.cursor is None and not self.is_due and not self._bits.any()


def _bit(number: int) -> int:
    return (number >> 1) % BITS
