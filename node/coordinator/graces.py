"""Chooses how long claimed tasks may run after their holder's lease has ended (pure).

docs/internals/pauses.md gives the reasons."""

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
        return settings.grace_ms_max
    if info.on_doubt != "hold" or (rule is not None and rule.concurrency):
        return settings.grace_ms
    if scopes and any(ledger.limits.by_scope[scope].running for scope in scopes):
        return settings.grace_ms
    ttr_ms = piece.batch.ttr_ms or info.ttr_ms or settings.grace_ms_max
    return min(max(ttr_ms, settings.grace_ms), settings.grace_ms_max)
