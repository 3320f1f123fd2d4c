"""The route by which a node with a free slot gets ready tasks of this node."""

from __future__ import annotations

from oncekeeper.node.api import NodeApi
from oncekeeper.node.coordinator.base.loans import Wish
from oncekeeper.node.effects.loan_asker import PackedLoan, packed_loan


async def post_loans(node: NodeApi, body: Wish) -> PackedLoan:
    """Between nodes: borrow ready tasks

    The node leaves them alone for a moment, so that the caller can claim them.
    """
    return packed_loan(node.lend(body))
