"""Where the tasks stand that this node has seen, but does not keep in memory (pure).

They stay in the log (``LeftTasks``) or in the store of delayed tasks (``LeftRows``), until their line needs them.
node/coordinator/backlog.py decides which tasks these are.
"""

from __future__ import annotations

import heapq
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field

from oncekeeper.log.delay_port import Delayed
from oncekeeper.node.coordinator.base.slices import LineName

RANGES_MAX = 20_000
"""How many ranges are noted for one partition. Beyond that, a line's last range grows instead, and then also covers
tasks of other lines."""
ROWS_MAX = 200_000
"""How many rows a node notes. Each takes some 300 bytes."""


@dataclass(slots=True)
class LeftLine:
    """From ``first`` on, all tasks of the line that were read have been left in the log, except delayed ones."""

    since_ms: int
    """Since when the first of them could run (epoch), or an earlier time; 0: unknown."""
    tasks: int = 0
    ranges: deque[tuple[int, int]] = field(default_factory=deque)
    """Ranges of offsets that contain all of these tasks. So a read can skip what lies between them."""

    @property
    def first(self) -> int:
        return self.ranges[0][0]


class LeftTasks:
    """The tasks of one partition that were left in the log."""

    def __init__(self) -> None:
        self.lines: dict[LineName, LeftLine] = {}
        self._size = 0

    @property
    def tasks(self) -> int:
        return sum(line.tasks for line in self.lines.values())

    def leave(self, name: LineName, start: int, count: int, since_ms: int) -> None:
        """Notes tasks that stand behind all others that were noted."""
        line = self.lines.get(name)
        if line is None:
            line = self.lines[name] = LeftLine(since_ms)
        end = start + count
        if line.ranges and (line.ranges[-1][1] == start or self._size >= RANGES_MAX):
            line.ranges[-1] = line.ranges[-1][0], end
        else:
            line.ranges.append((start, end))
            self._size += 1
        line.tasks += count

    def taken(self, name: LineName, end: int, count: int, since_ms: int) -> None:
        """Notes that the line has taken back all its ``count`` tasks below the offset ``end``."""
        # The line goes to the end, so that the lines take turns at being read.
        line = self.lines[name] = self.lines.pop(name)
        while line.ranges and line.ranges[0][1] <= end:
            line.ranges.popleft()
            self._size -= 1
        if not line.ranges:
            del self.lines[name]
            return
        line.ranges[0] = max(line.first, end), line.ranges[0][1]
        line.tasks -= count
        line.since_ms = since_ms


class LeftRows:
    """The due tasks that were left in the store: for each line and partition, in the order of the store."""

    def __init__(self) -> None:
        self._rows: dict[tuple[LineName, int], list[Delayed]] = {}
        self._epochs: Mapping[int, int] = {}
        self._size = 0
        self.tasks: Counter[int] = Counter()
        """How many tasks there are, by partition."""

    @property
    def is_full(self) -> bool:
        return self._size >= ROWS_MAX

    def assign(self, epochs: Mapping[int, int]) -> None:
        """Forgets the rows of all partitions that have another epoch now, or none."""
        gone = {number for number, epoch in self._epochs.items() if epochs.get(number) != epoch}
        self._epochs = epochs
        for key in [key for key in self._rows if key[1] in gone]:
            self._size -= len(self._rows.pop(key))
            self.tasks.pop(key[1], None)

    def leave(self, name: LineName, row: Delayed) -> None:
        if row.partition in self._epochs:
            heapq.heappush(self._rows.setdefault((name, row.partition), []), row)
            self._size += 1
            self.tasks[row.partition] += row.count

    def take(self, wanted: Callable[[LineName, int], int]) -> Iterator[Delayed]:
        """Takes out the first rows of each line. ``wanted``: how many tasks a line wants from a partition."""
        for key, rows in list(self._rows.items()):
            count = wanted(*key)
            while rows and count > 0:
                row = heapq.heappop(rows)
                self._size -= 1
                self.tasks[row.partition] -= row.count
                count -= row.count
                yield row
            if not rows:
                del self._rows[key]
