"""The ledger's state: its tables, and how to look ids up in them.

The *ledger* is the replicated record of who may run which task, and how tasks have ended. Here an id's *value* is
its entry in ``states``, such as an OpenClaim. ``LedgerState.values`` is about something else: the arguments that a
handler's option ``per`` names, such as one customer.

A *claim* is the right to run a task, and its *fence* is the index of the entry that granted it. Its *holder* is the
*session* of a node, or the *lease* of a remote worker. A *suspect* is a task in doubt. An *entry* is one proposal,
a batch of commands, in the replicated log; but ``entries`` and ``entries_max`` count items of ``states``. A *range
id* is a task's id that is a number. A *key* is an id of 16 bytes: a hash, as of an idempotency key, or random.

A *dead* task, or *dead letter*, has failed for good. A *recovery* rebuilds the ledger after its last changes were
lost. A *container* is a node without a disk. ``Advance`` is the command that moves the ledger's clock. A *proposer*
is a proposal's sender.

Every id that is neither new nor executed has one value in ``states``; executed ids are in ``executed``; every
other id is new. Commands change an id's value only through raft/ledger/transitions.py, which also updates the
indexes and counters beside that map. Old keys leave ``executed`` in another way, and so become new again
(raft/ledger/retention.py).

Nothing here reads a clock or draws a random number, and every loop runs in an order that is the same on all
replicas. The rules that decide which change to make are in the modules beside this one (see raft/ledger/ledger.py).
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from oncekeeper.dedup import task_states
from oncekeeper.dedup.claims import (
    Cancelled,
    Closed,
    Dead,
    IdIndex,
    MergedTask,
    OpenClaim,
    Waiting,
    cut,
    merged,
    repeats,
    single_parts,
)
from oncekeeper.dedup.executed import ExecutedSet
from oncekeeper.dedup.first_submits import FirstSubmits
from oncekeeper.dedup.ids import Ids
from oncekeeper.dedup.overruled import LateEffect, OverruledClaims
from oncekeeper.dedup.pasts import Past
from oncekeeper.dedup.runmap import RunMap
from oncekeeper.dedup.suspects import Suspect
from oncekeeper.dedup.task_states import TaskStates
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.claim_times import ClaimTimes
from oncekeeper.raft.ledger.commands import Heartbeat
from oncekeeper.raft.ledger.events import Event
from oncekeeper.raft.ledger.limits import LimitTable
from oncekeeper.raft.ledger.records import (
    Access,
    Firing,
    HandlerClass,
    KeyKeeping,
    NodeCode,
    NodeSeen,
    Overlap,
    QueueSetting,
    RunDoubt,
    Schedule,
    ScheduleClock,
    Session,
    SetAside,
    WorkerCode,
    WorkerLease,
)
from oncekeeper.raft.ledger.settings import LedgerSettings
from oncekeeper.raft.ledger.steering import Steering
from oncekeeper.raft.ledger.tokens import Tokens
from oncekeeper.raft.ledger.value_table import ValueTable

TaskValue = task_states.TaskValue

STOPPED_SINCE = 2
"""The first version of the ledger that remembers which running tasks were cancelled."""
SEEN_ENDS_SINCE = 7
"""A person's retry of a dead or cancelled task may arrive late, after the task was cancelled anew. From this
version on, the command names the Raft index and the ledger time that its sender had seen, and does not undo a later
cancel. In version 7, the retry may still undo a cancel that came before the ledger's clock moved again. Version 8
prevents that, too (raft/ledger/steering.py)."""
FAILED_APART_SINCE = 7
"""The first version of the ledger in which *failed* tasks (dead, cancelled or closed; dedup/failed.py) do not count
for ``entries_max``, are forgotten a few at a time, and have their own part of a snapshot."""
LEASES_FROM = 1 << 48
"""The numbers of sessions are below this, and those of leases above it."""


class LedgerCorrupt(Exception):
    """An invariant is broken: this replica can no longer be trusted, and its node must stop."""


class Counts(msgspec.Struct, frozen=True):
    """How many ids are in each state.

    ``suspect`` includes the ``held`` ones, about which a person must decide. ``cancelled`` includes expired tasks,
    and dead letters that were *closed*: given up for good, so that only the retry of their workflow can reopen
    them. ``retrying`` are all ids in the state Waiting, also those that were given back unstarted or
    rescheduled."""

    executed: int
    """Keys that the ledger has forgotten do not count. If the ledger restarts the time for which it remembers a
    key, as when a task waits for it (raft/ledger/renewal.py), it stores the key a second time. That key counts
    twice until the older copy is forgotten."""
    claimed: int
    suspect: int
    held: int
    dead: int
    cancelled: int
    retrying: int
    allocated: int
    """How many range ids were given to clients, used or not, or were skipped because a lost ledger may have given
    them out."""
    merged: int = 0
    """How many tasks wait for the end of another one that runs in their place."""
    spared: int = 0  # those of ``executed`` that count only because another task was executed in their place


class LedgerState:
    """The whole state of one ``Ledger``, which alone may change it."""

    FORGET_STEP_MS = 60_000
    """An id's *retention* is the time for which the ledger remembers it. Its end takes effect no sooner than when
    ledger time reaches the next multiple of this, so that ids are forgotten in batches. It may be much later
    (raft/ledger/retention.py).

    Replicas with different values would forget at different times, and so differ. Only simulations may change
    it."""

    def __init__(self, bloom_seed: int, settings: LedgerSettings, speaks: int) -> None:
        self.bloom_seed = bloom_seed
        """The seed of the hashes in ``executed``. Each cluster has its own."""
        self.version = 1
        """The version of the rules that the ledger follows (raft/ledger/versions.py)."""
        self.speaks = speaks
        """The highest version that this replica's program knows, or the setting ``ledger_version_max`` if lower.

        No rule may depend on it, because it differs between replicas."""
        self.heard: dict[int, Heartbeat] = {}
        """The last heartbeat of each live session, by its number; the command that opens the session counts as one.
        It tells the other nodes, for example, which queues the node serves and which versions of the rules it
        knows.

        No rule may depend on it, because a replica that started from a snapshot knows fewer heartbeats."""
        self.clocks: dict[int, int] = {}
        """The wall clock (ms) of each live session's node at its last heartbeat, by the session's number; 0 if its
        program is too old to send it, and no entry before its first heartbeat. The leader compares these to notice
        a clock that has jumped. Snapshots lack this table, so no rule may depend on it."""
        self.claim_times = ClaimTimes()
        """When recent claims were asked for (the proposer's wall clock), by fence. A node may look for a suspect's
        effect in the user's database. Finding no record proves "no effect" only if the records are complete since
        the claim. Snapshots lack this table, so no rule may depend on it either."""
        self.wall_ms = 0
        """The wall clock (ms) that the proposal which is being applied carries from its proposer; 0 if that program
        is too old to send it. All replicas see the same time here, so rules may use it."""
        self.settings = settings
        self.index = 0
        """The index of the entry that is being applied, or was applied last."""
        self.now_ms = 0
        """The ledger's own clock ("ledger time"). It begins at 0, and only ``Advance`` moves it."""
        self.timekeeper = ""
        """The node that proposed the last ``Advance``; "" before the first. A new leader may have measured time
        that the former one has added already. So, after the first, an ``Advance`` from another node makes that node
        the timekeeper, but adds no time except in a catch-up (``database_ms``). Otherwise sessions could end
        early."""
        self.database_ms = 0
        """Only for containers: their database's clock, about at the last ``Advance``. The ledger's clock stands
        still while no container runs or reaches the database. The next ``Advance`` sees from this how long that has
        lasted, and catches up (raft/ledger/standstills.py). 0 before the first, and for nodes with disks."""
        self.worked_ms = 0
        """The proposer's wall clock at the last ``Advance``, or at a later command that claims tasks, reports their
        results, or begins a wait (``note_work``). Ledger time catches up by at most the shorter of two times: that
        since ``database_ms`` by the database's clock, and that since ``worked_ms`` by the wall clock. So a delay
        which such a command has just begun is not cut short. 0 while ``database_ms`` is 0."""
        self.next_id = 1
        """The lowest range id that was not allocated yet."""
        self.last_session = 0
        """The number of the newest session; 0: none yet."""
        self.sessions: dict[int, Session] = {}
        """The live sessions, by number."""
        self.session_of: dict[str, int] = {}
        """The number of each node's live session, by the node's name."""
        self.nodes: dict[str, NodeSeen] = {}
        """The last *incarnation* with which each node has joined, by name, so that an older process of the node
        cannot join again. That number grows with each start, and each time that the node has lost its session.
        Beyond the setting ``nodes_max``, the node without a session that joined longest ago is forgotten."""
        self.leases: dict[int, WorkerLease] = {}
        """The live leases of remote workers, by number."""
        self.lease_of: dict[str, int] = {}
        """The number of each worker's live lease, by the worker's name."""
        self.absent: dict[int, Session | WorkerLease] = {}
        """The sessions and leases that have timed out, but whose tasks may still run for a time (their *grace*), by
        number. They are not *live*, and get no new claims (raft/ledger/absences.py)."""
        self.leases_given = 0
        """How many leases this ledger has given. The newest has the number LEASES_FROM plus this."""
        self.codes: dict[bytes, WorkerCode] = {}
        """The lists of handlers that remote workers have declared, by the digest of each
        (raft/ledger/worker_codes.py)."""
        self.node_codes: dict[bytes, NodeCode] = {}
        """The versions of applications that nodes run, each with its handlers and their schedules, by the digest
        that ``code_of`` and ``ranks`` use, too. An application's newest version stays while ``ranks`` has it, even
        if no node runs it. Its nodes may only be restarting, so the leader must know which schedules to keep in
        ``set_aside``."""
        self.code_of: dict[str, bytes] = {}
        """For each node, by name: the digest of the application's version that it has declared last. Nodes that
        have gone are dropped when any node next declares a version."""
        self.ranks: dict[bytes, int] = {}
        """For each version of the application, by a digest of handlers and source: a number that grows in the order
        in which nodes and remote workers first ran the versions. The highest is the newest. Of the versions that
        nobody runs, only the 256 newest are remembered (raft/ledger/code_versions.py)."""
        self.handler_queues: dict[str, tuple[str, ...]] = {}
        """For each handler, the queues that versions of the application have declared for it. Handlers and queues
        are in the order in which they were last declared. If there are too many, the first ones are forgotten
        (raft/ledger/handler_queues.py)."""
        self.states = TaskStates()
        """The state of each task that is neither new nor executed."""
        self.steering = Steering()
        """Notes on cancels and reschedules (raft/ledger/steering.py). With them, a person's retry that arrives late
        does not undo a cancel, and no copy of a rescheduled task starts before the new time. They also say which
        reschedule may work on a task, from when a rescheduled task's expiry counts, and which tasks may finish
        their present attempt, but get no further one."""
        self.run_doubt = RunDoubt()
        """Here a *run* is one call of a workflow. After the task log has lost data, as in a restore from a backup,
        a run may start tasks again that it had started before. This has the time before which such runs were
        submitted (wall clock; 0: no loss). Until a person trusts these runs, nodes put their tasks in doubt instead
        of starting a first attempt, unless their handler has ``on_doubt="rerun"`` (raft/ledger/run_doubts.py)."""
        self.firsts = FirstSubmits()
        """The task log may have several submits of one id, as Kafka does for a repeated idempotency key. For such
        an id, this has a checksum of the first submit for which a node asked for a claim or permit. A submit with
        another checksum cannot run. The checksum covers the handler, the arguments and a few options. If the log
        stores every submit, a person's retry replaces the checksum by that of the retried message."""
        self.executed = ExecutedSet(bloom_seed, settings.keyed_retention_ms)
        """The ids of the executed tasks. Keys are forgotten after their retention, range ids never."""
        self.key_keeping = KeyKeeping()
        """For how long each node wants executed keys to be remembered. The longest wish counts. The time in force,
        ``settings.keyed_retention_ms``, rises to it at once, or sinks to it slowly (raft/ledger/key_keeping.py)."""
        self.open: dict[int, IdIndex] = {}
        """The claimed ids of each session or lease, by its number. An IdIndex groups ids under numbers: here, their
        fences."""
        self.suspects: dict[str, IdIndex] = {}
        """The tasks in doubt, by the name of the node or remote worker that had claimed them. Each index lists them
        by fence."""
        self.suspects_version = 0
        """Grows with every change of a task in doubt, so that a reader knows when its sorted list of them is
        outdated."""
        self.queues: dict[str, QueueSetting] = {}
        """The queues that were ever paused or resumed, by name."""
        self.classes: dict[str, HandlerClass] = {}
        """What the nodes have measured of each handler, or its code declares, by its name: whether its tasks
        compute or wait, and are short or long."""
        self.limits = LimitTable()
        """How many tasks of a queue or handler may run at once, or start within a time, and the running tasks and
        recent starts that count for that."""
        self.values = ValueTable()
        """A handler's option ``per`` limits or orders its tasks for each customer or the like. This table has the
        *permits* that such tasks need to run. The ledger does not know the handlers' options, so it requires a
        permit only if the node's claim says so (``Claim.needs_permit``)."""
        self.merged = IdIndex()
        """The tasks that do not run, because another one, their *lead*, runs in their place (``unique``,
        ``debounce``). Each is listed under the number that its lead's permit has as ``Permit.merge``, so that all
        can be found when the lead ends."""
        self.stopped: RunMap[str] = RunMap()
        """The tasks that were cancelled while they ran, and by whom. If such a task would wait for another attempt,
        it becomes cancelled instead. It stays here while it is in doubt. But it is removed if the doubt is left to
        a person, who then decides whether it runs again."""
        self.pasts: RunMap[Past] = RunMap()
        """What is known of a task's earlier attempts, such as how many were lost in crashes. Few tasks have
        this. It is dropped when the task is executed or forgotten."""
        self.lost_fences: RunMap[int] = RunMap()
        """A node tells the application that a task has failed for good, and only then the ledger. If the node dies
        in between, the claim is put in doubt, or given back unstarted, and the task may fail again under a new
        fence. So this has the fence of a task's first claim that ended in one of these ways. The notices of both
        failures have this fence in their idempotency key, so the application gets only one
        (raft/ledger/lost_fences.py). The fence is dropped when the task is executed or forgotten, or when a
        person's retry or a recovery lets a dead or cancelled task wait again."""
        self.overruled = OverruledClaims()
        """The claims that were in doubt, and were resolved as "not executed" after their holder had timed out or
        registered anew. They are kept because the holder may still report that the task has finished, which can
        prevent a second run. A claim is forgotten with the holder's report, after ``closed_retention_ms``, or
        sooner if there are too many."""
        self.late_effects: RunMap[LateEffect] = RunMap()
        """Warnings for people: the tasks whose attempt in ``overruled`` went on after all, so that they may have
        taken effect twice. A note stays until a person dismisses it, and for ``closed_retention_ms`` after that."""
        self.access: dict[str, Access] = {}
        """The people and programs that have an access key of their own, by name. The shared secrets for the whole
        cluster and for roles work without being listed here. So an empty table neither opens nor locks the
        cluster."""
        self.schedules: dict[str, Schedule] = {}
        """The schedules, by name."""
        self.firings: dict[tuple[str, int], Firing] = {}
        """The tasks that schedules have decided to submit, and that may not be in the task log yet, by the
        schedule's name and the due time (wall clock)."""
        self.overlaps: dict[str, Overlap] = {}
        """For each schedule, by its name: its last task, and its choice for a due time at which that task has not
        ended: to submit the next one anyway (the default), or to skip that time. A schedule without an entry has
        the default."""
        self.schedule_clocks: dict[str, ScheduleClock] = {}
        """For each schedule whose times have jumped, by name: its last jumps, and how often it was moved back to
        before a firing. Missed times that span over five minutes count as a jump, too. If a wall clock that was far
        ahead is set right, the leader moves the schedule back, and the jumps tell it where the schedule stood
        before. Times that fired too early then fire again. The count of such moves gives their tasks new ids
        (raft/ledger/leaps.py)."""
        self.set_aside: dict[str, SetAside] = {}
        """Schedules as they were before they were deleted or got other times, kept in case the code that declared
        them comes back. If it does within a day of ledger time (ASIDE_MS in raft/ledger/schedules.py), they go on
        from this saved state. By name."""
        self.declared_index = 0
        """The index of the last entry in which the leader changed the schedules that the application declares. A
        change from a leader that has not seen this entry is refused. 0: there was none."""
        self.tokens = Tokens(
            settings.tokens_per_proposer,
            settings.token_spans_max,
            settings.proposers_max,
            settings.proposer_idle_ms,
        )
        """The answers to recent proposals, by proposer and the proposal's number (together its *token*). A repeated
        proposal gets these answers again, and changes nothing."""
        self.events: list[Event] = []  # what the proposal that is being applied will tell all nodes
        self.retiring = IdIndex()
        """The ids in the state Waiting, listed by when their retention ends: ``due_ms`` plus
        ``closed_retention_ms``, divided by ``FORGET_STEP_MS``. At that time the ledger forgets the state of a task
        that has no permit and was never claimed, such as one that was only rescheduled. The task stays in the task
        log, and still runs. For the others the retention begins anew. Before version 6, claimed ones were
        forgotten, too (raft/ledger/retention.py)."""
        self.count_by_state: dict[type[TaskValue], int] = {
            OpenClaim: 0,
            Suspect: 0,
            Waiting: 0,
            Dead: 0,
            Cancelled: 0,
            Closed: 0,
            MergedTask: 0,
        }
        """How many ids are in each kind of state."""
        self.held = 0
        """How many suspects wait for a person."""

    def set_settings(self, settings: LedgerSettings) -> None:
        """Replaces the settings, and passes them on to the parts of the state that have copies of them."""
        self.settings = settings
        self.tokens.set_limits(
            settings.tokens_per_proposer,
            settings.token_spans_max,
            settings.proposers_max,
            settings.proposer_idle_ms,
        )
        self.executed.keyed_retention_ms = settings.keyed_retention_ms

    # --- the clock --------------------------------------------------------------------------------------------

    def note_work(self) -> None:
        """Call it when a command begins a delay or the like. Moves ``worked_ms`` to the proposer's wall clock. If
        the ledger's clock then catches up after an outage, it adds only the time since this command, and so does
        not cut that delay short."""
        if self.database_ms:
            self.worked_ms = max(self.worked_ms, self.wall_ms)

    def begin_wait(self, ms: int) -> int:
        """Returns the ledger time at which a wait of this length ends. Unlike a plain sum with ``now_ms``, the
        wait keeps its length if the clock is about to catch up after an outage."""
        if ms:
            self.note_work()
        return self.now_ms + ms

    # --- questions --------------------------------------------------------------------------------------------

    def home(self, value: TaskValue) -> tuple[IdIndex, int] | None:
        """Returns the index that lists the ids with this value, and the number under which it does.

        None for dead and cancelled tasks, which no index lists."""
        kind = type(value)
        if kind is OpenClaim:
            return self.open[value.session], value.fence  # type: ignore[union-attr]
        if kind is Suspect:
            return self.suspects[value.node], value.fence  # type: ignore[union-attr]
        if kind is MergedTask:
            return self.merged, value.merge  # type: ignore[union-attr]
        if isinstance(value, Waiting):
            return self.retiring, (value.due_ms + self.settings.closed_retention_ms) // self.FORGET_STEP_MS
        return None

    def under(self, held: IdIndex, key: int) -> Iterator[tuple[Ids, int, TaskValue]]:
        """Yields (ids, count, value) for the ids that belong under the number ``key`` of the index ``held``, each
        id once.

        The index may still list ids whose value has changed, so this checks each in ``states``."""
        listed = merged(held.parts(key))
        for part, count, value in cut(listed, self.states.unended.spans(listed)):
            if value is not None and self.home(value) == (held, key):
                yield part, count, value

    @property
    def entries(self) -> int:
        """How many items of ``states`` count for the setting ``entries_max``. Consecutive range ids with one value
        are one item."""
        failed = 0 if self.version >= FAILED_APART_SINCE else self.states.failed.entries
        return self.states.unended.runs + failed

    def holder(self, number: int) -> Session | WorkerLease | None:
        """Returns the session or lease with this number, if it is live or absent."""
        return self.sessions.get(number) or self.leases.get(number) or self.absent.get(number)

    def all_leases(self) -> list[WorkerLease]:
        """Returns the live leases, and the absent ones."""
        return [
            *self.leases.values(),
            *(each for each in self.absent.values() if isinstance(each, WorkerLease)),
        ]

    def parts(self, ids: Ids) -> Iterator[tuple[Ids, int, TaskValue | None]]:
        """Yields ``ids`` in parts that have one value each: (ids, count, value).

        The caller may change a part before it asks for the next one. So if a command names an id twice, the second
        occurrence sees the change made for the first. If a change also affects other ids, as the end of a lead
        (see ``merged``) does, later parts may have outdated values."""
        if not repeats(ids):
            return cut(ids, self.states.spans(ids))
        return (part for single in single_parts(ids) for part in cut(single, self.states.spans(single)))

    def unknown(self, ids: Ids) -> Iterator[tuple[Ids, int, Outcome]]:
        """Yields (ids, count, outcome) for ids without a value in ``states``: EXECUTED, UNALLOCATED (a range id
        that the ledger has not given out) or NEW."""
        for part, count, executed in cut(ids, self.executed.spans(ids)):
            if executed:
                yield part, count, Outcome.EXECUTED
                continue
            if all(start + length <= self.next_id for start, length in part.runs):
                yield part, count, Outcome.NEW
                continue
            yield from self._allocation(part)

    def _allocation(self, ids: Ids) -> Iterator[tuple[Ids, int, Outcome]]:
        for start, length in ids.runs:
            known = min(length, max(0, self.next_id - start))
            if known:
                yield Ids(((start, known),)), known, Outcome.NEW
            if known < length:
                yield Ids(((start + known, length - known),)), length - known, Outcome.UNALLOCATED
        if ids.keys:
            yield Ids((), ids.keys), len(ids.keys), Outcome.NEW

    def counts(self) -> Counts:
        return Counts(
            executed=self.executed.count,
            claimed=self.count_by_state[OpenClaim],
            suspect=self.count_by_state[Suspect],
            held=self.held,
            dead=self.count_by_state[Dead],
            cancelled=self.count_by_state[Cancelled] + self.count_by_state[Closed],
            retrying=self.count_by_state[Waiting],
            allocated=self.next_id - 1,
            merged=self.count_by_state[MergedTask],
            spared=self.values.spared.total(),
        )
