"""Keeps decoded tasks for a second read, because to fetch and decode them again takes long (no I/O).

A node leaves the tasks of a long backlog in the log, and reads them again when it has room for them
(node/coordinator/backlog.py). It needs the oldest ones first. So a first read is kept until the position has passed
it, as far as there is room. The other tasks are fetched again in pages, and the newest pages are kept.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Iterator, Sequence
from operator import attrgetter

from oncekeeper.log.port import Fetched, Item, bytes_of

FIRST_READS_BYTES = 96 << 20
PAGES_BYTES = 32 << 20
# About what Python needs beside the bodies.
_ITEM_BYTES = 600
_TASK_BYTES = 50
_KEY_BYTES = 150

_end = attrgetter("end")


class ReadCache:
    def __init__(self) -> None:
        self._first_reads: dict[int, list[Item]] = {}
        """By partition, in the order of their offsets."""
        self._first_bytes = 0
        self._pages: deque[tuple[Sequence[Item], int]] = deque()
        """Each with its size. The newest is the last."""
        self._page_bytes = 0

    def add_first(self, item: Item) -> None:
        """Keeps an item that stands behind all earlier ones of its partition, if there is room."""
        if self._first_bytes < FIRST_READS_BYTES:
            self._first_reads.setdefault(item.partition, []).append(item)
            self._first_bytes += _size(item)

    def add_page(self, items: Sequence[Item]) -> None:
        while self._pages and self._page_bytes >= PAGES_BYTES:
            self._page_bytes -= self._pages.popleft()[1]
        size = sum(map(_size, items))
        self._pages.append((items, size))
        self._page_bytes += size

    def find(self, partition: int, offset: int) -> Iterator[Item]:
        """Yields the item that has this offset, and those that follow it without a hole."""
        pages = (items for items, _ in self._pages if items[0].partition == partition)
        for items in (self._first_reads.get(partition, ()), *pages):
            at = bisect_right(items, offset, key=_end)
            while at < len(items) and items[at].base <= offset:
                yield items[at]
                offset = items[at].end
                at += 1

    def forget_below(self, partition: int, position: int) -> None:
        items = self._first_reads.get(partition, [])
        count = bisect_right(items, position, key=_end)
        self._first_bytes -= sum(map(_size, items[:count]))
        del items[:count]

    def forget(self, partition: int) -> None:
        self._first_bytes -= sum(map(_size, self._first_reads.pop(partition, ())))
        self._pages = deque(page for page in self._pages if page[0][0].partition != partition)
        self._page_bytes = sum(size for _, size in self._pages)


def _size(item: Item) -> int:
    size = _ITEM_BYTES + bytes_of(item)
    if isinstance(item, Fetched):
        size += _TASK_BYTES * len(item.batch.bodies) + _KEY_BYTES * len(item.batch.ids.keys)
    return size
