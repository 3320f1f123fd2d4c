"""The one kind of connection to PostgreSQL. Ledger, log, listener, history, questions and commands all use it.

- **Opening.** Of the URL's hosts it takes the first that accepts writes. It asks the server for that, because a
  pooler repeats the parameters of the first server that it met.
- **Waiting.** A statement is given up after ANSWER_S without an answer. TCP would not notice a suspended server, or
  a proxy that has lost its other side. A statement that may take longer is given up as soon as a second connection
  finds that no backend works on it.
- **Replacing.** Closing a socket does not end a backend that waits, or one behind a proxy. So each new connection
  first ends the backends of those that this process has closed, and is refused while these stay. Thus no fault
  multiplies backends. They are found by a comment at the start of each statement: a pooler hides their pids.
- **Blocked commits.** A backend that waits for a synchronous standby is left alone. If it were cancelled or ended,
  others would see its commit, which a failover can still lose. If somebody else cancels it, the server reports
  success with a warning, and we raise an error: the outcome is unknown.
- **Demotion.** When a write finds the server read-only, the other connections to it are replaced, too.
- **Refused passwords.** While logins are refused, a ledger's connection that still works is not closed, but left to
  the history. So a container that stops for that reason saves its last results.
- **Poolers.** Settings of the session are changed only without a pooler, which would pass them on to the user's
  application.

A part closes its connection after an error, and opens another when it needs one. Failures are noted in a
``ServerRecord`` (oncekeeper/log/postgresql/server_record.py).
"""

from __future__ import annotations

import inspect
import os
import secrets
import selectors
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from typing import Any, Final, Self

import psycopg
from psycopg import errors
from psycopg.abc import PQGen
from psycopg.conninfo import conninfo_attempts
from psycopg.pq import TransactionStatus
from psycopg.rows import TupleRow
from psycopg.sql import Composable

from oncekeeper.log.postgresql.server_record import (
    REFUSALS,
    STUCK_S,
    ClosedConnection,
    Hindrance,
    Purpose,
    ServerRecord,
    hindrance_of,
    record_of,
)

ANSWER_S = 20.0
ORPHAN_LOCK_MS: Final = 25_000
"""The server's own limit for a wait for a lock. It is above ANSWER_S, so it only meets clients that were killed."""
LOOK_S = 2
"""A second connection looks after the backend of a silent one. This limits its login, and each of its answers."""
END_S = 0.5
"""How long a new connection waits for the backends of closed ones to end."""
AGAIN_S = 1.0
"""If they have not, then for this long no other connection is tried."""
LINGERING_MAX: Final = 1
"""So many backends of one purpose may be replaced although they ignore their end, as one does that hangs in the
kernel. Otherwise a single one would stop its container."""

DEFAULTS: Final[Mapping[str, object]] = {
    "application_name": "oncekeeper",
    "connect_timeout": 5,
    # Notice within 15 s that the database's machine has vanished, also while no statement is under way.
    "tcp_user_timeout": 15_000,
    "keepalives_idle": 5,
    "keepalives_interval": 3,
    "keepalives_count": 3,
}
"""Parameters of libpq, where the URL does not have them."""
_SESSION: Final = (
    "SELECT set_config('tcp_keepalives_idle', '5', false), set_config('tcp_keepalives_interval', '3', false),"
    f" set_config('tcp_keepalives_count', '3', false), set_config('lock_timeout', '{ORPHAN_LOCK_MS}', false)"
)
"""For clients that cannot end their backends any more. The server notices within 15 s that a client's machine has
vanished. By default it would keep that client's locks for two hours."""
_FACTS: Final = (
    "SELECT pg_backend_pid(), current_setting('transaction_isolation'),"
    " current_setting('transaction_read_only')"
)
_NOT_PREPARED: Final = (errors.InvalidSqlStatementName, errors.DuplicatePreparedStatement)
"""A prepared statement is missing, or there already: a pooler has changed the backend."""
_HAS_TIMEOUT: Final = "timeout" in inspect.signature(psycopg.Connection.wait).parameters
"""From psycopg 3.3.7 on."""
_MAY_BE_SILENT_S: Final = 0.05  # half of the time after which psycopg resumes a wait
_READ_ONLY: Final = (
    "session is read-only. In the URL, name the server that takes writes, or all: "
    "postgresql://USER@HOST1,HOST2/DATABASE"
)


