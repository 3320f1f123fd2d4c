"""The limits and intervals of the coordinator (no I/O)."""

from __future__ import annotations

import msgspec


class ValueSettings(msgspec.Struct, frozen=True):
    """Limits for tasks that wait behind others with the same value of ``per``, such as the same customer.

    A task needs a *permit* for its value from the *ledger* (the cluster's replicated record of tasks). The tasks
    that wait for one are the value's *line*, which is *blocked* while no permit is free. Lines that do not fit into
    memory are in the *store*, a table of waiting tasks, and a *sweep* looks through the store for them. If a value
    floods the log, its line keeps whole batches as they were read, as its *overflow*. With the options ``unique``
    or ``debounce``, tasks of one value are *merged*: one of them runs for all."""

    tasks_max: int = 65_536
    """A soft bound on the tasks in memory in all lines. Beyond it, each line keeps only one task, and a blocked
    line none; the rest go to the store. Very many lines can still exceed it. So beyond four times this, only one
    line of each partition, handler and queue may wait to ask for a permit, instead of ``ready_max``."""
    line_tasks: int = 256
    """How many tasks one line may have in memory. It may have only a 16th of this once all lines together have half
    of ``tasks_max``. With ``unique`` or ``debounce``, a line that is asking for a permit may keep up to a quarter
    of ``tasks_max``. A line with large arguments keeps one task once over half of
    ``CoordinatorSettings.bodies_bytes_max`` is used."""
    ready_max: int = 4_096
    """How many lines of one partition, handler and queue may wait in memory to ask for a permit. Further ones go to
    the store. The number also pauses reading the log, in two cases. All reading pauses while the node has more new
    lines than this that have not yet looked for their earlier tasks in the store. The reading of one partition
    pauses while over a 16th of this many of its lines wait until all partitions were searched for earlier tasks of
    their value, which a submitter that did not know ``per`` may have put anywhere."""
    admitted_max: int = 512
    """Tasks of one partition, handler and queue that have a permit, and were not claimed yet. At this number,
    the node asks for no further permits for them."""
    merging_max: int = 4_096
    """Replaces ``admitted_max`` with ``unique`` or ``debounce``, where a task holds its permit while others are
    merged into it."""
    sweep_rows: int = 128
    """How many rows of the store one step of a sweep reads (node/coordinator/waiting/hash_range.py). Two other
    bounds follow from it. Besides a sweep, one request loads at most ``4 * sweep_rows`` lines. And lines that a
    sweep has found have waited already, so for them the bound ``ready_max`` is higher by ``2 * sweep_rows``."""
    sweep_ms: int = 15_000  # the least time between two periodic sweeps of the same part of the store
    idle_ms: int = 5_000
    """The time for two checks, and also the interval between them. First, a blocked line goes to the store if it
    has got no permit for this long. (A line that is not blocked, and only waits for its turn to ask, usually stays
    120 times as long.) Second, a task that has had its permit for this long may be stuck in a line or in the store,
    where it blocks its value. So the node looks for it there, and lets it go on."""
    read_max: int = 512
    """How many tasks a read of the log asks for at most, if the partition's last read put at least half of this
    number into lines one by one. Each may need a new line, and a large read would block the event loop, which also
    replicates the ledger. The log's reader has a similar bound, which is always this field's default."""
    overflow_row: int = 16
    """A batch can go into an overflow if it has at least so many tasks, all of one value and with small
    arguments, and that value's line is long already."""
    overflow_copies: int = 128
    """Overflows go to the store in the background, in at most ten steps a second. One step moves at most this many
    tasks if the store needs a copy of each task's message, as on Kafka, because copying is slow."""
    overflows_bytes_max: int = 256 << 20
    """How many bytes of memory all overflows may take, if the store needs copies. Other stores are quick, so there
    the bound is a 32nd of this. Beyond it, overflows go to the store as fast as it takes them."""


