from __future__ import annotations

import pytest

from oncekeeper.dedup.ids import Ids
from oncekeeper.dedup.suspects import Suspect, SuspectRun
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.commands import Cancel, Leave, Rule, Verdict
from oncekeeper.raft.ledger.events import Deleted, Suspected
from tests.support.ledger_driver import KEY, Driver, run_of

IDS = run_of(1, 10)
NODE = "n1"
SESSION = 2
FENCE = 4


@pytest.fixture
def driver() -> Driver:
    """Ids 1 to 10 were claimed by n1 (incarnation 5, session 2, fence 4), which lapsed; n2 (session 3) lives."""
    driver = Driver()
    driver.allocate()
    assert driver.join(NODE, 5, timeout_ms=1000) == SESSION
    driver.join("n2", timeout_ms=60_000)
    assert driver.claim(SESSION, IDS) == FENCE
    driver.pass_ms(1000)
    assert driver.events[-1] == Suspected(IDS, FENCE, NODE, 5, "lapsed")
    return driver


def test_suspects_page_in_canonical_order(driver: Driver) -> None:
    driver.claim(3, Ids(((40, 2),), (b"z" * 16, KEY)))
    driver.do(Leave(3))
    first = Suspect(FENCE, SESSION, NODE, 5, 1, "lapsed", 1000)
    second = Suspect(6, 3, "n2", 1, 1, "left", 1000)
    assert driver.ledger.suspects(None, 4) == (SuspectRun(run_of(1, 4), first),)
    assert driver.ledger.suspects(4, 7) == (
        SuspectRun(run_of(5, 6), first),
        SuspectRun(run_of(40, 1), second),
    )
    assert driver.ledger.suspects(40, 7) == (
        SuspectRun(run_of(41, 1), second),
        SuspectRun(Ids((), (KEY,)), second),
        SuspectRun(Ids((), (b"z" * 16,)), second),
    )
    assert driver.ledger.suspects(b"z" * 16, 7) == ()
    assert driver.ledger.suspects_of("n1") == (SuspectRun(IDS, first),)
    assert driver.ledger.suspects_of("n9") == ()
    driver.do(Rule(IDS, Verdict.EXECUTED, "check"))
    assert driver.ledger.suspects(None, 1) == (SuspectRun(run_of(40, 1), second),)


@pytest.mark.parametrize(("version", "after"), [(1, "waiting"), (2, "cancelled")])
def test_a_task_that_was_stopped_does_not_run_again_after_its_node_died(version: int, after: str) -> None:
    driver = Driver()
    driver.allocate()
    session = driver.join(NODE, timeout_ms=1000)
    driver.raise_version(version)
    driver.claim(session, IDS)
    assert driver.outcomes(Cancel(run_of(3), "ann", running=True)) == [(1, Outcome.BUSY)]
    driver.ledger.restore(driver.ledger.snapshot())
    driver.pass_ms(1000)
    driver.do(Rule(IDS, Verdict.NOT_EXECUTED, "rerun"))
    assert (Deleted(run_of(3), "ann") in driver.events) == (after == "cancelled")
    assert [driver.ledger.describe(number).state for number in (2, 3, 4)] == ["waiting", after, "waiting"]


def test_a_person_who_rules_on_a_stopped_task_decides_whether_it_runs_again() -> None:
    driver = Driver()
    driver.allocate()
    session = driver.join(NODE, timeout_ms=1000)
    driver.raise_version(2)
    driver.claim(session, IDS)
    driver.do(Cancel(IDS, "ann", running=True))
    driver.pass_ms(1000)
    driver.do(Rule(run_of(1, 5), Verdict.HELD, "policy"))
    driver.do(Rule(IDS, Verdict.NOT_EXECUTED, "human:bob"))
    assert [driver.ledger.describe(number).state for number in (5, 6)] == ["waiting", "cancelled"]
