"""Replaces the few functions with which a node's code uses a real clock, process or file directly."""

from __future__ import annotations

import contextlib
import functools
import logging
import random
from collections.abc import Iterator
from typing import Any

import msgspec

import oncekeeper.dedup.key_generation
import oncekeeper.message.times
import oncekeeper.node.chaos_hooks
import oncekeeper.node.coordinator.intake
import oncekeeper.node.coordinator.line_up
import oncekeeper.node.coordinator.scheduling.limit_gate
import oncekeeper.node.coordinator.waiting.delay_rules
import oncekeeper.node.coordinator.waiting.dependents
import oncekeeper.node.effects.proposer
import oncekeeper.node.leader.merge_lister
import oncekeeper.node.leader.schedule_declarer
import oncekeeper.node.leader.schedule_firer
import oncekeeper.node.leader.task_requeuer
import oncekeeper.node.leader.version_raiser
import oncekeeper.node.operations.reschedule
import oncekeeper.node.pools.pools
import oncekeeper.node.pools.pulled
import oncekeeper.node.pools.report_receiver
import oncekeeper.node.pools.slot
import oncekeeper.node.pools.supervisor
import oncekeeper.node.pools.watchdog
import oncekeeper.node.pools.work_dispatcher
import oncekeeper.node.session.ledger_comparison
import oncekeeper.node.wiring
import oncekeeper.raft.consensus.pysyncobj
import oncekeeper.raft.storage.snapshot_store
import oncekeeper.raft.stored.replica
import oncekeeper.raft.stored.rows
from oncekeeper.chaos.simulation.expected_firings import BACKLOG_MAX
from oncekeeper.chaos.simulation.machines.loop import Killed, current
from oncekeeper.chaos.simulation.machines.workers import (
    MachineTime,
    SimulatedSlotMaker,
    SimulatedWorkerProcess,
)
from oncekeeper.chaos.simulation.mutants.plant import replaced
from oncekeeper.chaos.simulation.world import LINE_IS_CUT, LONG_PAUSE, RunOptions
from oncekeeper.dedup.bloom import BloomFilter
from oncekeeper.node.coordinator.base.settings import CoordinatorSettings, ValueSettings
from oncekeeper.node.coordinator.base.slices import TaskSlice
from oncekeeper.node.node import Node
from oncekeeper.raft.ledger import value_table
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.ledger.settings import LedgerSettings
from oncekeeper.raft.ledger.state import LedgerState

HAND_ON_MS = (2000, 100)
READY_MAX = 12
WINDOW_MAX = 14
FORGET_MS = 1_500
"""For how long the ledger remembers dead and cancelled tasks, in a run in which it forgets tasks."""


FORGET_ALL_MS = 2 * FORGET_MS
"""Replaces FORGET_MS in a run in which the ledger also forgets keyed tasks. This is longer than a partition needs
to get a new owner."""


class CrudeFilter(BloomFilter):
    def __init__(self, capacity: int, error_rate: float) -> None:
        super().__init__(capacity, max(error_rate, 0.3))


def _die() -> None:
    """Stands in for ``die`` in node/chaos_hooks.py: kills the simulated process."""
    world = current.loop.machine.world
    world.judge.note(current.loop.machine.name, "KILL", None, "at its crash point")
    current.loop.on_killed()
    raise Killed


_node_fatal = Node._fatal


def _fatal(node: Node, error: BaseException) -> None:
    """Records the error that stops a node, and then stops it as usual."""
    process = current.loop.process
    process.node_failed(error)
    _node_fatal(node, error)


def _rss_bytes(pid: int) -> int:
    """A simulated worker takes no memory. A real process on this machine may have the same pid, and its size would
    decide when the node looks at its workers again."""
    return 0


