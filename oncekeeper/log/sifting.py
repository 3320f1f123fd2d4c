"""Reads a partition backwards, and leaves out most batches that do not have certain bytes.

A search by argument needs no index this way, so storing and running a task cost nothing more. A log in tables lets
its database compare the bytes. Any other log is read and decoded.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol, runtime_checkable

from oncekeeper.log.port import PAGE_BYTES, Fetched, TaskLog, bytes_of

Needles = Sequence[Sequence[bytes]]
"""A wanted message has at least one text of each group. No text has any of the characters *?[%."""


class Sifted(NamedTuple):
    batches: list[Fetched]
    """Newest first. The first one may reach beyond the offset that was asked for, and some may lack the needles."""
    below: int
    """The tasks below this offset were not looked at. 0: there are none."""
    stored_ms: int
    """When the task at ``below`` was stored; 0: unknown."""


@runtime_checkable
class SiftingLog(Protocol):
    def sift(self, partition: int, before: int, tasks_max: int, needles: Needles) -> Sifted:
        """Looks at about ``tasks_max`` tasks below the offset ``before``, and at one batch at least."""
        ...


def has_needles(text: bytes, needles: Needles) -> bool:
    return all(any(each in text for each in group) for group in needles)


def sift(log: TaskLog, partition: int, before: int, tasks_max: int, needles: Needles) -> Sifted:
    """Does ``SiftingLog.sift`` on any log."""
    if isinstance(log, SiftingLog):
        return log.sift(partition, before, tasks_max, needles)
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
