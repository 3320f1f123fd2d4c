"""The history in PostgreSQL: what all nodes of a cluster ran, for as long as people want to keep it.

A cluster has a schema of its own. The tables ``attempts`` and ``events`` have the rows of the nodes' files, but a
row has only one run of ids, or only keys. Both tables are partitioned by week. ``lives`` says how far each file was
copied. The rows and that position are written in one transaction, so each row is copied exactly once
(node/history/postgres_copy.py).
"""

from __future__ import annotations

import asyncio
import re
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from typing import Any

import msgspec
import psycopg
from psycopg import errors
from psycopg.conninfo import conninfo_to_dict

from oncekeeper.dedup.ids import Ids, TaskId
from oncekeeper.encryption.keyring import NO_KEYS, KeyRing
from oncekeeper.errors import InvalidTask
from oncekeeper.log.postgresql import server_connection
from oncekeeper.log.postgresql.provider_urls import secrets_of
from oncekeeper.log.postgresql.server_connection import ServerConnection, StatementGivenUp
from oncekeeper.log.postgresql.urls import (
    end_silent_writers,
    has_schema,
    has_table,
    hiding_schema,
    missing_right,
    split_schema,
)
from oncekeeper.node.history.cause_tables import HOUR_MS
from oncekeeper.node.history.file_tables import SEALED_COLUMNS
from oncekeeper.node.history.id_lookup import RUN_MAX
from oncekeeper.node.history.model import (
    GAVE_UP,
    Attempt,
    CauseHour,
    DoubtedAttempts,
    Ending,
    EventKind,
    Finished,
    HistoryAway,
    NoCursor,
    Page,
    RecordedEvent,
    SearchTooLong,
    TaskFilter,
    doubted_attempts,
    page_of,
)
from oncekeeper.node.history.sealed_texts import HEAD_CHARS, NO_RESULT, PREFIX, SealedTexts, heads
from oncekeeper.worker.causes import Cause

FORMAT = 1
AWAY_S = 3.0  # for this long after a failure, reads fail at once, and do not wait for the server
READ_MS = 5000
ANSWER_S = 9.0  # how long a view waits for the history; the thread that reads may go on for longer
WRITE_MS = 120_000
LOCK_MS = 5000
SILENT_S = 30.0
"""The server ends a transaction whose client is silent for this long. Such a transaction would hold up other
nodes, and VACUUM in the whole database."""
ERRORS_PAGE = 1000
_ENDED_MS = "(extract(epoch FROM ended_at) * 1000)::bigint"
_READERS_MAX = 4
_TOO_LONG = f"the search took longer than {READ_MS // 1000} s: name a handler, or a shorter time"

_SETTINGS = (
    "SELECT set_config('search_path', %s, true), set_config('statement_timeout', %s, true),"
    " set_config('lock_timeout', %s, true), set_config('idle_in_transaction_session_timeout', %s, true)"
)
_TABLES = """
CREATE TABLE {schema}.about (
    format integer NOT NULL, cluster text NOT NULL, analyzed timestamptz NOT NULL DEFAULT now()
);
ALTER TABLE {schema}.about REPLICA IDENTITY FULL;
CREATE TABLE {schema}.lives (
    life bigint PRIMARY KEY, node text NOT NULL, copied bigint NOT NULL, at timestamptz NOT NULL
);
CREATE TABLE {schema}.causes (id text PRIMARY KEY, title text NOT NULL, place text NOT NULL);
CREATE TABLE {schema}.attempts (
    id bigserial, ended_at timestamptz NOT NULL, first bigint, count integer NOT NULL, keys bytea[],
    queue text NOT NULL, handler text NOT NULL, node text NOT NULL, fence bigint NOT NULL,
    attempt integer NOT NULL, claimed_at timestamptz, started_at timestamptz, ending text NOT NULL,
    results text, error text, trace text, traceparent text, cause text
) PARTITION BY RANGE (ended_at);
CREATE INDEX ON {schema}.attempts (first) WHERE first IS NOT NULL;
CREATE INDEX ON {schema}.attempts USING gin (keys) WHERE keys IS NOT NULL;
CREATE INDEX ON {schema}.attempts (ended_at, id);
CREATE INDEX ON {schema}.attempts (handler, ended_at, id);
CREATE INDEX ON {schema}.attempts (ended_at, id) WHERE error IS NOT NULL;
CREATE INDEX ON {schema}.attempts (cause, ended_at, id) WHERE cause IS NOT NULL;
CREATE TABLE {schema}.events (
    at timestamptz NOT NULL, first bigint, count integer NOT NULL, keys bytea[], entry bigint NOT NULL,
    number integer NOT NULL, kind text NOT NULL, fence bigint NOT NULL, node text NOT NULL,
    incarnation bigint NOT NULL, what text NOT NULL, by text NOT NULL, reason text NOT NULL
) PARTITION BY RANGE (at);
CREATE INDEX ON {schema}.events (first) WHERE first IS NOT NULL;
CREATE INDEX ON {schema}.events USING gin (keys) WHERE keys IS NOT NULL;
"""
TIME = "timestamptz"
ATTEMPT = {
    "ended_at": TIME, "first": "int8", "count": "int4", "keys": "bytea[]", "queue": "text", "handler": "text",
    "node": "text", "fence": "int8", "attempt": "int4", "claimed_at": TIME, "started_at": TIME,
    "ending": "text", "results": "text", "error": "text", "trace": "text", "traceparent": "text",
    "cause": "text",
}  # fmt: skip
_READ_ATTEMPT = (
    *ATTEMPT,
    "(SELECT title FROM causes WHERE causes.id = cause)",
    "(SELECT place FROM causes WHERE causes.id = cause)",
)
LISTED = ["NULL::text" if each == "results" else each for each in _READ_ATTEMPT]
"""No list shows results, and they may be large."""
EVENT = {
    "at": TIME, "first": "int8", "count": "int4", "keys": "bytea[]", "entry": "int8", "number": "int4",
    "kind": "text", "fence": "int8", "node": "text", "incarnation": "int8", "what": "text", "by": "text",
    "reason": "text",
}  # fmt: skip


