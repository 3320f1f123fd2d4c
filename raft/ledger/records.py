"""What the ledger remembers of sessions, workers, queues, people and schedules.

The *ledger* is the cluster's replicated state, and an *entry* is one of its Raft log. A *session* is a node's
registration in the ledger, and a *lease* is a remote worker's. "Version N" is the version of the ledger's rules
that added a record. *Ledger time* is the ledger's own clock. A *firing* is one time at which a schedule submits its
task.

Snapshots store these records as arrays, so the order of their fields must never change.
"""

from __future__ import annotations

import msgspec

from oncekeeper.raft.ledger.commands import (
    Timetable,
)
from oncekeeper.raft.ledger.settings import LedgerSettings


class KeyKeeping(msgspec.Struct, frozen=True, array_like=True):
    """For how long the nodes want the idempotency keys of executed tasks to be remembered
    (raft/ledger/key_keeping.py). Version 7."""

    wishes: tuple[tuple[str, int], ...] = ()
    """(node, milliseconds) for each node whose setting is not the default."""
    wanted_ms: int = LedgerSettings().keyed_retention_ms
    """The longest time that any node wants. The time for which the ledger really remembers keys
    (``keyed_retention_ms``, the *time in force*) follows it: upwards at once, but downwards only by 18 % a day. The
    reason: a waiting task may depend on an executed one (``after``), whose key the leader must *renew* (restart its
    time) before it is forgotten. A sudden cut would leave no time for that (raft/ledger/renewal.py)."""
    known_from_ms: int = 0
    """When the time in force is raised, the keys that were forgotten under the shorter one do not come back. So
    keys that were executed before this ledger time may be missing; 0: no raise has left such a gap. If a node reads
    such an old task, and the ledger does not know its key, the node does not run it, but puts it *in doubt*: nobody
    knows whether it has taken effect."""


class RunDoubt(msgspec.Struct, frozen=True, array_like=True):
    """If the task log has lost data, as by a restore from a backup, a run of a workflow may start steps again that
    it had started before. So nodes put the further steps (tasks) of older runs in doubt instead of starting them,
    unless their handler is safe to repeat. The handler's *check* (a function that looks for the effect) or a person
    must then decide each. That goes on until a person *trusts* the runs (raft/ledger/run_doubts.py). Version 8."""

    before_ms: int = 0
    """The doubt is about the runs that were submitted before this time (wall clock); 0: no doubt has begun."""
    trusted_index: int = 0
    """The index of the entry by which a person has trusted the runs, and so ended the doubt; 0: nobody has."""

    @property
    def is_open(self) -> bool:
        return self.before_ms > 0 and not self.trusted_index

    def covers(self, fence: int) -> bool:
        """Whether an attempt was granted before the doubt had ended. ``fence``: the index of the entry that granted
        it. False if there has been no doubt."""
        return self.is_open or fence < self.trusted_index


class Session(msgspec.Struct, frozen=True, array_like=True):
    """A node's session. Without heartbeats it lapses when ledger time reaches ``expires_ms``, or earlier if the
    leader finds the node silent (raft/ledger/sessions.py)."""

    session: int
    """Its number: the index of the entry that has opened it, or the next unused number if that is higher."""
    node: str
    incarnation: int
    """Grows with each start of the node, and each time that the node joins anew because it has lost its session."""
    timeout_ms: int
    """How far each heartbeat moves ``expires_ms`` ahead of the ledger's time."""
    expires_ms: int
    consumes: bool
    """Whether the node may own partitions of the task log, and takes tasks. A node that is set up to take tasks
    says False while it drains, or finds that it cannot do its work (node/session/fitness.py)."""
    http: str
    """The address of the node's HTTP API (host:port). It is only stored: nodes get each other's addresses from the
    cluster's list of members."""


class WorkerLease(msgspec.Struct, frozen=True, array_like=True):
    """The lease of a remote worker (raft/ledger/leases.py). Its first five fields are named as those of a Session,
    and have the same roles, so that the ledger can treat both alike as holders of tasks."""

    session: int  # the lease's number; counted up from LEASES_FROM, so above that of any session
    node: str  # the worker's name
    incarnation: int  # grows with each lease that the worker loses
    timeout_ms: int
    expires_ms: int
    since_ms: int
    """When the lease was given (ledger time)."""
    queues: tuple[str, ...]
    """The queues whose tasks the worker takes. Empty: all queues."""
    code: bytes
    """A digest of the worker's handlers and of the queues that its access key allows. The ledger finds the worker's
    ``WorkerCode`` by this digest."""
    host: str
    """Its machine's name, for people."""
    release: str
    """Its release of Oncekeeper. While a worker of an old release has a lease, nodes prefer formats that it can
    read, and the leader may put off the ledger's upgrade to version 8 (node/views/cluster/old_workers.py)."""
    source: str = ""
    """A digest of its application's source. It tells apart versions that declare the same handlers. Empty: the
    worker has named none."""


