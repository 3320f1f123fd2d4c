"""Checks the answer that a program gets for a single submit that shared a commit with others (invariant 19).

- "Stored" means that the log has the task, with these arguments.
- "Not stored" means that this try has left nothing in the log.
- Only the try that stored a key is told that the key is new. Only other tries are told that it is known.
- A conflict means that the log has a task with this key and other arguments.
"""

from __future__ import annotations

from typing import Final

from oncekeeper.chaos.simulation.run_record import RunRecord
from oncekeeper.dedup.ids import id_text
from oncekeeper.errors import KeyConflict
from oncekeeper.log.group_commit import Outcome
from oncekeeper.log.port import TaskLog, UnknownAppend
from oncekeeper.message.envelope import TaskBatch

OUTCOMES: Final = 19


def check(record: RunRecord, log: TaskLog, batch: TaskBatch, outcome: Outcome) -> None:
    """Records a violation if ``outcome`` does not fit the log. ``batch.submitted_by`` must be unique to this
    try."""
    (task_id,) = batch.ids
    kind = type(outcome).__name__ if isinstance(outcome, Exception) else _stored_as(batch, outcome)
    record.note("client", "TOLD", task_id, f"{kind} (try {batch.submitted_by})")
    record.reached.add(f"shared submit: {kind}")
    if wrong := _wrong(batch, outcome, [place.batch for place in log.find(task_id)]):
        record.violated(OUTCOMES, f"{id_text(task_id)}: its program is told {kind!r}, but {wrong}", task_id)


def _stored_as(batch: TaskBatch, known: int | None) -> str:
    if not batch.keys:
        return "stored"
    return "new or known key" if known is None else "known key" if known else "new key"


def _wrong(batch: TaskBatch, outcome: Outcome, copies: list[TaskBatch]) -> str:
    has_stored = any(each.submitted_by == batch.submitted_by for each in copies)
    has_other = any(each.bodies != batch.bodies for each in copies)
    if isinstance(outcome, UnknownAppend):
        return ""
    if isinstance(outcome, KeyConflict) and not has_other:
        return "no task with other arguments has its key"
    if isinstance(outcome, Exception):
        return "this try has stored it" if has_stored else ""
    if not copies or has_other:
        return "the log does not have it"
    if batch.keys and outcome is not None and has_stored == bool(outcome):
        return "this try has stored it" if has_stored else "another try has stored it"
    return ""
