"""Nodes and remote workers that are out of reach while their tasks may still run (raft/ledger/absences.py)."""

from __future__ import annotations

import msgspec

from oncekeeper.dedup.ids import id_text
from oncekeeper.node.api import BARRIER_MS, ApiError, NodeApi
from oncekeeper.node.operations.cancel_and_retry import propose_one
from oncekeeper.node.operations.needs import AbsentHolder
from oncekeeper.raft.ledger.absences import deadline_ms
from oncekeeper.raft.ledger.commands import Abandon, Done
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.text.cutting import quoted


class LostAnswer(msgspec.Struct):
    name: str
    tasks: int
    """How many tasks it had claimed. They are in doubt now."""


def absent_holders(ledger: Ledger) -> list[AbsentHolder]:
    found = []
    for number, holder in sorted(ledger.absent.items()):
        held = [ids for ids, _, _ in ledger.open_claims(number)]
        if claims := [claim for ids in held for _, claim in ledger.claims(ids) if claim is not None]:
            heard_ms = holder.expires_ms - holder.timeout_ms
            left_ms = max(deadline_ms(holder, claim) for claim in claims) - ledger.now_ms
            tasks, first = ledger.claimed_by(number), id_text(next(iter(held[0])))
            found.append(AbsentHolder(holder.node, tasks, first, ledger.now_ms - heard_ms, left_ms))
    return found


async def declare_lost(node: NodeApi, name: str) -> LostAnswer:
    """Puts the tasks of an absent node or remote worker in doubt at once. Raises ApiError 409 for other names."""
    await node.barrier(BARRIER_MS)
    numbers = {holder.node: number for number, holder in node.ledger.absent.items()}
    if number := numbers.pop(name, 0):
        tasks = node.ledger.claimed_by(number)
        if isinstance(await propose_one(node, Abandon(number), "the loss"), Done):
            return LostAnswer(name, tasks)
    others = f"; these are: {', '.join(sorted(numbers)[:10])}" if numbers else ""
    raise ApiError(
        409, f"{quoted(name)} is no node or remote worker that is out of reach with tasks{others}", "name"
    )
