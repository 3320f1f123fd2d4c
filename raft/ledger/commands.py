"""The commands that the ledger takes.

The *ledger* is the replicated record of who may run which task, and how tasks have ended. Everything here is frozen
data. A ``Proposal`` holds a batch of commands, and is one *entry* of the Raft log; the codec (raft/ledger/codec.py)
turns it into versioned bytes. Each command gets one answer (raft/ledger/answers.py), and may cause events
(raft/ledger/events.py). Most commands about tasks are answered with an *outcome* for each id, such as SETTLED (done
as asked) or FENCED (refused: it is about another claim, or an earlier report on it stands).

The commands about sessions, schedules and values are defined in raft/ledger/session_commands.py,
raft/ledger/schedule_commands.py and raft/ledger/value_commands.py. ``Command`` below lists all of them, and callers
import them from here.

These fields mean the same wherever they occur:

    ids          the tasks that it is about
    session      the number of a node's registration in the ledger (*session*), or of a remote worker's (*lease*)
    node         the name of that node or worker; ``incarnation`` grows each time that it registers anew
    fence        the index of the entry that granted a claim; it names that claim
    by, reason   who has asked for it, and why, in words for people; code looks for a few fixed texts in ``by``
                 (see ``Rule`` and raft/ledger/cancel_causes.py)

A *claim* is the right to run a task, and its *holder* is the session or lease that has it. To *settle* is to close
a claim with a result. A *suspect* is a task in doubt, because its holder was lost, or does not know the result.
*Testimony* is that holder's report from its own records, and a *resolution* (``Rule``) is anybody else's decision.
A holder *lapses* if it goes silent. While its tasks may still run it is only *absent*, and can come back.

A handler's option ``per`` names some arguments, a task's *value*, such as one customer. Such a task needs a
*permit* under the value's limits or order. With ``unique`` or ``debounce``, tasks of a value are *merged*: one
runs, and *stands for* the others. A *parked* message is stored apart, for a person's retry. A *range id* is a
task's id that is a number; the others are 16 bytes. A *recovery* rebuilds the ledger after its last changes were
lost.

*Ledger time* is the ledger's own clock (``Advance``). A *dead letter* is a task that has failed for good. The *task
log* (in SQLite, PostgreSQL or Kafka) stores the submitted tasks. The *proposer* is the sender of a command.
"Version N" means that a command or field has an effect only from version N of the ledger's rules on.
"""

from __future__ import annotations

from enum import IntEnum

import msgspec

from oncekeeper.dedup.ids import Ids
from oncekeeper.raft.ledger.limits import Limit
from oncekeeper.raft.ledger.schedule_commands import DeleteSchedule as DeleteSchedule
from oncekeeper.raft.ledger.schedule_commands import Fire as Fire
from oncekeeper.raft.ledger.schedule_commands import Launched as Launched
from oncekeeper.raft.ledger.schedule_commands import MoveSchedule as MoveSchedule
from oncekeeper.raft.ledger.schedule_commands import PauseSchedule as PauseSchedule
from oncekeeper.raft.ledger.schedule_commands import PutSchedule as PutSchedule
from oncekeeper.raft.ledger.schedule_commands import Timetable as Timetable
from oncekeeper.raft.ledger.session_commands import Abandon as Abandon
from oncekeeper.raft.ledger.session_commands import Enlist as Enlist
from oncekeeper.raft.ledger.session_commands import Heartbeat as Heartbeat
from oncekeeper.raft.ledger.session_commands import Join as Join
from oncekeeper.raft.ledger.session_commands import Keep as Keep
from oncekeeper.raft.ledger.session_commands import Lapse as Lapse
from oncekeeper.raft.ledger.session_commands import Leave as Leave
from oncekeeper.raft.ledger.value_commands import Admit as Admit
from oncekeeper.raft.ledger.value_commands import ChangeRule as ChangeRule
from oncekeeper.raft.ledger.value_commands import ForgetLeads as ForgetLeads
from oncekeeper.raft.ledger.value_commands import NoteLostMerges as NoteLostMerges
from oncekeeper.raft.ledger.value_commands import NoteStrays as NoteStrays


class Result(IntEnum):
    """How a claim is closed by its holder."""

    DONE = 1
    RETRY = 2  # another attempt is allowed after delay_ms of ledger time
    DEAD = 3  # given up: the task becomes a dead letter
    DOUBT = 4  # the result is unknown, as after a worker's death or a timeout: the task becomes a suspect
    RELEASED = 5  # never started: the task may be claimed again, and the attempt does not count