class HistoryConnection(ServerConnection):
    """Its settings last only for a transaction, because a pooler may give the session to the user's application
    next."""

    schema: str
    limit_ms: int  # for each statement

    @contextmanager
    def ours(self) -> Iterator[None]:
        """A transaction in which the names of tables mean those of the history."""
        path = f'"{self.schema}", pg_temp'  # if pg_temp is not named, temporary tables come first
        # Wait a little longer than the server's own limit, whose error says more.
        self.answer_s = max(server_connection.ANSWER_S, self.limit_ms / 1000 + 1)
        try:
            with self.atomic():
                self.execute(_SETTINGS, (path, str(self.limit_ms), str(LOCK_MS), f"{SILENT_S * 1000:.0f}"))
                yield
        except errors.LockNotAvailable:
            with suppress(psycopg.Error):  # the caller gets the first error, and tries again later
                end_silent_writers(self, self.schema, "attempts", SILENT_S)
            raise


def open_history(url: str, cluster_id: str, limit_ms: int = WRITE_MS) -> HistoryConnection:
    """Connects, and makes the schema if there is none. Raises HistoryAway. ``limit_ms`` is for each statement."""
    try:
        address, schema = split_schema(url)
    except ValueError as error:
        raise HistoryAway(f"history: {error}") from None
    try:
        db = HistoryConnection.open({**conninfo_to_dict(address), **secrets_of(url)}, "history")
        db.schema = schema
        db.limit_ms = limit_ms
        try:
            _prepare(db, cluster_id)
        except BaseException:
            db.close()
            raise
    except psycopg.Error as error:
        raise away(error) from error
    return db


def away(error: psycopg.Error) -> HistoryAway:
    return HistoryAway(f"history in PostgreSQL: {' '.join(str(error).split()) or type(error).__name__}")


def _prepare(db: HistoryConnection, cluster_id: str) -> None:
    encoding = db.info.parameter_status("server_encoding")
    schema = db.schema
    if encoding != "UTF8":
        raise HistoryAway(
            f"history: database {db.info.dbname} has the encoding {encoding}; it must have UTF8"
        )
    try:
        with db.ours():
            if not has_table(db, schema, "about"):
                _create(db, cluster_id)
            ((version, cluster),) = db.execute(
                f'SELECT format, cluster FROM "{schema}".about'.encode()
            ).fetchall()
    except errors.InsufficientPrivilege as error:
        right = missing_right(db, schema, "about")
        raise HistoryAway(f"history: {error.diag.message_primary}. {right}") from error
    if version > FORMAT:
        raise HistoryAway(
            f"history: schema {schema} has format {version}, and this program knows up to {FORMAT}: use the newer"
            " program that made it"
        )
    if cluster != cluster_id:
        raise HistoryAway(
            f"history: schema {schema} belongs to cluster {cluster}; add ?schema=NAME to the URL, for a new one"
        )


