"""A connection to PostgreSQL that takes the statements of a log in tables (oncekeeper/log/tables/log.py).
The rules for opening, waiting and closing are those of oncekeeper/log/postgresql/server_connection.py.

It needs no state in the session, and no locks beyond a transaction. So a connection pooler may stand in between,
also one that gives each transaction another connection. Only without a pooler does it change settings of the
session, and let the server prepare frequent statements: a pooler would pass both on to the user's application.

Of psycopg it uses the conversion of values, but not the cursors. Those send each statement of a pipeline in a
packet of its own, and need more processor time for an append than the server does.
"""

from __future__ import annotations

import hashlib
import itertools
import re
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import lru_cache
from typing import Any

import psycopg
from psycopg.abc import Buffer, PQGen
from psycopg.adapt import PyFormat, Transformer
from psycopg.generators import fetch_many, send
from psycopg.pq import ExecStatus, Format
from psycopg.pq.abc import PGresult
from psycopg.rows import TupleRow

from oncekeeper.log.postgresql.address import PostgresAddress
from oncekeeper.log.postgresql.parameters import encode_parameters
from oncekeeper.log.postgresql.server_connection import ServerConnection
from oncekeeper.log.postgresql.server_record import Purpose
from oncekeeper.log.postgresql.urls import end_silent_writers

LONG_ANSWER_S = 1800.0
IDLE_S = 10.0
"""The server ends a transaction whose client says nothing for this long, because others wait for its locks: a
program that is suspended, for example."""
LOCK_S = 12.0
"""A writer that has waited this long for a lock checks whether the lock's holder has stopped in the middle of a
packet. The server does not notice that case. This time is more than IDLE_S, and less than ANSWER_S."""
_LIMITS = (
    "SELECT set_config('idle_in_transaction_session_timeout', ?, true), set_config('lock_timeout', ?, true)"
)
_ONE_PLAN = ", set_config('plan_cache_mode', 'force_generic_plan', true)"
_BY_INDEX = ", set_config('enable_seqscan', 'off', true), set_config('jit', 'off', true)"
"""For a list of 500 keys, the server would read a table of 100,000 rows whole. That takes twenty times as long as
the index. A plan that has no index to use now seems very costly, and must not be compiled for that reason."""
_BINARY = [int(Format.BINARY)]
_PROBES = 8

TABLES = ("meta", "partitions", "batches", "keys", "aside", "delayed", "delayed_counts")
_TABLE = re.compile(rf"\b(FROM|INTO|UPDATE|JOIN) ({'|'.join(TABLES)})\b")
_VALUE = re.compile(r"\?(\d*)")
_HINT = re.compile(r" INDEXED BY \w+")  # PostgreSQL finds the index by itself
_ROWS = re.compile(r"(INSERT INTO \S+ VALUES )(\([?, ]+\))")
_FREQUENT = re.compile(
    "BEGIN|COMMIT|SELECT set_config|SELECT p.partition|WITH standing|WITH grown|WITH put|SELECT pg_notify"
    "|UPDATE partitions SET"
    "|INSERT INTO batches VALUES [^)]+[)]$|INSERT INTO aside"
    "|INSERT INTO keys VALUES [^)]+[)]$|SELECT id FROM aside WHERE kind = 'run' AND id IN [(][?],[?][)]"
)
"""Each append or commit needs these statements, so the server prepares them, if there is no pooler. They find rows
by their keys: a plan that was made for a small table also suits a large one."""
NOT_PREPARED = ("26000", "42P05")
"""SQLSTATEs for a prepared statement that is missing, or there already: a pooler has changed the connection."""
_VALUES_MAX = 10_000  # in one statement; the protocol allows 65,535


class SentStatement:
    """What a statement returns. Reading it ends the present packet, and waits for all its answers."""

    __slots__ = ("_connection", "result")

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self.result: PGresult | None = None

    def fetchall(self) -> list[TupleRow]:
        return self._connection.rows_of(self._read())

    def fetchone(self) -> TupleRow | None:
        return next(iter(self.fetchall()), None)

    @property
    def rowcount(self) -> int:
        return self._read().command_tuples or 0

    @property
    def is_commit(self) -> bool:
        """Whether it is the server's answer to a COMMIT that has stored something durably."""
        is_stored = self.result is not None and self.result.command_status == b"COMMIT"
        return is_stored and not self._connection.raw.unreplicated

    def _read(self) -> PGresult:
        if self.result is None:
            self._connection.end_packet()
        assert self.result is not None
        return self.result


