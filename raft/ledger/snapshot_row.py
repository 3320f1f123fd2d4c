"""The stored format of a ledger's tables: the fields of a snapshot's *row*, and which versions have them.

The *ledger* is the replicated record of tasks, and raft/ledger/snapshot.py writes and reads its snapshots. Its *map
of states* has each task that is neither new nor executed: ids that are numbers as *runs* (start, count), and ids of
16 bytes (*keys*) one by one. The *executed set* has the ids of the executed tasks. The *failed* tasks are the dead
(failed for good) and cancelled ones. From version 7 on, these two tables follow the row in the snapshot.

The ledger's rules have versions. A field that a later version adds must be at the end of ``SnapshotRow`` (or of
``LedgerSettings``), with a default. It is written only from that version on (``FIELD_COUNTS``), so that the bytes
and digests of older versions stay as they are.
"""

from __future__ import annotations

import msgspec

from oncekeeper.dedup.first_submits import FirstSubmitsRow
from oncekeeper.dedup.ids import Ids, TaskId
from oncekeeper.dedup.overruled import LateEffect, Overruled
from oncekeeper.dedup.pasts import Past
from oncekeeper.raft.ledger.limit_queue import LimitTicket
from oncekeeper.raft.ledger.limits import LimitsRow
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
from oncekeeper.raft.ledger.state import TaskValue
from oncekeeper.raft.ledger.steering import SteeringRow
from oncekeeper.raft.ledger.tokens import ProposerRow
from oncekeeper.raft.ledger.value_table import AddedRow, ValuesRow