def _create(db: HistoryConnection, cluster_id: str) -> None:
    lock(db)
    if has_table(db, db.schema, "about"):
        return  # another node was first
    # The schema of a cluster without disks was checked when it was created.
    if (hiding := hiding_schema(db, db.schema)) and not has_table(db, db.schema, "ledger_rows"):
        raise HistoryAway(f"history: {hiding}")
    schema = f'"{db.schema}"'
    if not has_schema(db, db.schema):
        db.execute(f"CREATE SCHEMA {schema}".encode())
    db.execute(_TABLES.replace("{schema}", schema).encode())
    db.execute(f"INSERT INTO {schema}.about (format, cluster) VALUES (%s, %s)".encode(), (FORMAT, cluster_id))


def lock(db: HistoryConnection) -> None:
    """Lets only one node at a time change tables, until the transaction ends."""
    db.execute("SELECT pg_advisory_xact_lock(hashtext('oncekeeper history'), hashtext(%s))", (db.schema,))


def storable(text: str) -> str:
    """Returns the text as PostgreSQL has it, without zero characters and lone surrogates."""
    if not text.isascii():
        text = text.encode(errors="replace").decode()
    return text.replace("\0", "\ufffd") if "\0" in text else text


# --- reading ------------------------------------------------------------------------------------------------


def encrypted_heads(db: HistoryConnection) -> Iterator[bytes]:
    """Yields the beginnings of all encrypted texts, which name their keys. Reads all tables."""
    for table, column in SEALED_COLUMNS:
        query = f"SELECT DISTINCT left({column}, {HEAD_CHARS}) FROM {table} WHERE {column} LIKE '{PREFIX}%'"
        with db.ours():
            found = db.execute(query.encode()).fetchall()
        yield from heads(text for (text,) in found)


