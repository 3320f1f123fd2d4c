"""The table of marks, and what a run of a handler knows about its own mark.

``checks.sql`` (oncekeeper/sql/recording.py, which explains the marks) and ``checks.django`` both use it."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import logging
import os
from collections.abc import Sequence
from enum import Enum
from typing import Any, NamedTuple

from oncekeeper.connection.cluster_names import cluster_in_environment
from oncekeeper.connection.discovery import find_cluster, opened
from oncekeeper.context import CurrentTask, attempt_of, leaves_open
from oncekeeper.errors import AlreadyExecuted, CommitUnknown, InDoubt, SecondTransaction
from oncekeeper.raised.undecidable import Undecidable
from oncekeeper.sql.database import Execute
from oncekeeper.sql.outbox_look import first_line
from oncekeeper.submits.held import Submit
from oncekeeper.submits.owner_here import owned_by

_NOW = {"postgresql": "clock_timestamp()", "sqlite": "datetime('now')"}
_IS = "cluster = :cluster AND task_id = :task_id"
_LOOSE = "something that may be a part of it has written to the database without its mark, such as a thread"

_PIECE_CHARS = 60
RESULT_BYTES_MAX = 4_500
"""Of a result that is kept with a mark. It takes a row for each 45 bytes, because no column is meant for it."""

_log = logging.getLogger("oncekeeper.checks")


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
    has_early_marks: bool = False
    """Whether a mark is inserted when its transaction begins, so that it may be committed long after its time."""

    def insert(self, execute: Execute, task: CurrentTask) -> None:
        """Raises the library's IntegrityError if the task has a mark. Waits for a transaction that has inserted
        one, and is still open."""
        execute(self._insert, {**self._key(task), "fence": task.fence, "partial": False})

    def insert_witness(self, execute: Execute, kind: str, key: str, number: int) -> None:
        """Inserts a row that is no mark (oncekeeper/sql/witness.py), unless it exists."""
        row = {"cluster": kind, "task_id": key, "fence": number, "partial": False}
        execute(f"{self._insert} ON CONFLICT DO NOTHING", row)

    def insert_loose(self, execute: Execute, task: CurrentTask) -> None:
        """Inserts a loose mark (oncekeeper/sql/writers.py). Each has a key of its own, so that no transaction waits
        for another one, or fails."""
        name, lock = self._loose(task)
        if self.dialect == "postgresql":
            execute("SELECT 1 FROM pg_advisory_xact_lock_shared(:lock)", {"lock": lock})
        row = {"cluster": name, "task_id": os.urandom(16).hex(), "fence": task.fence, "partial": False}
        execute(self._insert, row)

    def insert_result(self, execute: Execute, task: CurrentTask, text: bytes) -> None:
        """Keeps the result of a step with its mark, unless it is too long."""
        if len(text) > RESULT_BYTES_MAX:
            return
        coded = base64.b64encode(text).decode()
        starts = range(0, len(coded), _PIECE_CHARS)
        for number, start in enumerate(starts):
            piece = f"{number:03} {coded[start : start + _PIECE_CHARS]}"
            row = {"cluster": self._of_result(task), "task_id": piece, "fence": len(starts), "partial": False}
            execute(self._insert, row)

    def result(self, execute: Execute, task: CurrentTask) -> bytes | None:
        rows = execute(
            f"SELECT task_id, fence FROM {self.name} WHERE cluster = :name", {"name": self._of_result(task)}
        )
        if not rows or len(rows) != rows[0][1]:  # old marks are deleted a few at a time
            return None
        return base64.b64decode("".join(piece[4:] for piece in sorted(row[0] for row in rows)))

    def _of_result(self, task: CurrentTask) -> str:
        return self._loose(task)[0].replace("+loose", "+result")

    def lacks_loose_marks(self, execute: Execute, task: CurrentTask) -> bool:
        """Raises Undecidable if the task has one. Returns False if an open transaction has one. On SQLite the
        caller must have waited for the write lock. ``execute`` must commit each statement."""
        name, lock = self._loose(task)
        is_free = "SELECT pg_try_advisory_xact_lock(:lock)"
        if self.dialect == "postgresql" and not execute(is_free, {"lock": lock})[0][0]:
            return False
        if execute(f"SELECT 1 FROM {self.name} WHERE cluster = :name LIMIT 1", {"name": name}):
            raise Undecidable(f"the task has no mark, but while it ran, {_LOOSE}")
        return True

    def _loose(self, task: CurrentTask) -> tuple[str, int]:
        """Returns what the task's loose marks have in the column ``cluster``, and the number of their lock. Like
        the witnesses, they begin with "+", so earlier releases ignore them."""
        digest = hashlib.sha256("{cluster} {task_id}".format_map(self._key(task)).encode()).digest()
        return f"+loose {digest[:16].hex()}", int.from_bytes(digest[:8], signed=True)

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
    COMMITTING = 2
    UNKNOWN = 3  # the connection was lost during the commit
    COMMITTED = 4  # by this run
    FOUND = 5  # by an earlier run


class MarkedRun:
    """One run of a handler, and what became of its mark. It tells the running task, too, because the handler's
    submits must exist if and only if the effect does."""

    def __init__(self, task: CurrentTask) -> None:
        self.task = task
        self.owned = owned_by(task)
        self.is_strict = task.strict
        self.has_ended = False
        self.has_returned = False
        self.has_loose_mark = False
        """Whether a loose mark (oncekeeper/sql/writers.py) of this run is known to be committed."""
        self.unsure_loose_marks: set[object] = set()
        """A token for each loose mark that may be committed. One that is known to be rolled back must be removed.
        Otherwise each error becomes a doubt that the check ends with "no effect", and so uses up no retry."""
        self._is_untraced = False
        """Whether a loose mark could not be inserted."""
        self._outcome = _Outcome.NONE
        self._refusal: SecondTransaction | None = None

    @property
    def is_traced(self) -> bool:
        """Whether the check will certainly not say "no effect"."""
        return self.has_committed or self.has_loose_mark

    @property
    def is_committing(self) -> bool:
        return self._outcome is _Outcome.COMMITTING

    @property
    def has_no_mark(self) -> bool:
        return self._outcome is _Outcome.NONE

    @property
    def has_committed(self) -> bool:
        return self._outcome is _Outcome.COMMITTED

    def committing(self) -> None:
        """Call it before the commit. The outcome is unknown until ``committed`` or ``refused`` is called."""
        self._outcome = _Outcome.COMMITTING

    def lost(self) -> None:
        """The connection was lost during the commit."""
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

    def refusal(self, why: str) -> SecondTransaction:
        """Returns the error to raise for a write that cannot get the mark."""
        self._refusal = SecondTransaction(f"task {self.task.id_text}: {why}")
        return self._refusal

    def tell_untraced(self, error: Exception) -> None:
        """A loose mark could not be inserted."""
        if self._is_untraced:
            return
        self._is_untraced = True
        _log.warning(
            "task %s may write without its mark, and that cannot be recorded, so a crash can repeat the write: %s",
            self.task.id_text,
            first_line(str(error)),
        )

    def raise_refusal(self) -> None:
        """With strict, a refused write fails the task even if nobody sees the error, as in a pool."""
        if self.is_strict and self._refusal is not None:
            raise self._refusal

    def has_loose_doubt(self, error: BaseException) -> bool:
        """Whether this error of the handler puts the task in doubt, because of a loose mark."""
        may_have_written = bool(self.has_loose_mark or self.unsure_loose_marks) and not self.has_committed
        return may_have_written and isinstance(error, Exception) and leaves_open(self.task, error)

    def end(self, error: BaseException | None) -> None:
        """Call it at the end of the run. The handler may have raised another error after it had caught ours. Then
        this raises ours again, because it says what became of the task."""
        self.has_returned = error is None
        self.has_ended = True
        if error is None or (isinstance(error, Exception) and not isinstance(error, SecondTransaction)):
            self.raise_refusal()
        if not isinstance(error, (Exception, asyncio.CancelledError)):
            return
        if isinstance(error, (AlreadyExecuted, SecondTransaction)):
            return
        text = self.task.id_text
        if self._outcome is _Outcome.FOUND:
            raise AlreadyExecuted(f"task {text} has taken effect before") from error
        if self._outcome in (_Outcome.COMMITTING, _Outcome.UNKNOWN):
            raise CommitUnknown(
                f"task {text}: the connection was lost in the COMMIT, so the effect may stand: {error}"
            ) from error
        if self.has_loose_doubt(error):
            raise InDoubt(f"task {text} raised {type(error).__name__}, and {_LOOSE}") from error