class Fact(IntEnum):
    """What a holder's *work journal* says about a task. In that file, workers mark the start and the end of each
    task."""

    NEVER_STARTED = 1
    STARTED = 2
    FINISHED = 3
    FAILED = 4  # the handler raised an exception, which means that the task did not take effect
    GAVE_UP = 5  # as FAILED, and a retry is useless: the handler said so, or the task is invalid. Version 6
    UNKNOWN = 6  # the journal is lost or proves nothing, so the task may have started. Version 6
    # As STARTED, and the task outlived its deadline. A holder that cannot reach the ledger must kill its tasks when
    # ``Claim.grace_ms`` is over, but this one still ran a second later, as on a frozen machine. So it may have
    # taken effect even after a resolution "not executed" (see ``Dismiss``). Version 8
    RAN_ON = 7


class Lost(IntEnum):
    """Why a claim is closed as DOUBT. Version 6."""

    STARTED = 0  # the task had started, and nobody knows how it ended
    # As STARTED, but the task ran in one process with others, which may be to blame: the process died, or the task
    # reached its time limit after some task had blocked the process. The task's further attempts get a process of
    # their own
    SHARED = 1
    # Nobody knows whether the task has ever started. A node also says this of a task that it has not started, if
    # the task may have run before without the ledger knowing: so long ago that it is forgotten, under another id
    # (its handler has changed queues), or before a recovery
    UNKNOWN = 2
    RAN_ON = 3  # as Fact.RAN_ON. Version 8


class Verdict(IntEnum):
    """A resolution about a suspect. All but HELD close it."""

    EXECUTED = 1
    NOT_EXECUTED = 2
    HELD = 3  # it stays a suspect until a person decides, or its holder testifies how it ended


# --- commands -------------------------------------------------------------------------------------------------


class Advance(msgspec.Struct, frozen=True, array_like=True, tag="A"):
    """Moves ledger time forward by the monotonic time that the leader has measured. Nothing else moves it.

    The ledger limits how much one command can add (by default a second). When the ``timekeeper`` changes, the new
    one's first command adds nothing, because its predecessor may have added the same time already. Neither rule
    applies when ledger time jumps ahead to catch up after an outage (see ``database_ms``).
    """

    timekeeper: str
    """The name of the node that sends this: the leader, or a starting node without a disk that finds ledger time
    behind, and makes it catch up."""
    elapsed_ms: int
    """How much time has passed since the timekeeper's last Advance; 0 from a starting node."""
    database_ms: int = 0
    """Nodes without disks keep the ledger's entries in a database's rows. They send the time of the last row that
    they have read, by the database's clock; other nodes send 0. Ledger time stands still while no such node runs,
    and catches up by this clock (raft/ledger/standstills.py). Version 8."""
    after_ms: int = 0
    """The last ``database_ms`` that the ledger has recorded, as the proposer saw it; 0: none. If the ledger has
    another value by now, another Advance has come in between. Then this command makes only an ordinary step, and
    catches up nothing."""


class RaiseVersion(msgspec.Struct, frozen=True, array_like=True, tag="W"):
    """Makes the ledger follow the rules of ``version`` from this entry on (raft/ledger/versions.py).

    Rejected if ``sessions`` does not name every live session. A node must send it alone in its proposal, in a log
    entry of the kind VERSION (raft/messages.py). A program that is too old to know of versions stops at such an
    entry, instead of going on under the old rules.
    """

    version: int  # must be the one after the ledger's present version
    sessions: tuple[int, ...]  # the sessions whose nodes know ``version``, as far as the proposer has heard


class StartIds(msgspec.Struct, frozen=True, array_like=True, tag="B"):
    """After a recovery, or a restore of the ledger's database, clients may hold range ids that the ledger has
    forgotten. This makes it allocate only ids from ``first`` on. All lower ids count as allocated. Version 2."""

    first: int


class AllocateIds(msgspec.Struct, frozen=True, array_like=True, tag="I"):
    """Reserves ``count`` consecutive range ids, which nobody else will get."""

    count: int


