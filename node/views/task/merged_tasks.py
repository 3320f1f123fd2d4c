"""Finds the *lead* of a merged task: the task that runs in its place (``unique``, ``debounce``). Pure.

People and programs who ask about a merged task are told the state, the attempts and the result of its lead.

While the lead has not ended, the ledger names it. With debounce it changes with each submit, so these changes are
not recorded. When it ends, the history gets one event for all tasks that it stood for.

For the tasks that wait for it (``after``), a merged task has only its own state in the ledger. That is "cancelled"
if the lead has failed, also after a retry of the lead. A retry of the merged task itself ends the link.
"""

from __future__ import annotations

from collections.abc import Sequence

from oncekeeper.dedup.ids import TaskId, parse_id
from oncekeeper.node.history.model import Attempt, EventKind, RecordedEvent
from oncekeeper.raft.ledger.ledger import Ledger


def acting_for(ledger: Ledger, task_id: TaskId) -> TaskId:
    """Returns the lead of a task that is merged now, and any other task itself."""
    into = ledger.describe(task_id).into if ledger.values.leads else None
    return task_id if into is None else into


def recorded_lead(state: str, events: Sequence[RecordedEvent], attempts: Sequence[Attempt]) -> TaskId | None:
    """Returns the lead with which a task has ended; None if it was not merged, or was retried or submitted again
    since. ``state``: its own."""
    last = next(
        (each for each in reversed(events) if each.kind in (EventKind.MERGED, EventKind.REVIVED)), None
    )
    if last is None or last.kind is EventKind.REVIVED or state not in (last.what, "unknown"):
        return None
    return None if any(each.fence > last.index for each in attempts) else parse_id(last.by)
