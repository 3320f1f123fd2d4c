"""The histories of workflow runs on Kafka (oncekeeper/log/run_port.py), in the compacted topic ``PREFIX.run``.

They are stored like parked tasks, so each record has a key of its own, and compaction removes only what has a
tombstone. Kafka has no compare-and-set, but the topic has one partition. So a writer sends its page, and then reads
the topic: of all records with one id, the first is the page. Of all summaries of a run, the one that has seen the
most pages counts.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Sequence

from msgspec.structs import replace

from oncekeeper.errors import LogUnusable
from oncekeeper.log.kafka.parked import ParkedTopics
from oncekeeper.log.kafka.sender import nothing_sent
from oncekeeper.log.port import ParkedTask, UnknownAppend
from oncekeeper.log.run_port import (
    RUN_KIND,
    HistoryRecord,
    PageWrite,
    SummaryCursor,
    records_of,
    summaries_clause,
)
from oncekeeper.log.sealed_parking import open_parked

_Copies = list[tuple[bytes, HistoryRecord]]
"""The records with one id, each with its key in the topic. The one that counts is the first."""


class RunTopic(ParkedTopics):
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
                    [copy for copies in self._copies([each.id for each in new]) for copy in copies[1:]]
                )
        except LogUnusable as error:
            raise UnknownAppend(str(error)) from error
        return are_stored

    def records(self, ids: Sequence[bytes]) -> list[HistoryRecord]:
        return [copies[0][1] for copies in self._copies(ids) if copies] if ids else []

    def summaries(self, after: SummaryCursor, limit: int, newest_first: bool) -> list[HistoryRecord]:
        clause, values = summaries_clause(after, newest_first)
        query = f"SELECT DISTINCT id, at_ms FROM alive WHERE {clause} LIMIT ?"
        rows = self._with_index(lambda database: database.execute(query, (*values, limit)).fetchall())
        return self.records([each for each, _ in rows])

    def erase(self, ids: Sequence[bytes]) -> None:
        # The record that counts goes last, so that no other one takes its place for a moment.
        with nothing_sent():
            copies = [copy for each in self._copies(ids) for copy in reversed(each)]
        self._erase(copies)

    def _erase(self, copies: _Copies) -> None:
        if copies:
            self._send(self._tombstones((RUN_KIND, key) for key, _ in copies))

    def _copies(self, ids: Sequence[bytes]) -> list[_Copies]:
        query = "SELECT key, kind, id, message, reason, at_ms FROM alive WHERE id = ? ORDER BY offset"

        def of_one(database: sqlite3.Connection, record_id: bytes) -> _Copies:
            rows = database.execute(query, (record_id,)).fetchall()
            records = records_of(open_parked(self._ring, ParkedTask(*row[1:])) for row in rows)
            return sorted(
                zip((row[0] for row in rows), records, strict=True), key=lambda copy: -copy[1].pages
            )

        return self._with_index(lambda database: [of_one(database, each) for each in ids])