class Claim(msgspec.Struct, frozen=True, array_like=True, tag="C"):
    """Asks for the right to run these tasks."""

    session: int  # of the node that asks; never a lease
    ids: Ids
    attempt: int = 0  # which attempt, from 1; the answer is STALE if the task is at another. 0: any
    scopes: tuple[str, ...] = ()  # the limits that apply, such as "queue:mail" (raft/ledger/limits.py)
    revision: int = 0
    """The index of the last entry that changed a limit, as far as the node knew; 0: none has. If a limit has
    changed since, ``scopes`` may be wrong, so nothing is granted (outcome LIMITED), and the node asks again. -1
    skips this check. Only a recovery sends -1. It claims tasks to put them in doubt or to end them, and runs none.
    Its claim is granted even before the time to which a task was rescheduled. Version 2."""
    start_within_ms: int = 0
    """For tasks under a *rate* (at most N starts in a window of time): the node promises to start them within this
    time after it has proposed the claim, or else to give them back. The ledger counts them against the rate for the
    window plus this time. 0: no rate applies, and they may start at any time. Version 2."""
    lane: int = 0
    """The number of the node's pool of workers that would run the tasks. If a limit refuses the claim, this pool
    gets its own place in the queue of those that wait for limits (raft/ledger/limit_queue.py). Version 6."""
    since_ms: int = 0
    """The pool's place in that queue, the lowest first. It is the time since which the first of these tasks has
    been ready to run (wall clock), minus 2**44 for each level of urgency, which comes mainly from the task's
    priority. So urgency outweighs age (node/coordinator/scheduling/urgency.py). A pool further back may still get a
    share of what is free. Version 6."""
    rank: int = 0
    """Breaks ties in that queue between claims with the same ``since_ms``, the lowest first. It is usually the
    first task's range id, or else its offset in the task log. ``since_ms`` and ``rank`` are ignored if ``scopes``
    is empty. Version 6."""
    lease: int = 0  # the remote worker that shall hold the claim; 0: the session holds it. Version 6
    needs_permit: bool = False
    """Whether each task is granted only if it has a permit for its value (``Admit``), and that value's limits and
    order allow a start now. Version 6."""
    grace_ms: int = 0
    """If their holder goes silent: how long the tasks may run on after its session or lease has expired. They are
    suspects after that, or earlier if the holder signs off, registers anew or is known to be dead. 0: they are
    suspects as soon as it lapses. Version 7."""
    after: Ids | None = None
    """The claim is rejected unless all of these tasks are executed; None: no such condition. So one proposal can
    settle a task and claim the task that waits for it. Version 7."""
    fingerprints: tuple[bytes, ...] | None = None
    """The task log may have several submits of one id, with different arguments, and only the one that reaches the
    ledger first may run. So the claim has a checksum of each task (dedup/first_submits.py), and gets STALE for an
    id for which the ledger knows another checksum. An empty tuple: the node has computed none, and gets STALE for
    each id for which the ledger knows a checksum. An empty checksum (b"") means the same for one task. None:
    nothing is compared, as when the task log has only one submit of each of these ids. Version 8."""


class Expire(msgspec.Struct, frozen=True, array_like=True, tag="EX"):
    """Cancels tasks that have waited, for a first attempt or a retry, for longer than their handler's option
    ``expires`` allows. The proposer has found them. A task is spared if it stands for a merged one that has not
    expired yet. Version 8."""

    ids: Ids
    before_ms: int
    """The proposer's wall clock minus ``expires``. A task has expired if it was submitted and due before this. The
    ledger checks that only for a task that was postponed, or stands for others. For the rest it trusts the
    proposer."""


class PutOffExpiry(msgspec.Struct, frozen=True, array_like=True, tag="PX"):
    """Tells the ledger that tasks were postponed, so that ``expires`` counts from their new times. It changes
    nothing about when they may start. Version 8."""

    times: tuple[tuple[Ids, int], ...]
    """Tasks, each group with the time at which it was due (wall clock)."""


class DoubtRuns(msgspec.Struct, frozen=True, array_like=True, tag="DR"):
    """After the task log has lost its latest part, as in a restore from a backup, *runs* (calls of workflows) may
    start *steps* (their tasks) that they have started before. This command names those runs. Nodes then put each of
    their further steps in doubt instead of starting its first attempt, unless the step is safe to repeat
    (``on_doubt="rerun"``; raft/ledger/run_doubts.py). Version 8."""

    before_ms: int  # the runs that were submitted before this time (wall clock)


