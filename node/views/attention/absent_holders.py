"""Nodes and remote workers that are out of reach while their tasks may still run (raft/ledger/absences.py)."""

from __future__ import annotations

from oncekeeper.dedup.ids import id_text
from oncekeeper.node.views.attention.needs import AbsentHolder
from oncekeeper.raft.ledger.absences import deadline_ms
from oncekeeper.raft.ledger.ledger import Ledger


def absent_holders(ledger: Ledger) -> list[AbsentHolder]:
    found = []
    for number, holder in sorted(ledger.absent.items()):
        held = [ids for ids, _, _ in ledger.open_claims(number)]
        if claims := [claim for ids in held for _, claim in ledger.claims(ids) if claim is not None]:
            heard_ms = min(holder.expires_ms - holder.timeout_ms, ledger.now_ms)
            left_ms = max(deadline_ms(holder, claim) for claim in claims) - ledger.now_ms
            tasks = ledger.claimed_by(number)
            first = id_text(next(iter(held[0])))
            found.append(AbsentHolder(holder.node, tasks, first, ledger.now_ms - heard_ms, left_ms))
    return found
