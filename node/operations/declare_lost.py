"""Ends the wait for a node or remote worker that is out of reach (raft/ledger/absences.py)."""

from __future__ import annotations

import msgspec

from oncekeeper.node.api import BARRIER_MS, ApiError, NodeApi
from oncekeeper.node.operations.proposals import propose_one
from oncekeeper.raft.ledger.answers import Done
from oncekeeper.raft.ledger.commands import Abandon
from oncekeeper.text.cutting import quoted


class LostAnswer(msgspec.Struct):
    name: str
    tasks: int
    """How many tasks it had claimed. They are in doubt now."""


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