class StatementGivenUp(errors.QueryCanceled):
    """The statement was given up, and its connection is closed. It may have been committed all the same."""

    def __init__(self, waited_s: float) -> None:
        super().__init__(f"no answer within {waited_s:.0f} s")


class _TaggingCursor(psycopg.Cursor[TupleRow]):
    def _tagged(self, statement: str | bytes | Composable) -> bytes:
        assert isinstance(self.connection, ServerConnection)
        if isinstance(statement, Composable):
            statement = statement.as_bytes(self.connection)
        return self.connection.tag + (statement.encode() if isinstance(statement, str) else statement)

    def execute(self, query: Any, *values: Any, **options: Any) -> Self:
        return super().execute(self._tagged(query), *values, **options)

    def executemany(self, query: Any, *values: Any, **options: Any) -> None:
        super().executemany(self._tagged(query), *values, **options)

    def copy(self, statement: Any, *values: Any, **options: Any) -> Any:
        return super().copy(self._tagged(statement), *values, **options)


class ServerConnection(psycopg.Connection[TupleRow]):
    """Make one by ``open``. Each statement commits by itself, unless it is in ``atomic``."""

    is_pooled = False
    """Set for the whole process when one of its connections meets a pooler that hides itself."""

    purpose: Purpose
    tag: bytes
    """Each statement must begin with this comment. Cursors add it."""
    answer_s: float
    """How long a statement may take."""
    is_direct = False
    """Whether no pooler stands in between."""
    has_other_isolation = False
    """Whether a statement outside of our transactions gets another level than READ COMMITTED."""
    unreplicated = ""
    """What the server said when somebody cancelled a commit that waited for a synchronous standby."""
    waits_since_s = 0.0
    """Since when it waits for an answer; 0 if it does not."""
    _parameters: Mapping[str, Any]
    _record: ServerRecord
    _demotions: int  # the record's, when it was opened
    _is_lent = False  # whether ``open`` has returned it
    _is_noted_as_closed = False
    _predecessor: object = (
        None  # shares the socket; psycopg would warn if it were collected before that is closed
    )

    # --- opening --------------------------------------------------------------------------------------------------

    @classmethod
    def open(cls, parameters: Mapping[str, object], purpose: Purpose) -> Self:
        """``parameters``: of libpq. Raises psycopg.Error."""
        record = record_of(parameters)
        last = record.last_hindrance(purpose)
        is_held_up = last is not None and last.hindrance in (Hindrance.UNREPLICATED, Hindrance.LINGERING)
        if last is not None and is_held_up and time.monotonic() < last.at_s + AGAIN_S:
            raise psycopg.OperationalError(last.hindrance.value)
        try:
            connection = cls._log_in_or_inherit(parameters, purpose)
            with _closed_on_error(connection):
                obstacle = connection._end_former_backends()
                if connection.is_direct:
                    connection.execute(_SESSION)
        except psycopg.Error as error:
            record.failed(
                purpose, Hindrance.SILENT if isinstance(error, StatementGivenUp) else hindrance_of(error)
            )
            raise
        if obstacle is not None:
            connection.close()
            record.failed(purpose, obstacle)
            raise psycopg.OperationalError(obstacle.value)
        record.is_open(purpose)
        connection._is_lent = True
        return connection

    @classmethod
    def _log_in_or_inherit(cls, parameters: Mapping[str, object], purpose: Purpose) -> Self:
        record = record_of(parameters)
        try:
            connection = cls._log_in(parameters, purpose, ANSWER_S)
        except psycopg.OperationalError as error:
            may_inherit = purpose == "history" and hindrance_of(error) in REFUSALS
            if not may_inherit or (spare := record.take_spare()) is None:
                raise
            connection = cls(spare.pgconn)
            connection._predecessor = spare
            with _closed_on_error(connection):
                connection._begin(parameters, purpose, ANSWER_S, must_write=True)
        else:
            record.logged_in()
            if (spare := record.take_spare()) is not None:
                spare.close()
        return connection

    @classmethod
    def _log_in(cls, parameters: Mapping[str, object], purpose: Purpose, answer_s: float) -> Self:
        # A database, a user or PGCLIENTENCODING may have SQL_ASCII. Then psycopg would return bytes for texts.
        given: dict[str, Any] = {**DEFAULTS, **parameters, "client_encoding": "UTF8"}
        must_write = given.get("target_session_attrs", "read-write") in ("read-write", "primary")
        if must_write:
            # Only libpq knows the hosts of a service file, so it must choose among them.
            has_service = "service" in given or os.environ.get("PGSERVICE") is not None
            given["target_session_attrs"] = "read-write" if has_service else "any"
        failures: list[psycopg.Error] = []
        for host in conninfo_attempts(given):
            try:
                connection = cls.connect(**host)  # type: ignore[arg-type]
                with _closed_on_error(connection):
                    connection._begin(parameters, purpose, answer_s, must_write)
            except psycopg.OperationalError as error:
                failures.append(error)
            else:
                return connection
        if len(failures) == 1:
            raise failures[0]
        raise psycopg.OperationalError("\n".join(dict.fromkeys(map(str, failures))))

    def _begin(
        self, parameters: Mapping[str, object], purpose: Purpose, answer_s: float, must_write: bool
    ) -> None:
        self.purpose = purpose
        self.cursor_factory = _TaggingCursor
        self.tag = f"/* oncekeeper {purpose} {secrets.token_hex(8)} */ ".encode()
        self.answer_s = answer_s
        self._parameters = parameters
        self._record = record_of(parameters)
        self._demotions = self._record.demotions
        self._record.watch(self)
        self.autocommit = True
        self.prepare_threshold = None
        # The user's own default could be another level, in which concurrent appends fail.
        self.isolation_level = psycopg.IsolationLevel.READ_COMMITTED
        self.add_notice_handler(self._noticed)
        ((process, level, read_only),) = self.execute(_FACTS).fetchall()
        self.has_other_isolation = level != "read committed"
        # The pid that a pooler gives its clients differs from that of the backend.
        self.is_direct = process == self.info.backend_pid and not self.is_pooled
        if must_write and read_only == "on":
            raise psycopg.OperationalError(f"{self.info.host}, port {self.info.port}: {_READ_ONLY}")

    # --- using ----------------------------------------------------------------------------------------------------

    @contextmanager
    def atomic(self) -> Iterator[None]:
        """A transaction. Unlike that of psycopg, its COMMIT has the tag."""
        if self.pgconn.transaction_status != TransactionStatus.IDLE:
            with self.transaction():  # a savepoint
                yield
            return
        self.execute("BEGIN ISOLATION LEVEL READ COMMITTED")
        try:
            yield
        except BaseException:
            try:
                self.execute("ROLLBACK")
            except psycopg.Error:
                self.close()  # this also rolls back, and the caller gets the first error
            raise
        self.execute("COMMIT")

    def wait(self, gen: Any, *args: Any, **options: Any) -> Any:
        if "timeout" in options:  # psycopg waits for notifications
            return super().wait(gen, *args, **options)
        began_s = self.waits_since_s = time.monotonic()
        try:
            if self.answer_s > ANSWER_S:
                gen = self._while_backend_works(gen)
            if _HAS_TIMEOUT:
                options["timeout"] = self.answer_s
            else:
                gen = _given_up_after(self.answer_s, gen, self.pgconn.socket)
            answer = super().wait(gen, *args, **options)
            self.check_replicated()
        except psycopg.Error as error:
            waited_s = time.monotonic() - began_s
            if waited_s > STUCK_S:
                self.note_silence()
            is_late = error.sqlstate is None and not self.closed and waited_s >= self.answer_s
            if is_late or isinstance(error, StatementGivenUp):
                self._give_up()
                raise StatementGivenUp(min(waited_s, self.answer_s)) from error
            self.note_error(error)
            if self.closed or self.unreplicated:
                self.close()
            raise
        finally:
            self.waits_since_s = 0.0
        return answer

    def check_replicated(self) -> None:
        """Raises psycopg.Error if the server has reported success for a commit that a standby may lack."""
        if self.unreplicated:
            raise errors.TransactionResolutionUnknown(self.unreplicated)

    def _noticed(self, notice: errors.Diagnostic) -> None:
        if notice.source_function == "SyncRepWaitForLSN":
            self.unreplicated = f"{notice.message_primary}: {notice.message_detail}"

    def note_silence(self) -> None:
        self._record.failed(self.purpose, Hindrance.SILENT)

    def note_error(self, error: psycopg.Error) -> None:
        """Learns from an error of this connection what concerns the others."""
        if isinstance(error, _NOT_PREPARED):
            ServerConnection.is_pooled = True
        elif isinstance(error, errors.ReadOnlySqlTransaction):
            self._record.demotions += 1

    @property
    def is_outdated(self) -> bool:
        """Whether its server was found read-only. Another one may have the newer data by now."""
        return self._demotions != self._record.demotions

    @property
    def is_spent(self) -> bool:
        """Whether to replace it before the next statement. A transaction that has begun may end first."""
        if self.closed or not self.is_outdated:
            return self.closed
        return self.pgconn.transaction_status == TransactionStatus.IDLE and not self.pgconn.pipeline_status

    def _while_backend_works(self, gen: PQGen[Any]) -> PQGen[Any]:
        """Passes a wait of psycopg on, and raises StatementGivenUp if no answer can come any more."""
        heard_s = time.monotonic()
        is_lost = False
        try:
            wanted = next(gen)
            while True:
                if ready := (yield wanted):
                    heard_s = time.monotonic()
                    is_lost = False
                elif is_lost:  # not at once: the backend may just have answered
                    raise StatementGivenUp(ANSWER_S)
                elif time.monotonic() > heard_s + ANSWER_S:
                    is_lost = self._has_no_working_backend()
                    heard_s = time.monotonic()
                wanted = gen.send(ready)
        except StopIteration as end:
            return end.value

    def _has_no_working_backend(self) -> bool:
        """Returns False also if nobody can tell."""
        with suppress(psycopg.Error), closing(self._second()) as second:
            works = "state = 'active' AND wait_event_type IS DISTINCT FROM 'Client'"
            is_hidden = "state = 'disabled'"  # by track_activities=off
            return not second._backends("1", f"{_has_tag(self.tag.decode())} AND {works} OR {is_hidden}")
        return False

    def _second(self) -> ServerConnection:
        return ServerConnection._log_in({**self._parameters, "connect_timeout": LOOK_S}, self.purpose, LOOK_S)

    # --- closing and replacing ------------------------------------------------------------------------------------

    def close(self) -> None:
        """It does not wait. The next ``open`` makes sure that the backend is gone."""
        is_idle = not self.closed and self.pgconn.transaction_status == TransactionStatus.IDLE
        if is_idle and self._is_worth_keeping:
            self._is_lent = False
            with suppress(psycopg.OperationalError):  # an answer is unread
                self.pgconn.exit_pipeline_mode()
                self._record.spare = self
                return
        super().close()
        self.pgconn.finish()  # psycopg leaves the socket of a broken connection to the garbage collector
        self.waits_since_s = 0.0
        if not self._is_noted_as_closed and (self.is_direct or not is_idle):
            self._record.closed(ClosedConnection(self.tag.decode(), self.purpose, self.is_direct))
        self._is_noted_as_closed = True

    @property
    def _is_worth_keeping(self) -> bool:
        is_fit = self._is_lent and self.purpose == "ledger" and not (self.unreplicated or self.is_outdated)
        return is_fit and self._record.refusal is not None and self._record.spare is None

    def _give_up(self) -> None:
        """Closes it, because the answer may still come, and would be mistaken for the next one. Ends its backend
        at once, because this process may never connect again.

        It sends no cancel request. That could hit a blocked commit, and proxies may drop it."""
        self.close()
        if self._is_lent:
            with suppress(psycopg.Error), closing(self._second()) as second:  # else the next ``open`` does it
                second._end_former_backends()

    def _end_former_backends(self) -> Hindrance | None:
        """Returns why the closed connections of its purpose must not be replaced yet, or None."""
        until_s = time.monotonic() + END_S
        while closed := self._record.unconfirmed():
            try:
                waits = self._end_backends_of(closed)
            except errors.InsufficientPrivilege, errors.UndefinedFunction, errors.FeatureNotSupported:
                waits = {}  # the server hides its backends, so only its own limits can end them
            self._record.confirm_gone(each for each in closed if each not in waits)
            ours = [wait for each, wait in waits.items() if each.purpose == self.purpose]
            if not ours:
                break
            if time.monotonic() > until_s:
                if "SyncRep" in ours:
                    return Hindrance.UNREPLICATED
                return Hindrance.LINGERING if len(ours) > LINGERING_MAX else None
            time.sleep(0.02)
        return None

    def _end_backends_of(self, closed: Sequence[ClosedConnection]) -> dict[ClosedConnection, str | None]:
        """Returns those that still had a backend, and what that waited for."""
        theirs = " OR ".join(
            _has_tag(each.tag) + ("" if each.was_direct and not self.is_pooled else " AND state <> 'idle'")
            for each in closed
        )
        found = self._backends("query, wait_event", theirs)
        if any(wait != "SyncRep" for _, wait in found):
            with suppress(errors.InsufficientPrivilege):  # then they count as lingering
                ending = f"({theirs}) AND wait_event IS DISTINCT FROM 'SyncRep'"
                self._backends("pg_terminate_backend(pid)", ending)
        return {each: wait for each in closed for query, wait in found if query.startswith(each.tag)}

    def _backends(self, columns: str, condition: str) -> list[TupleRow]:
        # If the user takes another role at its login, that role may neither see nor end the user's backends.
        cursor = self.execute(
            "SELECT set_config('role', 'none', true);"
            f" SELECT {columns} FROM pg_stat_get_activity(NULL) WHERE {condition}".encode()
        )
        cursor.nextset()
        return cursor.fetchall()


def _given_up_after(limit_s: float, gen: PQGen[Any], socket: int) -> PQGen[Any]:
    """Passes a wait of psycopg on, and raises StatementGivenUp if it takes too long. psycopg resumes it ten times
    a second, also while the socket is silent."""
    until_s = time.monotonic() + limit_s
    try:
        wanted = next(gen)
        while (began_s := time.monotonic()) < until_s:
            ready = yield wanted
            # The C code of psycopg 3.2.10 and older ones calls a silent socket ready, too.
            if time.monotonic() - began_s > _MAY_BE_SILENT_S and not _is_ready(socket, wanted):
                ready = 0
            wanted = gen.send(ready)
    except StopIteration as end:
        return end.value
    raise StatementGivenUp(limit_s)


def _is_ready(socket: int, events: int) -> bool:
    with selectors.DefaultSelector() as selector:
        selector.register(socket, events)
        return bool(selector.select(0))


def _has_tag(tag: str) -> str:
    return f"starts_with(query, '{tag}')"


@contextmanager
def _closed_on_error(connection: ServerConnection) -> Iterator[None]:
    try:
        yield
    except BaseException:
        connection.close()
        raise
