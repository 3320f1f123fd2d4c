"""Chooses the *grace* of a claim: how long its tasks may run on when their holder is cut off from the ledger
(pure).

A longer grace lets more tasks finish during a pause. But if the holder is dead, its tasks are in doubt only when
the grace is over. So it is long only where that delay costs little. docs/internals/pauses.md gives the reasons."""

from __future__ import annotations

from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.node.coordinator.base.slices import TaskSlice
from oncekeeper.node.coordinator.state import CoordinatorState
from oncekeeper.raft.ledger.absences import GRACES_SINCE
from oncekeeper.raft.ledger.limits import Scopes


def grace_ms_of(state: CoordinatorState, piece: TaskSlice, scopes: Scopes, rule: ValueRule | None) -> int:
    ledger = state.ledger
    settings = state.settings
    info = state.lanes.info(piece)
    if ledger.version < GRACES_SINCE or info is None:
        return 0
    if settings.began_alone and piece.seat is None and len(ledger.sessions) == 1:
        return settings.grace_ms_max  # no other node could take the tasks over
    # A task with "hold" would only wait for a person, so it may as well use its whole time limit. Not under a limit
    # of concurrency, where it would keep other tasks from starting.
    if info.on_doubt != "hold" or (rule is not None and rule.concurrency):
        return settings.grace_ms
    if scopes and any(ledger.limits.by_scope[scope].running for scope in scopes):
        return settings.grace_ms
    ttr_ms = piece.batch.ttr_ms or info.ttr_ms or settings.grace_ms_max
    return min(max(ttr_ms, settings.grace_ms), settings.grace_ms_max)
