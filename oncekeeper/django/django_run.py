"""Sees the statements that would pass the mark of ``checks.django``, which is in the handler's own transaction.

    the statement                                     with strict                  without
    writes to another database, in the handler        refused                      refused
    writes on another thread's connection             refused, or a loose mark     a loose mark
    ends the handler's transaction                    refused                      the mark says "partial"

Django gives each thread its own connection, so the write of another thread cannot get the mark.
oncekeeper/sql/writers.py says which of these writes are certainly the handler's, and explains loose marks.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

from django.db import Error, connections, transaction

from oncekeeper.context import CurrentTask
from oncekeeper.databases import MarkedRun, MarkTable, drivers, statements, writer_here
from oncekeeper.django.database import DjangoDatabase


class DjangoRun(MarkedRun):
    """``repeatable``: the aliases of the databases whose writes may happen twice."""

    def __init__(
        self, task: CurrentTask, database: DjangoDatabase, marks: MarkTable, repeatable: Collection[str]
    ) -> None:
        super().__init__(task)
        self.database = database
        self.connection = database.connection
        self.marks = marks
        self.repeatable = repeatable
        self.is_partial = False
        """Whether the mark says "partial" until the run has ended."""
        self.sent_loose_marks: set[object] = set()
        """Those of ``unsure_loose_marks`` whose insert has ended. Django does not tell of a thread's rollback, so
        only the table knows what became of them."""

    def set_partial(self) -> None:
        self.marks.set_partial(self.database.execute, self.task, True)
        self.is_partial = True

    def on_own_statement(self, statement: str) -> None:
        self.look_at_transaction()
        commits = statements.commits(statement)
        if self.is_strict and (commits or statements.rolls_back(statement)):
            raise self.refusal(
                "the handler sends COMMIT or ROLLBACK as SQL, but all of it must be in the transaction that has "
                "its mark: use `with transaction.atomic():` to take a part back, or submit the rest as a task"
            )
        if commits and not self.is_partial:
            self.set_partial()

    def look_at_transaction(self) -> None:
        """The handler may have ended its transaction on the driver's own connection, or by a script. Then its mark
        is committed too early, or gone."""
        driver = self.connection.connection
        if self.has_loose_mark or driver is None or drivers.in_transaction(driver):
            return
        self.set_partial()
        self.marks.insert_loose(self.database.execute, self.task)
        driver.commit()
        self.has_loose_mark = True
        if self.is_strict:
            raise self.refusal(
                "the handler has ended the transaction that has its mark: leave that to Django"
            )

    def on_other_write(self, alias: str, needs_mark: bool) -> None:
        """Call it before a write that is not made on the handler's connection."""
        if alias != self.database.alias and alias in self.repeatable:
            return
        if needs_mark and self.is_strict:
            raise self.refusal(
                f"the handler writes to the database {alias!r} in another thread, whose connection does not have "
                "its mark: write in the handler's own thread, or submit this write as a task of its own"
            )
        # On SQLite the handler holds the only lock. A write to the same file waits for it in any case.
        if not self.is_traced and (alias == self.database.alias or self.database.dialect != "sqlite"):
            self._insert_loose_mark()

    def _insert_loose_mark(self) -> None:
        """Inserts it on this thread's connection, so that it is committed before the write, or with it."""

        def note_commit() -> None:
            self.has_loose_mark = True

        database = self.database
        token = object()
        self.unsure_loose_marks.add(token)
        try:
            with database.borrowed(), transaction.atomic(database.alias):
                self.marks.insert_loose(database.execute, self.task)
                transaction.on_commit(note_commit, database.alias)
        except Error as error:
            self.tell_untraced(error)
        self.sent_loose_marks.add(token)


def watch(connection: Any, **_: Any) -> None:
    """Receives Django's signal ``connection_created``."""
    # At the front, because a block of ``execute_wrapper`` may be open, and removes the last one.
    if _before_execute not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _before_execute)


def _before_execute(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: Any) -> Any:
    writer = writer_here()
    connection = context["connection"]
    run = writer.run
    if isinstance(run, DjangoRun) and connection is run.connection and not run.has_ended:
        run.on_own_statement(str(sql))
    elif (
        isinstance(run, DjangoRun) and writer.is_handler and connections[run.database.alias] is run.connection
    ):
        _refuse_write(run, connection.alias, str(sql))
    elif (run is not None or writer.others) and statements.may_write(str(sql)):
        if isinstance(run, DjangoRun):
            run.on_other_write(connection.alias, writer.needs_mark)
        for each in writer.others:
            if isinstance(each, DjangoRun) and each.database.alias == connection.alias:
                each.on_other_write(connection.alias, needs_mark=False)
    return execute(sql, params, many, context)


def _refuse_write(run: DjangoRun, alias: str, statement: str) -> None:
    """A router may send a write to another database. The mark would not keep that from happening twice."""
    writes = statements.may_write if run.is_strict else statements.changes_rows
    if alias not in run.repeatable and writes(statement):
        raise run.refusal(
            f"the handler writes to the database {alias!r}, which does not have its mark. Use "
            f"checks.django({alias!r}), or checks.django(repeatable=[{alias!r}]) if that write may happen twice"
        )
