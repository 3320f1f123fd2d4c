"""What the ledger tells about one task (``LedgerReads.describe``), and how that follows from its tables.

The *ledger* is the replicated record of tasks, and *ledger time* is its own clock. A *claim* is the right to run a
task, and its *fence* is the index of the Raft entry that granted it. Its *holder* is a node or a remote worker,
whose registration has a number (``session``). The holder's *incarnation* grows each time that it registers anew.

A *suspect* is a task in doubt: it may or may not have taken effect. A *dead letter* has failed for good. A *merged*
task does not run, because another one runs in its place and *stands for* it (``unique``, ``debounce``). A *permit*
is a task's turn under the limits or the order of one customer or the like (``per``). A *recovery* rebuilds the
ledger after its last changes were lost.
"""

from __future__ import annotations

import msgspec

from oncekeeper.dedup.claims import Closed, Dead, MergedTask, OpenClaim, Waiting
from oncekeeper.dedup.ids import Ids, TaskId
from oncekeeper.dedup.suspects import Suspect
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.state import LedgerState


class TaskState(msgspec.Struct, frozen=True):
    """The state of one id in the ledger.

    Times are ledger time. Fields that do not apply to the state are empty."""

    state: str
    """One of: new (also if it waits in the task log for its first claim, or is forgotten), unallocated (a number
    that the cluster has given to no client), claimed, suspect, waiting (see ``why``), merged, executed, dead,
    cancelled."""
    fence: int = 0
    """The fence of the last claim. 0 if there was none, and for executed and merged ids."""
    session: int = 0
    """This field, ``node`` and ``incarnation`` name the holder of the present claim, or of the claim that is in
    doubt. ``node`` may also be a remote worker's name."""
    node: str = ""
    incarnation: int = 0
    attempt: int = 0
    """The number of the present or last attempt; for new and waiting ids that of the next one. 0 for unallocated
    ids, and for executed, cancelled and merged tasks, even if they had attempts."""
    due_ms: int = 0
    """From when a waiting task may be claimed. If a person has given the task a new start time, it must also wait
    for that one, which is by the wall clock and not shown here (``LedgerReads.rescheduled_to_ms``)."""
    since_ms: int = 0
    """Since when a suspect, waiting, dead or cancelled task is in this state. The ledger forgets a dead or
    cancelled task some weeks after this time. To keep such a task longer, it moves this time forward, so then it is
    no longer that of the task's end. It does so while other tasks wait for the task, while its message is still
    unread in the task log (as in a paused queue), or while a dead task has a permit, and so holds back later ones
    (raft/ledger/renewal.py, raft/ledger/retention.py)."""
    why: str = ""
    """Why the id is in this state.

    Suspect: its holder went silent ("lapsed"), registered anew ("replaced"), signed off ("left"), or reported that
    it does not know the result ("doubt").

    Waiting: an attempt failed ("retry"), its claim was given back ("released"), it was a suspect and its holder
    reported that it had failed or never started ("testimony"), it was a suspect and somebody else decided that it
    was not executed ("ruled"), it was retried after it was dead or cancelled ("revived"), or it got or is getting a
    new start time before its first claim ("held").

    Cancelled: "closed" if it was a dead letter that was given up, by a person, its workflow or a recovery."""
    by: str = ""
    """Who cancelled the task, or gave up its dead letter. It may also be a cause, such as "its expiry"."""
    testified: tuple[int, ...] = ()
    """For a suspect: the incarnations of ``node`` that have reported that it was started, or may have been; at
    most the first eight."""
    held_by: str = ""
    """For a suspect that is left to a person: who ruled that a person must decide. ``held_reason`` says why. Both
    have nothing to do with the ``why`` "held"."""
    held_reason: str = ""
    reason: str = ""
    """With ``why`` "closed": the reason that was given for giving up the dead letter."""
    into: TaskId | None = None
    """In the state "merged": the task that stands for this one. None in all others, also once the merged task
    counts as executed or cancelled."""

    @property
    def is_closed(self) -> bool:
        return self.why == "closed"


def state_of(state: LedgerState, task_id: TaskId) -> TaskState:
    value = state.states.get(task_id)
    if value is None:
        ids = Ids((), (task_id,)) if isinstance(task_id, bytes) else Ids(((task_id, 1),))
        ((_, _, outcome),) = state.unknown(ids)
        return TaskState(outcome.name.lower(), attempt=1 if outcome is Outcome.NEW else 0)
    if isinstance(value, OpenClaim):
        holder = state.holder(value.session)
        assert holder is not None
        return TaskState(
            "claimed", value.fence, value.session, holder.node, holder.incarnation, value.attempt
        )
    if isinstance(value, Suspect):
        return TaskState(
            "suspect",
            value.fence,
            value.session,
            value.node,
            value.incarnation,
            value.attempt,
            since_ms=value.since_ms,
            why=value.why,
            testified=value.testified,
            held_by=value.held_by,
            held_reason=value.held_reason,
        )
    if isinstance(value, Waiting):
        return TaskState(
            "waiting",
            value.fence,
            attempt=value.attempt,
            due_ms=value.due_ms,
            since_ms=value.at_ms,
            why=value.how,
        )
    if isinstance(value, MergedTask):
        return TaskState("merged", into=state.values.leads[value.merge].id)
    if isinstance(value, Dead):
        return TaskState("dead", value.fence, attempt=value.attempt, since_ms=value.at_ms)
    if isinstance(value, Closed):
        return TaskState(
            "cancelled", value.fence, since_ms=value.at_ms, why="closed", by=value.by, reason=value.reason
        )
    return TaskState("cancelled", value.fence, since_ms=value.at_ms, by=value.by)
