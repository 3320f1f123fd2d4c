"""The Works that this node has sent to remote workers, until each of their tasks is reported or given up.

A worker may report on a task twice, because it answers each ``Ask`` in full. And it is not trusted. So only the
first report on each task counts, and only if it fits the Work.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

import msgspec
from msgspec.structs import replace

from oncekeeper.worker.messages import Part, Report, Work

_UNTOLD = re.compile(b"\0+")


class Sent(msgspec.Struct, eq=False):
    work: Work
    told: bytearray

    def untold(self, at: int = 0, end: int | None = None) -> list[tuple[int, int]]:
        """Returns the positions without a report, as (first, count)."""
        found = _UNTOLD.finditer(self.told, at, len(self.told) if end is None else end)
        return [(each.start(), each.end() - each.start()) for each in found]


class SentWorks:
    def __init__(self) -> None:
        self._by_lease: dict[int, dict[int, Sent]] = {}

    def __bool__(self) -> bool:
        return bool(self._by_lease)

    def __iter__(self) -> Iterator[tuple[int, Sent]]:
        return ((lease, sent) for lease, works in self._by_lease.items() for sent in works.values())

    def leases(self) -> list[int]:
        return list(self._by_lease)

    def of(self, lease: int) -> list[Sent]:
        return list(self._by_lease.get(lease, {}).values())

    def add(self, lease: int, work: Work) -> None:
        self._by_lease.setdefault(lease, {})[work.number] = Sent(work, bytearray(len(work.bodies)))

    def remove(self, lease: int, number: int) -> Sent | None:
        works = self._by_lease.get(lease, {})
        sent = works.pop(number, None)
        if not works:
            self._by_lease.pop(lease, None)
        return sent

    def take(self, lease: int, report: Report) -> tuple[Work, Report] | None:
        """Returns the Work, and what is new in the report; None if nothing is."""
        sent = self._by_lease.get(lease, {}).get(report.number)
        if sent is None:
            return None
        parts = tuple(new for part in report.parts for new in _new_parts(sent, part))
        if 0 not in sent.told:
            self.remove(lease, report.number)
        return (sent.work, replace(report, parts=parts)) if parts else None


def _new_parts(sent: Sent, part: Part) -> Iterator[Part]:
    end = part.at + part.count
    if not 0 <= part.at < end <= len(sent.told) or (
        part.results is not None and len(part.results) != part.count
    ):
        return
    for at, count in sent.untold(part.at, end):
        sent.told[at : at + count] = b"\1" * count
        results = part.results and part.results[at - part.at : at - part.at + count]
        yield part if count == part.count else replace(part, at=at, count=count, results=results)
