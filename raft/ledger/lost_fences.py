"""The fence of each task's first claim that was lost or given back. A part of the ledger's state from version 8 on.

The *ledger* is the replicated record of tasks. A *claim* is the right to run a task, and its *fence* is its number,
which is higher for a later claim. A claim is *lost* when its task is put *in doubt*: the ledger cannot tell whether
the task has taken effect.

A *notice* is a task that tells the application's hook ``on_dead`` of a *dead letter*, a task that has failed for
good. A node stores the notice before it reports the task to the ledger as dead. If the node dies in between, the
task may be claimed under a new fence, and fail again, which makes a second notice. So a notice's idempotency key
has the lower of two fences: that of the node's own claim, and the one in this table, if any
(node/coordinator/dead_letters.py). Both notices then have the same key, and the application is told once.

A person's retry, or a recovery from a backup, may *revive* a dead or cancelled task. That removes the fence,
because the application must hear of the next failure. The fence also goes when the task is executed or forgotten.
"""

from __future__ import annotations

from typing import Final

from oncekeeper.dedup.claims import OpenClaim, Waiting, cut
from oncekeeper.dedup.ids import Ids
from oncekeeper.dedup.runmap import RunMap
from oncekeeper.dedup.suspects import Suspect
from oncekeeper.dedup.task_states import TaskValue

LOST_FENCES_SINCE: Final = 8
"""The first version of the ledger's rules that keeps these fences."""


def note_change(fences: RunMap[int], ids: Ids, old: TaskValue, new: TaskValue) -> None:
    """Updates ``fences``, the table by task id. Call it when ids go from the state ``old`` to ``new``."""
    how = new.how if isinstance(new, Waiting) else ""
    # ``how`` is the reason why the task waits. A claim that is given back unstarted ("released") counts like one
    # that is in doubt (``Suspect``), because a notice may have been stored with its fence, too. For example, a node
    # claims the task for a remote worker, stores it as a dead letter instead of sending it, and dies. The worker
    # then gives that claim back.
    if isinstance(old, OpenClaim) and (isinstance(new, Suspect) or how == "released"):
        for part, _, known in cut(ids, fences.spans(ids)):
            if known is None:
                fences.set(part, old.fence)
    # A revival removes the fence. But ``how`` stays "revived" as long as the task waits, also when only its due
    # time changes. So a task that was waiting before has not just been revived.
    elif how == "revived" and not isinstance(old, Waiting):
        fences.remove(ids)
