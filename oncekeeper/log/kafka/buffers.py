"""Buffers between the thread of a consumer group, which fetches tasks from Kafka, and the event loop of its node.

Only ``Buffers`` is used by both, under one lock. The thread opens, fills and closes the buffers of partitions. The
event loop reads from them, asks for commits, and says which losses are accepted. A ``PartitionBuffer`` is the
buffer of one partition. Tasks that were read go to a ``ReadCache``, because the node may read them again.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence

from oncekeeper.log.items import NotInMemory
from oncekeeper.log.kafka.read_cache import ReadCache
from oncekeeper.log.port import READ_ITEMS_MAX, Fetched, Gap, Item, bytes_of

# The limits for one partition's tasks that were fetched and not read yet. Above this the partition is paused, until
# only a quarter of it is left.
TASKS_HIGH = 32_768
BYTES_HIGH = 8 << 20
# the same for all partitions together; one round of fetching may exceed it
TASKS_TOTAL = 262_144
BYTES_TOTAL = 64 << 20


class MustRejoin(Exception):
    """The node must leave the consumer group and join again. It then begins from the committed positions."""


class Buffers:
    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._partitions: dict[int, PartitionBuffer] = {}
        # By partition: the committed position, and the lowest offset that Kafka still has.
        self._stuck: dict[int, tuple[int, int]] = {}
        self._skips: set[int] = set()
        self._commits: dict[int, int] = {}
        self._cache = ReadCache()

    # --- the loop's side --------------------------------------------------------------------------------------

    def read(self, partition: int, offset: int, tasks_max: int, bytes_max: int) -> list[Item]:
        """Returns fetched tasks from ``offset`` on. Raises MustRejoin if the buffer has never had ``offset``, and
        NotInMemory if it has it no longer."""
        with self._lock:
            buffer = self._partitions.get(partition)
            if buffer is None or partition in self._stuck:
                return []
            if not buffer.start <= offset <= buffer.high:
                # If we went on from another offset, the tasks in between would be lost.
                raise MustRejoin(
                    f"partition {partition}: {offset} is not within {buffer.start}..{buffer.high}"
                )
            if offset >= buffer.low:
                for item in buffer.take_below(offset):
                    self._cache.add_first(item)
                return buffer.read(offset, tasks_max, bytes_max)
            if found := _first_of(self._cache.find(partition, offset), offset, tasks_max, bytes_max):
                return found
            raise NotInMemory

    def add_again(self, partition: int, offset: int, found: Sequence[Item]) -> None:
        """Takes what the brokers have from ``offset`` on, after NotInMemory. Raises MustRejoin if they lack these
        tasks. The next owner of the partition then finds that its position is gone."""
        with self._lock:
            if partition not in self._partitions:
                return
            if not found or found[0].base > offset:
                raise MustRejoin(f"partition {partition}: Kafka has lost the waiting task at offset {offset}")
            self._cache.add_page(found)

    def commit(self, positions: Mapping[int, int]) -> None:
        with self._lock:
            self._commits.update(positions)
            for number, position in positions.items():
                self._cache.forget_below(number, position)

    def skip(self, partition: int) -> bool:
        """Lets a stuck partition continue. Returns whether it was stuck."""
        with self._lock:
            if partition not in self._stuck:
                return False
            self._skips.add(partition)
            return True

    @property
    def stuck(self) -> dict[int, tuple[int, int]]:
        with self._lock:
            return dict(self._stuck)

    # --- the thread's side ------------------------------------------------------------------------------------

    def open(self, positions: Mapping[int, int], new: Iterable[int]) -> None:
        """Adds partitions that this node owns from now on. A partition without a committed position gets one at
        once. Otherwise we could not notice that Kafka deletes tasks that had not run."""
        with self._lock:
            for number, position in positions.items():
                self._partitions[number] = PartitionBuffer(position)
                self._cache.forget(number)
                # Drop a commit from an earlier ownership: another node may have committed a higher position since.
                self._commits.pop(number, None)
            self._commits.update((number, positions[number]) for number in new)

    def reopen(self, number: int, position: int) -> None:
        """Lets the partition continue from this position, because a person accepted the loss."""
        with self._lock:
            self._stuck.pop(number, None)
            self._partitions[number] = PartitionBuffer(position)
            self._cache.forget(number)

    def close(self, numbers: Iterable[int]) -> None:
        with self._lock:
            for number in numbers:
                self._partitions.pop(number, None)
                self._cache.forget(number)
                self._stuck.pop(number, None)
                self._skips.discard(number)

    def close_stuck(self) -> None:
        with self._lock:
            self._stuck.clear()

    def block(self, number: int, position: int, low: int) -> None:
        """Stops the partition, because Kafka deleted the tasks between ``position`` and ``low``. A person must
        accept the loss before it continues."""
        with self._lock:
            self._stuck[number] = (position, low)

    def add(self, number: int, found: Sequence[Item], end: int) -> tuple[bool, bool]:
        """Adds fetched tasks. Returns whether the event loop must be told, and whether the partition must be
        paused. ``end`` is the partition's end if it was reached, or else negative."""
        with self._lock:
            buffer = self._partitions.get(number)
            if buffer is None:
                return False, False  # the partition is no longer ours
            if found:
                buffer.add(found)
            reaches_end = end >= 0 and buffer.ends_at(number, end)
            pause = buffer.is_full(len(self._partitions)) and not buffer.paused
            buffer.paused |= pause
        return bool(found) or reaches_end, pause

    def fetched_up_to(self, number: int) -> int:
        with self._lock:
            buffer = self._partitions.get(number)
            return buffer.high if buffer is not None else 0

    def with_room(self) -> tuple[list[int], bool]:
        """Returns the paused partitions that have room again, and marks them as not paused. Also returns whether
        others remain paused."""
        with self._lock:
            owned = len(self._partitions)
            paused = {number: buffer for number, buffer in self._partitions.items() if buffer.paused}
            again = [number for number, buffer in paused.items() if buffer.has_room(owned)]
            for number in again:
                paused.pop(number).paused = False
        return again, bool(paused)

    def take_commits(self) -> dict[int, int]:
        """Returns the commits that were asked for, but only for partitions that are still ours. The others are
        committed by their new owner."""
        with self._lock:
            positions = self._commits
            self._commits = {}
            return {number: at for number, at in positions.items() if number in self._partitions}

    def take_skips(self) -> list[int]:
        with self._lock:
            skips = self._skips
            self._skips = set()
        return sorted(skips)