class WorkerCode(msgspec.Struct, frozen=True, array_like=True):
    """The handlers that remote workers have declared."""

    handlers: bytes
    """The encoded list of handlers. The ledger only stores it for the nodes."""
    scope: tuple[str, ...]
    """The queues that the worker's access key allows; empty: all. ``handlers`` may also have handlers of other
    queues. These are stored without their schedules, and nodes prefer the options from a worker that may serve the
    handler's queue."""
    rank: int
    """Higher for a version of the application that the ledger first saw later, so that the newest can be told
    during a deploy. From version 8 on, old code that comes back keeps its rank, and if several versions of the
    source declare these handlers, this is the highest of their ranks (raft/ledger/code_versions.py)."""


class NodeCode(msgspec.Struct, frozen=True, array_like=True):
    """A version of an application that nodes have declared. Version 8."""

    app: str
    """A digest of the names of the node's applications."""
    handlers: bytes
    """The encoded list of its handlers. The ledger only stores it for the nodes."""
    rank: int  # higher for a version that the ledger first saw later; old code that comes back keeps its rank
    handler_queues: tuple[tuple[str, str], ...] = ()  # each handler with the queue that this version declares


class NodeSeen(msgspec.Struct, frozen=True, array_like=True):
    """The highest incarnation (see ``Session``) with which a node has joined, so that an older process of that node
    cannot join again. ``joined_ms``: when it joined last (ledger time). Beyond the setting ``nodes_max``, the
    ledger forgets the node that joined longest ago and has no session."""

    incarnation: int
    joined_ms: int


class QueueSetting(msgspec.Struct, frozen=True, array_like=True):
    """Whether a queue is paused, who has set that, and when (ledger time)."""

    paused: bool
    by: str
    since_ms: int


class Access(msgspec.Struct, frozen=True, array_like=True):
    """A person or program that may use the cluster."""

    role: str
    """What it may do, such as "admin", or "worker/mail,video" for a remote worker of two queues. The ledger only
    stores this text, and the nodes' HTTP API interprets it."""
    digest: bytes
    """The digest of its key. No node stores the key itself."""
    expires_ms: int  # wall clock; 0: never
    by: str
    """With ``since_ms``: who has set it, and when (ledger time)."""
    since_ms: int
    revision: int
    """The index of the entry that has set it. When it changes, the web console ends the sign-ins made with the
    key."""


class HandlerClass(msgspec.Struct, frozen=True, array_like=True):
    """What the nodes have learned about the tasks of a handler, or what its code declares."""

    kind: str
    """"cpu" or "io". A handler on threads without a declared ``kind`` becomes "cpu" if its tasks need much
    processor time on average, however long they also wait (node/coordinator/scheduling/learned_classes.py has the
    thresholds). If the node has processes for such handlers, its tasks then run there."""
    length: str
    """Whether they run for a "short" or a "long" time. Long: declared so, or over 100 ms on average. Short: under
    50 ms. In between, the class stays. A node takes a long task only for a worker slot that no other long task
    has, and keeps fewer waiting tasks in memory if they are long."""


class Schedule(msgspec.Struct, frozen=True, array_like=True):
    """A schedule. Its times are by the wall clock of the node that proposed the change.

    Ledger time cannot serve for this, because it has no calendar."""

    timetable: Timetable
    """When it fires, and the task that each firing submits."""
    owner: str
    """"code": the application declares it. "hand": a person has made it."""
    by: str  # who last changed, paused or resumed it
    paused: bool
    revision: int
    """The index of the entry that has last changed the schedule, or moved it after a jump of the clock. A pause or
    a firing does not count. The leader's command to fire names the revision that the leader has seen, and is
    refused if that is outdated. A person's change or deletion may name one, too, but only the node checks that."""
    since_ms: int
    """The schedule fires only for times after this one. This is when the schedule got its present times or was
    resumed, or the time to which the leader has moved it after a jump of the clock."""
    fired_ms: int = 0
    """The latest due time that has fired, or was left out by the option ``overlap`` or ``catch_up``; 0: none. It
    goes back to 0 only if the schedule follows a clock that was set back (``Leap``)."""
    fired: int = 0  # how many firings have made a task; those that were left out do not count
    missed: int = 0
    """How many firings were missed, as while the cluster was down, and not made up for. The timetable's
    ``catch_up`` decides that."""

    @property
    def last_ms(self) -> int:
        """The schedule fires only for later times."""
        return max(self.since_ms, self.fired_ms)


