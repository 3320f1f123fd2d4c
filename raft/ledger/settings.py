"""The limits and durations of the *ledger*, the cluster's replicated record of tasks.

A *proposal* is a batch of commands, and one Raft entry. Its sender is its *proposer*. A *claim* is the right to run
a task, held by the *session* of a node or the *lease* of a remote worker. A task's id is a number (a *range id*),
or 16 bytes (a *keyed id*): the hash of an idempotency key, or random. Durations are by the ledger's own clock."""

from __future__ import annotations

import msgspec


class LedgerSettings(msgspec.Struct, frozen=True, array_like=True):
    """Limits and durations. They are part of the state: every replica of a cluster must have the same ones.

    The defaults are those of ledger version 1 and never change, because a newer program must get the same answers
    when it applies old Raft entries again. A new value, or a new field (at the end), comes with a new version: see
    raft/ledger/versions.py.

    When a limit is reached, commands that could add more are answered ``Rejected``. At ``entries_max``, that
    includes a cancel, but not the report of an attempt's end, or the retry of a failed task that the ledger still
    knows. Beyond ``nodes_max``, and the limits on proposers and remembered answers, the ledger forgets the oldest
    instead.
    """

    command_ids_max: int = 1_048_576
    """How many ids one command may name."""
    commands_max: int = 4096  # in one proposal
    session_claims_max: int = 4_194_304  # open claims of one session or lease, in ids
    entries_max: int = 8_388_608
    """How many entries the ledger's map from ids to task states may have (not Raft entries). This bounds its
    memory. Consecutive range ids in the same state are one entry, and each keyed id is one. Executed tasks do not
    count. From version 7 on, neither do cancelled ones and *dead* ones (that have failed for good).

    With a handler's option ``unique`` or ``debounce``, one task runs in place of others, and each replaced task
    takes an entry. From half of this limit on, the ledger stops replacing tasks, and lets each one run, so that
    room is left for claims. Only a debounced task that comes after a newer one may still be replaced."""
    sessions_max: int = 1024
    """While so many sessions are live, no further node may join. Leases do not count, nor do the sessions of silent
    nodes that are only kept because their tasks may still run."""
    nodes_max: int = 4096
    """For how many nodes the ledger remembers the last join, so that an older process of a node cannot join again.
    Beyond this, it forgets the node without a session that joined longest ago."""
    range_ids_max: int = 1_048_576
    """How many range ids a client may reserve with one command."""
    queues_max: int = 4096
    """How many different queues may be paused or resumed. The ledger keeps a record of each for ever. Other queues
    do not count."""
    classes_max: int = 65_536
    """How many handlers may have a *class*: the nodes' finding whether their tasks compute or wait, and are short
    or long.

    The same number also bounds each of three other tables. The first has the limits (of rate or concurrency) of
    queues and handlers. The other two serve the options ``ordered`` and ``debounce``. A submitter may put tasks
    with these options into a wrong partition of the task log, so nodes search for these tasks, and report each
    search. The second table has an entry for each searched order, under the name in ``ordered``, or else the
    handler's name. The third has the handlers that the reports name; when it is full, it forgets the oldest."""
    schedules_max: int = 10_000  # how many schedules may exist at the same time
    schedule_bytes_max: int = 65_536
    """The largest size of the arguments of a schedule's task."""
    session_timeout_ms_min: int = 50
    """With ``session_timeout_ms_max``: the timeouts that a session or lease may ask for."""
    session_timeout_ms_max: int = 600_000
    advance_ms_max: int = 1000
    """The ledger's clock moves by the command ``Advance``. One such command adds at most this time; more is cut
    off, not rejected. The exception is a ledger that nodes without disks keep in a database: its clock jumps ahead
    after an outage (raft/ledger/standstills.py)."""
    retry_delay_ms_max: int = 400 * 86_400_000
    """The longest delay of a retry. It also bounds other waits, such as the time for which a silent node's tasks
    may run on. A command that asks for more is rejected."""
    keyed_retention_ms: int = 35 * 86_400_000
    """How long keyed ids are remembered after they were executed; then they count as new. The leader keeps
    restarting this time while another task waits for them (``after``), or the task log has a message of theirs that
    is still unread, as in a paused queue. The nodes can change this setting (raft/ledger/key_keeping.py)."""
    closed_retention_ms: int = 35 * 86_400_000
    """How long dead and cancelled ids are remembered after their end; then they count as new. This time is
    restarted again and again while another task waits for them (``after``), while their message is still unread, or
    while a dead task makes the later tasks of its order wait (``ordered``).

    Three more things are usually forgotten after this time: the state of a task that is due but was never claimed
    (the task still runs afterwards); an attempt that was declared "not executed", but whose silent node or worker
    may yet report a success; and a warning that a task may have taken effect twice, once a person has dismissed
    it."""
    tokens_per_proposer: int = 256
    """A node that gets no answer sends its proposal again, and must then get the first answer. The ledger remembers
    the answers to so many of each proposer's last proposals, and refuses a repeat of an older one. (A *token* is a
    proposer's id with the number of one of its proposals.)"""
    token_spans_max: int = 1_048_576
    """Bounds the memory of those remembered answers, for all proposers together. The unit is the *span*: a part of
    an answer that gives one outcome for some neighbouring ids."""
    proposers_max: int = 4096
    """For how many proposers these answers are remembered. Beyond this or ``token_spans_max``, the proposer that
    has been idle longest is forgotten."""
    proposer_idle_ms: int = 3_600_000
    """A proposer is forgotten after so long without a new proposal. If it repeats an old proposal after that, the
    ledger applies it again."""
    firings_max: int = 4096
    """When a schedule is due, the ledger first stores its task (a *firing*), until the leader reports that the task
    log has it. This is how many may be stored, for all schedules together."""
