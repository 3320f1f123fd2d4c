"""A body goes only to remote workers that may run its task, also to be validated."""

import asyncio
from unittest.mock import MagicMock

import pytest

from oncekeeper.node.coordinator.base.fleet_messages import RemoteWorker
from oncekeeper.node.remote.runners import Runners
from oncekeeper.raft.ledger.ledger import Ledger

CALLBACKS = ("propose", "recovered_until", "is_ready", "feed", "spawn", "on_line", "on_handlers")


@pytest.mark.parametrize(("queue", "asked"), [("mail", [1]), ("pay", [2]), ("video", [])])
async def test_only_a_worker_of_the_tasks_queue_validates_its_body(queue, asked):
    parts = MagicMock()
    parts.config.app = ""
    parts.config.worker_lease_ms = 15_000
    runners = Runners(parts, Ledger(1), MagicMock(), MagicMock(), **dict.fromkeys(CALLBACKS, MagicMock()))
    for lease, name in ((1, "mail"), (2, "pay")):
        worker = RemoteWorker(lease, name, frozenset({name}), b"c", {"shop.send": ""}, {"io": 1}, True)
        runners.remote.workers[lease] = worker
    sent = []
    runners.remote.routes.send = lambda lease, message: sent.append(lease)
    validating = asyncio.ensure_future(runners.validate("shop.send", queue, [b"{}"]))
    await asyncio.sleep(0)
    validating.cancel()
    assert sent == asked
