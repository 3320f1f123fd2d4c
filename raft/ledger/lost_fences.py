"""The fence of each task's first claim that was lost or given back. A part of the ledger's state from version 8 on.

A *claim* is the right to run a task, and its *fence* is its number. A *notice* is a task that tells the
application's ``on_dead`` of a dead letter. A node stores it before it settles the task as dead. If the node dies in
between, the task is claimed again, perhaps at another place of the log, and fails again. Both notices have this
fence in their key (node/coordinator/dead_letters.py), so the application is told once. A person's retry removes the
fence, because the next failure is news.
"""

from __future__ import annotations

from typing import Final

from oncekeeper.dedup.claims import OpenClaim, Waiting, cut
from oncekeeper.dedup.ids import Ids
from oncekeeper.dedup.runmap import RunMap
from oncekeeper.dedup.suspects import Suspect
from oncekeeper.dedup.task_states import TaskValue

LOST_FENCES_SINCE: Final = 8


def note_change(fences: RunMap[int], ids: Ids, old: TaskValue, new: TaskValue) -> None:
    """Call it when ids that had a state in the ledger get another one."""
    how = new.how if isinstance(new, Waiting) else ""
    # A claim that is given back counts, too. A node may have claimed the task for a remote worker, stored it as a
    # dead letter instead of sending it, and died. The worker then gives that claim back.
    if isinstance(old, OpenClaim) and (isinstance(new, Suspect) or how == "released"):
        for part, _, known in cut(ids, fences.spans(ids)):
            if known is None:
                fences.set(part, old.fence)
    elif how == "revived" and not isinstance(old, Waiting):
        fences.remove(ids)
