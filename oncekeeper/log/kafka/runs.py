"""The histories of workflow runs on Kafka (oncekeeper/log/run_port.py), in the compacted topic ``PREFIX.run``.

They are stored like results (kept_topic.py), so each record has a key of its own, and compaction removes only
what has a tombstone.

Kafka has no compare-and-set, but all records of an id are in one partition. So a writer sends its page, and then
reads that partition: of all records with one id, the first is the page. Of all summaries of a run, the one that has
seen the most pages counts.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import cast

from msgspec.structs import replace

from oncekeeper.dedup.ids import Ids
from oncekeeper.errors import LogUnusable
from oncekeeper.log.kafka.kept_topic import KeptTopic
from oncekeeper.log.kafka.record_index import IndexedRecord
from oncekeeper.log.kafka.sender import nothing_sent
from oncekeeper.log.port import UnknownAppend
from oncekeeper.log.run_port import (
    HistoryRecord,
    PageWrite,
    SummaryCursor,
    records_of,
    summaries_clause,
)
from oncekeeper.log.sealed_parking import open_parked

_Copies = list[tuple[IndexedRecord, HistoryRecord]]
"""The records with one id, each as it is stored and as it is read. The one that counts is the first."""


class RunTopic(KeptTopic):
    def put_pages(self, writes: Sequence[PageWrite]) -> list[bool]:
        """Stores the pages and the summaries. Returns for each write whether its page is the one that counts."""
        pages = [each.page for each in writes if each.page is not None]
        # Two equal records would have one key, and the second would replace the first, behind a rival page.
        self.add([replace(each.as_parked, reason=f"0 {os.urandom(8).hex()}") for each in pages])
        try:
            first = {each.id: each.text for each in self.records([each.id for each in pages])}
            are_stored = [each.page is None or first.get(each.page.id) == each.page.text for each in writes]
            summaries = [each.summary for each, ours in zip(writes, are_stored, strict=True) if ours]
            if new := [each for each in summaries if each is not None]:
                self.add([each.as_parked for each in new])
                self._erase(
                    [old for copies in self._copies([each.id for each in new]) for old, _ in copies[1:]]
                )
        except LogUnusable as error:
            raise UnknownAppend(str(error)) from error
        return are_stored

    def records(self, ids: Sequence[bytes]) -> list[HistoryRecord]:
        return [copies[0][1] for copies in self._copies(ids) if copies] if ids else []

    def summaries(self, after: SummaryCursor, limit: int, newest_first: bool) -> list[HistoryRecord]:
        listed: list[HistoryRecord] = []
        # The index may name runs that were deleted a moment ago, so one page of it may not be enough.
        while len(listed) < limit and (page := self._cursors(after, limit - len(listed), newest_first)):
            ages = {each.id: each.at_ms for each in page}
            records = self.records(list(ages))
            listed += (each for each in records if not newest_first or each.at_ms == ages[each.id])
            after = page[-1]
        return listed

    def _cursors(self, after: SummaryCursor, limit: int, newest_first: bool) -> list[SummaryCursor]:
        clause, values = summaries_clause(after, newest_first)
        found = self._select(
            range(self._partitions), [(f"{clause} LIMIT ?", (*values, limit))], with_messages=False
        )
        cursors = (SummaryCursor(cast(bytes, each.id), each.at_ms) for some in found for each in some)
        return sorted(cursors, key=lambda each: (-each.at_ms * newest_first, each.id))[:limit]

    def erase(self, ids: Sequence[bytes]) -> None:
        """Deletes these pages and summaries, in this order."""
        # The record that counts goes last, so that no other one takes its place for a moment.
        with nothing_sent():
            records = [record for copies in self._copies(ids) for record, _ in reversed(copies)]
        self._erase_in_order(records)

    def _copies(self, ids: Sequence[bytes]) -> list[_Copies]:
        by_id = self._records_of(Ids(keys=tuple(ids)))

        def of_one(stored: Sequence[IndexedRecord]) -> _Copies:
            records = records_of(open_parked(self._ring, self._task(each)) for each in stored)
            return sorted(zip(stored, records, strict=True), key=lambda copy: -copy[1].pages)

        return [of_one(by_id.get(each, ())) for each in ids]
