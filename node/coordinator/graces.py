"""Chooses the *grace* of a claim: how long its tasks may run on after the registration of their node or remote
worker in the cluster has expired (no I/O).

A *claim* is the grant of the *ledger* (the cluster's replicated record of tasks) to run tasks. A longer grace lets
more tasks finish while their node is only slow, or cannot reach the ledger. But if their node is dead and does not
come back, the tasks wait for the end of the grace before they are *in doubt* (they may or may not have taken
effect), and can be decided. So a grace is longer than the usual ``settings.grace_ms`` only where that delay costs
little. docs/internals/pauses.md gives the reasons."""

from __future__ import annotations

from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.node.coordinator.base.slices import TaskSlice
from oncekeeper.node.coordinator.state import CoordinatorState
from oncekeeper.raft.ledger.absences import GRACES_SINCE
from oncekeeper.raft.ledger.limits import Scopes


def grace_ms_of(state: CoordinatorState, piece: TaskSlice, scopes: Scopes, rule: ValueRule | None) -> int:
    """Returns the grace for the tasks of ``piece``, which share a handler and options. It is 0, no grace, if the
    ledger's version has no graces yet, or this node does not know the handler.

    ``scopes``: the queues and handlers whose limits hold for the tasks. ``rule``: the tasks' limits under the
    option ``per``, such as for each customer; None: they have none. ``piece.seat``: the remote worker that gets
    them; None: this node's own workers do."""
    ledger = state.ledger
    settings = state.settings
    info = state.lanes.info(piece)
    if ledger.version < GRACES_SINCE or info is None:
        return 0
    # ``began_alone``: this node has a disk, and no other node was configured at its start. ``sessions``: the live
    # nodes.
    if settings.began_alone and piece.seat is None and len(ledger.sessions) == 1:
        return settings.grace_ms_max  # a cluster of one node: no other could take the tasks over
    # With ``on_doubt="hold"``, a task in doubt would only wait for a person. So its grace may as well be its whole
    # time limit (``ttr_ms``), kept between ``grace_ms`` and ``grace_ms_max``. A task without a time limit gets
    # ``grace_ms_max``. But under a limit of concurrency (the rule's, or a scope's ``running``) it gets the usual
    # grace, or a dead node's task would keep others from starting for that long. ``ordered`` and ``debounce`` do
    # not count as such a limit: with them, a task holds the later ones back even when it is in doubt, so a shorter
    # grace would not help those.
    if info.on_doubt != "hold" or (rule is not None and rule.concurrency):
        return settings.grace_ms
    if scopes and any(ledger.limits.by_scope[scope].running for scope in scopes):
        return settings.grace_ms
    ttr_ms = piece.batch.ttr_ms or info.ttr_ms or settings.grace_ms_max
    return min(max(ttr_ms, settings.grace_ms), settings.grace_ms_max)
