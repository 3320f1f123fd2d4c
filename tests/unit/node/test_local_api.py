"""What the running node does for the HTTP layer, and what it tells when a part of it cannot answer."""

from __future__ import annotations

import asyncio
import threading
from unittest.mock import AsyncMock, MagicMock

import pytest

from oncekeeper.dedup.ids import Ids
from oncekeeper.errors import LogUnusable
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.api import Unavailable
from oncekeeper.node.effects.log_access import _Handle
from oncekeeper.node.local_api import LocalNodeApi
from oncekeeper.node.operations.shared_submits import SMALL_TASKS
from oncekeeper.node.pools.events import WorkerStartError
from oncekeeper.raft.ledger.commands import AllocateIds, Command, PutAccess


def test_a_body_that_no_worker_can_look_at_is_a_node_that_is_not_available() -> None:
    async def validate(handler: str, queue: str, bodies: object) -> None:
        raise WorkerStartError("no worker could validate: the node's lease ran out")

    node = MagicMock()
    node.runners.validate = validate
    api = LocalNodeApi(node)
    with pytest.raises(Unavailable, match="lease ran out"):
        asyncio.run(api.validate("shop.charge", "default", [b"{}"]))


@pytest.mark.parametrize(("command", "ends"), [(PutAccess("ann"), True), (AllocateIds(10), False)])
async def test_the_economy_ends_before_a_change_is_proposed_but_not_for_ids(
    command: Command, ends: bool
) -> None:
    """In economy, other nodes would take a withdrawn key, and refuse a new one, after the answer."""
    node = MagicMock(until_ids_are_safe=AsyncMock())
    node.requests.propose = AsyncMock(side_effect=lambda *_: MagicMock(answers=node.replica.want_news.called))
    assert await LocalNodeApi(node).propose((command,), 1000) is ends


async def test_submits_that_have_queued_behind_a_log_that_is_away_fail_without_another_try() -> None:
    """Each try takes seconds. Otherwise the queue would grow for as long as the log is away."""
    all_queued = threading.Event()

    def fail(batches: object) -> None:
        all_queued.wait()
        raise LogUnusable("the server does not answer")

    log = MagicMock()
    node = MagicMock()
    log.append_new.side_effect = fail
    handle = _Handle("log", lambda: log)
    node.log.run = handle.start
    # So that each submit is a commit of its own.
    api = LocalNodeApi(node)
    count = SMALL_TASKS + 1
    batch = TaskBatch(handler="shop.charge", ids=Ids(((1, count),)), bodies=(b"{}",) * count)
    submits = asyncio.gather(*(api.append([batch]) for _ in range(3)), return_exceptions=True)
    asyncio.get_running_loop().call_soon(all_queued.set)
    assert [type(each) for each in await submits] == [LogUnusable] * 3
    handle.close()
    assert log.append_new.call_count == 1
