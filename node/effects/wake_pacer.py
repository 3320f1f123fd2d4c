"""Lets a busy node read the log only every few milliseconds, so that many tasks share one claim.

A claim costs all nodes a write to the disk, whether it has one task or hundreds. A node that claims each single
submit as soon as it is stored would spend its processor on that, and fall behind. So the busier the log has been
lately, the longer the node gathers wake-ups before it reads again. A node with few tasks never waits, and the first
task after a quiet time is read at once.

The *load* is the number of wake-ups, some of which are for other nodes, plus the number of rows that the
cluster has read. Wake-ups alone would miss a writer that stores many rows at once. A node estimates the cluster's
rows from its own.

A slow machine is full at a load that is calm on a quick one, and would never reach the load at which tasks get
cheaper. So a node also gathers while it has to wait for a processor.

Each partition that has grown costs a read, a claim and a message to a worker. Plain tasks stay in one partition for
a while, but tasks with a value, and on Kafka those with a key, are scattered over all. A busy node gathers these
for up to twice as long, unless it has a processor to itself. So does a node on a full machine if each
round costs requests to Kafka, too.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

from attrs import define, field

from oncekeeper.node.effects.wake import NobodyWakes
from oncekeeper.node.ports import Clock, WakePart

CALM_PER_S = 450
"""Up to this load the node does not wait."""
BUSY_PER_S = 1_200
"""From this load on it waits for WAIT_MS_MAX."""
CROWDED_SHARES = 0.25, 0.6
"""The same two points for the share of its time in which the event loop waits for a processor."""
CROWDED_ROWS_MIN = 2
"""Then it gathers only if so many rows can be expected within WAIT_MS_MAX."""
WAIT_MS_MAX = 30

# The wait doubles between these numbers of reads with rows in a round, and these shares of waiting.
SCATTERED_READS = (2, 4)
SCATTERED_SHARES = (0.04, 0.12)

# For tasks that are fetched from brokers, the wait grows to twice WAIT_MS_MAX between these loads and shares.
FETCHED_PER_S = (CALM_PER_S, 700)
FETCHED_SHARES = (0.12, 0.25)

NODES_MAX = 3
"""A row counts at most so often. With a larger factor, a short burst would look like a high load."""
LOAD_MS = 200
"""The time constant of the exponentially weighted load."""


@define(eq=False, slots=False)
class WakePacer:
    """``on_wake`` gets the partitions that have grown, or None for all. ``source`` is paused during each wait."""

    _clock: Clock
    _on_wake: Callable[[frozenset[int] | None], None]
    _source: WakePart = field(factory=NobodyWakes)
    _nodes: int = 1
    _queued_ms: Callable[[], float] = float

    _load: float = field(default=0.0, init=False)  # at _load_ms
    _load_ms: float = field(default=0.0, init=False)
    _told_ms: float = field(default=-math.inf, init=False)
    _queued: tuple[float, float] = field(default=(-math.inf, 0.0), init=False)
    """When ``queued_ms`` was last read, and its value."""
    _crowding: float = field(default=0.0, init=False)
    _reads: int = field(default=0, init=False)  # with rows, since the last round began
    _is_waiting: bool = field(default=False, init=False)
    _grown: frozenset[int] | None = field(default=frozenset(), init=False)

    def count(self, rows: int) -> None:
        """Adds rows that this node has read to the load."""
        self._add(rows * min(self._nodes, NODES_MAX))
        self._reads += rows > 0

    def _add(self, number: int) -> None:
        now_ms = self._clock.monotonic_ms()
        load = self._load * math.exp((self._load_ms - now_ms) / LOAD_MS) + number * 1000 / LOAD_MS
        # With a bound, the node is calm again soon after it has read a backlog.
        self._load = min(load, 2 * BUSY_PER_S)
        self._load_ms = now_ms

    def woken(self, partitions: frozenset[int] | None) -> None:
        self._add(1)
        self._grown = None if partitions is None or self._grown is None else self._grown | partitions
        if self._is_waiting:
            return
        wait_ms = self._told_ms + self._interval_ms() - self._load_ms
        if wait_ms < 1:  # timers of the event loop count whole milliseconds
            self._tell()
            return
        self._is_waiting = True
        self._source.pause()
        asyncio.get_running_loop().call_later(wait_ms / 1000, self._end_wait)

    def _interval_ms(self) -> float:
        if self._load * WAIT_MS_MAX < 2 * 1000 * CROWDED_ROWS_MIN:  # a single task counts twice in the load
            return 0.0
        read_ms, before_ms = self._queued
        if self._load_ms - read_ms >= LOAD_MS / 2:
            self._queued = self._load_ms, self._queued_ms()
            self._crowding += ((self._queued[1] - before_ms) / (self._load_ms - read_ms) - self._crowding) / 2
        busy = _between(CALM_PER_S, BUSY_PER_S, self._load)
        scattered = _between(*SCATTERED_READS, self._reads) * _between(*SCATTERED_SHARES, self._crowding)
        waits = max(busy, _between(*CROWDED_SHARES, self._crowding)) + busy * scattered
        if self._source.fetches_tasks:
            full = _between(*FETCHED_PER_S, self._load) * _between(*FETCHED_SHARES, self._crowding)
            waits = max(waits, 2 * full)
        return WAIT_MS_MAX * waits

    def _end_wait(self) -> None:
        self._source.resume()
        self._is_waiting = False
        self._tell()

    def _tell(self) -> None:
        grown = self._grown
        self._grown = frozenset()
        self._told_ms = self._clock.monotonic_ms()
        self._reads = 0
        self._on_wake(grown)


def _between(low: float, high: float, value: float) -> float:
    return min(1.0, max(0.0, (value - low) / (high - low)))
