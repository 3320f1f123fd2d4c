"""Finds the tasks that handlers had submitted, and that were not stored yet, when the task log was copied.

The copy has only their notes (oncekeeper/submits/owned_records.py). In the lost time their parent may have ended,
and they may have run. If the parent is now resolved as executed, they are stored from the notes a second time.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial

from oncekeeper.dedup.ids import Ids, TaskId, id_text
from oncekeeper.log.port import TaskLog
from oncekeeper.node.effects.retrying_log import RetryingLog
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.submits.owned_records import noted


async def noted_children(ledger: Ledger, log: RetryingLog) -> AsyncIterator[tuple[Ids, str]]:
    """Yields what the tasks in doubt have noted, with the reason for a person."""
    for run in ledger.suspects(None, ledger.counts().suspect):
        for parent in run.ids:
            for ids in await log.run(partial(_noted_ids, parent, run.suspect.fence)):
                yield ids, _reason(id_text(parent))


def _noted_ids(parent: TaskId, fence: int, log: TaskLog) -> list[Ids]:
    return [batch.ids for batch in noted(log, parent, fence)] if log.takes_marks() else []


def _reason(parent: str) -> str:
    return (
        f"task {parent} had submitted it, and both may have run before the restore. Resolve that task first. "
        "If this one has no handler when that has ended, it never existed: resolve it as executed"
    )