class TrustRuns(msgspec.Struct, frozen=True, array_like=True, tag="TR"):
    """A person ends what ``DoubtRuns`` has begun. Steps that are in doubt already stay so. Version 8."""


class Settlement(msgspec.Struct, frozen=True, array_like=True):
    """How the attempts of these tasks, which share one claim, have ended."""

    fence: int
    ids: Ids
    result: Result
    delay_ms: int = 0
    """With RETRY: the time until the next attempt. With DOUBT: how long a program outside of the cluster, which has
    fetched the task, might still be running it (see ``Extend``); 0: there is none. Other results ignore it."""
    lost: Lost = Lost.STARTED  # DOUBT only


class Settle(msgspec.Struct, frozen=True, array_like=True, tag="S"):
    """Closes claims of one session. The answer has the outcomes for the ids of all settlements, in order."""

    session: int  # the holder of the claims: a remote worker's lease, or else the node's session
    settlements: tuple[Settlement, ...]


class Testimony(msgspec.Struct, frozen=True, array_like=True):
    """What the work journal says about these tasks, under the claim with this fence."""

    fence: int
    ids: Ids
    fact: Fact


class Testify(msgspec.Struct, frozen=True, array_like=True, tag="T"):
    """Reports what a node's work journals say about suspects.

    The claims must be those of the holder ``node``, in this incarnation or an earlier one. Each incarnation can
    testify once about an id and fence: its later testimony changes nothing, and is answered FENCED if it would
    close the suspect. NEVER_STARTED is also FENCED once any incarnation has said that the task started, or may
    have: the record of that start may have been lost since. A settlement as DOUBT counts as the testimony of the
    holder's incarnation. A node may send such a settlement for a remote worker, and so use up the worker's one
    testimony. So the worker's own report is sent with its lease's incarnation plus 1, or it could not close the
    suspect.
    """

    node: str
    incarnation: int
    testimonies: tuple[Testimony, ...]


class Rule(msgspec.Struct, frozen=True, array_like=True, tag="R"):
    """Resolves suspects: closes them, or leaves them for a person to decide (``Verdict.HELD``). NOT_EXECUTED allows
    the next attempt.

    It is only about the claim with this fence. ``fence`` 0 means the present suspect, whatever its fence. Who
    decides is usually the handler's *check* (a function that looks for the task's effect), its *policy* for doubts
    (``on_doubt``), or a person.

    Nodes skip a task with the verdict HELD when they read it in the task log. So send HELD only after the task's
    message was parked, or the task could never run again. The exception is a recovery that lacks the message: it
    sets ``by`` to HELD_WITHOUT_MESSAGE (dedup/suspects.py), and nodes do not skip such a task.
    """

    ids: Ids
    verdict: Verdict
    by: str  # "check", "policy:rerun", "human:NAME", ...
    reason: str = ""
    fence: int = 0
    delay_ms: int = 0  # NOT_EXECUTED: until the next attempt. Version 6
    gave_up: bool = False
    """Means all that the field ``failed`` does, and that the handler said that another try would not help. The node
    that claims the task next makes it a dead letter. Version 6."""
    failed: bool = False  # NOT_EXECUTED: the handler has failed, which uses up a retry. Version 6
    may_repeat: bool = False
    """NOT_EXECUTED: if the lost attempt finishes after all, that does no harm, and no person need be told. Version
    8."""


class Dismiss(msgspec.Struct, frozen=True, array_like=True, tag="DM"):
    """Records that a person has dealt with the *late effects* of these tasks: an attempt went on although it was
    resolved as "not executed" (raft/ledger/late_reports.py). Version 8.

    SETTLED means that the effect is dismissed, now or before. NEW: the task has none."""

    ids: Ids
    by: str
    reason: str = ""


class Extend(msgspec.Struct, frozen=True, array_like=True, tag="Y"):
    """Records that a program outside of the cluster, which has fetched these claimed tasks from a node, has got
    ``ms`` from now on to finish them. Version 6.

    The program runs on if that node is lost. The tasks are suspects then, and nodes apply no check or policy to
    them before that time. The ledger itself does not refuse an earlier ``Rule``."""

    fence: int
    ids: Ids
    ms: int


