"""A node that stops signs off as a recovery does, but its claims stand for no older attempts."""

import pytest

from oncekeeper.dedup.first_submits import FIRSTS_SINCE
from oncekeeper.node.coordinator.base.older_attempts import may_be_of_recovery
from oncekeeper.raft.ledger.commands import AllocateIds, Claim, Leave
from oncekeeper.raft.ledger.limits import ANY_REVISION
from tests.support.ledger_driver import Driver, run_of


@pytest.mark.parametrize(("version", "is_stop_mistaken"), [(FIRSTS_SINCE - 1, True), (FIRSTS_SINCE, False)])
def test_a_stop_after_the_last_recovery_is_not_taken_for_one(version: int, is_stop_mistaken: bool) -> None:
    driver = Driver()
    driver.raise_version(version)
    driver.do(AllocateIds(5))
    recovery = driver.join("n1")
    driver.do(Claim(recovery, run_of(1), revision=ANY_REVISION))
    driver.do(Leave(recovery))
    node = driver.join("n2")
    driver.claim(node, run_of(2))
    driver.do(Leave(node))
    ledger = driver.ledger
    ledger.restore(ledger.snapshot())  # it forgets the times of the claims
    suspects = [ledger.describe(1), ledger.describe(2)]
    assert [may_be_of_recovery(ledger, each.why, each.fence) for each in suspects] == [True, is_stop_mistaken]
