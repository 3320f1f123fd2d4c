"""Counts the tasks that may have taken effect twice (raft/ledger/late_reports.py)."""

from __future__ import annotations

from oncekeeper.dedup.ids import id_text
from oncekeeper.message.times import wall_ms
from oncekeeper.node.views.attention.needs import LateEffects
from oncekeeper.raft.ledger.ledger import Ledger


def late_effects(ledger: Ledger) -> LateEffects | None:
    if not (found := ledger.late_effects()):
        return None
    return LateEffects(
        tasks=sum(len(ids) for ids, _ in found),
        task=id_text(next(iter(found[0][0]))),
        for_ms=ledger.time_at(wall_ms()) - min(effect.at_ms for _, effect in found),
        nodes=tuple(sorted({effect.node for _, effect in found})),
    )
