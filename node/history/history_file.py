"""The history file: an SQLite database (WAL) with a row for each group of tasks that ended in the same way.

Other tables find the rows of a task (id_lookup.py), count failures (cause_tables.py), and have sums (sums.py).

Rows are committed in the order of their numbers, so "all rows up to number N" says what was copied to PostgreSQL
(node/history/shipper.py). But if an old copy of the file is put back, it gives out the same numbers again. So the
first write after each start of the node begins a new *life* of the file, and the copied number belongs to a life.

A ``HistoryFile`` is one connection, which only one thread may use at a time. node/history/store.py has one for
writing and several for reading.
"""

from __future__ import annotations

import logging
import secrets
import sqlite3
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from itertools import accumulate
from pathlib import Path
from typing import Any

from oncekeeper.dedup.ids import Ids, TaskId
from oncekeeper.encryption.keyring import NO_KEYS, KeyRing
from oncekeeper.node.history import id_lookup, sums
from oncekeeper.node.history.cause_tables import CauseTables
from oncekeeper.node.history.file_tables import (
    ADDED,
    ATTEMPT_COLUMNS,
    CAUSE_COLUMNS,
    EVENT_COLUMNS,
    FORMAT,
    LISTED_COLUMNS,
    OUTPUTS,
    SCHEMA,
    SEALED_COLUMNS,
    attempt_from,
    attempt_row,
    decode_ids,
    encode,
    event_from,
    event_row,
    output_lines,
)
from oncekeeper.node.history.model import (
    Attempt,
    CauseHour,
    Cursor,
    DoubtedAttempts,
    Ending,
    EventKind,
    RecordedEvent,
    TaskFilter,
    TaskOutput,
    doubted_attempts,
)
from oncekeeper.node.history.sealed_texts import HEAD_CHARS, SealedTexts, heads

_log = logging.getLogger("oncekeeper.records")

PRUNED_BYTES = 32 << 20  # one call of ``prune`` stops when it has deleted this many bytes of results
MENDED_AT_ONCE = 5000
ROW_MAX = 2**63 - 1
UNCOPIED_FACTOR = 8
OUTPUTS_KEPT = 10_000  # so that what failing tasks print does not push out the rest of the history

_IDS, _RESULTS, _CAUSED = map(ATTEMPT_COLUMNS.split(", ").index, ("ids", "results", "traceparent"))
"""The position of the column ``ids``, and the start and end of the large columns: results, error, trace."""


class HistoryUnusable(Exception):
    """The history file cannot be opened. The message names the file and says what to do."""


def is_damage(error: BaseException | None) -> bool:
    """Whether SQLite says that the file's content is wrong, and not that it cannot be read or written now."""
    code = getattr(error, "sqlite_errorcode", 0) & 0xFF  # the higher bits only say more about the same error
    return code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)


def begin_anew(path: Path, ring: KeyRing = NO_KEYS) -> HistoryFile:
    """Renames a damaged file and its -wal and -shm files, and returns a new, empty one."""
    number = 1
    while (moved := path.with_name(f"{path.name}.damaged-{number}")).exists():
        number += 1
    path.rename(moved)
    for end in ("-wal", "-shm"):
        with suppress(FileNotFoundError):
            Path(f"{path}{end}").rename(f"{moved}{end}")
    _log.critical(
        "%s is damaged and was moved to %s. Its history is lost here, its tasks are not", path, moved
    )
    return HistoryFile(path, ring)


