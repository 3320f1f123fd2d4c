from __future__ import annotations

import pytest

from oncekeeper.dedup.ids import RANGE_ID_MAX, Ids
from oncekeeper.raft.ledger.answers import Answered, Outcome, Rejected, Span
from oncekeeper.raft.ledger.commands import (
    Advance,
    AllocateIds,
    Cancel,
    Claim,
    Join,
    Result,
    Revive,
    Settle,
    Settlement,
)
from oncekeeper.raft.ledger.ledger import LedgerCorrupt, LedgerSettings
from tests.support.ledger_driver import KEY, Driver, rows, run_of


@pytest.fixture
def driver() -> Driver:
    driver = Driver()
    driver.allocate(1000)
    driver.join("n1")
    driver.join("n2")
    return driver


N1 = 2


@pytest.mark.parametrize(
    ("ids", "reason"),
    [
        (Ids(((0, 1),)), "ids.runs: (0, 1) must lie within"),
        (Ids(((5, 0),)), "ids.runs: (5, 0) must lie within"),
        (Ids(((RANGE_ID_MAX, 2),)), "must lie within"),
        (Ids((), (b"short",)), "ids.keys: a key must have 16 bytes, not 5"),
        (Ids(((1, 1_048_577),)), "command_ids_max=1048576"),
    ],
)
def test_malformed_ids_are_rejected_with_field_and_rule(driver: Driver, ids: Ids, reason: str) -> None:
    answer = driver.do(Claim(N1, ids))
    assert isinstance(answer, Rejected)
    assert reason in answer.reason


def test_one_entry_never_grants_an_id_twice(driver: Driver) -> None:
    fence = driver.index + 1
    answers = driver.apply(
        Claim(N1, run_of(1)),
        Settle(N1, (Settlement(fence, run_of(1), Result.RETRY),)),
        Claim(N1, run_of(1)),
    ).answers
    assert isinstance(answers[2], Answered)
    assert rows(answers[2].spans) == [(1, Outcome.EARLY, 0, 1)]
    assert driver.claim(N1, run_of(1)) > fence


def test_a_settle_with_one_bad_part_changes_nothing(driver: Driver) -> None:
    fence = driver.claim(N1, run_of(1))
    bad = Settlement(fence, run_of(1), Result.RETRY, -5)
    answer = driver.do(Settle(N1, (Settlement(fence, run_of(1), Result.DONE), bad)))
    assert isinstance(answer, Rejected)
    assert driver.ledger.counts().claimed == 1


def test_a_full_session_is_refused_and_settling_makes_room() -> None:
    driver = Driver(LedgerSettings(session_claims_max=10))
    driver.allocate()
    session = driver.join()
    fence = driver.claim(session, run_of(1, 10))
    answer = driver.do(Claim(session, run_of(11)))
    assert isinstance(answer, Rejected)
    assert "session_claims_max=10" in answer.reason
    driver.settle(session, fence, run_of(1), Result.DONE)
    driver.claim(session, run_of(11))


def test_full_entries_refuse_claims_and_cancels_but_never_a_settle() -> None:
    driver = Driver(LedgerSettings(entries_max=2))
    driver.allocate()
    session = driver.join()
    fence = driver.claim(session, Ids(((1, 1), (5, 3))))
    for command in (Claim(session, run_of(20)), Cancel(run_of(20))):
        answer = driver.do(command)
        assert isinstance(answer, Rejected)
        assert "entries_max=2" in answer.reason
    assert driver.settle(session, fence, run_of(6), Result.DONE) == [(1, Outcome.SETTLED)]


def test_an_entry_that_was_applied_before_is_corruption(driver: Driver) -> None:
    driver.index -= 1
    with pytest.raises(LedgerCorrupt, match="must be above"):
        driver.do(Advance("t", 1))


