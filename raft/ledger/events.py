"""The events by which the ledger tells every node what an entry has changed.

The *ledger* is the replicated record of who may run which task, and how tasks have ended. An *entry* of the Raft
log holds a batch of commands (raft/ledger/commands.py). Applying it returns ``Effects``: answers for the node that
proposed it, and events for all nodes. Many changes have no event, such as the grant of a claim.

A *claim* is the right to run a task, and its *fence* is the index of the entry that granted it. Its *holder* is the
registration of a node (*session*) or of a remote worker (*lease*); the field ``session`` has the number of either.
A holder that has gone silent is *absent* while its tasks may still run, each for an extra time that its claim
allows (its *grace*).

A *suspect* is a task *in doubt*: nobody knows whether it took effect. *Testimony* is its holder's report on it. A
task's *value* is the arguments that its handler's option ``per`` names, such as one customer, and the task needs a
*permit* under that value's limits. Of *merged* tasks one runs, and *stands for* the others: the first with the
option ``unique``, the last with ``debounce``.

These fields mean the same wherever they occur:

    ids          the tasks that the event is about
    node         the name of the holder; ``incarnation`` grows each time that it registers anew
    by, reason   who has asked for the change, and why, in words for people
"""

from __future__ import annotations

import msgspec

from oncekeeper.dedup.ids import Ids, TaskId
from oncekeeper.raft.ledger.answers import Answer
from oncekeeper.raft.ledger.commands import Fact, Proposal, Verdict

TESTIMONY = "testimony"  # the value of ``Resolved.by`` when testimony closed the suspect


class SessionOpened(msgspec.Struct, frozen=True, array_like=True, tag="so"):
    """A node has got a new session. An absent one that is live again causes ``ReachChanged`` instead."""

    session: int
    node: str
    incarnation: int


class SessionClosed(msgspec.Struct, frozen=True, array_like=True, tag="sc"):
    """A session has ended for good. One that has only become absent causes ``ReachChanged`` instead."""

    session: int
    node: str
    incarnation: int
    why: str
    """"left": it has signed off (``Leave``), or a recovery from a backup has done that for it. "lapsed": it was
    silent for too long, or a person has closed it while it was absent (``Abandon``). "replaced": a newer
    incarnation has joined. One exception: if a remote worker registers anew while its lease is absent, that request
    only closes the old lease, as "lapsed", and the worker must ask again. "lapsed" and "replaced" differ only in
    what people are told."""


class LeaseOpened(SessionOpened, frozen=True, array_like=True, tag="lo"):
    """``session`` is the lease of a remote worker, and ``node`` its name."""


class LeaseClosed(SessionClosed, frozen=True, array_like=True, tag="lc"):
    pass


class ReachChanged(msgspec.Struct, frozen=True, array_like=True, tag="rc"):
    """A session or lease has become absent, or is live again (raft/ledger/absences.py). ``session`` is a lease if
    it is above LEASES_FROM (2**48), and a node's session otherwise."""

    session: int
    node: str
    incarnation: int
    is_absent: bool


class Suspected(msgspec.Struct, frozen=True, array_like=True, tag="su"):
    """These tasks have become suspects, because their claim has ended without a known result."""

    ids: Ids
    fence: int
    node: str  # the node or remote worker that had the claim
    incarnation: int
    why: str
    """"left", "lapsed" or "replaced", as in SessionClosed. But "lapsed" may also mean that only this claim's grace
    is over, while the holder stays absent for its other claims. "doubt": the holder itself has reported that it
    does not know the result."""


class Testified(msgspec.Struct, frozen=True, array_like=True, tag="te"):
    """A holder has reported how far these tasks' attempt came (``fact``), such as "never started" or "finished".
    The tasks were suspects when the report came, or became suspects by it, or had already been resolved as "not
    executed"."""

    ids: Ids
    fence: int
    node: str
    fact: Fact
    """NEVER_STARTED, FINISHED, FAILED and GAVE_UP (failed, and a retry is useless) tell how the attempt has ended.
    STARTED, UNKNOWN and RAN_ON (it still ran when it should have been killed) leave that open."""


class Resolved(msgspec.Struct, frozen=True, array_like=True, tag="re"):
    """A suspect was closed, or is held until a person decides. Or late testimony shows that a task was executed,
    although it was resolved as "not executed" before."""

    ids: Ids
    fence: int
    verdict: Verdict
    """EXECUTED or NOT_EXECUTED: the doubt is over. HELD: it stays until a person or testimony decides."""
    by: str
    """TESTIMONY, or who has decided: "check" (the handler's function that looks for the task's effect),
    "policy:rerun" (its option ``on_doubt``), "human:NAME", ..."""
    reason: str


