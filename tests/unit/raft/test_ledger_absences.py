"""A silent holder loses the right to start at once, and each claim only when its grace is over."""

import pytest
from msgspec.structs import replace

from oncekeeper.raft.ledger import commands as c
from oncekeeper.raft.ledger.answers import Gone, Outcome, Renewed
from oncekeeper.raft.ledger.limits import ANY_REVISION, Limit
from oncekeeper.raft.ledger.versions import NEWEST
from tests.support.ledger_driver import Driver, run_of

WORKER = c.Enlist("a/1", 0, 4000, code=bytes(16), handlers=b"handlers")


def silent(version=NEWEST, remote=False):
    """Returns a ledger, and a holder that has timed out. It had tasks 1, 2, 3 with graces of 0, 10 and 100 s."""
    driver = Driver()
    driver.raise_version(version)
    driver.allocate()
    driver.do(c.PutLimit("queue:q", Limit(running=3)))
    session = driver.join()
    lease = driver.do(WORKER).session if remote else 0
    driver.apply(
        *(claim(session, task, lease=lease, grace_ms=ms) for task, ms in ((1, 0), (2, 10_000), (3, 100_000)))
    )
    driver.pass_ms(4000)
    return driver, lease or session


def claim(session, task, count=1, **more):
    return c.Claim(session, run_of(task, count), scopes=("queue:q",), revision=ANY_REVISION, **more)


def states(driver):
    return " ".join(driver.ledger.describe(task).state for task in (1, 2, 3))


@pytest.mark.parametrize("remote", [False, True])
def test_each_claim_stays_open_for_its_grace_and_the_drift_also_after_a_snapshot(remote):
    driver, holder = silent(remote=remote)
    driver.ledger.restore(driver.ledger.snapshot())
    assert ([*driver.ledger.sessions, *driver.ledger.leases], list(driver.ledger.absent)) == ([], [holder])
    seen = []
    for ms in (10_199, 1, 91_799, 1):
        driver.pass_ms(ms)
        seen.append(states(driver).count("claimed"))
    assert (seen, list(driver.ledger.absent)) == ([2, 1, 1, 0], [])


def test_nothing_runs_beside_the_tasks_of_an_absent_node_and_it_gets_no_others():
    driver, session = silent()
    other = driver.join("n2")
    assert driver.outcomes(claim(session, 4)) == [(1, Outcome.LAPSED)]
    assert driver.outcomes(c.Rule(run_of(2), c.Verdict.NOT_EXECUTED, "human:ann")) == [(1, Outcome.HELD)]
    assert driver.outcomes(claim(other, 2, 4)) == [
        (2, Outcome.HELD),
        (1, Outcome.GRANTED),
        (1, Outcome.LIMITED),
    ]


def test_a_node_that_is_back_goes_on_with_its_session_and_its_late_results_count():
    driver, session = silent()
    fence = driver.ledger.describe(1).fence
    assert isinstance(driver.do(c.Heartbeat(session)), Renewed)
    assert driver.do(c.Abandon(session)) == Gone(session)
    assert driver.settle(session, fence, run_of(1, 2), c.Result.DONE) == [(2, Outcome.SETTLED)]
    assert (list(driver.ledger.sessions), states(driver)) == ([session], "executed executed claimed")


@pytest.mark.parametrize("evidence", [c.Abandon, c.Leave, lambda _: c.Join("n1", 2, 4000, speaks=NEWEST)])
def test_evidence_of_death_ends_all_graces(evidence):
    driver, session = silent()
    driver.do(evidence(session))
    assert (states(driver), driver.do(c.Heartbeat(session))) == ("suspect suspect suspect", Gone(session))


@pytest.mark.parametrize(
    ("resumes", "after"), [(True, "suspect claimed claimed"), (False, "suspect suspect suspect")]
)
def test_only_a_worker_that_knows_of_graces_resumes_its_lease(resumes, after):
    driver, lease = silent(remote=True)
    driver.do(c.Keep((lease,)))
    assert driver.do(replace(WORKER, name="b/2", continues=lease, resumes=resumes)) == Gone(lease)
    assert list(driver.ledger.absent) == [lease]
    driver.do(replace(WORKER, continues=lease, resumes=resumes))
    assert (states(driver), lease in driver.ledger.leases) == (after, resumes)


def test_version_6_knows_no_grace():
    driver, _ = silent(version=6)
    assert (states(driver), list(driver.ledger.absent)) == ("suspect suspect suspect", [])
