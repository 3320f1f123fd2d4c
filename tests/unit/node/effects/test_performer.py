"""Claims that the log does not allow to start are given back."""

import asyncio
from types import SimpleNamespace

import pytest

from oncekeeper.node.effects.performer import Performer
from oncekeeper.raft.ledger.commands import Claim, Enlist
from oncekeeper.raft.ledger.versions import NEWEST
from tests.support.ledger_driver import Driver, run_of


@pytest.mark.parametrize("is_remote", [False, True])
def test_a_claim_is_given_back_in_the_name_of_its_holder(is_remote):
    driver = Driver()
    driver.raise_version(NEWEST)
    driver.allocate()
    lease = driver.do(Enlist("a/1", 0, 10_000, code=b"c" * 16, handlers=b"handlers")).session
    claim = Claim(driver.join(), run_of(1), lease=lease if is_remote else 0)

    async def propose(commands):
        return driver.apply(*commands)

    performer = SimpleNamespace(_proposer=SimpleNamespace(propose=propose))
    asyncio.run(Performer._give_back(performer, (claim,), (driver.do(claim),)))
    assert driver.ledger.describe(1).state == "waiting"
