"""Deletes old marks of ``checks.sql`` and ``checks.django``.

A check must never take a deleted mark for "no effect". So the witnesses (oncekeeper/sql/witness.py) are moved
first: from then on they say that the table is complete only since the time of the cut. A check reads them after it
has searched for the mark, so one that misses a mark also sees the moved witnesses. An interruption leaves only
marks that are no longer needed.

Partial marks stay. Their tasks are dead letters or wait for a person, who may retry them at any time.
"""

from __future__ import annotations

from typing import NamedTuple

from oncekeeper.retries import AFTER_MS_MAX
from oncekeeper.sql.database import Execute
from oncekeeper.sql.mark_table import MarkTable
from oncekeeper.sql.witness import Witness

AGE_MS_MIN = AFTER_MS_MAX + 86_400_000
"""A handler may raise Retry after its commit. Then only the mark keeps the next attempt from committing again."""
ROWS = 5000  # of one statement, so that handlers do not wait long for SQLite's lock
MARGIN_S = 3600  # marks have the database's time, and claims that of the nodes

_AGO = {
    "postgresql": "clock_timestamp() - interval '{} seconds'",
    "sqlite": "datetime('now', '-{} seconds')",
}
_NEXT = "(cluster, task_id) > (:cluster, :task_id) AND cluster <> '+time'"  # old witnesses of fences go, too
_IS_OLD = '"at" < :cut AND NOT "partial"'


class Trimmed(NamedTuple):
    deleted: int
    kept: int


def trim(execute: Execute, marks: MarkTable, age_ms: int) -> Trimmed:
    """Deletes the marks of all clusters that are older than this. ``execute`` must commit each statement."""
    ((cut,),) = execute(f"SELECT {_AGO[marks.dialect].format(age_ms // 1000 + MARGIN_S)}")
    Witness().disown(execute, marks, age_ms, cut)
    deleted = seen = 0
    # Along the primary key, because ``at`` has no index.
    page = f"SELECT cluster, task_id, {_IS_OLD} FROM {marks.name} WHERE {_NEXT} ORDER BY 1, 2 LIMIT {ROWS}"
    after = {"cluster": "", "task_id": "", "cut": cut}
    while rows := execute(page, after):
        cluster, task_id, _ = rows[-1]
        if any(is_old for _, _, is_old in rows):
            execute(
                f"DELETE FROM {marks.name} WHERE {_NEXT} AND (cluster, task_id) <= (:last, :last_id) AND {_IS_OLD}",
                after | {"last": cluster, "last_id": task_id},
            )
        are_old = [is_old for name, _, is_old in rows if not name.startswith("+")]
        deleted = deleted + sum(are_old)
        seen = seen + len(are_old)
        after |= {"cluster": cluster, "task_id": task_id}
    return Trimmed(deleted, seen - deleted)
