"""Finds out whether a table of marks is older than an attempt. Only then does "no mark" mean "no effect".

A migration may drop the table, a script may empty it, and somebody may load it from an old dump. So the table has
rows that are no marks, but *witnesses*. They are lost together with the marks, and workers then insert new ones.

- A witness of time says: this table has all marks that were committed since then. Workers insert it before they
  report that they are ready, so it is older than the first claim on a new database.
- A witness of a fence says: this cluster granted that fence, and so all higher ones, after that time. A check needs
  it for tasks that are older than the table, because nodes remember only the times of recent claims. Of others, a
  check knows only that they came after the submit. It proves nothing for a claim that stands for older attempts, as
  that of a recovery does.

On PostgreSQL, witnesses that were loaded from a dump do not count. A further row names the transaction that wrote
the witness of time, and loading changes that, while ``VACUUM FULL`` does not. Until that row exists, the witness
must name the present file of its table. The test of oncekeeper/log/postgresql/origin.py cannot serve here: it needs
a column of its own, and it also notices a copy of the database's files, which lacks a mark only if it lacks the
effect, too.

A table may have marks and no witness at all, because an earlier release made it, or because old rows were deleted.
Then the new witness has the time of the oldest marks. On PostgreSQL, those of ``checks.django`` prove no age. A
DELETE spares the mark of an open transaction, and that mark may be much older than others that were deleted.
``checks.sql`` cannot tell them from its own, so it trusts no marks in a table that it may share with Django.

Earlier releases ignore these rows, because the id of a cluster never begins with "+".
"""

from __future__ import annotations

import math
import os
import time
from contextlib import suppress
from typing import NamedTuple

from oncekeeper.context import CurrentTask
from oncekeeper.errors import OncekeeperError
from oncekeeper.handlers import Handler
from oncekeeper.message.envelope import time_text
from oncekeeper.message.times import wall_ms
from oncekeeper.raised.undecidable import COVERS_OLDER, Undecidable
from oncekeeper.sql.database import Execute
from oncekeeper.sql.mark_table import MarkTable

RENEW_S = 30.0
"""How often a busy worker makes sure that the table still has its witnesses."""
_OF_TIME = "+time"
_OF_WRITER = "+writer"
_AGE_S = {
    "postgresql": 'extract(epoch FROM clock_timestamp() - min("at"))',
    # A mark has whole seconds, so it may be nearly one second younger than it says.
    "sqlite": """(julianday('now') - julianday(min("at"))) * 86400 - 1""",
}
_SOME_MARKS = 10_000  # any mark proves the table's age, and ``at`` has no index


class _Reach(NamedTuple):
    """The table has the marks of all attempts that were claimed from this time on, or with at least this fence."""

    key: str  # of the witness of time
    since_ms: int
    fence: float = math.inf


class _Row(NamedTuple):
    kind: str
    key: str
    number: int
    writer: int  # the transaction that wrote the row; 0 on SQLite
    file: int  # of the table, when the row was read


class Witness:
    """Keeps the witnesses of one table. Safe for threads: at worst, two of them insert a witness each.

    ``execute`` must commit each write, and must not belong to a handler's transaction."""

    def __init__(self) -> None:
        self._reach: _Reach | None = None
        self._renewed_s = -math.inf

    def is_due(self, task: CurrentTask) -> bool:
        """Whether ``renew`` should be called before this attempt."""
        is_old = time.monotonic() - self._renewed_s > RENEW_S
        return is_old or (self._reach is not None and _extends(self._reach, task))

    def renew(self, execute: Execute, marks: MarkTable, starting: CurrentTask | None = None) -> _Reach:
        """Inserts the witnesses that the table lacks. ``starting``: an attempt that is about to run."""
        self._renewed_s = time.monotonic()
        self._reach = None
        rows = _rows_of(execute, marks)
        times = _own_times(execute, marks, rows)
        if not times:
            is_loaded = any(row.kind == _OF_TIME for row in rows)
            age_ms = 0 if is_loaded else _age_ms(execute, marks)
            since_ms = wall_ms() - age_ms  # by our clock, as the times of claims and submits
            marks.insert_witness(execute, _OF_TIME, key := f"{_file_of(execute, marks)} {since_ms}", since_ms)
            times = _own_times(execute, marks, _rows_of(execute, marks)) or {key: since_ms}
        of_fences = (row for row in rows if row.kind == f"+{marks.cluster}")
        fences = [row.number for row in of_fences if row.key.rpartition(" ")[0] in times]
        first = min(times, key=times.__getitem__)
        reach = _Reach(first, times[first], min(fences, default=math.inf))
        if starting is not None and _extends(reach, starting):
            marks.insert_witness(execute, f"+{marks.cluster}", f"{first} {starting.fence}", starting.fence)
            reach = reach._replace(fence=starting.fence)
        self._reach = reach
        return reach

    def disown(self, execute: Execute, marks: MarkTable, age_ms: int, at: object) -> None:
        """Lets no witness vouch for attempts that are older than ``age_ms``. ``at``: marks before this time of the
        database will be deleted."""
        since_ms = wall_ms() - age_ms
        while (reach := self.renew(execute, marks)).since_ms < since_ms:
            # An INSERT would be wrong if somebody has just emptied the table. The new key voids the witnesses of
            # fences, also one that a worker is inserting now.
            key = f"{_file_of(execute, marks)} {since_ms}-{os.urandom(4).hex()}"
            execute(
                f'UPDATE {marks.name} SET task_id = :key, fence = :since, "at" = :at'
                " WHERE cluster = :time AND task_id = :old",
                {"key": key, "since": since_ms, "at": at, "time": _OF_TIME, "old": reach.key},
            )
            if self.renew(execute, marks).key == reach.key:
                raise OncekeeperError(f"an UPDATE of {marks.name} has no effect")

    def vouch(self, execute: Execute, marks: MarkTable, task: CurrentTask) -> None:
        """Raises Undecidable if the table may have lost the mark of this attempt. Call it after the search for
        the mark, because the table may also be emptied in between."""
        reach = self.renew(execute, marks)
        has_later_fence = task.fence >= reach.fence and not task.__dict__.get(COVERS_OLDER)
        if task.claimed_ms is not None and task.claimed_ms < reach.since_ms and not has_later_fence:
            raise Undecidable(
                f"the table {marks.name} has no mark of this task, but it may have lost one. It is complete only "
                f"since {time_text(reach.since_ms)}, because it was made, emptied or restored, or old marks "
                "were deleted"
            )


