"""Turns this node's decisions about tasks in doubt into as few commands for the ledger as possible (no I/O).

The *ledger* is the cluster's replicated record of tasks, and grants the *claim* to run a task under a number, the
*fence*. If the claim is lost without a result, the task is in doubt: it may have run.
node/coordinator/suspects.py then makes a *ruling*: the task counts as executed, may run again, or is *held* for a
person, with its message *parked* (stored outside of its partition). A *piece* is a part of one batch of tasks, or
single tasks that the node has joined.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass

from oncekeeper.node.coordinator.base.slices import TaskSlice, gather_ids, is_keyed
from oncekeeper.raft.ledger.commands import Rule, Verdict

RULINGS_MAX = 1_000  # the most rulings in one proposal, which has room for 4,096 commands of all kinds


@dataclass(slots=True)
class Ruling:
    """A decision for the next *proposal*, the commands that the node sends to the ledger together."""

    piece: TaskSlice
    fence: int  # the claim that was lost
    verdict: Verdict  # whether the tasks count as executed, may run again, or are held for a person
    by: str
    """Who has decided, such as "check" or "policy:rerun". ``reason`` says why, and people read both. With the
    verdict HELD, the ledger also keeps this text as ``Suspect.held_by``, from which nodes see that the task is
    parked."""
    reason: str
    delay_ms: int = 0
    """How long the next attempt waits."""
    may_repeat: bool = False
    """Whether a second run of the task does no harm: the handler allows it ("rerun"), or it has a ready-made check,
    such as ``checks.sql``, that rolls back the effect of a second attempt (``stops_repeats``). This matters if a
    frozen machine wakes, and finishes the lost attempt after the ruling "not executed". With False, the ledger then
    warns people if the task may have taken effect twice."""


def take_commands(waiting: deque[Ruling]) -> Iterator[tuple[Rule, list[TaskSlice]]]:
    """Takes up to RULINGS_MAX rulings out of ``waiting``, and yields one command for all that say the same."""
    rulings = [waiting.popleft() for _ in range(min(RULINGS_MAX, len(waiting)))]
    groups: dict[tuple[int, Verdict, str, str, int, bool, bool], list[TaskSlice]] = {}
    for ruling in rulings:
        alike = (
            ruling.fence,
            ruling.verdict,
            ruling.by,
            ruling.reason,
            ruling.delay_ms,
            ruling.may_repeat,
            is_keyed(ruling.piece),
        )
        groups.setdefault(alike, []).append(ruling.piece)
    for (fence, verdict, by, reason, delay_ms, may_repeat, _), pieces in groups.items():
        yield (
            Rule(gather_ids(pieces), verdict, by, reason, fence, delay_ms, may_repeat=may_repeat),
            pieces,
        )
