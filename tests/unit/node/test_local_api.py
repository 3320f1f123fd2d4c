"""What the HTTP layer is told by the running node when a part of it cannot answer."""

from __future__ import annotations

import asyncio
from unittest.mock import MagicMock

import pytest

from oncekeeper.node.api import Unavailable
from oncekeeper.node.local_api import LocalNodeApi
from oncekeeper.node.pools.events import WorkerStartError


def test_a_body_that_no_worker_can_look_at_is_a_node_that_is_not_available() -> None:
    async def validate(handler: str, bodies: object) -> None:
        raise WorkerStartError("no worker could validate: the node's lease ran out")

    node = MagicMock()
    node.pools.questions.validate = validate
    api = LocalNodeApi(node)
    with pytest.raises(Unavailable, match="lease ran out"):
        asyncio.run(api.validate("shop.charge", [b"{}"]))