def prepare_marks(handler: Handler) -> None:
    """Makes the table in which this handler leaves marks, and its witness, if it has such a strategy. Tasks that
    are claimed after this need no person if they are in doubt."""
    if (prepare := getattr(handler.strategy, "prepare_marks", None)) is not None:
        # If the database cannot be used, the handler's first task fails with the same error, and reports it.
        with suppress(Exception):
            prepare()


def _extends(reach: _Reach, task: CurrentTask) -> bool:
    return task.claimed_ms is not None and task.claimed_ms >= reach.since_ms and task.fence < reach.fence


def _rows_of(execute: Execute, marks: MarkTable) -> list[_Row]:
    writer = "CAST(CAST(xmin AS text) AS bigint)" if marks.dialect == "postgresql" else "0"
    rows = execute(
        f"SELECT cluster, task_id, fence, {writer}, {_file(marks)} FROM {marks.name}"
        " WHERE cluster IN (:time, :writer, :fence)",
        {"time": _OF_TIME, "writer": _OF_WRITER, "fence": f"+{marks.cluster}"},
    )
    return [_Row(*row) for row in rows]


def _own_times(execute: Execute, marks: MarkTable, rows: list[_Row]) -> dict[str, int]:
    """Returns the witnesses of time that were not loaded, by their keys. Notes the writers of new ones."""
    writers = {row.key: row.number for row in rows if row.kind == _OF_WRITER}
    times = {}
    for row in (row for row in rows if row.kind == _OF_TIME):
        if row.key not in writers and row.key.startswith(f"{row.file} "):
            writers[row.key] = row.writer
            if row.writer:
                marks.insert_witness(execute, _OF_WRITER, row.key, row.writer)
        if writers.get(row.key) == row.writer:
            times[row.key] = row.number
    return times


def _file_of(execute: Execute, marks: MarkTable) -> int:
    return int(execute(f"SELECT {_file(marks)}")[0][0])


def _file(marks: MarkTable) -> str:
    if marks.dialect != "postgresql":
        return "0"
    table = _regclass(marks)
    # A partitioned table has no file.
    return f"CAST(coalesce(pg_relation_filenode({table}), CAST({table} AS oid)) AS bigint)"


def _regclass(marks: MarkTable) -> str:
    return "CAST('{}' AS regclass)".format(marks.name.replace("'", "''"))


def _may_be_djangos(execute: Execute, marks: MarkTable) -> bool:
    """Whether ``checks.django`` may use this table, too. Django may have another search path and other rights than
    we, so this asks only the catalogue, and in all schemas."""
    return bool(
        execute(
            f"SELECT 1 FROM pg_class WHERE oid = {_regclass(marks)} AND relname = 'oncekeeper_effects'"
            " AND EXISTS (SELECT 1 FROM pg_class WHERE relname = 'django_migrations')"
        )
    )


def _age_ms(execute: Execute, marks: MarkTable) -> int:
    """Returns for how long the table has had one of its marks, at least."""
    # In SQLite, a DELETE waits for the commit.
    if marks.dialect == "postgresql" and (marks.has_early_marks or _may_be_djangos(execute, marks)):
        return 0
    some = f'SELECT "at" FROM {marks.name} LIMIT {_SOME_MARKS}'
    ((age_s,),) = execute(f"SELECT {_AGE_S[marks.dialect]} FROM ({some}) AS marks")
    return max(0, int((age_s or 0) * 1000))