def _value_settings(draw: random.Random) -> ValueSettings:
    """Returns the usual bounds for the lines of values, or such small ones that lines go to the store and come back
    all the time."""
    usual = ValueSettings()
    if draw.random() < 0.25:
        return usual
    return ValueSettings(
        tasks_max=draw.choice((1, 6, usual.tasks_max)),
        line_tasks=draw.choice((1, 2, 4, usual.line_tasks)),
        ready_max=draw.choice((1, 2, usual.ready_max)),
        admitted_max=draw.choice((1, 3, usual.admitted_max)),
        merging_max=draw.choice((2, usual.merging_max)),
        sweep_rows=draw.choice((1, 3, usual.sweep_rows)),
        sweep_ms=draw.choice((300, usual.sweep_ms, usual.sweep_ms)),
        idle_ms=draw.choice((5, 100, usual.idle_ms)),
        overflow_row=1,
    )


@contextlib.contextmanager
def patched(seed: int, options: RunOptions) -> Iterator[None]:
    """Installs the replacements for the time of a run."""
    settings = None
    places: list[tuple[Any, str, Any]] = [
        (oncekeeper.node.pools.pools, "time", MachineTime),
        (oncekeeper.node.pools.work_dispatcher, "time", MachineTime),
        (oncekeeper.node.pools.report_receiver, "time", MachineTime),
        (oncekeeper.node.pools.supervisor, "SlotMaker", SimulatedSlotMaker),
        (oncekeeper.node.pools.supervisor, "time", MachineTime),
        (oncekeeper.node.pools.watchdog, "time", MachineTime),
        (oncekeeper.node.pools.supervisor, "WorkerProcess", SimulatedWorkerProcess),
        (oncekeeper.node.pools.slot, "time", MachineTime),
        (oncekeeper.node.pools.pulled, "time", MachineTime),
        (oncekeeper.node.pools.pools, "rss_bytes", _rss_bytes),
        (oncekeeper.node.pools.supervisor, "rss_bytes", _rss_bytes),
        (oncekeeper.node.pools.watchdog, "rss_bytes", _rss_bytes),
        (oncekeeper.node.chaos_hooks, "die", _die),
        (oncekeeper.message.times, "time", MachineTime),
        # These times are shortened by the same factor as the session timeout of a simulated run.
        (oncekeeper.node.operations.reschedule, "HOLD_MS", 2_500),
        (oncekeeper.node.operations.reschedule, "TELL_S", 3.4),
        (oncekeeper.node.operations.reschedule, "ASK_PEER_MS", 700),
        (oncekeeper.node.coordinator.scheduling.limit_gate, "START_WITHIN_MS_MAX", 1_500),
        (oncekeeper.raft.stored.replica, "CONFIRM_WAIT_S", 3.0),
        (oncekeeper.raft.stored.rows, "RECOVERY_LEAD_MS", 4_000),
        (oncekeeper.node.leader.version_raiser, "LOOK_MS", 200),
        (oncekeeper.node.leader.merge_lister, "PASS_S", 0.05),
        (oncekeeper.node.leader.schedule_declarer, "LOOK_MS", 300),
        (oncekeeper.node.leader.schedule_firer, "BACKLOG_MAX", BACKLOG_MAX),
        (oncekeeper.node.session.ledger_comparison, "EVERY_MS", 1_000),
        (Node, "_fatal", _fatal),
        (TaskSlice, "checks_moves", True),
        # The library reads its clock, and decides nothing by it.
        (oncekeeper.raft.consensus.pysyncobj.library, "monotonicTime", float),
        (oncekeeper.raft.storage.snapshot_store, "_with_pauses", iter),  # it would pause in real time
        # Make the Bloom filter so small and full that it is often wrong, because that must not matter.
        (oncekeeper.dedup.key_generation, "FILTER_KEYS_MIN", 8),
        (oncekeeper.dedup.key_generation, "BloomFilter", CrudeFilter),
    ]
    # Tasks with at least this delay go to the log's store of delayed tasks. In some runs the delay is short, and in
    # some of these runs retries go to the store, too.
    store_from_ms = HAND_ON_MS[seed % len(HAND_ON_MS)]
    forget_ms = FORGET_ALL_MS if options.fault == LONG_PAUSE else FORGET_MS
    if options.long_lives:  # as in reality, a delayed task leaves memory before the ledger forgets its cancel
        store_from_ms = min(store_from_ms, forget_ms * 2 // 3)
    places.append((oncekeeper.node.coordinator.waiting.delay_rules, "HAND_ON_MS", store_from_ms))
    if seed % 4 == 3:
        places.append((oncekeeper.node.coordinator.waiting.delay_rules, "RETRY_HAND_ON_MS", store_from_ms))
    if seed % 3:  # otherwise hardly any fault would last long enough for a proposal to be repeated
        places.append((oncekeeper.node.effects.proposer, "ASK_MS", 500))
    bounds: dict[str, Any] = {}
    if seed % 5 < 2:  # nodes read few tasks ahead, so that they leave tasks of a busy queue in the log
        bounds["ready_max"] = READY_MAX
        if options.has_partner(seed):
            bounds["window_max"] = WINDOW_MAX
    if options.has_values(seed):
        draw = random.Random(f"bounds {seed}")
        bounds["values"] = _value_settings(draw)
        if "window_max" in bounds:  # as in reality, the lines alone cannot fill the window of a partition
            most = min(bounds["values"].tasks_max, WINDOW_MAX // 2)
            bounds["values"] = msgspec.structs.replace(bounds["values"], tasks_max=most)
        if options.long_lives:  # as in reality, a line leaves memory long before the ledger forgets a cancel
            bounds["values"] = msgspec.structs.replace(bounds["values"], idle_ms=5)
        if options.fault == LINE_IS_CUT:
            bounds["values"] = msgspec.structs.replace(bounds["values"], tasks_max=1_000, line_tasks=2)
        places.append((value_table, "UNCLAIMED_MAX", draw.choice((2, value_table.UNCLAIMED_MAX))))
    places.append(
        (oncekeeper.node.wiring, "CoordinatorSettings", functools.partial(CoordinatorSettings, **bounds))
    )
    # Dependents go to the store after this time, or nearly at once.
    places.append((oncekeeper.node.coordinator.waiting.dependents, "HERE_MS", (500, 50)[seed // 6 % 2]))
    if options.long_lives:
        # The ledger forgets dead and cancelled tasks after seconds instead of weeks, and, if a queue stays paused,
        # also executed keyed tasks. In the same time the leader checks all parked tasks several times.
        settings = LedgerSettings(closed_retention_ms=FORGET_MS)
        if options.fault == LONG_PAUSE:
            settings = LedgerSettings(closed_retention_ms=FORGET_ALL_MS, keyed_retention_ms=FORGET_ALL_MS)
        places += [
            (LedgerState, "FORGET_STEP_MS", FORGET_MS // 4),
            # A node looks at a task that waits in its memory again only after one of these times. They must be
            # shorter than the ledger's memory, as in reality. Otherwise the node may miss that the task was
            # cancelled.
            (oncekeeper.node.coordinator.intake, "DUE_LOOK_MS", FORGET_MS // 3),
            (oncekeeper.node.coordinator.line_up, "DUE_LOOK_MS", FORGET_MS // 3),
            (oncekeeper.node.operations.reschedule, "HOLD_MS", FORGET_MS // 3),
            (oncekeeper.node.leader.task_requeuer, "SWEEP_MS", FORGET_MS // 3),
        ]
    places.append((oncekeeper.node.wiring, "Ledger", functools.partial(Ledger, settings=settings)))
    level = logging.root.manager.disable
    logging.disable(logging.CRITICAL)
    try:
        with stand_ins(places):
            yield
    finally:
        logging.disable(level)


@contextlib.contextmanager
def stand_ins(places: list[tuple[Any, str, Any]]) -> Iterator[None]:
    """Sets the attribute ``name`` of each owner to a value, and restores them at the end."""
    with contextlib.ExitStack() as stack:
        for each in places:
            stack.enter_context(replaced(*each))
        yield
