"""The ledger names the first claim that a task has lost, until the task is executed or a person retries it."""

from __future__ import annotations

import pytest

from oncekeeper.raft.ledger import commands as c
from oncekeeper.raft.ledger.commands import Result, Verdict
from oncekeeper.raft.ledger.ledger import Ledger
from tests.support.ledger_driver import Driver, run_of

TASK = run_of(1)


def started(version=8):
    driver = Driver()
    driver.raise_version(version)
    driver.allocate()
    return driver


def attempt(driver, result):
    """Returns the fence. ``result``: None if the node dies."""
    session = driver.join(incarnation=driver.index)
    fence = driver.claim(session, TASK)
    if result is not None:
        driver.settle(session, fence, TASK, result)
    driver.do(c.Leave(session))
    driver.do(c.Rule(TASK, Verdict.NOT_EXECUTED, "ann", "no effect"))
    return fence


@pytest.mark.parametrize("loss", [None, Result.RELEASED])
def test_the_first_lost_fence_outlasts_later_attempts_and_a_snapshot_but_not_a_retry(loss):
    driver = started()
    _, first, *_ = [attempt(driver, each) for each in (Result.RETRY, loss, None, Result.RETRY, Result.DEAD)]
    restored = Ledger(3)
    restored.restore(driver.ledger.snapshot())
    assert restored.lost_fence(1) == driver.ledger.lost_fence(1) == first
    driver.do(c.Revive(TASK, "ann"))
    assert driver.ledger.lost_fence(1) is None


@pytest.mark.parametrize(("version", "result"), [(8, Result.DONE), (7, Result.DEAD)])
def test_none_is_kept_of_an_executed_task_or_by_an_older_ledger(version, result):
    driver = started(version)
    attempt(driver, None)
    attempt(driver, result)
    assert driver.ledger.lost_fence(1) is None
