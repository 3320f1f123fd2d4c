"""Decides when a node looks for the lines of a partition that are only in the store (no I/O).

A *line* has the waiting tasks of one value of ``per``, such as one customer. The *store*, a table of waiting tasks
beside the log, finds a line's rows by a short hash of the value. The hashes of one handler, or of handlers whose
tasks must run in one common order, lie in one range. There are only 32 ranges, so other handlers may share it. A
*sweep* goes through that range, and loads the first tasks of each hash. That finds the lines that the partition's
former owner has stored, and those for which there was no room in memory.

Tasks of two values can be stored under one hash, by a collision or because the handler's ``per`` has changed since.
If the value whose tasks come first cannot go on, a sweep would never find the other one. So if a hash has more rows
than a sweep reads, each owner of the partition reads them all once. From then on it remembers the values of that
hash.
"""

from __future__ import annotations

import msgspec

from oncekeeper.log.delay_port import RANGE_SIZE

PAUSE_MS_PER_LINE = 100
"""The pause before the next periodic sweep is this for each line that the last sweep has found. It is at least the
caller's ``pause_ms_min``, and at most PAUSE_MS_MAX."""
PAUSE_MS_MAX = 600_000


class HashRange(msgspec.Struct):
    first: int
    """The lowest hash of the range."""
    next_sweep_ms: int
    """When the next periodic sweep begins (monotonic clock)."""
    cursor: int | None = None
    """The hash with which the running sweep goes on. None: no sweep is under way."""
    is_due: bool = False
    """Whether a sweep begins as soon as possible, because the store may have a line that could go on. It is cleared
    when a sweep begins."""
    is_urgent: bool = False
    """Whether, since the last sweep began, a row could not be read because its encryption key is missing. Then the
    pause before the next sweep is the shortest one, however many lines there are, so that the line goes on soon
    after the node has got that encryption key."""
    was_swept: bool = False
    """Whether any sweep has begun since this object was made. The node's periodic scan of the store
    (node/coordinator/waiting/resumed.py) reports each range in which it meets a row. Such a report sets ``is_due``
    only while this is False, because afterwards the periodic sweeps cover the range. If a sweep finds no line, and
    ``is_due`` is not set, the node drops this object, so the next such report causes a sweep again."""
    lines: int = 0
    """How many hashes, so about how many lines, the running or last sweep has found. The pause before the next
    periodic sweep grows with it."""
    crowded: dict[tuple[str, str], bool] = {}
    """Each (handler, queue) whose lines have ever found no room in memory. The sweep makes only rare steps while
    one of these pairs has no room, because it would only load more such lines. A pair's flag says what "no room"
    means for it.

    False: the pair has no room while too many of its lines are queued in memory to ask for a *permit* (the right to
    run a task of their value). A setting says how many that is. But one line is enough to leave no room while all
    the node's lines together have very many tasks.

    True: the pair's last line without room had large arguments, and memory for those was short. Then the test is
    stricter: the pair has no room while even one of its lines is queued to ask, or one of its tasks has an unused
    permit. Those tasks run sooner, so they need the memory first.

    The caller sets all flags to False before each step of the sweep, because the shortage may be over. If it is
    not, the next line without room sets its flag again."""
    long_hashes: dict[int, dict[bytes, None]] = {}
    """The hashes that have more rows than a sweep reads of one hash. A sweep may not reach the rows of some of
    their values. So each hash has an ordered set of the values whose lines have left the memory since the last
    sweep, and may have tasks in the store. The next sweep brings these lines back. The set has each value's *key*,
    a longer hash that tells it from the others."""

    def wants_sweep(self, now_ms: int) -> bool:
        return self.cursor is not None or self.is_due or now_ms >= self.next_sweep_ms

    def next_hashes(self) -> tuple[int, int]:
        """Begins a sweep if there is none. Returns the first and the last hash that it has still to read."""
        if self.cursor is None:
            self.cursor = self.first
            self.lines = 0
            self.was_swept = True
            self.is_due = self.is_urgent = False
        return self.cursor, self.first + RANGE_SIZE - 1

    def swept(self, lines: int, cursor: int | None, now_ms: int, pause_ms_min: int) -> None:
        """A step of the sweep has found ``lines`` hashes. ``cursor``: where it goes on; None: it is over."""
        self.lines += lines
        self.cursor = cursor
        if cursor is None:
            pause_ms = 0 if self.is_urgent else self.lines * PAUSE_MS_PER_LINE
            self.next_sweep_ms = now_ms + min(max(pause_ms_min, pause_ms), PAUSE_MS_MAX)
