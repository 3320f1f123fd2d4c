"""What the running node does for the HTTP layer, and what it tells when a part of it cannot answer."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, MagicMock

import pytest

from oncekeeper.node.api import Unavailable
from oncekeeper.node.local_api import LocalNodeApi
from oncekeeper.node.pools.events import WorkerStartError
from oncekeeper.raft.ledger.commands import AllocateIds, Command, PutAccess


def test_a_body_that_no_worker_can_look_at_is_a_node_that_is_not_available() -> None:
    async def validate(handler: str, bodies: object) -> None:
        raise WorkerStartError("no worker could validate: the node's lease ran out")

    node = MagicMock()
    node.pools.questions.validate = validate
    api = LocalNodeApi(node)
    with pytest.raises(Unavailable, match="lease ran out"):
        asyncio.run(api.validate("shop.charge", [b"{}"]))


@pytest.mark.parametrize(("command", "ends"), [(PutAccess("ann"), True), (AllocateIds(10), False)])
async def test_the_economy_ends_before_a_change_is_proposed_but_not_for_ids(
    command: Command, ends: bool
) -> None:
    """In economy, other nodes would take a withdrawn key, and refuse a new one, after the answer."""
    node = MagicMock(until_ids_are_safe=AsyncMock())
    node.requests.propose = AsyncMock(side_effect=lambda *_: MagicMock(answers=node.replica.want_news.called))
    assert await LocalNodeApi(node).propose((command,), 1000) is ends