class Freed(msgspec.Struct, frozen=True, array_like=True, tag="fr"):
    """These tasks wait for an attempt again, or their wait was ended early. A task whose retry has a delay can be
    claimed only after that, and no event tells when the delay runs out. A task that was cancelled during its
    attempt may be named, too, although it is cancelled now (``Deleted``). If a task's message was *parked* (stored
    apart while it waited for a person), the leader appends it to the task log again on this event.

    The command ``Hold`` keeps a task from being claimed while a person changes its due time. A second ``Hold``,
    with ``hold_ms`` 0, then ends that wait early, and also a retry's delay, so that the new due time decides."""

    ids: Ids


class Deleted(msgspec.Struct, frozen=True, array_like=True, tag="de"):
    """These tasks are cancelled now: by ``Cancel``, by their expiry, or because the task that stood for them has
    failed for good or was cancelled. For a task that was cancelled while it ran, this comes only when it would
    otherwise wait for another attempt."""

    ids: Ids
    by: str
    """Who has cancelled them, or one of two fixed causes: "its expiry" (they waited longer than their handler's
    ``expires``), or "the failure of task ID". That task either stood for them, or had to succeed before they could
    start."""


class LettersClosed(Deleted, frozen=True, array_like=True, tag="lx"):
    """These dead letters (tasks that have failed for good) were given up by ``Close``, and count as cancelled."""

    reason: str


class LastAttempt(msgspec.Struct, frozen=True, array_like=True, tag="lt"):
    """These claimed tasks get no further attempt (``Cancel.after_attempt``). Their holder must not start those that
    still wait for a worker."""

    ids: Ids
    holder: int  # a session or a lease


class QueueChanged(msgspec.Struct, frozen=True, array_like=True, tag="qc"):
    queue: str
    paused: bool


class LimitChanged(msgspec.Struct, frozen=True, array_like=True, tag="li"):
    """Tells nodes to look again at what a limit allows, for one of two reasons. The limit of this queue or handler
    was set, changed or removed; a queue's share of the workers is part of its limit. Or a claim that counted
    towards the limit has ended, while a node waits for the limit to allow more tasks."""

    scope: str  # "queue:NAME" or "handler:NAME"


class ValuesFreed(msgspec.Struct, frozen=True, array_like=True, tag="vf"):
    """The limits of these values may now allow another permit or another start. Or one of their permits has got a
    new rule (the handler's limits) after a deploy."""

    keys: tuple[bytes, ...]
    """For each value, a 16-byte hash of the value and its handler's name. With the option ``ordered`` (the tasks of
    a value run one by one, in the order of their submits), the hash has the order's name instead, so that several
    handlers can share one order."""


class TasksMerged(msgspec.Struct, frozen=True, array_like=True, tag="tm"):
    """The task ``into`` stands for these tasks from now on. With debounce, it may be merged into another later."""

    ids: Ids
    into: TaskId
    had_permit: bool = False
    """Only with debounce. True: the task in ``ids`` was waiting with the value's permit, and the newer task
    ``into`` has replaced it. The replaced task may have a row in the table of delayed tasks, which the leader then
    tries to delete (node/leader/delay_cleaner.py)."""


class MergeEnded(msgspec.Struct, frozen=True, array_like=True, tag="me"):
    """The task ``into`` has ended, and so have all tasks that it stood for. If it was not executed, they are
    cancelled."""

    ids: Ids
    """Tasks that ``into`` stood for, never ``into`` itself. They may be spread over several events."""
    into: TaskId
    handler: str
    """The handler of ``into``. Each node adds the tasks to its count of merged tasks for this handler."""
    is_executed: bool


class ScheduleChanged(msgspec.Struct, frozen=True, array_like=True, tag="sh"):
    """The schedule was created, changed, deleted, paused or resumed, or has come due (``Fire``). Or the wall clock
    has jumped, and the leader has moved the time after which the schedule next comes due."""

    name: str


Event = (
    SessionOpened | SessionClosed | Suspected | Testified | Resolved | Freed | Deleted | QueueChanged
    | LastAttempt | LettersClosed | LeaseOpened | LeaseClosed | ReachChanged
    | LimitChanged | ScheduleChanged | ValuesFreed | TasksMerged | MergeEnded
)  # fmt: skip


class Effects(msgspec.Struct, frozen=True):
    """What ``Ledger.apply`` returns."""

    index: int
    """The index of the entry."""
    proposal: Proposal
    answers: tuple[Answer, ...]
    """One for each command of ``proposal``, in their order. For an entry that the ledger cannot read, ``proposal``
    has no commands, and this has a single ``Rejected``."""
    events: tuple[Event, ...]
    """What the commands have changed. Only the proposer waits for the answers, but all nodes act on these. A node
    that catches up by a snapshot gets none for the entries that it covers, and reads the ledger's state instead."""
    repeated: bool = False
    """Whether the ledger took this proposal for a repeat, by its proposer and sequence number, and so has changed
    nothing. ``answers`` are then those of the first time. If the ledger has forgotten those, or the first proposal
    had another number of commands, they are ``Rejected``. False does not prove that the proposal is new: the ledger
    forgets a proposer that has been idle for long (by default an hour), or to make room, and then applies its
    repeats again. So commands that a node repeats without a time limit must be safe to apply twice
    (raft/ledger/tokens.py)."""