class Cancel(msgspec.Struct, frozen=True, array_like=True, tag="X"):
    """Cancels tasks that have not started, or wait for a retry. SETTLED means that the task is cancelled.

    Claimed tasks and suspects are answered BUSY. With ``running`` (version 2), the holder of a claimed task stops
    it, and it gets no further attempt. But if it then becomes a suspect that is held (``Verdict.HELD``), a person
    decides whether it runs again.
    """

    ids: Ids
    by: str = ""
    running: bool = False
    after_attempt: bool = False
    """Whether tasks that run or are in doubt get no further attempt. They are answered BUSY, and this does not
    interrupt them. Their holder gives back those that it has not started. Version 8."""


class Revive(msgspec.Struct, frozen=True, array_like=True, tag="V"):
    """Allows dead and cancelled tasks to run again, from attempt 1 (a manual retry)."""

    ids: Ids
    by: str = ""
    seen_index: int = 0
    """A retry first parks the task's message, and then sends this command; the leader then moves the message into
    the task log. If the command is late, another retry may have used up that message, and the task may have been
    cancelled again. If it were revived now, it would have no message, and wait for ever. So the proposer names the
    last applied entry (``seen_index``) and the ledger time (``seen_ms``) that it knew before it parked the message.
    A task that was cancelled later stays cancelled. ``seen_index`` 0: no such condition. Version 7."""
    seen_ms: int = 0
    """The ledger compares this with the time of the cancel, because a cancelled task's state has no index of the
    cancel's entry. ``seen_index`` detects two things that the time cannot: a later claim, and a retry and cancel
    that both came later, but at the same ledger time (it moves only in steps)."""
    forgotten: bool = False
    """Whether to revive also ids that the ledger does not know. The proposer has seen that they have failed, so
    long ago that the ledger has forgotten them. Version 8."""
    reopens: bool = False
    """Whether to revive also dead letters that were closed (``Close``), as a workflow's retry does for its step.
    ``seen_index`` and ``seen_ms`` are then the task's last fence and the ledger time of its end, as read when the
    retry began. A task that has ended later stays as it is, so the command can be repeated. Version 8."""
    fingerprints: tuple[bytes, ...] = ()
    """The checksums of the parked messages, one for each id (see ``Claim``). From now on, only a message with that
    checksum can run under the id. Empty: the ledger keeps the checksums that it has. Version 8."""
    due_times_ms: tuple[int, ...] = ()
    """With ``fingerprints``: for each task, the time before which no copy of it in the task log may start (wall
    clock); 0: at once. Version 8."""


class Close(msgspec.Struct, frozen=True, array_like=True, tag="CL"):
    """Closes dead letters: only ``Revive.reopens`` lets them run again. SETTLED means that the task is closed, now
    or before. Version 6.

    ``forgotten``: closes also ids that the ledger has forgotten. The proposer has seen that they are dead letters.
    """

    ids: Ids
    by: str = ""
    reason: str = ""
    forgotten: bool = False


class Hold(msgspec.Struct, frozen=True, array_like=True, tag="O"):
    """Prevents tasks that have not started, or wait for a retry, from being claimed for ``hold_ms`` of ledger time.

    ``hold_ms`` 0 ends the hold, and also the delay of a retry. SETTLED means that the task was in such a state. A
    reschedule needs this: a node may have fetched the task at its old due time, and must not claim it while the due
    time is changed.
    """

    ids: Ids
    hold_ms: int
    due_ms: int = 0
    """The task's new due time (wall clock); 0: the time of any earlier reschedule stays in force. A reschedule
    holds the task, writes this time to the task log, and ends the hold. With the ending command (``hold_ms`` 0),
    the ledger notes the time, and grants no claim before it. With ``hold_ms`` above 0, the write may yet fail. So
    the ledger then notes the time only if it already has a later one for the task, which it replaces
    (raft/ledger/steering.py). Version 8."""
    turn: int | None = None
    """Only one reschedule at a time may work on a task, or the task log and the ledger could end up with different
    times. 0 asks for that *turn*: the answer has the turn's number in its field ``fence``, or has the outcome HELD
    if another reschedule has the turn. But once two thirds of that reschedule's latest ``hold_ms`` have passed, its
    turn may be taken. Later commands name the number, and get STALE if the turn was lost. None: turns are not
    checked, as in a recovery. Version 8."""


