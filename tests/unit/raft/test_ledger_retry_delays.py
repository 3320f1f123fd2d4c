"""The ledger's clock moves in steps, and yet no claim cuts the delay before a further attempt short."""

from __future__ import annotations

import msgspec
import pytest

from oncekeeper.raft.ledger import commands as c
from oncekeeper.raft.ledger.answers import Outcome, Span
from oncekeeper.raft.ledger.limits import ANY_REVISION
from tests.support.ledger_driver import Driver, run_of

ONE = run_of(1)
FAILED_MS = 1_800_000_000_000
DELAY_MS = 900


def after_failure(how="settled", version=8):
    """Returns a ledger whose clock has made a whole step just after task 1 failed, and another node's session."""
    driver = Driver()
    driver.raise_version(version)
    driver.allocate()
    session = driver.join()
    fence = driver.claim(session, ONE)
    failure = c.Settle(session, (c.Settlement(fence, ONE, c.Result.RETRY, DELAY_MS),))
    if how != "settled":
        driver.do(c.Leave(session))
    if how == "ruled":
        failure = c.Rule(ONE, c.Verdict.NOT_EXECUTED, "check", delay_ms=DELAY_MS)
    driver.apply(failure, wall_ms=FAILED_MS)
    driver.pass_ms(1000)
    driver.ledger.restore(driver.ledger.snapshot())
    return driver, driver.join("n2")


def claimed(driver, session, after_ms, **options):
    (answer,) = driver.apply(c.Claim(session, ONE, **options), wall_ms=FAILED_MS + after_ms).answers
    return answer.spans[0]


@pytest.mark.parametrize("how", ["settled", "settled late", "ruled"])
def test_a_step_that_counts_time_from_before_the_failure_does_not_shorten_the_delay(how):
    driver, session = after_failure(how)
    assert claimed(driver, session, 10) == Span(1, Outcome.EARLY, 0, DELAY_MS - 10)
    assert claimed(driver, session, DELAY_MS).outcome is Outcome.GRANTED


def test_a_wall_clock_that_is_far_behind_adds_at_most_two_steps():
    driver, session = after_failure()
    assert claimed(driver, session, -3_600_000) == Span(1, Outcome.EARLY, 0, DELAY_MS + 1000)
    driver.pass_ms(DELAY_MS + 1000)
    assert claimed(driver, session, -3_600_000).outcome is Outcome.GRANTED


def test_a_reschedule_ends_the_delay_by_both_clocks():
    driver, session = after_failure()
    driver.apply(c.Hold(ONE, 5000), c.Hold(ONE, 0), wall_ms=FAILED_MS)
    assert claimed(driver, session, 10).outcome is Outcome.GRANTED


def test_a_recovery_does_not_wait_for_the_wall_clock():
    assert claimed(*after_failure(), 10, revision=ANY_REVISION).outcome is Outcome.GRANTED


def test_version_7_goes_by_its_own_clock_alone():
    assert claimed(*after_failure(version=7), 10).outcome is Outcome.GRANTED


def test_a_snapshot_of_version_7_has_only_the_fields_that_its_release_knows():
    driver, _ = after_failure(version=7)
    retry = ("w", driver.ledger.describe(1).fence, 2, DELAY_MS, "retry", 0)
    assert msgspec.msgpack.encode(retry) in driver.ledger.snapshot()
