"""Adds the histories of workflow runs (oncekeeper/log/run_port.py) to a log in tables.

Pages and summaries are rows of ``aside``, with places below those of all results. So the tables need no new format,
and the sweep of old results never reaches these rows. The unique index on ``id`` and ``kind`` lets only the first
writer of a page succeed.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain

from oncekeeper.dedup.ids import Ids
from oncekeeper.log.port import Appended
from oncekeeper.log.run_port import (
    RUN_KIND,
    HistoryRecord,
    PageWrite,
    SummaryCursor,
    records_of,
    summaries_clause,
)
from oncekeeper.log.sealed_parking import open_parked, seal_parked
from oncekeeper.log.tables.aside_table import RUNS_BELOW
from oncekeeper.log.tables.first_copies import KEYS
from oncekeeper.log.tables.log import TableLog

_OF_RUNS = f"kind = '{RUN_KIND}'"
_PUT_PAGE = "INSERT INTO aside VALUES (?, ?, ?, ?, ?, ?)"
_PUT_SUMMARY = (
    f"{_PUT_PAGE} ON CONFLICT (id, kind) DO UPDATE"
    " SET place = excluded.place, message = excluded.message, reason = excluded.reason"
)


class TableRunLog(TableLog):
    _PLANNER_HINT = ""
    """See ``summaries_clause``."""

    def _below_runs(self) -> int:
        """Returns the place for a new page or summary. The newest one is the lowest, which a backup relies on."""
        ((lowest,),) = self._rows(f"SELECT min(place) FROM aside WHERE place < {RUNS_BELOW}")
        return int(lowest or RUNS_BELOW) - 1

    def append_pages(self, writes: Sequence[PageWrite]) -> tuple[list[bool], list[Appended]]:
        now_ms = self._clock_ms()
        # One partition for all, so that its node reads and claims them together.
        near = next((each.near for each in writes if each.near is not None), None)
        rows = [
            self._turns.rows(each.batches, now_ms, None if each.near is None else near) for each in writes
        ]
        pieces = [self._pieces(some) for some in rows]
        page_ids = [each.page.id for each in writes if each.page is not None]
        page_ids += [each.follows for each in writes if each.follows]
        locks = {piece[0] for piece in chain(*pieces)}
        if any(each.has_given_keys for each in writes):  # nobody else can submit the other keys
            locks = self._to_lock([*chain(*pieces)])
        # A summary that comes with its page is the newest. One without may come from a writer that has stalled.
        lone = [each.summary.id for each in writes if each.page is None and each.summary is not None]
        with self._write(alone=bool(lone)) as database:
            counted = {each.id: each.pages for each in self.run_records(lone)} if lone else {}
            # In PostgreSQL, these queries and the next one share a round trip.
            asked = [database.execute(*query) for query in _queries_for(page_ids)]
            standing = self._standing(database, locks) if locks else {}
            taken = {page for answer in asked for (page,) in answer.fetchall()}
            are_stored = [_comes_next(each, taken) for each in writes]
            stored = [each for each, is_stored in zip(writes, are_stored, strict=True) if is_stored]
            place = self._below_runs()
            pages = self._record_rows([each.page for each in stored], place)
            database.executemany(_PUT_PAGE, pages)
            given = filter(None, (each.summary for each in stored))
            newest = [each for each in given if each.pages >= counted.get(each.id, 0)]
            summaries = self._record_rows(newest, place - len(pages))
            database.executemany(_PUT_SUMMARY, summaries)
            new = [
                piece
                for some, is_stored in zip(pieces, are_stored, strict=True)
                if is_stored
                for piece in some
            ]
            if any(each.has_given_keys for each in stored):
                keys = (key for piece in new for key in piece[1].ids.keys)
                new = self._new(new, self._first_copies().of_keys(keys))
            return are_stored, self._put(database, new, standing)

    def _record_rows(self, records: Sequence[HistoryRecord | None], place: int) -> list[tuple[object, ...]]:
        sealed = seal_parked(self.ring, [each.as_parked for each in records if each is not None])
        return [(place - at, *self._aside.row_of(each)) for at, each in enumerate(sealed)]

    def run_records(self, ids: Sequence[bytes]) -> list[HistoryRecord]:
        return records_of(self._aside.find(Ids(keys=tuple(ids)), _OF_RUNS))

    def summaries(self, after: SummaryCursor, limit: int, newest_first: bool) -> list[HistoryRecord]:
        clause, values = summaries_clause(after, newest_first, self._PLANNER_HINT)
        rows = self._rows(
            f"SELECT id, kind, message, reason, at_ms FROM aside WHERE {_OF_RUNS} AND {clause} LIMIT ?",
            (*values, limit),
        )
        return records_of(open_parked(self.ring, self._aside.task_of(*row)) for row in rows)

    def drop_run_records(self, ids: Sequence[bytes]) -> None:
        with self._write(alone=False) as database:
            database.executemany(f"DELETE FROM aside WHERE id = ? AND {_OF_RUNS}", [(each,) for each in ids])


def _queries_for(ids: Sequence[bytes]) -> Iterator[tuple[str, Sequence[bytes]]]:
    """Yields the queries that tell which of these records exist."""
    for at in range(0, len(ids), KEYS):
        some = ids[at : at + KEYS]
        yield f"SELECT id FROM aside WHERE {_OF_RUNS} AND id IN ({','.join('?' * len(some))})", some


def _comes_next(write: PageWrite, taken: set[bytes]) -> bool:
    if write.page is None:
        return True
    return write.page.id not in taken and (not write.follows or write.follows in taken)