class SetAside(msgspec.Struct, frozen=True, array_like=True):
    """If the code that declares a schedule stops running, the leader may delete the schedule, or give it the times
    that the remaining code declares. But that code may only be restarting. So this record keeps the schedule as it
    was. It is made if that code is the application's newest version. It is also made if the cluster has ever had a
    remote worker, because any schedule may then belong to a worker that has gone. If the code comes back within a
    day, the schedule goes on after the ``last_ms`` that is kept here, or after its last firing if it has fired
    meanwhile under the remaining code's times. Version 8."""

    schedule: Schedule
    at_ms: int  # when it was set aside (ledger time)


class Leap(msgspec.Struct, frozen=True, array_like=True):
    """A jump in a schedule's times, because the wall clock was changed or the cluster was down. A gap of missed
    times counts only if it is over five minutes. The leader needs these records to notice when the wall clock
    returns to an earlier setting (raft/ledger/leaps.py). Version 8."""

    left_ms: int
    """The schedule's ``last_ms`` before the jump (wall clock)."""
    at_ms: int
    """When the jump happened (ledger time)."""
    missed_until_ms: int = 0
    """If the jump is a gap of missed times: the due time at which the gap ends (wall clock). 0 if the leader has
    moved the schedule, to follow a clock that was changed."""
    was_ahead: bool = False
    """Whether this jump has moved the schedule back into the times that the previous jump had missed. That shows
    that the previous jump came from a clock that was wrongly ahead. The leader then assumes that the wrong clock
    has come back only if the present clock is at most a second behind what the wrong one would show. The usual
    margin is five minutes."""


class ScheduleClock(msgspec.Struct, frozen=True, array_like=True):
    """How one schedule has followed jumps of the wall clock. Version 8."""

    era: int = 0
    """How often the schedule was moved back to before a time that had fired. This number is a part of its tasks'
    ids, so a time that fires again makes a new task, and is not dropped as a duplicate. It outlives a deletion of
    the schedule."""
    leaps: tuple[Leap, ...] = ()
    """The last jumps, the oldest first; at most LEAPS_MAX (raft/ledger/leaps.py)."""


class Overlap(msgspec.Struct, frozen=True, array_like=True):
    """Whether a schedule's tasks may overlap, and what the ledger needs to prevent that. Version 6."""

    rule: str = "allow"
    """Either "allow", or "skip": a firing is left out while the task of the last one has not ended."""
    task: bytes = b""
    """The id of the schedule's last task, under either rule; empty if there was none."""
    task_ms: int = 0  # the time of that firing (wall clock)
    has_ended: bool = True
    """Whether ``task`` had ended when the ledger last looked, which it does once a minute. The ledger forgets ended
    tasks after a time. Without this field, a forgotten ``task`` would look like one that has not started yet."""
    in_a_row: int = 0
    """How many firings were left out because ``task`` had not ended. The next firing that makes a task resets
    it, and so does a change of ``rule`` or the schedule's deletion."""
    held_since_ms: int = 0  # ledger time of the first firing that ``in_a_row`` counts; 0: none
    skipped: int = 0
    """How many firings were ever left out because an earlier task had not ended."""
    skipped_ms: int = 0  # the due time of the last of these (wall clock); 0 if there is none
    behind: bytes = b""
    """The id of the task that had not ended when the firing at ``skipped_ms`` was left out."""


class Firing(msgspec.Struct, frozen=True, array_like=True):
    """A firing that was decided, but may not be in the task log yet.

    It holds the task as the schedule defined it at that moment."""

    name: str
    """With ``at_ms``: the schedule, and the time for which it fired (wall clock)."""
    at_ms: int
    revision: int
    """The schedule's revision at that moment. Only the checks of the ledger's invariants read it."""
    timetable: Timetable