class Connection:
    def __init__(self, address: PostgresAddress, purpose: Purpose = "command") -> None:
        """Connects. Raises psycopg.Error."""
        self.schema = address.schema
        self._address = address
        self.raw = ServerConnection.open(address.parameters, purpose)
        self.has_other_isolation = self.raw.has_other_isolation
        self.is_direct = self.raw.is_direct
        self._tag = self.raw.tag
        self._writer = Transformer(self.raw)
        self._reader = Transformer(self.raw)
        self._unread: list[SentStatement] = []
        self._prepares_all = False
        self._prepared: dict[tuple[bytes, tuple[int, ...]], bytes] = {}

    def close(self) -> None:
        self.raw.close()

    def has_ended(self) -> bool:
        """Whether the server has closed this idle connection. It does not wait."""
        try:
            self.raw.pgconn.consume_input()  # the reason may come first
            self.raw.pgconn.consume_input()
        except psycopg.OperationalError:
            return True
        return False

    def _process(self) -> int:
        return int(self.execute("SELECT pg_backend_pid()").fetchall()[0][0])

    def keeps_session(self) -> bool:
        """Whether the server's process is ours alone. If a pooler works by transactions, we get another process now
        and then, or a second connection gets ours. Raises psycopg.Error."""
        if self.is_direct:
            return True
        with closing(self._another()) as other:
            ours = self._process()
            for _ in range(_PROBES):
                # Ask twice for ours: a pooler may hand out two processes in turn.
                (theirs,) = other.execute("SELECT pg_backend_pid()").fetchall()[0]
                if theirs == ours or self._process() != ours or self._process() != ours:
                    return False
        return True

    def _another(self) -> ServerConnection:
        return ServerConnection.open(self._address.parameters, self.raw.purpose)

    @contextmanager
    def patient(self) -> Iterator[None]:
        """For statements that change millions of rows."""
        usual_s = self.raw.answer_s
        self.raw.answer_s = LONG_ANSWER_S
        try:
            yield
        finally:
            self.raw.answer_s = usual_s

    @contextmanager
    def begun(self, plans_once: bool = False) -> Iterator[None]:
        """Begins a transaction whose statements are sent in packets. The caller commits.

        ``plans_once``: the server plans without looking at the values. Otherwise it plans a prepared statement
        five times, and one with short arrays every time."""
        self.raw.pgconn.enter_pipeline_mode()
        try:
            self.execute("BEGIN ISOLATION LEVEL READ COMMITTED")
            planning = _ONE_PLAN if plans_once else _BY_INDEX
            self.execute(_LIMITS + planning, (f"{IDLE_S * 1000:.0f}", f"{LOCK_S * 1000:.0f}"))
            yield
            self.end_packet()
            self.raw.pgconn.exit_pipeline_mode()
        except BaseException as error:
            self._give_up(error)
            raise

    def commit_one(self, statement: str, values: Sequence[Any]) -> list[TupleRow]:
        """Runs a frequent statement that commits by itself. It must limit its own waits for locks."""
        self.raw.pgconn.enter_pipeline_mode()
        try:
            rows = self.execute(statement, values).fetchall()
            self.raw.pgconn.exit_pipeline_mode()
        except BaseException as error:
            self._give_up(error)
            raise
        return rows

    def _give_up(self, error: BaseException) -> None:
        self.raw.close()  # this also rolls back
        if isinstance(error, psycopg.errors.LockNotAvailable):
            self._end_silent_writers()

    def _end_silent_writers(self) -> None:
        # If this fails, the caller still gets the first error, and the next writer tries it again.
        with suppress(psycopg.Error), closing(self._another()) as other:
            for table in ("meta", "partitions", "aside"):
                end_silent_writers(other, self.schema, table, IDLE_S)

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """A transaction whose statements are sent one by one."""
        with self.raw.atomic():
            self.execute(f"SET LOCAL idle_in_transaction_session_timeout = {IDLE_S * 1000:.0f}")
            yield

    def prepare_all(self) -> None:
        """From now on, prepares all statements of pipelines, if there is no pooler. The server may plan them while
        a table is small, so it must not plan to read whole tables."""
        if self.is_direct:
            self._prepares_all = True
            for setting in ("enable_seqscan", "jit"):
                self.execute("SELECT set_config(?, 'off', false)", (setting,))

    def execute(self, statement: str, values: Sequence[Any] = (), /) -> SentStatement:
        """In a pipeline it does not wait for the answer."""
        for _ in range(self.send(statement, values)):
            answer = SentStatement(self)
            self._unread.append(answer)
        if not self.raw.pgconn.pipeline_status:
            self.end_packet()
        return answer

    def send(self, statement: str, values: Sequence[Any]) -> int:
        """Puts a statement into the present packet. Returns how many results there will be: the last one is its
        answer."""
        text, is_frequent = _translated(statement, self.schema)
        sent: Sequence[Buffer | None]
        formats: Sequence[int] | None
        if is_frequent:
            sent, types = encode_parameters(values)
            formats = _BINARY * len(values)
        else:
            sent = self._writer.dump_sequence(values, [PyFormat.AUTO] * len(values))
            types = self._writer.types or ()
            formats = self._writer.formats
        server = self.raw.pgconn
        if not (server.pipeline_status and self.is_direct and (is_frequent or self._prepares_all)):
            server.send_query_params(self._tag + text, sent, types, formats, Format.BINARY)
            return 1
        name = self._prepared.get((text, types))
        is_new = name is None
        if name is None:
            # Name the statement by a digest, not a counter: a pooler may put us on a server process where another
            # log has used the same number.
            digest = hashlib.blake2b(text + repr(types).encode(), digest_size=16)
            name = self._prepared[text, types] = b"oncekeeper_" + digest.hexdigest().encode()
            server.send_prepare(name, self._tag + text, types)
        server.send_query_prepared(name, sent, formats, Format.BINARY)
        return 1 + is_new

    def rows_of(self, result: PGresult) -> list[TupleRow]:
        reader = self._reader
        reader.set_pgresult(result)
        return reader.load_rows(0, result.ntuples, tuple)

    def end_packet(self) -> None:
        """Sends the statements that wait in a pipeline, and reads the answers. Raises the first error."""
        unread = self._unread
        self._unread = []
        if unread:
            self.raw.wait(self._read(unread))

    def _read(self, unread: Sequence[SentStatement]) -> PQGen[None]:
        server = self.raw.pgconn
        is_pipeline = server.pipeline_status
        if is_pipeline:
            server.pipeline_sync()
        yield from send(server)
        for answer in unread:
            results = yield from fetch_many(server)
            if not results:
                raise psycopg.InternalError("the server gave no answer")
            answer.result = results[-1]
            # Do not read on: if the server has closed the connection, that would raise an error without the reason.
            raise_error(answer.result)
        if is_pipeline:
            # A statement without BEGIN is committed only now, which may fail.
            for result in (yield from fetch_many(server)):
                raise_error(result)

    def executemany(self, statement: str, rows: Sequence[Sequence[Any]], /) -> None:
        """Like ``execute`` for each row. Inserts many rows with one statement."""
        if (insert := _ROWS.fullmatch(statement)) is None:
            for row in rows:
                self.execute(statement, row)
            return
        size = _VALUES_MAX // max(1, len(rows[0])) if rows else 1
        for at in range(0, len(rows), size):
            some = rows[at : at + size]
            self.execute(
                insert[1] + ", ".join([insert[2]] * len(some)), [value for row in some for value in row]
            )


def raise_error(result: PGresult) -> None:
    """Raises psycopg.Error if the server answered with an error."""
    if result.status == ExecStatus.FATAL_ERROR:
        raise psycopg.errors.error_from_result(result)


@lru_cache(maxsize=512)
def _translated(statement: str, schema: str) -> tuple[bytes, bool]:
    """Returns the statement as PostgreSQL takes it, and whether it is worth preparing."""
    numbers = itertools.count(1)
    text = _TABLE.sub(rf'\1 "{schema}".\2', _HINT.sub("", statement))
    text = _VALUE.sub(lambda found: f"${found[1] or next(numbers)}", text)
    return text.encode(), _FREQUENT.match(statement) is not None