def test_what_was_settled_leaves_no_litter_in_the_index(driver: Driver) -> None:
    keys = tuple(number.to_bytes(16, "big") for number in range(4000))
    fence = driver.claim(N1, Ids((), keys))
    driver.settle(N1, fence, Ids((), keys[1:]), Result.DONE)
    held = driver.ledger._state.open[N1]
    assert held.parts(fence) == (Ids((), keys[:1]),)
    assert list(driver.ledger.open_claims(N1)) == [(Ids((), keys[:1]), fence, 1)]


@pytest.mark.parametrize(("version", "retry"), [(1, ("new", 1)), (5, ("new", 1)), (6, ("waiting", 2))])
def test_dead_and_cancelled_tasks_are_forgotten_after_their_retention_and_retries_only_by_old_rules(
    version: int, retry: tuple[str, int]
) -> None:
    driver = Driver(LedgerSettings(closed_retention_ms=120_000))
    driver.raise_version(version)
    driver.allocate()
    session = driver.join(timeout_ms=600_000)
    fence = driver.claim(session, run_of(1, 3))
    driver.settle(session, fence, run_of(1), Result.DEAD)
    driver.settle(session, fence, run_of(2), Result.RETRY, 60_000)
    driver.do(Cancel(run_of(9)))
    driver.pass_ms(120_000)
    assert driver.outcomes(Cancel(run_of(1))) == [(1, Outcome.DEAD)]
    driver.pass_ms(60_000)
    states = [driver.ledger.describe(each).state for each in (1, 2, 3, 9)]
    assert states == ["new", "waiting", "claimed", "new"]
    driver.pass_ms(60_000)
    assert (driver.ledger.describe(2).state, driver.ledger.describe(2).attempt) == retry


def test_executed_keyed_ids_are_forgotten_after_their_retention() -> None:
    driver = Driver(LedgerSettings(keyed_retention_ms=60_000))
    session = driver.join(timeout_ms=600_000)
    driver.settle(session, driver.claim(session, Ids((), (KEY,))), Ids((), (KEY,)), Result.DONE)
    driver.pass_ms(60_000)
    assert driver.ledger.describe(KEY).state == "executed"
    driver.pass_ms(60_000)
    assert driver.ledger.describe(KEY).state == "new"


def test_classify_says_what_a_stranger_would_be_told_and_changes_nothing(driver: Driver) -> None:
    fence = driver.claim(N1, run_of(1, 3))
    driver.settle(N1, fence, run_of(1), Result.DONE)
    driver.settle(N1, fence, run_of(2), Result.RETRY, 500)
    before = driver.ledger.digest()
    assert driver.ledger.classify(Ids(((1, 4), (1001, 1)), (KEY,))) == (
        Span(1, Outcome.EXECUTED),
        Span(1, Outcome.EARLY, 0, 500),
        Span(1, Outcome.HELD, 0, N1),
        Span(1, Outcome.NEW),
        Span(1, Outcome.UNALLOCATED),
        Span(1, Outcome.NEW),
    )
    assert driver.ledger.digest() == before


def test_a_claim_and_its_session_may_be_in_one_entry() -> None:
    driver = Driver()
    answers = driver.apply(AllocateIds(5), Join("n1", 1, 4000), Claim(1, run_of(1, 5))).answers
    assert answers[2] == Answered((Span(5, Outcome.GRANTED, 1, 1),))


@pytest.mark.parametrize("has_started", [False, True])
@pytest.mark.parametrize(("version", "outcome"), [(6, Outcome.SETTLED), (7, Outcome.CANCELLED)])
def test_a_retry_that_arrives_late_does_not_undo_a_later_cancel(version, outcome, has_started):
    driver = Driver()
    task = run_of(1)
    driver.raise_version(version)
    driver.allocate()
    session = driver.join()
    driver.do(Cancel(task))
    retry = Revive(task, "", driver.ledger.applied_index, driver.ledger.now_ms)
    assert driver.outcomes(retry) == [(1, Outcome.SETTLED)]
    if has_started:
        driver.settle(session, driver.claim(session, task), task, Result.RETRY)
    else:
        driver.pass_ms(500)
    driver.do(Cancel(task))
    assert driver.outcomes(retry) == [(1, outcome)]
