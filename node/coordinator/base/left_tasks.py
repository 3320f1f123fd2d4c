"""Where the tasks stand that this node has seen, but does not keep in memory (no I/O).

Such tasks are *left*. They stay in the log (``LeftTasks``), or as *rows* in the store, a table of waiting tasks
beside the log (``LeftRows``), until their stream has room for them. A *stream* is the tasks of one queue, handler
and priority; delayed tasks form streams of their own. node/coordinator/backlog.py decides which tasks are left.
"""

from __future__ import annotations

import heapq
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field

from oncekeeper.log.delay_port import WaitRow
from oncekeeper.node.coordinator.base.slices import StreamName

RANGES_MAX = 20_000
"""How many ranges are noted for one partition. Beyond that, a stream's last range grows instead, and then also
covers tasks of other streams."""
ROWS_MAX = 200_000
"""With so many rows noted in all partitions (some 300 bytes each), the node leaves no more tasks in the store. It
also stops moving tasks to the store after a day in the log (``LeftStream.since_ms``). Tasks that find no room then
stay in memory all the same, unless they were just read and can be left in the log."""


@dataclass(slots=True)
class LeftStream:
    """The tasks that one stream has left in one partition. From the offset ``first`` on, the node has left every
    task of the stream that it has read. So a second read from there can take all of the stream's tasks into memory,
    and gets none twice.

    The exception is tasks whose message has the option ``per`` (limits or an order for each customer, say). They
    are never left, and the second read skips them. If only the handler's code has ``per``, and the message does
    not, the task is left only if its stream has left tasks here already. The second read then takes it like any
    other."""

    since_ms: int
    """Since when the first of them could run (wall clock), or an earlier time. 0: unknown.

    The partition's next owner would begin to read at these tasks, and so also read later tasks that have run
    already. The cluster may forget such runs after some weeks. So about a day after this time, if it is known, the
    left tasks are moved to the store."""
    tasks: int = 0
    """How many tasks were left, and are not back in memory yet."""
    ranges: deque[tuple[int, int]] = field(default_factory=deque)
    """Ranges of offsets (first, last + 1) that contain all of these tasks. A read can skip what lies between."""

    @property
    def first(self) -> int:
        return self.ranges[0][0]


class LeftTasks:
    """The tasks of one partition that were left in the log."""

    def __init__(self) -> None:
        self.streams: dict[StreamName, LeftStream] = {}
        """The streams that have left tasks here. Of those that have room again, the first in this dict is read
        next."""
        self._size = 0
        """How many ranges all streams have."""

    @property
    def tasks(self) -> int:
        return sum(stream.tasks for stream in self.streams.values())

    def leave(self, name: StreamName, start: int, count: int, since_ms: int) -> None:
        """Notes ``count`` tasks from the offset ``start`` on, which stand behind all others that were noted."""
        stream = self.streams.get(name)
        if stream is None:
            stream = self.streams[name] = LeftStream(since_ms)
        end = start + count
        if stream.ranges and (stream.ranges[-1][1] == start or self._size >= RANGES_MAX):
            stream.ranges[-1] = stream.ranges[-1][0], end
        else:
            stream.ranges.append((start, end))
            self._size += 1
        stream.tasks += count

    def taken(self, name: StreamName, end: int, count: int, since_ms: int) -> None:
        """Notes that the stream's ``count`` left tasks below the offset ``end`` are in memory again. ``since_ms``:
        the new ``LeftStream.since_ms``, for the tasks that stay in the log."""
        # The stream goes to the end, so that the streams take turns at being read.
        stream = self.streams[name] = self.streams.pop(name)
        while stream.ranges and stream.ranges[0][1] <= end:
            stream.ranges.popleft()
            self._size -= 1
        if not stream.ranges:
            del self.streams[name]
            return
        stream.ranges[0] = max(stream.first, end), stream.ranges[0][1]
        stream.tasks -= count
        stream.since_ms = since_ms


class LeftRows:
    """The tasks that wait in the store only for room: a queue of rows for each stream and partition.

    Rows wait in the order in which they were left, so that retries cannot keep the others waiting for ever. Rows
    that were left with none taken out in between sort by due time, then by offset. ``is_first`` puts a row in
    front.
    """

    def __init__(self) -> None:
        self._rows: dict[tuple[StreamName, int], list[tuple[int, WaitRow]]] = {}
        """A heap for each stream and partition. Its entries are (the ``_round`` in which the row was left, the
        row). The round is 0 for a row that was put in front."""
        self._round = 1
        """Grows with each row that is taken out. So a row that is left later sorts behind those that have waited
        longer."""
        self._epochs: Mapping[int, int] = {}
        """The partitions that this node owns, except those of paused queues if each queue has its own (Kafka). Each
        has its *epoch*, a number that changes whenever the node gets the partition anew."""
        self._size = 0
        """How many rows there are."""
        self.tasks: Counter[int] = Counter()
        """How many tasks the rows have, by partition. A partition without rows has no entry."""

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

    def has(self, name: StreamName, partition: int) -> bool:
        return (name, partition) in self._rows

    def leave(self, name: StreamName, row: WaitRow, is_first: bool = False) -> None:
        """Notes a row that stays in the store. ``is_first``: ``take`` has just given the row out, but some or all
        of its tasks found no room, so they keep their place at the front."""
        if row.partition in self._epochs:
            heapq.heappush(
                self._rows.setdefault((name, row.partition), []), (0 if is_first else self._round, row)
            )
            self._size += 1
            self.tasks[row.partition] += row.count

    def take(self, wanted: Callable[[StreamName, int], int]) -> Iterator[WaitRow]:
        """Takes out the first rows of each stream. ``wanted``: how many tasks a stream wants from a partition."""
        for key, rows in list(self._rows.items()):
            count = wanted(*key)
            while rows and count > 0:
                _, row = heapq.heappop(rows)
                self._round += 1
                self._size -= 1
                self.tasks[row.partition] -= row.count
                if not self.tasks[row.partition]:
                    del self.tasks[row.partition]
                count -= row.count
                yield row
            if not rows:
                del self._rows[key]
