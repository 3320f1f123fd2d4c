"""Reads a partition backwards, and leaves out most batches that do not have certain bytes.

A search by argument needs no index this way, so storing and running a task cost nothing more. A log in tables lets
its database compare the bytes. Any other log is read and decoded.
"""

from __future__ import annotations

from oncekeeper.log.items import Needles, Sifted
from oncekeeper.log.port import PAGE_BYTES, Fetched, TaskLog, bytes_of


def has_needles(text: bytes, needles: Needles) -> bool:
    return all(any(each in text for each in group) for group in needles)


def sift_by_reading(log: TaskLog, partition: int, before: int, tasks_max: int, needles: Needles) -> Sifted:
    """Does ``TaskLog.sift`` for a log that cannot compare the bytes itself."""
    at = below = max(0, before - tasks_max)
    batches: list[Fetched] = []
    size = 0
    while at < before and (items := log.read(partition, at, before - at, PAGE_BYTES)):
        if size > PAGE_BYTES:  # keep only the newer tasks in memory; the next call reads the others again
            batches = []
            size = 0
            below = at
        elif at == below and items[0].base > at:
            below = 0  # retention has deleted the older ones
        batches += (item for item in items if isinstance(item, Fetched) and item.base < before)
        size += sum(map(bytes_of, items))
        at = items[-1].end
    stored_ms = (batches[0].stored_ms or batches[0].batch.submitted_ms) if batches else 0
    return Sifted(batches[::-1], below if at > below else 0, stored_ms)
