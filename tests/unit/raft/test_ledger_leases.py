"""The leases of remote workers: they hold claims, outlive nodes, and lapse."""

from unittest import mock

import pytest

from oncekeeper.raft.ledger import leases
from oncekeeper.raft.ledger.answers import Gone, Outcome, Rejected
from oncekeeper.raft.ledger.commands import Claim, Enlist, Fact, Keep, Leave, Result, Testify, Testimony
from oncekeeper.raft.ledger.versions import NEWEST
from tests.support.ledger_driver import Driver, run_of

OLD, NEW, THIRD = (bytes([number]) * 16 for number in range(3))


@pytest.fixture
def driver():
    made = Driver()
    made.raise_version(NEWEST)
    made.allocate()
    return made


def enlisting(name="a/1", incarnation=0, code=OLD, **more):
    return Enlist(name, incarnation, 10_000, code=code, handlers=b"handlers", **more)


def claim_for(driver, session, lease, ids):
    ((_, outcome, fence, _),) = driver.said(Claim(session, ids, lease=lease))
    assert outcome is Outcome.GRANTED
    return fence


def test_the_claims_of_a_worker_outlive_the_node_that_made_them_and_are_settled_in_its_name(driver):
    session = driver.join()
    lease = driver.do(enlisting()).session
    fence = claim_for(driver, session, lease, run_of(1, 2))
    assert driver.settle(session, fence, run_of(1), Result.DONE) == [(1, Outcome.FENCED)]
    driver.pass_ms(6000)
    assert (dict(driver.ledger.sessions), driver.ledger.describe(1).node) == ({}, "a/1")
    assert driver.settle(lease, fence, run_of(1, 2), Result.DONE) == [(2, Outcome.SETTLED)]


def test_a_claim_for_a_worker_is_never_granted_again_not_even_to_the_same_node_and_worker(driver):
    session = driver.join()
    lease = driver.do(enlisting()).session
    claim_for(driver, session, lease, run_of(1))
    driver.claim(session, run_of(2))
    assert driver.said(Claim(session, run_of(1, 2), lease=lease)) == [
        (1, Outcome.HELD, 0, lease),
        (1, Outcome.HELD, 0, session),
    ]
    assert driver.said(Claim(session, run_of(1))) == [(1, Outcome.HELD, 0, lease)]


def test_a_claim_needs_both_a_live_node_and_a_live_worker(driver):
    session = driver.join()
    other = driver.join("n2")
    lease = driver.do(enlisting()).session
    driver.do(Leave(other))
    for asking, holder in ((other, lease), (session, lease + 1), (session, other)):
        assert driver.outcomes(Claim(asking, run_of(1), lease=holder)) == [(1, Outcome.LAPSED)]


def test_a_lease_lapses_its_timeout_after_the_last_renewal_and_its_worker_may_testify(driver):
    session = driver.join(timeout_ms=60_000)
    lease = driver.do(enlisting()).session
    fence = claim_for(driver, session, lease, run_of(1, 2))
    driver.pass_ms(9000)
    driver.do(Keep((lease, lease + 7)))
    driver.pass_ms(9999)
    assert driver.ledger.describe(1).state == "claimed"
    driver.pass_ms(1)
    driver.do(Keep((lease,)))
    assert (dict(driver.ledger.leases), driver.ledger.describe(1).state) == ({}, "suspect")
    assert driver.do(enlisting(continues=lease)) == Gone(lease)

    said = Testimony(fence, run_of(1), Fact.FINISHED), Testimony(fence, run_of(2), Fact.NEVER_STARTED)
    assert driver.outcomes(Testify("b/2", 1, said)) == [(2, Outcome.FENCED)]
    driver.do(Testify("a/1", 1, said))
    assert [driver.ledger.describe(task).state for task in (1, 2)] == ["executed", "waiting"]


def test_enlisting_twice_gives_one_lease_and_nobody_continues_that_of_another(driver):
    lease = driver.do(enlisting(incarnation=1)).session
    assert (
        driver.do(enlisting(incarnation=1)).session == driver.do(enlisting(continues=lease)).session == lease
    )
    assert driver.do(enlisting(incarnation=0)) == Gone(0)
    assert driver.do(enlisting("b/2", continues=lease)) == Gone(lease)
    assert list(driver.ledger.leases) == [lease]
    newer = driver.do(enlisting(incarnation=2)).session
    assert list(driver.ledger.leases) == [newer] != [lease]


def test_the_last_code_stays_and_an_earlier_one_goes_with_its_last_worker(driver):
    old = driver.do(enlisting()).session
    new = driver.do(enlisting("b/2", code=NEW)).session
    assert list(driver.ledger.codes) == [OLD, NEW]
    driver.do(Leave(old))
    driver.do(Leave(new))
    assert list(driver.ledger.codes) == [NEW]
    driver.do(enlisting("c/3", code=OLD))
    assert list(driver.ledger.codes) == [OLD]


def test_a_token_for_other_queues_does_not_push_out_the_handlers_of_workers_that_are_scaled_to_zero(driver):
    driver.do(Leave(driver.do(enlisting(scope=("video",))).session))
    driver.do(Leave(driver.do(enlisting("b/2", code=NEW, scope=("mail",))).session))
    assert list(driver.ledger.codes) == [OLD, NEW]
    driver.do(enlisting("c/3", code=THIRD, scope=("mail", "video")))
    assert list(driver.ledger.codes) == [THIRD]


def test_a_worker_beyond_the_limit_is_refused_and_changes_nothing(driver):
    driver.do(enlisting())
    with mock.patch.object(leases, "LEASES_MAX", 1):
        assert driver.do(enlisting("b/2", code=NEW)) == Rejected(
            "name: 1 workers are live, as many as there may be"
        )
    assert list(driver.ledger.codes) == [OLD]


def test_a_released_version_knows_no_leases_and_ignores_the_field_of_a_claim():
    driver = Driver()
    driver.raise_version(5)
    driver.allocate()
    session = driver.join()
    assert isinstance(driver.do(enlisting()), Rejected)
    driver.do(Claim(session, run_of(1), lease=7))
    assert driver.ledger.describe(1).session == session


@pytest.mark.parametrize(("version", "most"), [(7, 64), (8, 1024)])
def test_the_version_says_how_many_queues_a_worker_may_name(version, most):
    driver = Driver()
    driver.raise_version(version)
    queues = tuple(f"q{number}" for number in range(most + 1))
    assert isinstance(driver.do(enlisting(queues=queues)), Rejected)
    lease = driver.do(enlisting(queues=queues[:most])).session
    assert driver.ledger.leases[lease].queues == queues[:most]
