"""The strategy of ``checks.django``. oncekeeper/sql/recording.py explains the marks.

Django commits each statement by itself, so a mark could not be a part of the handler's own transaction: there may
be many, or none. Instead the whole handler runs in one ``atomic`` block, as a view does with ATOMIC_REQUESTS. The
block begins with the mark. So a task that has one is not even started, and the check's own insert waits for a dead
worker's transaction. The handler's submits are rows of the outbox in the same transaction.
oncekeeper/django/django_run.py sees the writes that are not in it.

Functions of ``on_commit`` run after the commit, and nothing can run them again. So the mark says "partial" until
they have ended. If the worker dies before that, the check has no answer, and a person decides.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cached_property
from typing import Any

import msgspec
from django.db import Error, IntegrityError, OperationalError, connections, transaction

from oncekeeper.check_strategy import Found
from oncekeeper.context import CurrentTask, current_task
from oncekeeper.databases import (
    DIALECTS,
    Execute,
    MarkedRun,
    MarkTable,
    Undecidable,
    Witness,
    cluster_of_marks,
    running,
)
from oncekeeper.django.conf import read_settings, vendor_of
from oncekeeper.django.database import DjangoDatabase
from oncekeeper.django.django_run import DjangoRun
from oncekeeper.django.isolation import is_testing
from oncekeeper.errors import InvalidHandler, SecondTransaction
from oncekeeper.handlers import Handler

TABLE = "oncekeeper_effects"
BUSY_TIMEOUT_MS = 30_000
"""How long a handler waits for its turn to write to an SQLite file, at least."""
CHECK_WAIT_MS = 10_000  # for a transaction that is still open; then the node asks again
OUTAGE_S_MAX = 60.0
"""How long a task waits for a connection before it fails. Otherwise a short restart of the database would turn all
waiting tasks into dead letters, as fast as the workers can take them."""

_log = logging.getLogger("oncekeeper.checks")


class DjangoMarks:
    """Safe for threads."""

    judges_errors = True
    absent_after = 0  # a late commit meets the mark of the next attempt
    stops_repeats = True

    def __init__(self, using: str, result: Callable[..., Any] | None, repeatable: Collection[str]) -> None:
        if not isinstance(using, str):
            raise InvalidHandler(
                f'checks.django takes the alias of a database, such as "default", not {using!r}'
            )
        self._using = using
        self._result = result
        self._repeatable = {repeatable} if isinstance(repeatable, str) else set(repeatable)
        self._witness = Witness()

    def verify(self, handler: Handler) -> None:
        if handler.is_async:
            raise InvalidHandler(
                f"{handler.name}: Django has no transactions in async code, so checks.django needs a plain function"
            )
        if self._using not in read_settings().databases or vendor_of(self._using) not in DIALECTS:
            raise InvalidHandler(
                f"{handler.name}: checks.django needs the database {self._using!r} to be PostgreSQL or SQLite, and "
                'to be named in ONCEKEEPER["DATABASES"]'
            )
        if not connections.settings[self._using]["AUTOCOMMIT"]:
            raise InvalidHandler(f"{handler.name}: checks.django cannot commit with AUTOCOMMIT = False")

    @cached_property
    def _database(self) -> DjangoDatabase:
        return DjangoDatabase(self._using)

    @cached_property
    def _marks(self) -> MarkTable:
        self._database.check_table(TABLE)
        cluster = "" if is_testing() else cluster_of_marks()
        return MarkTable(TABLE, self._database.dialect, cluster, has_early_marks=True)

    def prepare_marks(self) -> None:
        self.with_marks(lambda execute, marks, _: self._witness.renew(execute, marks))

    def with_marks(self, work: Callable[[Execute, MarkTable, str], object]) -> None:
        with self._database.borrowed():
            work(self._database.execute, self._marks, self._using)

    @contextmanager
    def recording(self, task: CurrentTask) -> Iterator[None]:
        self._wait_for_database(task)
        marks = self._marks
        execute = self._database.execute
        run = DjangoRun(task, self._database, marks, self._repeatable)
        connection = run.connection
        self._wait_longer()
        if self._witness.is_due(task):
            with suppress(Error):  # the task may run without a witness; then the check cannot tell
                self._witness.renew(execute, marks, task)
        try:
            with transaction.atomic(self._using):
                self._insert(run)
                transaction.on_commit(run.committed, self._using)
                ours = len(connection.run_on_commit)
                with running(run):
                    yield
                run.look_at_transaction()
                run.raise_refusal()
                self._before_commit(run, has_more=len(connection.run_on_commit) > ours)
                run.committing()
        except BaseException as error:
            if run.is_committing and self._is_refusal(error):
                run.refused()
            # In a test's own transaction, the lock that the question takes would never be released.
            if run.has_loose_doubt(error) and not connection.in_atomic_block:
                self._drop_rolled_back(run)
            run.end(error)
            raise
        run.end(None)
        if run.is_partial:
            try:
                marks.set_partial(execute, task, False)
            except Error as error:  # all has happened, so the task must not fail
                _log.warning("the mark of task %s still says that it is partial: %s", task.id_text, error)

    def _drop_rolled_back(self, run: DjangoRun) -> None:
        """Lets the run forget its loose marks, if the table proves that their threads have rolled them back."""
        sent = run.sent_loose_marks.copy()
        if sent and run.has_no_mark and not run.has_loose_mark:
            with suppress(Error, Undecidable), self._database.borrowed():
                # On SQLite, ``_can_insert`` waits until the transactions of these threads have ended.
                if self._can_insert(run.task) and self._marks.lacks_loose_marks(
                    self._database.execute, run.task
                ):
                    run.unsure_loose_marks -= sent

    def returning(self, handler: Handler, value: object) -> None:
        """Keeps the result of a step in the transaction of its mark. Its run cannot go on without it."""
        task = current_task()
        if not (task.run_key and handler.keeps_for_runs):
            return
        try:
            text = handler.encode_result(value)
        except Exception:  # noqa: BLE001 - the worker gets the same error, and notes it
            return
        with suppress(Error):  # the handler has broken its transaction, which the commit will say
            self._marks.insert_result(self._database.execute, task, text)

    def _wait_for_database(self, task: CurrentTask) -> None:
        until = time.monotonic() + OUTAGE_S_MAX
        is_told = False
        while True:
            try:
                self._database.connection.cursor().close()
                return
            except OperationalError as error:
                if self._database.dialect == "sqlite" or is_testing() or time.monotonic() > until:
                    raise
                if not is_told:
                    _log.warning("task %s waits for the database %r: %s", task.id_text, self._using, error)
                    is_told = True
            time.sleep(0.5)

    def _insert(self, run: MarkedRun) -> None:
        try:
            with transaction.atomic(self._using):
                self._marks.insert(self._database.execute, run.task)
        except IntegrityError as error:
            mark = self._marks.standing(self._database.execute, run.task)
            if mark is not None and mark.partial:
                raise SecondTransaction(
                    f"task {run.task.id_text} has committed its transaction before, but its functions of on_commit "
                    "did not all end: they cannot be run again"
                ) from error
            raise run.found(mark) from error

    def _before_commit(self, run: DjangoRun, has_more: bool) -> None:
        """Raises if the transaction is broken. Otherwise it would be rolled back in silence, and the task would
        count as executed."""
        try:
            if has_more:
                run.set_partial()
            else:
                self._database.execute("SELECT 1")
        except Error as error:
            error.add_note(
                "The handler has returned, but its transaction cannot commit. With checks.django, a statement "
                "whose error the handler catches needs a `with transaction.atomic():` of its own."
            )
            raise

    def _is_refusal(self, error: BaseException) -> bool:
        """Whether the database has answered the commit with this error, and has not just lost the connection."""
        if not isinstance(error, Error) or isinstance(error.__context__, Error):
            return False
        state = getattr(error.__cause__, "sqlstate", None) or getattr(error.__cause__, "pgcode", None) or ""
        return self._database.dialect == "sqlite" or state.startswith(("22", "23", "40001", "40P01", "P0"))

    def _wait_longer(self) -> None:
        if self._database.dialect == "sqlite":
            ((present_ms,),) = self._database.execute("PRAGMA busy_timeout")
            self._database.execute(f"PRAGMA busy_timeout = {max(present_ms, BUSY_TIMEOUT_MS)}")

    def took_effect(self, task: CurrentTask, arguments: Mapping[str, Any]) -> bool | Found | None:
        """Returns whether the task has a mark; None if the database does not answer, or if the mark is partial.
        Raises OncekeeperError, which also means "cannot tell", if the mark may have been lost, or if the task has a
        loose mark."""
        database = self._database
        try:
            with database.borrowed():
                if (mark := self._marks.standing(database.execute, task)) is None:
                    if self._can_insert(task):
                        if not self._marks.lacks_loose_marks(database.execute, task):
                            return None
                        self._witness.vouch(database.execute, self._marks, task)
                        return False
                    mark = self._marks.standing(database.execute, task)
                if mark is None or mark.partial:
                    return None
                if task.run_key and (text := self._marks.result(database.execute, task)) is not None:
                    return Found(msgspec.Raw(text))
                return True if self._result is None else Found(self._result(**arguments))
        except Error:
            if not database.connection.in_atomic_block:
                database.connection.close()
            return None  # the node asks again later, and finally leaves it to a person

    def _can_insert(self, task: CurrentTask) -> bool:
        """Waits for the dead worker's transaction, which may still commit."""
        try:
            with transaction.atomic(self._using):
                if self._database.dialect == "postgresql":
                    self._database.execute(f"SET LOCAL lock_timeout = {CHECK_WAIT_MS}")
                self._marks.insert(self._database.execute, task)
                transaction.set_rollback(True, self._using)
        except IntegrityError:
            return False
        return True