class Renew(msgspec.Struct, frozen=True, array_like=True, tag="RN"):
    """The ledger forgets ended tasks after a time (by default 35 days), except executed ones with a range id. This
    command restarts that time for each of these tasks, if at least half of it has passed. The leader sends it for
    tasks whose end must stay known, as when others wait for them (raft/ledger/renewal.py). Version 6."""

    ids: Ids


class KeepKeys(msgspec.Struct, frozen=True, array_like=True, tag="KK"):
    """Tells for how long a node wants the idempotency keys of executed tasks to be remembered. The longest time of
    all nodes counts. A node that has sent no such command wants the default, 35 days. A longer time applies at
    once, and a shorter one only gradually (raft/ledger/key_keeping.py). Version 7."""

    node: str
    keep_ms: int
    nodes: tuple[str, ...]  # all nodes of the cluster; the times of nodes that are not listed are dropped


class PutQueue(msgspec.Struct, frozen=True, array_like=True, tag="Q"):
    """Pauses or resumes a queue."""

    queue: str
    paused: bool
    by: str = ""


class PutLimit(msgspec.Struct, frozen=True, array_like=True, tag="M"):
    """Sets the limit of a queue or handler for the whole cluster; None: removes it. Version 2.

    A limit of the application's code (``owner`` "code") does not replace one that a person has set.
    """

    scope: str  # "queue:NAME" or "handler:NAME"
    limit: Limit | None
    owner: str = "hand"
    """Only if ``limit`` is None: who removes the limit, the application ("code") or a person ("hand"). Otherwise
    ``limit.owner`` counts."""


class PutClass(msgspec.Struct, frozen=True, array_like=True, tag="K"):
    """Records how much a handler's tasks compute, and how long they take, as the nodes have measured or the
    handler's code declares. All nodes use this to choose the tasks' pool of workers, and how many tasks to claim.
    node/coordinator/scheduling/learned_classes.py decides both."""

    handler: str
    kind: str  # "cpu" or "io"
    length: str  # "long" or "short"


class PutAccess(msgspec.Struct, frozen=True, array_like=True, tag="E"):
    """Lets a person or program use the cluster, or changes its role and key. An empty role removes the access.
    Version 4."""

    name: str
    role: str = ""  # such as "view" or "admin" (node/http/access.py lists them); the ledger only stores it
    digest: bytes = b""  # 32-byte hash of the secret key, which no node stores; unused without a role
    expires_ms: int = 0  # wall clock; 0: never
    by: str = ""


class Declare(msgspec.Struct, frozen=True, array_like=True, tag="DC"):
    """Says which version of which application a node runs (raft/ledger/code_versions.py). Version 8."""

    node: str
    app: str  # a digest of the names of the node's applications, so it stays the same from version to version
    code: bytes  # a digest of the version; empty: the node has no application
    handlers: bytes  # the encoded list of its handlers; the ledger only stores it
    handler_queues: tuple[tuple[str, str], ...] = ()
    """Each handler with the queue that this version declares for it (raft/ledger/handler_queues.py)."""


Command = (
    Join | Heartbeat | Leave | Advance | RaiseVersion | StartIds | AllocateIds | Claim | Settle | Testify | Rule
    | Cancel | Revive | Hold | PutQueue | PutClass | PutLimit | PutSchedule | DeleteSchedule | PauseSchedule | Fire
    | Launched | PutAccess | Lapse | Extend | Renew | Close | Enlist | Keep | Admit | ForgetLeads
    | KeepKeys | Abandon | ChangeRule | Expire | NoteLostMerges | NoteStrays | Dismiss
    | Declare | MoveSchedule | DoubtRuns | TrustRuns | PutOffExpiry
)  # fmt: skip
"""When you add a command here, add its version in raft/ledger/versions.py."""


class Proposal(msgspec.Struct, frozen=True, array_like=True):
    """The content of one entry of the ledger's replicated log.

    The pair (proposer, sequence) identifies it. If the same pair is proposed again, the ledger returns the first
    answers, as long as it remembers them (raft/ledger/tokens.py)."""

    proposer: int  # unsigned 64 bits, drawn at random at each start of a proposer
    sequence: int  # counts the proposer's proposals from 1; the log may lack some, or have them out of order
    commands: tuple[Command, ...]
    wall_ms: int = 0
    """The proposer's wall clock; 0 from older programs. The ledger has no wall clock of its own, and uses this one,
    for example to refuse a claim before the time to which its task was rescheduled."""