class HistoryDatabase:
    """Reads the history. ``attempts``, ``events`` and ``search`` may be called from any thread, block, and raise
    HistoryAway. From an event loop, call them by ``ask``."""

    is_shared = False
    """Whether it is a ``SharedHistory`` (node/history/shared.py)."""

    def __init__(self, url: str, cluster_id: str, ring: KeyRing = NO_KEYS) -> None:
        self._texts = SealedTexts(ring)
        self._url = url
        self._cluster_id = cluster_id
        self._lock = threading.Lock()
        self._idle: HistoryConnection | None = None
        self._away: tuple[float, str] = (0.0, "")
        self._readers = asyncio.Semaphore(_READERS_MAX)

    async def ask[T](self, call: Callable[..., T], *arguments: Any) -> T:
        """Calls a method of this object in a thread. Raises HistoryAway also if the server hangs.

        If the server hangs, the thread may wait for ever. So we start our own thread. The node needs the threads
        of asyncio.to_thread for other work, and cannot end before they have ended.
        """
        until, why = self._away
        if time.monotonic() < until:
            raise HistoryAway(why)
        loop = asyncio.get_running_loop()
        answer: Future[T] = Future()
        answer.set_running_or_notify_cancel()

        def work() -> None:
            try:
                answer.set_result(call(*arguments))
            except BaseException as error:  # noqa: BLE001 - raised where the answer is awaited
                answer.set_exception(error)
            with suppress(RuntimeError):  # the loop has ended meanwhile
                loop.call_soon_threadsafe(self._readers.release)

        try:
            async with asyncio.timeout(ANSWER_S):
                await self._readers.acquire()
                threading.Thread(target=work, name="history", daemon=True).start()
                return await asyncio.wrap_future(answer)
        except TimeoutError as error:
            raise self._is_away(f"history in PostgreSQL: no answer for {ANSWER_S:g} s") from error

    def _is_away(self, why: str) -> HistoryAway:
        self._away = time.monotonic() + AWAY_S, why
        return HistoryAway(why)

    def attempts(self, task_id: TaskId) -> list[Attempt]:
        """Returns all attempts of the task, the oldest first. Each has only this id."""
        rows = self._of("attempts", _READ_ATTEMPT, "ended_at, id", task_id)
        return [one for row in rows if (one := attempt_in(row, self._texts).of(task_id)) is not None]

    def events(self, task_id: TaskId) -> list[RecordedEvent]:
        """Returns the ledger's decisions about the task, in the order of the ledger. Each has only this id."""
        found: dict[tuple[int, int], RecordedEvent] = {}
        for row in self._of("events", EVENT, "entry, number, at", task_id):
            event = event_in(row, self._texts).of(task_id)
            if event is not None:
                found.setdefault((event.index, event.number), event)  # every node has recorded it
        return list(found.values())

    def finished(self, ids: Ids) -> list[Finished]:
        """Returns the attempts that have finished these tasks, and some others. Raises SearchTooLong."""
        firsts: list[int] = []
        lasts: list[int] = []
        # Where the rows of these ids may begin. Ranges that overlap are joined, so that no row is read twice.
        for first, count in sorted(ids.runs):
            if not lasts or first - RUN_MAX > lasts[-1]:
                firsts.append(first - RUN_MAX + 1)
                lasts.append(first)
            lasts[-1] = max(lasts[-1], first + count - 1)
        rows = self._rows(
            "SELECT first, count, NULL, ended_at FROM unnest(%s::int8[], %s::int8[]) AS wanted (low, high)"
            " JOIN attempts ON first BETWEEN low AND high WHERE ending = 'done' UNION ALL"
            " SELECT NULL, 1, ARRAY[one], ended_at FROM unnest(%s::bytea[]) AS one"
            " JOIN attempts ON keys @> ARRAY[one] WHERE ending = 'done'",
            [firsts, lasts, list(ids.keys)],
        )
        return [(_ids(first, count, keys), _ms(ended)) for first, count, keys, ended in rows]

    def _of(self, table: str, columns: Iterable[str], order: str, task_id: TaskId) -> list[tuple[Any, ...]]:
        where = "keys @> ARRAY[%s::bytea]"
        values = [task_id]
        if isinstance(task_id, int):
            where = "first BETWEEN %s AND %s AND first + count > %s"
            values = [task_id - RUN_MAX + 1, task_id, task_id]
        return self._rows(f"SELECT {', '.join(columns)} FROM {table} WHERE {where} ORDER BY {order}", values)

    def search(self, wanted: TaskFilter, limit: int, after: str | None = None) -> Page:
        """Returns the tasks with an attempt that matches, the newest first. Raises NoCursor for a bad ``after``,
        and SearchTooLong."""
        by_error = wanted.error if self._texts.ring.ids else ""
        where, values = _where(msgspec.structs.replace(wanted, error="") if by_error else wanted)
        if after:
            if not re.fullmatch(r"\d{1,15}\.\d{1,18}\.\d{1,9}", after, re.ASCII):
                raise NoCursor(after)
            at_ms, row, _ = map(int, after.split("."))
            where.append("(ended_at, id) <= (%s, %s)")
            values += [_when(at_ms), row]
        # Read two extra rows: the cursor's row may have no tasks left, and one more row shows whether another
        # page follows.
        found = (
            self._select(where, values, limit + 2) if not by_error else self._read_all(where, values, wanted)
        )
        return page_of(((f"{each.ended_ms}.{row}", each) for row, each in found), limit, after)

    def cause_hours(self, since_ms: int, except_nodes: Sequence[str] = ()) -> list[CauseHour]:
        rows = self._rows(
            f"SELECT title, place, hours.* FROM (SELECT cause, handler, {_ENDED_MS} / {HOUR_MS} * {HOUR_MS},"
            f" sum(count), sum(count * (ending = ANY(%s))::integer), min({_ENDED_MS}), max({_ENDED_MS})"
            " FROM attempts WHERE cause IS NOT NULL AND ended_at >= to_timestamp(%s)"
            " AND node <> ALL(%s) GROUP BY 1, 2, 3) hours LEFT JOIN causes ON id = cause",
            ([ending.name.lower() for ending in GAVE_UP], since_ms / 1000, list(except_nodes)),
        )
        return [
            CauseHour(Cause(cause, self._texts.show(title or cause), place or ""), *rest)
            for title, place, cause, *rest in rows
        ]

    def doubts(self, fences: Collection[int]) -> list[DoubtedAttempts]:
        """Returns the attempts under these fences that ended in doubt. Raises SearchTooLong."""
        rows = self._rows(
            "SELECT cause, title, handler, fence, first, count, keys FROM attempts"
            " LEFT JOIN causes ON causes.id = cause"
            " WHERE cause IS NOT NULL AND ending = 'doubt' AND fence IN (SELECT unnest(%s::int8[]))",
            [list(fences)],
        )
        found = ((cause, title, handler, fence, _ids(*ids)) for cause, title, handler, fence, *ids in rows)
        return doubted_attempts(found, self._texts.show)

    def _select(self, where: Sequence[str], values: Sequence[Any], rows: int) -> list[tuple[int, Attempt]]:
        found = self._rows(
            f"SELECT {', '.join(LISTED)}, id FROM attempts WHERE {' AND '.join(where) or 'true'}"
            f" ORDER BY ended_at DESC, id DESC LIMIT {rows}",
            values,
        )
        return [(row[-1], attempt_in(row[:-1], self._texts)) for row in found]

    def _read_all(
        self, where: list[str], values: list[Any], wanted: TaskFilter
    ) -> Iterator[tuple[int, Attempt]]:
        """Yields the rows that match. PostgreSQL cannot search in encrypted errors, so we read all of them."""
        until_s = time.monotonic() + READ_MS / 1000
        where = [*where, "error IS NOT NULL"]
        before: list[Any] = []
        while page := self._select(where, values + before, ERRORS_PAGE):
            yield from ((row, each) for row, each in page if wanted.matches(each))
            if time.monotonic() > until_s:
                raise SearchTooLong(_TOO_LONG)
            if not before:
                where.append("(ended_at, id) < (%s, %s)")
            before = [_when(page[-1][1].ended_ms), page[-1][0]]

    def close(self) -> None:
        with self._lock:
            idle = self._idle
            self._idle = None
        if idle is not None:
            idle.close()

    def _rows(self, query: str, values: Sequence[Any]) -> list[tuple[Any, ...]]:
        with self._lock:
            db = self._idle
            self._idle = None
        try:
            if db is not None and db.is_spent:
                db.close()
            elif db is not None:
                try:
                    return self._fetch(db, query, values)
                except psycopg.OperationalError:
                    self.close()  # the server was restarted since the last request
            return self._fetch(open_history(self._url, self._cluster_id, READ_MS), query, values)
        except psycopg.Error as error:
            raise self._is_away(str(away(error))) from error
        except HistoryAway as error:
            raise self._is_away(str(error)) from error

    def _fetch(self, db: HistoryConnection, query: str, values: Sequence[Any]) -> list[tuple[Any, ...]]:
        try:
            with db.ours():
                found = db.execute(query.encode(), values, binary=True).fetchall()
        except errors.QueryCanceled as error:
            db.close()
            if isinstance(error, StatementGivenUp):
                raise
            raise SearchTooLong(_TOO_LONG) from error
        except BaseException:
            db.close()
            raise
        with self._lock:
            spare = self._idle
            self._idle = db
        if spare is not None:
            spare.close()  # connections are scarce, and people seldom ask at the same time
        return found


