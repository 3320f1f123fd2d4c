"""Reads the waiting tasks of some handlers from all partitions, page by page (pure).

This finds *strays*: ordered tasks that may stand in any partition, because they were submitted without their
rule."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import msgspec
from msgspec.structs import replace

from oncekeeper.log.pages import Entry, PageCursor, PartitionCursor, StoreCursor
from oncekeeper.log.port import PAGE_BYTES, Fetched, TaskLog

PAGE_TASKS = 1_024  # the event loop finds the value of each
PAGE_ROWS = 16
STEP_PAGES = 16  # the store may have very many rows of other handlers


class StraySearch(msgspec.Struct, frozen=True):
    """An effect: call ``step``, and give the coordinator the result."""

    queues: Mapping[str, str]
    """The handlers whose tasks are wanted, each with its queue."""
    ends: Mapping[int, int]
    """How far earlier searches have read the partitions. After the first step: how far this one reads."""
    with_store: bool
    """Whether the store of waiting tasks is read, too."""
    cursors: tuple[PageCursor[list[Entry]], ...] | None = None
    """What is left to read; None before the first step."""

    def step(self, log: TaskLog) -> StraysSearched:
        """Raises LogUnusable."""
        if self.cursors is None:
            return StraysSearched(self._planned(log))
        cursor: PageCursor[list[Entry]] | None = self.cursors[0]
        found: list[Entry] = []
        for _ in range(STEP_PAGES):
            if cursor is None or found:
                break
            entries, cursor = cursor.read(log)
            wanted = (each for each in entries if each.item.batch.handler in self.queues)
            found = [Entry(part, row) for item, row in wanted for part in _timed(item, log)]
        cursors = self.cursors[1:] if cursor is None else (cursor, *self.cursors[1:])
        return StraysSearched(replace(self, cursors=cursors), tuple(found))

    def skipped(self) -> StraysSearched:
        """Answers a step that cannot be read, and leaves out the rest of its cursor."""
        return StraysSearched(replace(self, cursors=(self.cursors or ())[1:]))

    def _planned(self, log: TaskLog) -> StraySearch:
        # A waiting task may move from its partition to the store meanwhile. The committed offset passes it only
        # after that. So read these offsets first and the store last, and no task is missed.
        committed = log.committed()
        ends = {
            at: end for at, end in log.ends().items() if log.queue_of(at) in (None, *self.queues.values())
        }
        cursors: list[PageCursor[list[Entry]]] = []
        for partition, end in ends.items():
            if (offset := self.ends.get(partition, committed.get(partition, 0))) < end:
                cursors.append(
                    PartitionCursor(partition, offset, PAGE_TASKS, PAGE_BYTES, end, with_rows=True)
                )
        if self.with_store:
            cursors.append(StoreCursor(PAGE_ROWS, tuple(ends), with_bodies=True))
        return replace(self, ends=ends, cursors=tuple(cursors))


class StraysSearched(msgspec.Struct, frozen=True):
    rest: StraySearch  # it is over if it has no cursors
    found: tuple[Entry, ...] = ()
    """The tasks of the wanted handlers that this step has read."""


def _timed(item: Fetched, log: TaskLog) -> Iterator[Fetched]:
    """Another Kafka producer may leave out the time of the submit. Then the time of each record counts."""
    if item.batch.submitted_ms:
        yield item
        return
    for offset in range(item.base, item.end):
        records = log.read(item.partition, offset, 1, PAGE_BYTES)
        stored_ms = sum(
            each.stored_ms for each in records[:1] if type(each) is Fetched and each.base == offset
        )
        yield Fetched(
            item.partition, offset, replace(item.batch.part(offset - item.base, 1), submitted_ms=stored_ms)
        )
