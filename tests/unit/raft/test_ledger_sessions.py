from __future__ import annotations

from oncekeeper.dedup.ids import Ids
from oncekeeper.raft.ledger.answers import Advanced, Answered, Joined, Outcome, Rejected, Span
from oncekeeper.raft.ledger.commands import Advance, Claim, Join, Leave, Result
from oncekeeper.raft.ledger.events import Suspected
from oncekeeper.raft.ledger.ledger import LedgerSettings
from tests.support.ledger_driver import Driver, run_of


def test_a_lapse_gathers_what_was_claimed_under_a_fence_into_one_event() -> None:
    driver = Driver()
    driver.allocate()
    session = driver.join(timeout_ms=1000)
    first = driver.claim(session, run_of(1, 10))
    second = driver.claim(session, run_of(11, 10))
    driver.settle(session, first, run_of(4, 2), Result.DONE)
    driver.pass_ms(1000)
    assert driver.events[1:] == (
        Suspected(Ids(((1, 3), (6, 5))), first, "n1", 1, "lapsed"),
        Suspected(run_of(11, 10), second, "n1", 1, "lapsed"),
    )


def test_time_never_goes_back() -> None:
    driver = Driver()
    driver.pass_ms(500)
    assert driver.do(Advance("t", -1)) == Rejected(
        "elapsed_ms=-1 must not be negative: ledger time only grows"
    )
    assert driver.ledger.now_ms == 500


def test_timeouts_out_of_bounds_are_refused_with_the_rule() -> None:
    driver = Driver()
    assert driver.do(Join("n1", 1, 10)) == Rejected("timeout_ms=10 must be from 50 to 600000")
    assert driver.do(Join("", 1, 4000)) == Rejected("node must be 1 to 256 printable characters")


def test_a_full_room_of_sessions_refuses_more() -> None:
    driver = Driver(LedgerSettings(sessions_max=1))
    driver.join("n1")
    assert isinstance(driver.do(Join("n2", 1, 4000)), Rejected)
    assert driver.join("n1", 2)  # it replaces its own


def test_of_too_many_nodes_the_longest_gone_is_forgotten() -> None:
    driver = Driver(LedgerSettings(nodes_max=2))
    driver.do(Leave(driver.join("n1", 9)))
    driver.pass_ms(1)
    driver.do(Leave(driver.join("n2", 9)))
    driver.join("n3", 1)
    assert isinstance(driver.do(Join("n2", 1, 4000)), Rejected)
    assert isinstance(driver.do(Join("n1", 1, 4000)), Joined)


def test_a_claim_of_a_session_that_lapsed_in_the_same_entry_is_not_granted() -> None:
    driver = Driver()
    driver.allocate()
    session = driver.join(timeout_ms=1000)
    answers = driver.apply(Advance("t", 1000), Claim(session, run_of(1, 5))).answers
    assert answers == (Advanced(1000), Answered((Span(5, Outcome.LAPSED),)))


def test_a_node_that_stops_gives_up_its_partitions_and_keeps_its_claims() -> None:
    driver = Driver()
    driver.allocate()
    session = driver.join()
    fence = driver.claim(session, run_of(1))
    assert driver.do(Join("n1", 1, 4000, consumes=False)) == Joined(session, 0)
    assert driver.ledger.served_queues() == {}
    assert driver.settle(session, fence, run_of(1), Result.DONE) == [(1, Outcome.SETTLED)]