class HistoryFile:
    def __init__(self, path: Path, ring: KeyRing = NO_KEYS) -> None:
        """``ring`` encrypts results, errors, reasons, and what handlers have printed."""
        self._texts = SealedTexts(ring)
        self._has_life = False
        with suppress(OSError):
            path.chmod(0o600)  # a file of release 107214b7 may be readable for others
        try:
            # Several threads of node/history/store.py use this connection, but never at the same time. By
            # default, the sqlite3 module would refuse even that.
            self._db = sqlite3.connect(path, isolation_level=None, check_same_thread=False, timeout=10)
            self._prepare(path)
            self._sums = sums.SumTables(self._db)
            self._causes = CauseTables(self._db, self._texts)
        except sqlite3.Error as error:
            raise HistoryUnusable(
                f"history file {path}: {error}; free the disk or mend its permissions"
            ) from error

    def _prepare(self, path: Path) -> None:
        db = self._db
        texts = self._texts
        db.create_function("fold", 1, lambda text: texts.show(text).casefold(), deterministic=True)
        # FULL: committed rows survive a power failure. There is at most one commit every 100 ms, so this is cheap.
        db.execute("PRAGMA journal_mode=WAL")
        db.execute("PRAGMA synchronous=FULL")
        db.execute("PRAGMA journal_size_limit=16777216")
        (version,) = db.execute("PRAGMA user_version").fetchone()
        if version > FORMAT:
            raise HistoryUnusable(
                f"history file {path} has format {version}, and this program knows up to {FORMAT}:"
                " start it with the newer program, or move the file away"
            )
        if version == 0:
            db.executescript(f"BEGIN IMMEDIATE;{SCHEMA}{ADDED}PRAGMA user_version={FORMAT};COMMIT;")
        elif not any(name == "cause" for _, name, *_ in db.execute("PRAGMA table_info(attempts)")):
            db.executescript(f"BEGIN IMMEDIATE;{ADDED}COMMIT;")
        if not db.execute("SELECT 1 FROM sqlite_master WHERE name = 'outputs_by_task'").fetchone():
            db.executescript(f"BEGIN IMMEDIATE;{OUTPUTS}COMMIT;")
        if not db.execute("SELECT 1 FROM sqlite_master WHERE name = 'sum_spans'").fetchone():
            db.executescript(f"BEGIN IMMEDIATE;{sums.SCHEMA}COMMIT;")

    def rows_next(self) -> int:
        """Returns a row number above all that are in use."""
        (top,) = self._db.execute(
            "SELECT max(coalesce((SELECT max(row) FROM attempts), 0),"
            " coalesce((SELECT max(row) FROM events), 0))"
        ).fetchone()
        return int(top) + 1

    # --- writing -------------------------------------------------------------------------------------------

    def write(
        self,
        attempts: Sequence[tuple[int, Attempt]],
        events: Sequence[tuple[int, RecordedEvent]],
        outputs: Sequence[TaskOutput] = (),
    ) -> None:
        """Writes all rows. If this raises an error, none is written, and the caller tries again.

        An event whose (index, number) is known is left out, because entries are applied again after a restart.
        """
        db = self._db
        with db:
            db.execute("BEGIN IMMEDIATE")
            db.executemany(
                f"INSERT INTO outputs (task, fence, attempt, at_ms, lines) VALUES ({_slots(5)})",
                [
                    (o.task, o.fence, o.attempt, o.at_ms, self._texts.seal_bytes(encode(o.lines)))
                    for o in outputs
                ],
            )
            if not self._has_life and (attempts or events):
                self._begin_life(min(rows[0][0] for rows in (attempts, events) if rows) - 1)
            db.executemany(
                f"INSERT INTO attempts ({ATTEMPT_COLUMNS}) VALUES ({_slots(16)})",
                [attempt_row(row, attempt, self._texts) for row, attempt in attempts],
            )
            self._causes.count([attempt for _, attempt in attempts if attempt.cause is not None])
            id_lookup.add(db, "attempts", [(row, attempt.ids) for row, attempt in attempts])
            fresh: list[tuple[int, RecordedEvent]] = []
            for row, event in events:
                done = db.execute(
                    f"INSERT OR IGNORE INTO events ({EVENT_COLUMNS}) VALUES ({_slots(12)})",
                    event_row(row, event, self._texts),
                )
                if done.rowcount == 1:
                    fresh.append((row, event))
            id_lookup.add(db, "events", [(row, event.ids) for row, event in fresh])
            self._sums.count([attempt for _, attempt in attempts], [event for _, event in fresh])
        self._has_life |= bool(attempts or events)

    def start_sums(self, now_ms: int) -> None:
        with self._db:
            self._db.execute("BEGIN IMMEDIATE")
            last = self._db.execute("SELECT ended_ms FROM attempts ORDER BY row DESC LIMIT 1").fetchone()
            self._sums.start(now_ms, last[0] if last else 0)

    def stop_sums(self, now_ms: int) -> None:
        self._sums.stop(now_ms)

    def mend_times(self) -> None:
        """Gives a time to the failures that earlier releases stored without one, such as those of tasks without a
        handler. They were counted in the first hour of 1970, so ``prune`` may have deleted their cause."""
        db = self._db
        timeless = (
            f"ending IN ({Ending.DEAD}, {Ending.DOUBT}, {Ending.LAPSED}) AND ended_ms = 0 AND claimed_ms > 0"
        )
        while rows := db.execute(
            f"SELECT {LISTED_COLUMNS}, {CAUSE_COLUMNS} FROM attempts WHERE {timeless} LIMIT {MENDED_AT_ONCE}"
        ).fetchall():
            # Without the key, the note about the missing key would be stored as the title of the cause.
            found = [attempt_from(row, self._texts, waits=True) for row in rows]
            with db:
                db.execute("BEGIN IMMEDIATE")
                db.executemany(
                    "UPDATE attempts SET ended_ms = claimed_ms WHERE row = ?", [row[:1] for row in rows]
                )
                self._causes.forget_timeless()
                self._causes.count([attempt for attempt in found if attempt.cause is not None])

    def _begin_life(self, after: int) -> None:
        db = self._db
        if not self._knows_lives():
            db.execute("CREATE TABLE lives (life INTEGER PRIMARY KEY, after INTEGER NOT NULL)")
            # The rows of a file without this table belong to no life yet.
            db.execute("INSERT INTO lives VALUES (?, 0)", (secrets.randbits(63),))
        db.execute("DELETE FROM lives WHERE after >= ?", (after,))  # these have no rows
        db.execute("INSERT INTO lives VALUES (?, ?)", (secrets.randbits(63), after))

    def _knows_lives(self) -> bool:
        return self._db.execute("SELECT 1 FROM sqlite_master WHERE name = 'lives'").fetchone() is not None

    def prune(
        self, before_ms: int, bytes_max: int, rows: int = 500, row_max: int = ROW_MAX
    ) -> tuple[int, int]:
        """Deletes the oldest attempts and events, up to ``rows`` of each.

        They must be older than ``before_ms``, or the file larger than ``bytes_max``. Rows above ``row_max`` stay
        until the file is UNCOPIED_FACTOR times as large. Returns how many rows it has deleted, and how many of them
        were above ``row_max``.
        """
        db = self._db
        used = self.bytes_used()
        limit = (
            ROW_MAX if used > bytes_max else before_ms,
            ROW_MAX if used > UNCOPIED_FACTOR * bytes_max else row_max,
        )
        forgotten: list[int] = []
        with db:
            db.execute("BEGIN IMMEDIATE")
            for table, time, size in (("attempts", "ended_ms", "length(results)"), ("events", "at_ms", "0")):
                # Row numbers grow with time, so the oldest rows come first.
                found = db.execute(
                    f"SELECT row, ids, {time} < ? AND row <= ?, {size} FROM {table} ORDER BY row LIMIT {rows}",
                    limit,
                ).fetchall()
                # Limit the bytes, too. A few hundred large results may be the whole file, including new results
                # that a caller still waits for.
                before = accumulate((each[3] or 0 for each in found), initial=0)
                some = found[: sum(size < PRUNED_BYTES for size in before)]
                gone = [(row, decode_ids(ids)) for row, ids, is_old, _ in some if is_old]
                self._forget(table, gone)
                forgotten += [row for row, _ in gone]
            oldest = db.execute("SELECT ended_ms FROM attempts ORDER BY row LIMIT 1").fetchone()
            oldest_ms = oldest[0] if oldest else before_ms
            self._causes.forget(oldest_ms)
            self._forget_outputs(oldest_ms, rows)
        return len(forgotten), sum(row > row_max for row in forgotten)

    def _forget(self, table: str, rows: list[tuple[int, Ids]]) -> None:
        db = self._db
        db.executemany(f"DELETE FROM {table} WHERE row = ?", [(row,) for row, _ in rows])
        id_lookup.remove(db, table, rows)

    def _forget_outputs(self, before_ms: int, rows: int) -> None:
        """Deletes all but the newest OUTPUTS_KEPT, and some of those whose attempts are gone."""
        newest = "(SELECT max(row) FROM outputs)"
        self._db.execute(f"DELETE FROM outputs WHERE row <= {newest} - ?", (OUTPUTS_KEPT,))
        first = f"SELECT row FROM outputs ORDER BY row LIMIT {rows}"
        self._db.execute(f"DELETE FROM outputs WHERE at_ms < ? AND row IN ({first})", (before_ms,))

    def bytes_used(self) -> int:
        """Returns the size of the file without its free pages, because SQLite fills these before the file grows."""
        ((pages,), (free,), (size,)) = (
            self._db.execute(f"PRAGMA {name}").fetchone()
            for name in ("page_count", "freelist_count", "page_size")
        )
        return int(pages - free) * int(size)

    # --- reading -------------------------------------------------------------------------------------------

    def attempts(self, task_id: TaskId, results: bool = True) -> dict[int, Attempt]:
        return {
            row[0]: attempt_from(row, self._texts)
            for row in self._of(
                "attempts", f"{ATTEMPT_COLUMNS if results else LISTED_COLUMNS}, {CAUSE_COLUMNS}", task_id
            )
        }

    def events(self, task_id: TaskId) -> dict[int, RecordedEvent]:
        return {row[0]: event_from(row, self._texts) for row in self._of("events", EVENT_COLUMNS, task_id)}

    def outputs(self, task: str) -> list[TaskOutput]:
        rows = self._db.execute(
            "SELECT task, fence, attempt, at_ms, lines FROM outputs WHERE task = ? ORDER BY row", (task,)
        )
        return [
            TaskOutput(name, fence, attempt, at_ms, output_lines(lines, at_ms, self._texts))
            for name, fence, attempt, at_ms, lines in rows
        ]

    def _of(self, table: str, columns: str, task_id: TaskId) -> list[tuple[Any, ...]]:
        which, values = id_lookup.query_for(table, task_id)
        return self._db.execute(f"SELECT {columns} FROM {table} WHERE row IN ({which})", values).fetchall()

    def lives(self) -> list[tuple[int, int, int]]:
        """Returns the lives of the file, the oldest first: (life, the row before its first one, its last row)."""
        if not self._knows_lives():
            return []
        begun = self._db.execute("SELECT life, after FROM lives ORDER BY after").fetchall()
        ends = [after for _, after in begun[1:]]
        return [(life, after, end) for (life, after), end in zip(begun, [*ends, ROW_MAX], strict=True)]

    def rows_of(
        self, life: int, after: int, rows_max: int = 5000, bytes_max: int = 16 << 20
    ) -> tuple[list[Attempt], list[RecordedEvent], int]:
        """Returns the next attempts and events of a life, with numbers above ``after``, and the last number.

        They are about as many as the limits allow; if there are none, the last number is ``after``. Raises
        KeyMissing if a row cannot be decrypted yet. Otherwise PostgreSQL would keep the note about the missing
        key for ever, instead of the text.
        """
        where = "WHERE row > ? AND row <= ? ORDER BY row LIMIT ?"
        attempts: list[tuple[int, Attempt]] = []
        size = 0
        # One transaction. Otherwise rows could be committed between the queries, and be left out, or be taken for
        # rows of this life though the next one has begun.
        with self._db:
            self._db.execute("BEGIN")
            until = next((end for each, _, end in self.lives() if each == life), after)
            found = self._db.execute(
                f"SELECT {ATTEMPT_COLUMNS}, {CAUSE_COLUMNS} FROM attempts {where}", (after, until, rows_max)
            )
            for row in found:
                attempts.append((row[0], attempt_from(row, self._texts, waits=True)))
                size += sum(map(len, filter(None, row[_RESULTS:_CAUSED]))) + len(row[_IDS])
                if len(attempts) == rows_max or size > bytes_max:
                    until = row[0]
                    break
            found = self._db.execute(f"SELECT {EVENT_COLUMNS} FROM events {where}", (after, until, rows_max))
            events = [(row[0], event_from(row, self._texts, waits=True)) for row in found]
        if len(events) == rows_max:
            attempts = [each for each in attempts if each[0] <= events[-1][0]]
        last = max([after, *(rows[-1][0] for rows in (attempts, events) if rows)])
        return [attempt for _, attempt in attempts], [event for _, event in events], last

    def search(
        self, wanted: TaskFilter, after: Cursor | None, above: int = 0
    ) -> Iterator[tuple[int, Attempt]]:
        """Yields the rows that match, the newest first, beginning with the cursor's row, down to ``above``."""
        where, values = _where(wanted)
        if above:
            where.append("row > ?")
            values.append(above)
        if after is not None:
            where.append("row <= ?")
            values.append(after.row)
        clause = " WHERE " + " AND ".join(where) if where else ""
        for row in self._db.execute(
            f"SELECT {LISTED_COLUMNS}, {CAUSE_COLUMNS} FROM attempts{clause} ORDER BY row DESC", values
        ):
            yield row[0], attempt_from(row, self._texts)

    def heads(self) -> Iterator[bytes]:
        """Yields the beginnings of all encrypted texts, which name their keys."""
        for table, column in (*SEALED_COLUMNS, ("outputs", "lines")):
            found = self._db.execute(
                f"SELECT DISTINCT substr({column}, 1, {HEAD_CHARS}) FROM {table} WHERE {column} <> ''"
            )
            yield from heads(text for (text,) in found)

    def cause_hours(self, since_ms: int) -> list[CauseHour]:
        """Returns the failures by cause since the beginning of that hour."""
        return self._causes.hours(since_ms)

    def doubts(self, fences: Collection[int]) -> list[DoubtedAttempts]:
        rows = self._db.execute(
            "SELECT cause, (SELECT title FROM causes WHERE id = cause), handler, fence, ids FROM attempts"
            f" WHERE ending = {Ending.DOUBT} AND fence >= ? AND +cause <> ''",
            (min(fences, default=ROW_MAX),),
        )
        wanted = (
            (cause, title, handler, fence, decode_ids(ids))
            for cause, title, handler, fence, ids in rows
            if fence in fences
        )
        return doubted_attempts(wanted, self._texts.show)

    def read_sums(self, period: sums.Period, now_ms: int, queue: str, handler: str) -> sums.LocalSums:
        with self._db:
            self._db.execute("BEGIN")  # so that the steps and the handlers add up to the same
            return self._sums.read(period, now_ms, queue, handler)

    def events_of(
        self, kind: EventKind, limit: int, what: str = "", last: tuple[int, int] = (ROW_MAX, 0)
    ) -> list[RecordedEvent]:
        """Returns the events of a kind up to the (index, number) ``last``, the newest first. An empty ``what``
        matches all."""
        rows = self._db.execute(
            f"SELECT {EVENT_COLUMNS} FROM events WHERE kind = ? AND ? IN ('', what) AND (idx, number) <= (?, ?)"
            " ORDER BY idx DESC, number DESC LIMIT ?",
            (kind, what, *last, limit),
        )
        return [event_from(row, self._texts) for row in rows]

    def close(self) -> None:
        self._db.close()


def _where(wanted: TaskFilter) -> tuple[list[str], list[object]]:
    # With the +, SQLite does not use the index of endings, and takes the one of causes.
    endings = f"{'+' * bool(wanted.cause)}ending IN ({_slots(len(wanted.endings))})"
    conditions: tuple[tuple[str, Sequence[object]], ...] = (
        (endings, wanted.endings),
        ("queue = ?", [wanted.queue]),
        ("handler = ?", [wanted.handler]),
        # SQLite uses a partial index only if the query repeats the index's condition.
        ("cause = ? AND cause <> ''", [wanted.cause]),
        ("ended_ms >= ?", [wanted.since_ms]),
        ("ended_ms < ?", [wanted.until_ms]),
        # Use instr and not LIKE, because the text may contain % and _.
        ("instr(fold(error), ?) > 0", [wanted.error.casefold()]),
    )
    given = [(condition, values) for condition, values in conditions if any(values)]
    return [condition for condition, _ in given], [value for _, values in given for value in values]


def _slots(count: int) -> str:
    return ", ".join("?" * count)
