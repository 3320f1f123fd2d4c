"""Watches the connections that SQLAlchemy's pools lend out, so that no write of a handler passes its mark.

We replace ``commit`` of each such connection. So we see the commit, no matter how the handler writes: by ORM, Core,
COPY or a raw cursor. Before the commit we ask the database whether the open transaction wrote anything, because the
text of its statements does not tell. oncekeeper/sql/writers.py says whose mark the write gets then.

Some statements would be committed without that call, so we also look at each statement before it runs:

    the statement                               with strict                    without
    is COMMIT                                   we commit, with the mark       a loose mark
    has a COMMIT among others, or is a script   refused                        a loose mark
    would commit at once (autocommit), SQLite   we begin a transaction         the same, or a loose mark
    the same on PostgreSQL                      refused                        refused at the begin, or a loose mark
    runs on another engine of the database      as on the engine of the check  a loose mark
    writes to another database                  refused                        a loose mark, on a new connection

We cannot stop a commit on the driver's own connection. If we notice one, the task gets a loose mark afterwards.
"""

from __future__ import annotations

import asyncio
import re
import sys
import weakref
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, NamedTuple

import sqlalchemy as sa
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.util import await_only

from oncekeeper.sql import drivers, statements, transactions
from oncekeeper.sql.engines import executor, is_autocommit, is_in_memory
from oncekeeper.sql.mark_store import begin_immediate
from oncekeeper.sql.raw_cursors import watched_cursor
from oncekeeper.sql.recording import Recording
from oncekeeper.sql.writers import NOBODY, writer_here

POSTGRES_WROTE = """
    SELECT txid_current_if_assigned() IS NOT NULL AND EXISTS (
      SELECT FROM pg_catalog.pg_locks l LEFT JOIN pg_catalog.pg_class c ON c.oid = l.relation
      WHERE l.pid = pg_backend_pid() AND l.locktype = 'relation'
        AND c.relkind IS DISTINCT FROM 'S' AND c.relpersistence IS DISTINCT FROM 't'
        AND (l.mode = 'RowExclusiveLock' OR l.mode NOT IN ('AccessShareLock', 'RowShareLock')
             AND (c.oid IS NULL OR age(c.xmin) <= 0)))"""
"""Whether the open transaction wrote.

A transaction without an id wrote nothing. One with an id may have written nothing, too: it also gets an id when it
locks rows or a table, when it draws from a sequence, or when a savepoint takes its writes back. So the query also
looks at its locks:

- INSERT, UPDATE, DELETE and COPY hold RowExclusiveLock until the end.
- A stronger lock comes from LOCK TABLE, or from a change of the table itself. In the second case the table's row in
  pg_class is gone, or as new as this transaction.
- Sequences and temporary tables do not count as effects.
"""

_ATTRIBUTE = "_oncekeeper"
_MUST_END = "oncekeeper_must_end"
"""In ``info``: a handler has a transaction on this SQLite connection, which a driver with autocommit would not end.
The value says whether it exists only because we have begun it."""
_REFUSED = "oncekeeper_refused"
"""In ``info``: the loose marks in a transaction whose commit was refused, as (run, token). They count until the
rollback, because SQLite keeps such a transaction open, and a later commit may succeed."""
_SAVEPOINT = re.compile(r"(ROLLBACK TO )?SAVEPOINT (\S+)")  # as SQLAlchemy writes it
_READS = ("SELECT", "WITH", "VALUES", "EXPLAIN")
_OUTSIDE = ("PRAGMA", "VACUUM", "ATTACH", "DETACH", "BEGIN", "COMMIT", "END", "ROLLBACK")
_NOTHING = "SELECT 1 WHERE 1 = 0"
_AUTOCOMMIT = (
    'checks.sql cannot mark a connection with isolation_level="AUTOCOMMIT", or with the autocommit of its driver: '
    "every statement would be a transaction of its own"
)


