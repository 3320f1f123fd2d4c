"""Planted bugs in how nodes lend tasks to each other (docs/internals/sharing.md)."""

from __future__ import annotations

from oncekeeper.chaos.simulation.mutants.plant import Plant, edit, returns
from oncekeeper.node.coordinator.lender import Lender
from oncekeeper.node.coordinator.sharing.borrower import Borrower

PLANTS_IN_SHARING = (
    Plant(
        "guests-are-not-claimed",
        "a node forgets the tasks that it has borrowed, and they wait for their owner",
        returns(Borrower, "guests", ()),
    ),
    Plant(
        "a-loan-is-an-end",
        "the position passes a task as soon as another node has claimed it",
        edit(
            Lender,
            "_look_at",
            "piece.enter(SliceState.HELD)",
            "piece.enter(SliceState.SORTING); return self._intake.settled(piece)",
        ),
    ),
)
