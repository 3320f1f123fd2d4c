"""Asks the other nodes who belongs to the cluster, as long as this node finds no leader.

Members may have changed while this node was away. Then the leader may be a node that it does not know, whose
link it would refuse. Or this node itself was removed, and must stop.

Nodes also pass on what they have heard. The only node that has the newest list may be one that this node does not
know, and so cannot ask.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from typing import Any

import msgspec
from attrs import define

from oncekeeper.node.api import PeerAnswer, PeerUnreachable
from oncekeeper.raft.members import Members

POLL_S = 2.0
ASK_MS = 1_000


@define(eq=False, slots=False)
class MemberNews:
    """``others``: the names of all other nodes. ``tell`` gets the index of the newest list, and the list."""

    _ask_peer: Callable[..., Awaitable[Any]]
    _others: Collection[str]
    _has_leader: Callable[[], bool]
    _tell: Callable[[int, Members], None]

    async def run(self) -> None:
        while True:
            await asyncio.sleep(POLL_S)
            if not self._has_leader():
                heard = await asyncio.gather(*map(self._ask, sorted(self._others)))
                index, members = max(heard, key=lambda each: each[0], default=(0, Members(())))
                if index:
                    self._tell(index, members)

    async def _ask(self, node: str) -> tuple[int, Members]:
        try:
            answer: PeerAnswer = await self._ask_peer(node, "GET", "/v1/members/list", timeout_ms=ASK_MS)
            if answer.status == 200:
                return answer.body["index"], msgspec.convert(answer.body["members"], Members)
        except PeerUnreachable, msgspec.ValidationError:
            pass  # it is down, or its answer has another form: ask again later
        return 0, Members(())