class PartitionBuffer:
    """The fetched tasks of one partition: all offsets from ``low`` to ``high``, in order."""

    def __init__(self, position: int) -> None:
        self.start = position
        """Where the node has begun to read the partition."""
        self.low = self.high = position
        self.tasks = 0
        self.bytes = 0
        self.paused = False
        self._items: deque[Item] = deque()

    def add(self, found: Sequence[Item]) -> None:
        """Adds tasks at the end. If ``found`` begins above ``high``, there is no task in between."""
        if found[0].base > self.high:
            self._push(Gap(found[0].partition, self.high, found[0].base - self.high))
        for item in found:
            if item.end > self.high:  # otherwise an earlier fetch has brought it already
                self._push(_from(item, self.high))

    def ends_at(self, number: int, offset: int) -> bool:
        """Notes that the partition ends at this offset. Returns True if that was not known."""
        if offset > self.high:
            self._push(Gap(number, self.high, offset - self.high))
            return True
        return False

    def _push(self, item: Item) -> None:
        self._items.append(item)
        self.high = item.end
        self.tasks += item.end - item.base
        self.bytes += bytes_of(item)

    def take_below(self, offset: int) -> Iterator[Item]:
        """Takes out the items that end at ``offset`` or before."""
        while self._items and self._items[0].end <= offset:
            item = self._items.popleft()
            self.tasks -= item.end - item.base
            self.bytes -= bytes_of(item)
            self.low = item.end
            yield item

    def read(self, offset: int, tasks_max: int, bytes_max: int) -> list[Item]:
        """Returns tasks from ``offset`` on, after ``take_below`` for that offset."""
        return _first_of(self._items, offset, tasks_max, bytes_max)

    def is_full(self, partitions: int) -> bool:
        """Whether the buffer has reached its limit. With more partitions each gets less, so that their sum stays
        bounded."""
        tasks, size = _share(partitions)
        return self.tasks > tasks or self.bytes > size

    def has_room(self, partitions: int) -> bool:
        tasks, size = _share(partitions)
        return self.tasks < tasks // 4 and self.bytes < size // 4


def _first_of(items: Iterable[Item], offset: int, tasks_max: int, bytes_max: int) -> list[Item]:
    """Returns as many of the items as one read may have. The first of them has ``offset``."""
    found: list[Item] = []
    tasks = size = 0
    for item in items:
        part = _from(item, found[-1].end if found else offset)
        tasks += part.end - part.base
        size += bytes_of(part)
        if found and (tasks > tasks_max or size > bytes_max or len(found) == READ_ITEMS_MAX):
            break
        found.append(part)
    return found


def _share(partitions: int) -> tuple[int, int]:
    return min(TASKS_HIGH, TASKS_TOTAL // partitions), min(BYTES_HIGH, BYTES_TOTAL // partitions)


def _from(item: Item, offset: int) -> Item:
    if item.base >= offset:
        return item
    if isinstance(item, Fetched):
        batch = item.batch.part(offset - item.base, item.end - offset)
        return Fetched(item.partition, offset, batch, item.stored_ms)
    # an Undecodable is never divided, because it has only one record
    return Gap(item.partition, offset, item.end - offset)