def _where(wanted: TaskFilter) -> tuple[list[str], list[Any]]:
    conditions = (
        ("ending = ANY(%s)", [ending.name.lower() for ending in wanted.endings]),
        ("queue = %s", storable(wanted.queue)),
        ("handler = %s", storable(wanted.handler)),
        ("cause = %s", storable(wanted.cause)),
        ("node <> ALL(%s)", list(wanted.except_nodes)),
        ("ended_at >= %s", wanted.since_ms and _when(wanted.since_ms)),
        ("ended_at < %s", wanted.until_ms and _when(wanted.until_ms)),
        ("strpos(lower(error), lower(%s)) > 0", storable(wanted.error)),
    )
    given = {condition: value for condition, value in conditions if value}
    return list(given), list(given.values())


def _when(at_ms: int) -> datetime:
    return datetime.fromtimestamp(at_ms // 1000, UTC).replace(microsecond=at_ms % 1000 * 1000)


def _ms(at: datetime | None) -> int:
    return round(at.timestamp() * 1000) if at is not None else 0


def _ids(first: int | None, count: int, keys: Sequence[bytes] | None) -> Ids:
    return Ids(((first, count),)) if first is not None else Ids((), tuple(keys or ()))


def attempt_in(row: tuple[Any, ...], texts: SealedTexts) -> Attempt:
    """Raises KeyMissing if the results need the key."""
    ended, first, count, keys, queue, handler, node, fence, number = row[:9]
    claimed, started, ending, results, error, trace, traceparent, cause, title, place = row[9:]
    error = texts.show(error or "")
    try:
        known = None if results is None else _results(texts.open(results))
    except InvalidTask as lost:
        known = None
        error = f"{NO_RESULT}: {lost.rule}"
    return Attempt(
        _ids(first, count, keys), queue, handler, node, fence, number, _ms(claimed), _ms(started),
        _ms(ended), Ending[ending.upper()], known, error, texts.show(trace or ""),
        traceparent or "", Cause(cause, texts.show(title or error), place or "") if cause else None,
    )  # fmt: skip


def _results(text: str) -> tuple[bytes, ...]:
    return tuple(bytes(each) for each in msgspec.json.decode(text, type=list[msgspec.Raw]))


def event_in(row: tuple[Any, ...], texts: SealedTexts) -> RecordedEvent:
    at, first, count, keys, index, number, kind, *rest, reason = row
    ids = _ids(first, count, keys)
    kind = EventKind[kind.upper()]
    told: tuple[Any, ...] = *rest, texts.show(reason)
    return RecordedEvent(index, number, kind, ids, _ms(at), *told)