class _Parties(NamedTuple):
    """The runs that a write on a connection concerns, if it is made here and now."""

    marked: Recording | None = None
    """Its mark belongs into the transaction."""
    loose: Sequence[Recording] = ()
    """Their loose marks belong into the transaction."""
    foreign: Recording | None = None
    """Its marks are in another database."""
    needs_mark: bool = False  # as in Writer
    is_handler: bool = False  # as in Writer

    @property
    def are_none(self) -> bool:
        return self.marked is None and not self.loose and self.foreign is None


class LentConnection:
    """``lent`` is SQLAlchemy's proxy of the driver's connection. Callers get the proxy, so its own attributes are
    found first."""

    def __init__(self, lent: Any, engine: sa.Engine) -> None:
        # weak: a strong reference would keep the connection from returning to the pool
        self._lent = weakref.ref(lent)
        self._lent_driver = lent.dbapi_connection
        self._engine = engine
        self._is_sqlite = engine.dialect.name == "sqlite"
        self._changes: dict[str, int] = {}
        """SQLite: total_changes() at the begin of the transaction, under "", and at each savepoint, by its name."""
        self._has_sent_write = False
        """Whether the handler has sent a statement that writes, since our last commit or rollback."""
        self._may_have_written = False
        """The same for any statement that may write, such as WITH or CALL, but only on the handler's own thread."""
        self._count_anew()
        setattr(lent, _ATTRIBUTE, self)
        lent.commit = self.commit
        lent.rollback = self.rollback
        lent.cursor = self.cursor
        if not engine.dialect.is_async:
            for name in ("execute", "executemany", "executescript"):
                if hasattr(lent.dbapi_connection, name):
                    setattr(lent, name, partial(self._by_new_cursor, name))

    @property
    def lent(self) -> Any:
        return self._lent()

    @property
    def _driver(self) -> Any:
        # In ``engine.raw_connection().cursor()`` nothing refers to the proxy any more.
        lent = self.lent
        return self._lent_driver if lent is None else lent.dbapi_connection

    def _connection(self) -> sa.Connection:
        """Returns a connection that uses the open transaction, and calls no listeners of the application."""
        plain = self._engine.execution_options(schema_translate_map=None)
        return sa.Connection(plain, connection=self.lent, _has_events=False)

    def _is_own(self, run: Recording) -> bool:
        return run.store.engine.pool is self._engine.pool

    def parties(self) -> _Parties:
        writer = writer_here()
        if writer is NOBODY:
            return _Parties()
        # What the application's threads write on other engines has nothing to do with a handler.
        others = [each for each in writer.others if isinstance(each, Recording) and self._is_own(each)]
        found = _Parties(None, others, None, writer.needs_mark, writer.is_handler)
        run = writer.run
        if not isinstance(run, Recording):
            return found
        if not run.store.is_reached_by(self._engine):
            return found if is_in_memory(self._engine.url) else found._replace(foreign=run)
        if writer.needs_mark and (run.is_strict or self._is_own(run)):
            return found._replace(marked=run)
        return found._replace(loose=[run, *others])

    # --- the end of a transaction -----------------------------------------------------------------------------

    def commit(self) -> None:
        parties = self.parties()
        run = parties.marked
        with transactions.committing(self.lent):
            if run is not None:
                self._let_go(run, is_meant=True)
                self._look_for_commit(run)
            if run is not None and self._has_written():
                run.commit(self._connection())
                self.lent.info.pop(_MUST_END, None)
            else:
                self._commit_unmarked(parties)
        self._count_anew()

    def _commit_unmarked(self, parties: _Parties) -> None:
        foreign = parties.foreign
        # Only PostgreSQL has functions that write. All other writes were seen as statements.
        is_asked = foreign is not None and foreign.is_strict and self._engine.dialect.name == "postgresql"
        if foreign is not None and is_asked and self._can_commit_writes():
            try:
                self._write_elsewhere(foreign, parties.needs_mark)
            except BaseException:
                self.rollback()
                raise
        runs = [each for each in parties.loose if not each.is_traced]
        tokens = self._insert_loose_marks(runs) if runs and self._can_commit_writes() else {}
        try:
            self._end("COMMIT")
        except BaseException as error:
            if tokens and drivers.is_refusal(self._driver, self._engine.dialect, error):
                self.lent.info.setdefault(_REFUSED, []).extend(tokens.items())
            raise
        self.lent.info.pop(_REFUSED, None)
        for run in tokens:
            run.has_loose_mark = True

    def rollback(self) -> None:
        is_closing = transactions.is_closing(sys._getframe(1))
        if (run := self.parties().marked) is not None:
            self._let_go(run, is_meant=not is_closing)
        try:
            if run is not None:
                self._look_for_commit(run)
            transactions.rolling_back(self.lent, is_closing, self._has_written)
        finally:
            self._end("ROLLBACK")
            _drop_refused(self.lent.info)
            self._count_anew()

    def _end(self, how: str) -> None:
        if self.lent.info.pop(_MUST_END, None) is not None:
            drivers.end(self._driver, how)
        elif how == "COMMIT":
            self._driver.commit()
        else:
            self._driver.rollback()

    def _let_go(self, run: Recording, is_meant: bool) -> None:
        if run.lock_holder is self.lent:
            run.lock_holder = None
            if is_meant:
                run.relies_on_autocommit = False

    def _has_written(self) -> bool:
        if self._is_sqlite:
            return drivers.total_changes(self._driver) not in (None, self._changes[""])
        if not drivers.in_transaction(self._driver):
            return False
        return bool(self._connection().exec_driver_sql(POSTGRES_WROTE).scalar_one())

    def _can_commit_writes(self) -> bool:
        """Like ``_has_written``, but it does not raise for a transaction that has failed."""
        try:
            return self._has_written()
        except SQLAlchemyError:
            if not self.lent.is_valid:
                raise
            return False

    def has_uncommitted_writes(self) -> bool:
        """Whether the handler has changed rows in the open transaction. To lock rows, or to update none, is no
        change. False for an async engine, which cannot be asked here."""
        if not self._may_have_written or self._engine.dialect.is_async or self.lent is None:
            return False
        try:
            return self.lent.is_valid and drivers.in_transaction(self._driver) and self._can_commit_writes()
        except SQLAlchemyError:  # the connection is lost, and so are the writes
            return True

    def _count_anew(self) -> None:
        self._may_have_written = False
        self._has_sent_write = False
        if self._is_sqlite:
            self._changes = {"": drivers.total_changes(self._driver) or 0}

    # --- writes without the mark ------------------------------------------------------------------------------

    def _insert_loose_marks(
        self, runs: Sequence[Recording], is_alone: bool = False
    ) -> dict[Recording, object]:
        """Inserts them into the open transaction. ``is_alone``: there is none, so commit them. The write goes on if
        that fails, because the connection may have the privileges only for the application's own tables.

        Returns the runs that have got one, each with its token in ``unsure_loose_marks``."""
        execute = executor(self._connection())
        has_savepoint = not self._is_sqlite and not is_alone
        tokens = {run: object() for run in runs}
        for run in runs:
            run.unsure_loose_marks.add(tokens[run])
            if has_savepoint:
                execute("SAVEPOINT oncekeeper")
            try:
                run.store.marks.insert_loose(execute, run.task)
            except SQLAlchemyError as error:
                if not self.lent.is_valid:
                    raise
                run.tell_untraced(error)
                run.unsure_loose_marks.remove(tokens.pop(run))
                if has_savepoint:
                    execute("ROLLBACK TO SAVEPOINT oncekeeper")
                continue
            if is_alone:
                if drivers.in_transaction(self._driver):
                    self._driver.commit()
                run.has_loose_mark = True
        return tokens

    def _look_for_commit(self, run: Recording) -> None:
        """If the handler has written and no transaction is open, it may have committed on the driver."""
        has_sent_write = self._has_sent_write
        self._has_sent_write = False  # a commit that the database refuses also ends the transaction
        if run.is_traced or drivers.in_transaction(self._driver):
            return
        if self._has_written() if self._is_sqlite else has_sent_write:
            self._insert_loose_marks([run], is_alone=True)

    def _write_elsewhere(self, run: Recording, needs_mark: bool) -> None:
        if run.is_strict and needs_mark:
            raise run.refusal(
                f"the handler writes to {self._engine.url.set(query={})}, which does not have its mark: write "
                "through the engine of checks.sql, or submit this write as a task of its own"
            )
        if run.writes_elsewhere or run.is_traced:
            return
        if run.lock_holder is not None:
            return  # SQLite: the loose mark would wait for the handler, and the handler for it
        run.writes_elsewhere = True
        run.unsure_loose_marks.add(object())
        with ThreadPoolExecutor(1) as thread:  # this thread may have an event loop
            inserted = thread.submit(run.store.commit_loose_mark, run.task)
            try:
                if self._engine.dialect.is_async:
                    await_only(asyncio.wrap_future(inserted))
                inserted.result()
            except (SQLAlchemyError, OSError) as error:
                run.tell_untraced(error)

    # --- statements -------------------------------------------------------------------------------------------

    def cursor(self, *args: Any, **kwargs: Any) -> Any:
        is_raw = not sys._getframe(1).f_globals.get("__name__", "").startswith("sqlalchemy.")
        if is_raw and not self.parties().are_none:
            return watched_cursor(self._driver, self._before_raw, *args, **kwargs)
        return self._driver.cursor(*args, **kwargs)

    def _by_new_cursor(self, name: str, *args: Any, **kwargs: Any) -> Any:
        """Does one of the shortcuts of sqlite3 and psycopg, which would make a cursor that we do not see."""
        return getattr(self._driver if self.parties().are_none else self.cursor(), name)(*args, **kwargs)

    def _before_raw(self, statement: str, is_script: bool) -> str:
        if self.lent is None or not self.lent.is_valid:  # the cursor has outlived the loan
            return statement
        return self.before_statement(statement, is_raw=True, is_script=is_script)

    def on_begin(self, connection: sa.Connection) -> None:
        if self._is_sqlite and not drivers.in_transaction(self._driver):
            self._count_anew()  # the application may have written with autocommit
        if (run := self.parties().marked) is None:
            return
        if self._is_own(run) and is_autocommit(connection):
            raise run.refusal(_AUTOCOMMIT)
        run.prepare(self._engine)  # the connection may be older than the task
        if run.is_strict and self._engine.dialect.driver == "asyncpg":
            # SQLAlchemy begins only at its first statement, so a COPY of the driver would commit at once.
            drivers.run(self._driver, "SHOW server_version")

    def before_statement(self, statement: str, is_raw: bool = False, is_script: bool = False) -> str:
        """Returns the statement that must run: the same, unless we have done its work."""
        parties = self.parties()
        run = parties.marked
        if parties.foreign is not None and statements.may_write(statement):
            self._write_elsewhere(parties.foreign, parties.needs_mark)
        if run is None and not parties.loose:
            return statement
        commits = is_script or statements.commits(statement)
        if run is not None and run.is_strict and commits:
            if not statements.is_only_commit(statement):
                raise run.refusal(
                    "the handler sends a script, or a COMMIT together with other statements, so the mark cannot be "
                    "a part of its transaction: send each statement by itself, and call commit()"
                )
            self.commit()
            return _NOTHING
        if self._is_sqlite:
            self._count_savepoint(statement)
            if run is not None and (run.is_strict or not is_raw):
                self._lock(
                    run, statement, also_to_read=parties.is_handler and self._is_own(run) and not is_raw
                )
        runs = [each for each in (parties.loose if run is None else [run]) if not each.is_traced]
        if commits:
            self._before_commit_as_sql(runs, statement)
        elif statements.rolls_back(statement):
            self._count_anew()
        elif self._commits_at_once(statement) and statements.may_write(statement):
            if run is not None and run.is_strict:
                raise run.refusal(_AUTOCOMMIT)
            self._insert_loose_marks(runs, is_alone=True)
        self._has_sent_write |= statements.first_word(statement) in transactions.WRITES
        if run is not None and parties.is_handler and not self._may_have_written:
            self._may_have_written = statements.may_write(statement)
            run.connections.add(self)
        return statement

    def _before_commit_as_sql(self, runs: Sequence[Recording], statement: str) -> None:
        is_open = drivers.in_transaction(self._driver)
        if runs and (statements.may_write(statement) or (is_open and self._can_commit_writes())):
            self._insert_loose_marks(runs, is_alone=not is_open)

    def _commits_at_once(self, statement: str) -> bool:
        if self._is_sqlite and statements.first_word(statement) == "WITH":  # sqlite3 begins nothing for it
            return not drivers.in_transaction(self._driver)
        return drivers.commits_at_once(self._driver)

    # --- SQLite -----------------------------------------------------------------------------------------------

    def _lock(self, run: Recording, statement: str, also_to_read: bool) -> None:
        """Begins the transaction before the handler's first statement, with BEGIN IMMEDIATE.

        The driver would begin it only before the first write, and deferred. Then other writers could change what
        the handler has read before, and of two writers one would fail at once instead of waiting. A pool's thread
        takes no lock to read, because nothing ends its transaction when the handler ends.
        """
        word = statements.first_word(statement)
        writes = statements.may_write(statement)
        is_read = word in _READS and not writes
        if word in _OUTSIDE or (is_read and not also_to_read):
            return
        holder = run.lock_holder
        if holder is not None and holder is not self.lent and _in_transaction(holder):
            if is_read:
                # the handler writes on another connection and only reads here; with a lock it would wait for itself
                return
            raise run.refusal(
                "the handler writes on two connections at a time; the second would wait for the first for ever: "
                "put all of the effect into one transaction"
            )
        if not drivers.in_transaction(self._driver):
            self.lent.info[_MUST_END] = drivers.has_autocommit(self._driver)
        begin_immediate(self.lent)
        run.lock_holder = self.lent
        if self.lent.info.setdefault(_MUST_END, False) and writes:
            run.relies_on_autocommit = True

    def _count_savepoint(self, statement: str) -> None:
        """Corrects the count of changes. SQLite still counts writes that were rolled back to a savepoint, so add
        them to the count at the begin of the transaction."""
        if savepoint := _SAVEPOINT.match(statement):
            name = savepoint[2]
            now = self.lent.driver_connection.total_changes
            if savepoint[1]:
                self._changes[""] += now - self._changes.get(name, now)
            self._changes[name] = now


def _in_transaction(lent: Any) -> bool:
    return bool(lent.is_valid and lent.driver_connection.in_transaction)


def watcher_of(lent: Any, engine: sa.Engine) -> LentConnection:
    """Returns the LentConnection of this proxy, which is made at the first call."""
    return vars(lent).get(_ATTRIBUTE) or LentConnection(lent, engine)


def on_return(driver: Any, record: Any) -> None:
    """The garbage collector returns a connection without our ``rollback``, and the driver's may do nothing. After
    a refused commit, SQLAlchemy may return it without any rollback."""
    if record is None:
        return
    if (record.info.pop(_MUST_END, None) is not None or _REFUSED in record.info) and driver is not None:
        drivers.end(driver, "ROLLBACK")
    _drop_refused(record.info)


def _drop_refused(info: dict[str, Any]) -> None:
    for run, token in info.pop(_REFUSED, ()):
        run.unsure_loose_marks.remove(token)
