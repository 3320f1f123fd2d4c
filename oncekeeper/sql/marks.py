"""The strategy of ``checks.sql``, which inserts a mark in the handler's own transaction.

- oncekeeper/sql/engine_events.py finds the connections that a handler uses.
- oncekeeper/sql/lent_connection.py sees each commit, and the statements that would pass it.
- oncekeeper/sql/writers.py says whose write it is.
- oncekeeper/sql/recording.py commits it together with the mark.
- oncekeeper/sql/mark_store.py looks for the mark after a crash.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any

import msgspec
import sqlalchemy as sa
from sqlalchemy.exc import SQLAlchemyError

from oncekeeper.check_strategy import Found
from oncekeeper.context import CurrentTask
from oncekeeper.errors import InvalidHandler
from oncekeeper.handlers import Handler
from oncekeeper.sql import engine_events
from oncekeeper.sql.database import DIALECTS, Execute
from oncekeeper.sql.engines import inner, is_autocommit, opened
from oncekeeper.sql.foreseen_result import foreseen_result
from oncekeeper.sql.mark_store import MarkStore
from oncekeeper.sql.mark_table import MarkTable
from oncekeeper.sql.recording import UNCOMMITTED, PutOwned, Recording

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

_log = logging.getLogger("oncekeeper.checks")


class SqlMarks:
    """The CheckStrategy of ``checks.sql``. Safe for threads."""

    judges_errors = True
    absent_after = 0  # a late commit meets the mark of the next attempt
    stops_repeats = True

    def __init__(
        self,
        engine: sa.Engine | AsyncEngine | str,
        table: str,
        must_mark: bool = False,
        result: Callable[..., Any] | None = None,
    ) -> None:
        self.engine = opened(engine)
        self._engine = inner(self.engine)
        dialect = self._engine.dialect.name
        if dialect not in DIALECTS:
            raise InvalidHandler(
                f"checks.sql knows {' and '.join(DIALECTS)}, and cannot ask {dialect} whether a transaction "
                'wrote: take on_doubt="check", and insert a row of your own that the check looks for'
            )
        if is_autocommit(self._engine):
            raise InvalidHandler(
                'checks.sql cannot mark an engine with isolation_level="AUTOCOMMIT": every statement would be a '
                "transaction of its own"
            )
        self._store = MarkStore(self._engine, table)
        self._must_mark = must_mark
        self._result = result
        self._warned = False
        self._has_warned_of_uncommitted = False
        self._handlers: dict[str, Handler] = {}
        self.put_owned: PutOwned | None = None
        """Inserts submits into the application's outbox, in the handler's transaction, and returns those that it
        took. None: there is no outbox."""
        engine_events.watch(self._engine)

    def verify(self, handler: Handler) -> None:
        """Raises InvalidHandler if only one of handler and engine is async: the handler would leave no marks."""
        self._handlers[handler.name] = handler
        if handler.is_async and not self.is_async:
            raise InvalidHandler(
                f"{handler.name}: an async handler writes through an AsyncEngine: give that one to checks.sql, or "
                "make the handler a plain function, which runs in a thread"
            )
        if self.is_async and not handler.is_async:
            raise InvalidHandler(
                f"{handler.name}: checks.sql got an AsyncEngine, so the handler must be async"
            )

    @property
    def is_async(self) -> bool:
        return self._engine.dialect.is_async

    # --- CheckStrategy ----------------------------------------------------------------------------------------

    def recording(self, task: CurrentTask) -> AbstractContextManager[object]:
        # an async handler does this at its first transaction, where it may wait for the database
        if not self.is_async:
            self._store.before_attempt(task)
        return Recording(task, self._store, self.put_owned, self._unmarked, self._uncommitted, self._foreseen)

    def prepare_marks(self) -> None:
        """Makes the table and its witness, also if this process has seen them before."""
        self._store.renew_witness()

    def with_marks(self, work: Callable[[Execute, MarkTable, str], object]) -> None:
        """Calls ``work`` outside of any task, with the table and a name of its database."""
        self._store.with_marks(work)

    def took_effect(self, task: CurrentTask, arguments: Mapping[str, Any]) -> bool | Found | None:
        """Returns whether the task has a mark; None if the database does not answer, or if the mark says that the
        effect is partial. Raises OncekeeperError, which also means "cannot tell", if the mark may have been
        lost, or if the task has a loose mark."""
        try:
            answer = self._store.has_mark(task)
            if answer and task.run_key and (text := self._store.kept_result(task)) is not None:
                return Found(msgspec.Raw(text))
            return Found(self._result(**arguments)) if answer and self._result is not None else answer
        except SQLAlchemyError, OSError:
            return None  # the node asks again later, and finally leaves it to a person

    def _foreseen(self, task: CurrentTask) -> bytes | None:
        """Returns the result of a step that is committing, if that is certain. Its run cannot go on without it."""
        handler = self._handlers.get(task.handler) if task.run_key and self._result is None else None
        if handler is None or not handler.keeps_for_runs:
            return None
        try:
            return handler.encode_result(foreseen_result(handler.function.__code__))
        except Exception:  # noqa: BLE001 - then only a person can tell the result after a crash
            return None

    def _uncommitted(self, task: CurrentTask) -> str:
        """Returns a remark for a run without ``strict`` that has left writes uncommitted."""
        if not self._has_warned_of_uncommitted:
            self._has_warned_of_uncommitted = True
            _log.warning(
                "%s %s. They are rolled back, or committed without the task's mark, and it counts as executed. "
                "Commit in the handler. strict=True makes this an error. (Said once in each process.)",
                task.handler,
                UNCOMMITTED,
            )
        return f"it {UNCOMMITTED}"

    def _unmarked(self, task: CurrentTask) -> str:
        """Returns a remark for a run that returned without a mark: it had nothing to write, or wrote by another way
        than this engine."""
        why = "committed nothing through the engine of checks.sql"
        if self._must_mark:
            raise InvalidHandler(f"{task.handler}: must_mark=True, and task {task.id_text} {why}")
        if not self._warned:
            self._warned = True
            _log.warning(
                "%s returned without a mark: it %s. If it has an effect elsewhere, a crash can repeat it. "
                "must_mark=True makes this an error. (Said once in each process.)",
                task.handler,
                why,
            )
        return f"it left no mark, because it {why}"