class SnapshotRow(msgspec.Struct, frozen=True, array_like=True):
    """The state as it is stored. Unless it says otherwise, a field is that of LedgerState with the same name.

    Only the order of the fields is stored, not their names. Dictionaries are stored as pairs."""

    bloom_seed: int
    """The seed of the hashes in the executed set. Each cluster has its own."""
    settings: LedgerSettings
    index: int  # of the last Raft entry that was applied
    now_ms: int
    """The ledger's own clock. It starts at 0, and only reports of elapsed time (``Advance``) move it."""
    timekeeper: str
    """The node that last reported elapsed time; "": none yet. The first report of a different node adds no time,
    because the former node may have reported the same time already. The exception is a report that lets the clock
    catch up after an outage (see ``database_ms``)."""
    next_id: int
    """The first number of the next range of task ids. The ledger never gives out a lower one."""
    last_session: int
    """The number of the newest *session*, a node's registration; 0: none yet. It is not a count: a session's number
    is the index of the Raft entry that opened it, or the previous session's number plus one if that is higher."""
    sessions: tuple[Session, ...]  # those of the live nodes
    nodes: tuple[tuple[str, NodeSeen], ...]
    """By the node's name: its *incarnation* at its last join, and the ledger's time of that. A node raises this
    number at each start, and after it has lost its session. The ledger refuses a join with a lower one. Beyond the
    setting ``nodes_max``, the node without a session that joined longest ago is forgotten."""
    queues: tuple[tuple[str, QueueSetting], ...]  # those that were ever paused or resumed, by name
    classes: tuple[tuple[str, HandlerClass], ...]  # by handler: its tasks compute or wait, are short or long
    schedules: tuple[tuple[str, Schedule], ...]
    """By name: each schedule's definition, whether it is paused, and up to which time it has fired."""
    proposers: tuple[ProposerRow, ...]
    """The answers to each node's recent batches of commands, so that a repeated batch changes nothing
    (``LedgerState.tokens``)."""
    values: tuple[TaskValue, ...]
    """The distinct states in the map of states (not ``LedgerState.values``). Each is stored once, in the order in
    which ``runs`` and then ``keyed`` first name it. From version 7 on, this field, ``runs`` and ``keyed`` lack the
    failed tasks, which follow the row."""
    runs: tuple[tuple[int, int, int], ...]
    """The map's runs, ascending: (start, count, position in ``values``)."""
    keyed: tuple[tuple[tuple[bytes, ...], int], ...]
    """The map's keys, ascending: (keys, position in ``values``)."""
    executed: memoryview
    """The bytes of the executed set. Empty if they follow the row."""
    firings: tuple[Firing, ...] = ()
    """The tasks that schedules have decided to submit, until the leader reports that the task log has them. So some
    may be in the log already. Snapshots from before there were schedules lack this field and all later ones."""
    version: int = 1  # of the ledger's rules
    limits: LimitsRow = LimitsRow()
    """How many tasks of a queue or handler may run at once, or start within a time, and the running tasks and
    recent starts that count for that. Also each queue's share of the workers (raft/ledger/limits.py)."""
    stopped: tuple[tuple[Ids, str], ...] = ()
    """Tasks that were cancelled while they ran, and by whom. If such a task would wait for another attempt, the
    ledger cancels it instead. A task stays listed while it is *in doubt* (it may or may not have taken effect). It
    is removed if the doubt is left to a person, who then decides whether the task runs again."""
    access: tuple[tuple[str, Access], ...] = ()
    """The people and programs that have an access key of their own, by name. The cluster's token, and the tokens of
    roles, work without being listed here."""
    pasts: tuple[tuple[Ids, Past], ...] = ()
    """What a task's earlier attempts mean for its next: for example, how many were lost in crashes and so use up no
    retry. Few tasks have such a record. It stays until the task is executed or forgotten (dedup/pasts.py)."""
    limit_tickets: tuple[LimitTicket, ...] = ()
    """The queue for ``limits``: each pool of workers, of any node, that a limit has refused a start, sorted by
    the priority and age of its next task (``LedgerState.limits.queue.tickets``)."""
    leases: tuple[WorkerLease, ...] = ()  # the registrations of the live remote workers
    leases_given: int = 0  # how many leases there have ever been; the next one's number follows from it
    codes: tuple[tuple[bytes, WorkerCode], ...] = ()
    """Each list of handlers that remote workers have declared, by the digest of the list."""
    value_permits: ValuesRow = ValuesRow()
    """A handler's option ``per`` limits or orders its tasks for each customer or the like, and such a task runs
    only with a *permit*. This has the permits, and the recent starts that count for each customer's rate (from
    ``LedgerState.values``)."""
    overlaps: tuple[tuple[str, Overlap], ...] = ()
    """By the schedule's name: its last task, and whether it skips a due time while that task has not ended."""
    absent_sessions: tuple[Session, ...] = ()
    """With ``absent_leases``: the silent nodes and remote workers whose tasks may still run
    (``LedgerState.absent``)."""
    absent_leases: tuple[WorkerLease, ...] = ()
    key_keeping: KeyKeeping = KeyKeeping()
    """For how long each node asks the ledger to remember executed keys. The longest time counts: the ledger raises
    ``settings.keyed_retention_ms`` to it at once, or lowers it slowly."""
    queues_of_permits: tuple[tuple[TaskId, str], ...] = ()
    """With a handler's option ``unique="waiting"``, a task that has not started also does the work of later ones,
    which then never run. That must not happen if its queue is paused and theirs is not. So this has the queue of
    each task that can still do the work of later ones, by id (``ValueTable.queues``)."""
    overruled: tuple[tuple[Ids, Overruled], ...] = ()
    """Attempts that were in doubt because their node or worker had gone silent or registered anew, and were then
    declared "not executed": by a person, the handler's option ``on_doubt``, or its function that looks for the
    effect. If the node or worker reports a success after all, that can still prevent a second run. An attempt stays
    listed until its node or worker reports, ``settings.closed_retention_ms`` have passed, or there are too many."""
    late_effects: tuple[tuple[Ids, LateEffect], ...] = ()
    """Tasks that may have taken effect twice, because an attempt in ``overruled`` has finished after all, or still
    ran when its silent node or worker should have killed it. These notes only inform people."""
    added_to_values: AddedRow = AddedRow()
    """The tables that version 8 has added to ``LedgerState.values``, such as the submit times of unique and
    debounced tasks. In ``value_permits`` they would change the bytes of older versions."""
    steering: SteeringRow = SteeringRow()
    """Notes on cancels and reschedules (raft/ledger/steering.py). With them, a person's retry that was sent before
    a cancel cannot undo it, no copy of a rescheduled task starts before the new time, and reschedules of one task
    take turns. They also name the tasks that may finish their present attempt, but get no further one."""
    node_codes: tuple[tuple[bytes, NodeCode], ...] = ()  # the versions of nodes' applications, by digest
    code_of: tuple[tuple[str, bytes], ...] = ()  # the digest that each node has declared last, by its name
    ranks: tuple[tuple[bytes, int], ...] = ()
    """A number for each version of the application's code, which grows in the order in which the versions first
    ran. If nodes run several versions that share a handler, the leader takes the schedules of the one with the
    highest number. A node's version is named by its digest in ``node_codes``, and a remote worker's by its digest
    in ``codes`` followed by that of its source."""
    schedule_clocks: tuple[tuple[str, ScheduleClock], ...] = ()
    """For each schedule whose times have jumped (a changed wall clock, or a long outage), by name: its last jumps,
    and how often the leader has moved it back to before a time that had fired. That count is part of its tasks'
    ids, so such a time can fire again."""
    set_aside: tuple[tuple[str, SetAside], ...] = ()
    """By name: schedules as they were before the leader deleted them or changed their times, kept in case the code
    that declares them comes back. If it does within a day, they go on from the state kept here. The leader asks to
    keep a schedule if that code is an application's newest version and no node runs it. It asks for every schedule
    if ``codes`` is not empty, because any schedule may then be that of a remote worker that has gone. A changed
    schedule is in ``schedules``, too, in its new form."""
    declared_index: int = 0
    """The index of the last Raft entry in which the leader changed the schedules that the code declares. 0: none. A
    change from a leader that has not seen this entry is refused, because it could undo a newer deploy."""
    database_ms: int = 0
    """If the ledger is in PostgreSQL: the database's clock, about at the timekeeper's last report; otherwise, and
    before the first, 0. ``now_ms`` stands still while no node reaches the database. The next report sees the gap by
    this time, and adds it if it is over five seconds, but at most a quarter of the time for which the ledger
    remembers ended tasks."""
    worked_ms: int = 0
    """When the timekeeper made its last report, or a later command asked to run tasks, reported their results, or
    began a wait (by the sender's wall clock); 0 while ``database_ms`` is 0. After a gap, ``now_ms`` gains no more
    than the time since then, so a delay that such a command has just begun is not cut short."""
    firsts: FirstSubmitsRow = FirstSubmitsRow()
    """The task log may have several submits of one id: Kafka stores a repeated idempotency key again, and a program
    that submits without Oncekeeper's client may choose a number that is in use. For such an id, this has a checksum
    of handler, arguments and some options of the first submit that asked to run. A submit with another checksum
    cannot run; an equal one is the same task (dedup/first_submits.py)."""
    lost_fences: tuple[tuple[Ids, int], ...] = ()
    """Ensures that the application gets only one *notice* that a task has failed for good. A node stores the notice
    before it tells the ledger. If the node dies in between, the attempt is put in doubt or given back unstarted,
    and the task may fail again, with a second notice. So this has the *fence* (the Raft index that granted it) of
    each task's first attempt that ended in one of these two ways. A notice's idempotency key contains that fence,
    or the failing attempt's own if the task is not listed here. Both notices thus have the same key.

    A task's fence is removed when the task is executed or forgotten, or when a person's retry or a recovery from a
    backup lets a dead or cancelled task wait again."""
    run_doubt: RunDoubt = RunDoubt()
    """After the task log has lost data, as in a restore from a backup, any workflow that was submitted before
    ``before_ms`` (wall clock; 0: no loss) may repeat a *step*, one of its tasks. So nodes put each step of these
    workflows in doubt instead of running its first attempt, unless it is safe to repeat (``on_doubt="rerun"``).
    That lasts until a person says to trust these workflows, all at once."""
    handler_queues: tuple[tuple[str, tuple[str, ...]], ...] = ()
    """For each handler, the last few queues that its code has declared. Handlers and queues are in the order in
    which they were last declared. A key's id depends on the queue, so after a handler has moved, a node needs these
    to find the key's former ids."""


FIELD_COUNTS = {
    1: (18, 22),
    2: (21, 22),
    3: (21, 22),
    4: (22, 22),
    5: (22, 22),
    6: (29, 22),
    7: (33, 22),
    8: (49, 22),
}
"""For each version of the ledger: (how many fields of SnapshotRow, how many of LedgerSettings) its snapshots
have, counted from the first. The remaining fields get their defaults when a snapshot is read."""
