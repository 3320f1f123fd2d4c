"""Makes nodes voters or observers, and removes nodes, as requested in the list of members. Only the Raft leader
does this.

``next_step`` in raft/members.py decides. This module does it, and looks again a moment later.
"""

from __future__ import annotations

import asyncio

from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.members import HandOver, MembersChange, encode_change, next_step
from oncekeeper.raft.messages import MEMBERS
from oncekeeper.raft.replica import Replica

LOOK_S = 0.2
HAND_OVER_S = 3.0
ASK_MS = 2_000
HANDS_OVER_SINCE = 3
"""The ledger's version from which all nodes know ``TakeOver`` (raft/messages.py)."""


class MemberKeeper:
    def __init__(self, ledger: Ledger, replica: Replica, node: str) -> None:
        self._ledger = ledger
        self._replica = replica
        self._node = node

    async def run(self) -> None:
        while True:
            await asyncio.sleep(LOOK_S)
            if self._replica.is_leader:
                await self._go_on()

    def give_way(self) -> None:
        """Call it when this node stops. If it leads, another one takes over. Otherwise nobody would get a claim
        until the others have noticed that the leader is gone, and elected another one."""
        if self._ledger.version < HANDS_OVER_SINCE:
            return  # the other node's release may not know ``TakeOver``
        voters = self._replica.members[1].voters
        heirs = [name for name in voters if self._replica.has_caught_up(name)]
        if heirs:  # only a leader has any
            stay = self._ledger.served_queues()  # the others may be stopping, too
            self._replica.hand_over(max(heirs, key=lambda name: name in stay))

    async def _go_on(self) -> None:
        index, members = self._replica.members
        working = {session.node for session in self._ledger.sessions.values()}
        step = next_step(members, self._node, self._replica.has_caught_up, lambda name: name not in working)
        if isinstance(step, HandOver):
            self._replica.hand_over(step.to)
            # If that node does not take over, this one must append for a while before it tries again.
            await asyncio.sleep(HAND_OVER_S)
        elif step is not None:
            # If it is refused or lost, the next look proposes it again.
            await self._replica.propose(
                encode_change(MembersChange(index, step)), timeout_ms=ASK_MS, kind=MEMBERS
            )