class CoordinatorSettings(msgspec.Struct, frozen=True):
    """Limits of a node's work. A step that has too much work pauses the one before it: too many ready tasks pause
    reading.

    A node *claims* a task to get the ledger's grant to run it, and *settles* the claim with the result. A task is
    *in doubt* if its *holder*, the node or remote worker with the claim, was lost in between, or does not know the
    result. A *container* is a node without a disk."""

    node: str
    """This node's name."""
    horizon_ms: int = 50
    """The node claims short tasks (under about 0.1 s) in advance: twice as many as its workers have lately finished
    in this time. If the ledger takes longer than this to answer, that time counts instead
    (node/coordinator/scheduling/lane.py). It may claim more to keep all its workers busy. A container claims in
    advance only for ``on_doubt="rerun"``."""
    rerun_horizon_ms: int = 200
    """Replaces ``horizon_ms`` for handlers with ``on_doubt="rerun"``. Their tasks in doubt just run again, so it
    does little harm if the node has claimed many when it crashes."""
    keeps_journals: bool = True
    """Whether workers' records of tasks survive a crash. False marks a container. There, a task in doubt whose
    handler this node lacks waits at most about ``check_wait_ms`` for a node that has it. Then a person is
    asked. With True, it waits as long as another node may have the handler."""
    has_links: bool = True
    """Whether this node reaches the remote workers that are connected to other nodes. Containers do not. With True,
    another node can give its ready tasks to any idle remote worker itself. So this node takes over (*borrows*) such
    tasks to run them on a remote worker only if they are more urgent than its own waiting tasks."""
    claim_max: int = 32_768  # tasks that are claimed for one of this node's own pools, and have not ended
    work_ms: int = 20
    """About how long the tasks run that a worker gets in one message (a Work)."""
    work_tasks_max: int = 1_024
    """How many tasks one Work may have."""
    proposals_max: int = 2
    """How many *proposals* (commands that go to the ledger together) may wait for its answer."""
    # Each proposal costs a disk write. So while proposals come steadily (raft/consensus/economy.py), the
    # settlements of successful tasks may wait for the next claim, until this long after the last claim. It is a
    # little more than a busy node usually waits between two reads of the log (node/effects/wake_pacer.py).
    next_claim_ms: int = 40
    ready_max: int = 65_536
    """Tasks in memory that wait for a worker; further ones stay on disk. Slow tasks and tasks under a limit must
    not stop the reading for all others. So usually, those of them beyond half of this number are not counted, and
    the real total can be higher (node/coordinator/backlog.py)."""
    bodies_bytes_max: int = 512 << 20
    """Bytes of arguments in memory, of batches with over 1 KiB per task. At this bound, all reading pauses."""
    read_max: int = 8_192  # tasks of one read
    window_max: int = 500_000
    """Tasks of one partition that were read, and are in memory only: they have not ended, and were not stored
    elsewhere. Beyond this, no new tasks of that partition are read. Overflows (``ValueSettings``) do not count."""
    held_look_ms: int = 100
    """How often to look again at tasks that have a holder, or whose due time is being changed. Also the wait after
    the ledger has refused a claim as a whole, as when the registration of its holder had ended."""
    testimony_wait_ms: int = 1_500
    """How long a task in doubt waits at most for its former holder to come back and report on it, from when this
    node meets the doubt. 0 in a container."""
    check_wait_ms: int = 300_000
    """A handler's *check* looks whether a task in doubt took effect. If it cannot tell yet, it is asked again until
    this long after the start of the doubt, and at least for a tenth of this time. Then a person is asked."""
    grace_ms: int = 0
    """A task's *grace*: how long it may run on after its silent holder's registration in the ledger has expired,
    before it is in doubt. 0: not at all. Two kinds of tasks get more (the next two fields)."""
    grace_ms_max: int = 0
    """The longest grace. With ``on_doubt="hold"``, a task in doubt would only wait for a person. So its grace is
    its time limit, kept between ``grace_ms`` and this; without a time limit, it is this. Under a limit of
    concurrency it gets only ``grace_ms``, because a dead holder's task would keep others from starting."""
    began_alone: bool = False
    """Whether no other node was configured when this one started; False in a container. If so, the tasks of its own
    workers get ``grace_ms_max`` while it is the only live node. A long grace costs little then, because no other
    node could take them over."""
    lost_attempts_max: int = 20
    """An attempt that is lost with its worker or node need not use up a retry. So that such attempts do not go on
    for ever, a task gets at most ``1 + retries + lost_attempts_max`` attempts in all. Then it becomes a dead
    letter."""
    served: frozenset[str] = frozenset()
    """The queues that this node's own workers serve; empty: all. The node moves tasks of other queues to a node
    that serves them, unless it can reach a remote worker that does."""
    tells_errors: bool = True
    """Whether the ledger gets the text of a check's error, when a task in doubt is left to a person. False if the
    node has encryption keys, because the ledger is not encrypted."""
    values: ValueSettings = ValueSettings()
