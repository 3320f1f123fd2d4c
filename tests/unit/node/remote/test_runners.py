"""Which handlers a node knows, and from when on."""

import asyncio
from unittest.mock import MagicMock

import pytest
from msgspec.structs import replace

from oncekeeper.node.api import Unavailable
from oncekeeper.node.local_api import LocalNodeApi
from oncekeeper.node.remote.catalog import encode_code
from oncekeeper.node.remote.runners import Runners
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.ledger.records import WorkerCode
from tests.support.http_node import handler

CALLBACKS = ("propose", "recovered_until", "is_ready", "feed", "on_line", "on_handlers")


def runners_of(ledger, *own):
    parts = MagicMock()
    parts.config.worker_lease_ms = 15_000
    pools = MagicMock(handlers={info.name: info for info in own})
    callbacks = dict.fromkeys(CALLBACKS, MagicMock())
    return Runners(parts, ledger, pools, MagicMock(), spawn=lambda job: job.close(), **callbacks)


def declared(name):
    return replace(handler(name), app=name.partition(".")[0])


def test_an_application_whose_workers_are_away_is_told_and_a_handler_that_was_removed_is_not():
    ledger = MagicMock(codes={})
    for rank, name in enumerate(("celery.oncekeeper:on_ruled", "shop.oncekeeper:on_cancelled")):
        digest, handlers = encode_code([declared(name)], ())
        ledger.codes[digest] = WorkerCode(handlers, (), rank)
    runners = runners_of(ledger, declared("shop.charge"))
    assert runners.handlers_to_tell.keys() == {"celery.oncekeeper:on_ruled", "shop.charge"}


async def test_a_request_waits_for_a_node_that_is_starting_but_not_for_ever():
    runners = runners_of(Ledger(1))
    node = MagicMock(runners=runners, notes={})
    node.guard.is_refused = False
    node.clock.monotonic_ms.return_value = 0
    api = LocalNodeApi(node)
    too_early = asyncio.ensure_future(api.until_handlers_are_known())
    await asyncio.sleep(0)
    node.clock.monotonic_ms.return_value = 5001
    in_time = asyncio.ensure_future(api.until_handlers_are_known())
    with pytest.raises(Unavailable, match="it is still starting"):
        await too_early
    assert not in_time.done()
    runners.begin()
    await in_time
