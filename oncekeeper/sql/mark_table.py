"""The table of marks, and what a run of a handler knows about its own mark.

``checks.sql`` (oncekeeper/sql/marks.py, which explains the marks) and ``checks.django`` both use it."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from enum import Enum
from typing import Any, NamedTuple

from oncekeeper.connection.cluster_names import cluster_in_environment
from oncekeeper.connection.discovery import find_cluster, opened
from oncekeeper.context import CurrentTask, attempt_of
from oncekeeper.errors import AlreadyExecuted, CommitUnknown, SecondTransaction
from oncekeeper.sql.database import Execute
from oncekeeper.submits.owned import Submit, owned_by

_NOW = {"postgresql": "clock_timestamp()", "sqlite": "datetime('now')"}
_IS = "cluster = :cluster AND task_id = :task_id"


class StandingMark(NamedTuple):
    fence: int
    partial: bool
    """Whether only a part of the task's effect is known to have happened."""


def cluster_of_marks() -> str:
    """Returns the id of the cluster whose worker this is. Nodes set the variable for their workers. Without it, as
    in tests, marks have "" for the cluster."""
    if not cluster_in_environment():
        return ""
    cluster = find_cluster()
    return cluster.cluster_id or opened(cluster).cluster_id


class MarkTable(NamedTuple):
    """The statements on the marks of one cluster. ``name``: the table's, as SQL quotes it."""

    name: str
    dialect: str
    cluster: str

    def insert(self, execute: Execute, task: CurrentTask) -> None:
        """Raises the library's IntegrityError if the task has a mark. Waits for a transaction that has inserted
        one, and is still open."""
        execute(self._insert, {**self._key(task), "fence": task.fence, "partial": False})

    def insert_witness(self, execute: Execute, kind: str, key: str, number: int) -> None:
        """Inserts a row that is no mark (oncekeeper/sql/witness.py), unless it exists."""
        row = {"cluster": kind, "task_id": key, "fence": number, "partial": False}
        execute(f"{self._insert} ON CONFLICT DO NOTHING", row)

    @property
    def _insert(self) -> str:
        return (
            f'INSERT INTO {self.name} (cluster, task_id, fence, "at", "partial") '
            f"VALUES (:cluster, :task_id, :fence, {_NOW[self.dialect]}, :partial)"
        )

    def standing(self, execute: Execute, task: CurrentTask) -> StandingMark | None:
        rows = execute(f'SELECT fence, "partial" FROM {self.name} WHERE {_IS}', self._key(task))
        return StandingMark(rows[0][0], bool(rows[0][1])) if rows else None

    def set_partial(self, execute: Execute, task: CurrentTask, partial: bool) -> None:
        statement = f'UPDATE {self.name} SET "partial" = :partial WHERE {_IS}'
        execute(statement, {**self._key(task), "partial": partial})

    def _key(self, task: CurrentTask) -> dict[str, Any]:
        host = attempt_of(task).host
        return {"cluster": (host and host.cluster_of_marks) or self.cluster, "task_id": task.id_text}


class _Outcome(Enum):
    NONE = 1
    UNKNOWN = 2  # the connection was lost during the commit
    COMMITTED = 3  # by this run
    FOUND = 4  # by an earlier run


class MarkedRun:
    """One run of a handler, and what became of its mark. It tells the running task, too, because the handler's
    submits must exist if and only if the effect does."""

    def __init__(self, task: CurrentTask) -> None:
        self.task = task
        self.owned = owned_by(task)
        self._outcome = _Outcome.NONE

    @property
    def has_no_mark(self) -> bool:
        return self._outcome is _Outcome.NONE

    @property
    def has_committed(self) -> bool:
        return self._outcome is _Outcome.COMMITTED

    def committing(self) -> None:
        """Call it before the commit. The outcome is unknown until ``committed`` or ``refused`` is called."""
        self._outcome = _Outcome.UNKNOWN

    def refused(self) -> None:
        """The database has answered the commit with an error, and rolled back."""
        self._outcome = _Outcome.NONE

    def committed(self, submits: Sequence[Submit] = (), in_outbox: Sequence[Submit] = ()) -> None:
        self._outcome = _Outcome.COMMITTED
        self.owned.committed(submits, in_outbox)

    def found(self, mark: StandingMark | None) -> AlreadyExecuted:
        """The mark could not be inserted, because it exists. Returns the error to raise."""
        self._outcome = _Outcome.FOUND
        if mark is not None:
            self.owned.committed_before(mark.fence)
        text = self.task.id_text
        return AlreadyExecuted(f"task {text} has taken effect before; this transaction was rolled back")

    def explain(self, error: BaseException | None) -> None:
        """Call it at the end of the run. The handler may have raised another error after it had caught ours. Then
        this raises ours again, because it says what became of the task."""
        if not isinstance(error, (Exception, asyncio.CancelledError)):
            return
        if isinstance(error, (AlreadyExecuted, SecondTransaction)):
            return
        text = self.task.id_text
        if self._outcome is _Outcome.FOUND:
            raise AlreadyExecuted(f"task {text} has taken effect before") from error
        if self._outcome is _Outcome.UNKNOWN:
            raise CommitUnknown(
                f"task {text}: the connection was lost in the COMMIT, so the effect may stand: {error}"
            ) from error
