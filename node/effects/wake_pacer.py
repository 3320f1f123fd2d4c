"""Lets a busy node read the log only every few milliseconds, so that many tasks share one claim.

A claim costs all nodes a write to the disk, whether it has one task or hundreds. A node that claims each single
submit as soon as it is stored would spend its processor on that, and fall behind. So the more rows a node has read
lately, the longer it gathers wake-ups after a read. A node with few rows never waits, and nor does the first task
after a pause.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

from attrs import define, field

from oncekeeper.node.ports import Clock

CALM_ROWS_PER_S = 250
"""Up to this rate the node does not wait."""
BUSY_ROWS_PER_S = 1_250
"""From this rate on it waits for WAIT_MS_MAX."""
WAIT_MS_MAX = 30
RATE_MS = 200
"""The time constant of the exponentially weighted rate."""


@define(eq=False, slots=False)
class WakePacer:
    """``on_wake`` gets the partitions that have grown, or None for all."""

    _clock: Clock
    _on_wake: Callable[[frozenset[int] | None], None]

    _rate: float = field(default=0.0, init=False)  # rows a second, at _read_ms
    _read_ms: float = field(default=0.0, init=False)
    _until_ms: float = field(default=0.0, init=False)
    _is_waiting: bool = field(default=False, init=False)
    _grown: frozenset[int] | None = field(default=frozenset(), init=False)

    def has_read(self, rows: int) -> None:
        now_ms = self._clock.monotonic_ms()
        rate = self._rate * math.exp((self._read_ms - now_ms) / RATE_MS) + rows * 1000 / RATE_MS
        # With a bound, the node is calm again soon after it has read a backlog.
        self._rate, self._read_ms = min(rate, 2 * BUSY_ROWS_PER_S), now_ms
        load = (self._rate - CALM_ROWS_PER_S) / (BUSY_ROWS_PER_S - CALM_ROWS_PER_S)
        self._until_ms = now_ms + WAIT_MS_MAX * min(1.0, load)

    def woken(self, partitions: frozenset[int] | None) -> None:
        self._grown = None if partitions is None or self._grown is None else self._grown | partitions
        if self._is_waiting:
            return
        wait_ms = self._until_ms - self._clock.monotonic_ms()
        if wait_ms < 1:  # timers of the event loop count whole milliseconds
            self._tell()
        else:
            self._is_waiting = True
            asyncio.get_running_loop().call_later(wait_ms / 1000, self._tell)

    def _tell(self) -> None:
        grown, self._grown, self._is_waiting = self._grown, frozenset(), False
        self._on_wake(grown)
