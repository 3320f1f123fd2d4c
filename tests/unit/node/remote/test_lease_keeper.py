"""What the workers of a gateway need of the ledger shares proposals."""

import asyncio
from unittest.mock import AsyncMock

from oncekeeper.node.api import Unavailable
from oncekeeper.node.remote.lease_keeper import LeaseKeeper
from oncekeeper.raft.ledger.code_versions import CODE_BYTES_MAX
from oncekeeper.raft.ledger.codec import encode_proposal
from oncekeeper.raft.ledger.commands import Enlist, Proposal
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.raft.proposals import PAYLOAD_BYTES_MAX
from tests.support.ledger_driver import Driver


def test_workers_with_several_large_codes_that_come_at_once_all_get_their_leases():
    driver = Driver()
    driver.raise_version(NEWEST)

    async def propose(commands, timeout_ms):
        if len(encode_proposal(Proposal(1, 1, commands))) > PAYLOAD_BYTES_MAX:
            raise Unavailable("Raft has refused it")
        return driver.apply(*commands)

    async def enlist():
        keeper = LeaseKeeper(driver.ledger, propose, AsyncMock(), lambda pings: None, 1)
        running = asyncio.ensure_future(keeper.run())
        large = b"h" * CODE_BYTES_MAX
        commands = (Enlist(f"a/{n}", 0, 10_000, code=bytes([n % 3]) * 16, handlers=large) for n in range(9))
        await asyncio.gather(*map(keeper.ask, commands))
        running.cancel()

    asyncio.run(enlist())
    assert (len(driver.ledger.leases), len(driver.ledger.codes)) == (9, 3)
