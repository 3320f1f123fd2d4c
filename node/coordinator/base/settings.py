"""The limits and intervals of the coordinator (pure)."""

from __future__ import annotations

import msgspec


class ValueSettings(msgspec.Struct, frozen=True):
    """Limits for tasks that wait behind others with the same value of ``per``, such as the same customer.

    A task needs a *permit* for its value from the ledger. The tasks that wait for one are the value's *line*, which
    is *blocked* while no permit is free. A *sweep* looks through the store of waiting tasks for lines that are not
    in memory. A line's *overflow* has whole batches (rows of the log) that hold only its value."""

    tasks_max: int = 65_536  # in memory; beyond, each line keeps one task, and a blocked line none
    line_tasks: int = 256  # of one line in memory
    ready_max: int = 4_096
    """Lines of one handler and partition that wait in memory to ask for a permit."""
    admitted_max: int = 512  # tasks of one handler and partition that have a permit, and were not claimed yet
    merging_max: int = 4_096  # the same with unique or debounce, where such a task may wait for long
    sweep_rows: int = 128  # rows of one step of a sweep (node/coordinator/waiting/hash_range.py)
    sweep_ms: int = 15_000  # the least time between two sweeps that have no special cause
    idle_ms: int = 5_000  # how long a blocked line stays in memory, and how often the permits are checked
    read_max: int = 512  # tasks of one read while many have a rule; each may need a line, which holds up Raft
    overflow_row: int = 16
    """A row of the log goes into an overflow as a whole if it has at least so many tasks, all of one value."""
    overflow_copies: int = 128  # tasks of such rows that one step copies to Kafka's store
    overflows_bytes_max: int = 256 << 20  # of all such rows; beyond, reading waits for the store


class CoordinatorSettings(msgspec.Struct, frozen=True):
    """Limits of a node's work. A full queue pauses the step before it: too many ready tasks pause reading."""

    node: str
    """This node's name."""
    horizon_ms: int = 50  # how far ahead to claim (node/coordinator/scheduling/lane.py)
    rerun_horizon_ms: int = 200  # the same for on_doubt="rerun", whose tasks in doubt just run again
    keeps_journals: bool = True  # whether workers' records of tasks survive a crash; not in a container
    has_links: bool = True  # whether it reaches the remote workers of other nodes. Containers do not
    claim_max: int = 32_768  # tasks of one kind claimed and not ended
    work_ms: int = 20
    """About how long the tasks run that a worker gets in one message (a Work)."""
    work_tasks_max: int = 1_024
    """How many tasks one Work may have."""
    proposals_max: int = 2
    """How many proposals may wait for the ledger's answer."""
    # While entries come steadily (raft/consensus/economy.py), settlements wait for the next claim until this long
    # after the last one. A busy node claims about every WAIT_MS_MAX of node/effects/wake_pacer.py.
    next_claim_ms: int = 40
    ready_max: int = 65_536  # tasks read and not claimed; beyond, reading pauses
    bodies_bytes_max: int = 512 << 20  # of all large tasks in memory (node/coordinator/base/body_room.py)
    read_max: int = 8_192  # tasks of one read
    window_max: int = 500_000  # unsettled tasks of one partition; beyond, reading it pauses
    held_look_ms: int = 100  # how often to look again at tasks that another node has claimed
    testimony_wait_ms: int = 1_500  # how long a task in doubt waits for a report of its former holder
    check_wait_ms: int = 300_000  # how long a check that cannot tell is asked again, before a person is asked
    grace_ms: int = 0
    """How long a task may usually run on after its holder's lease has ended."""
    grace_ms_max: int = 0
    """The longest such time. It is for tasks that no other node would run meanwhile (graces.py)."""
    began_alone: bool = False  # whether the cluster had no other node when this one started
    lost_attempts_max: int = 20  # attempts lost with worker or node, beyond the handler's retries
    served: frozenset[str] = frozenset()  # the queues whose tasks this node runs; empty: all
    tells_errors: bool = True  # whether texts of errors go into the ledger, which encrypts nothing
    values: ValueSettings = ValueSettings()
