"""Claims of a remote worker that no node settles are closed by the worker's word."""

import asyncio
from unittest.mock import AsyncMock

from oncekeeper.node.agent.held_works import HeldWorks
from oncekeeper.node.remote.lease_keeper import LeaseKeeper
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.commands import Claim, Enlist, Fact, Keep, Result
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.worker.messages import Ended, Mode, Part, Report, Work
from oncekeeper.worker.remote_messages import Outcomes, RunWork
from tests.support.ledger_driver import Driver, run_of


def claimed(count):
    driver = Driver()
    driver.raise_version(NEWEST)
    driver.allocate()
    lease = driver.do(Enlist("a/1", 0, 10_000, code=b"c" * 16, handlers=b"handlers")).session
    session = driver.join()
    ((_, _, fence, _),) = driver.said(Claim(session, run_of(1, count), lease=lease))
    return driver, session, lease, fence


def work(fence, first, count):
    return Work(7, Mode.RUN, "shop.charge", run_of(first, count), fence, 1, 0, (b"{}",) * count)


def close(driver, lease, outcomes):
    async def propose(commands, timeout_ms):
        return driver.apply(*commands)

    async def tell():
        keeper = LeaseKeeper(driver.ledger, propose, AsyncMock(), lambda pings: None, 1)
        running = asyncio.ensure_future(keeper.run())
        keeper.close_claims(lease, outcomes)
        await keeper.ask(Keep(()))
        running.cancel()

    asyncio.run(tell())


def test_tasks_that_have_ended_or_never_came_are_closed_at_the_second_look_and_those_that_run_stay():
    driver, _, lease, fence = claimed(6)
    held = HeldWorks()
    still_open = [(fence, run_of(1, 6))]
    number = held.take("n1", RunWork(10, "io", work(fence, 1, 5))).number
    ends = Part(0, 1, Ended.DONE), Part(1, 1, Ended.RAISED), Part(2, 1, Ended.CRASHED)
    held.ended(Report(number, ends, 1, 2, 0, 3))
    assert (held.uncollected(still_open), held.may_take(work(fence, 6, 1))) == ((), True)
    held.ended(Report(number, (Part(3, 1, Ended.DONE),), 1, 2, 0, 3))
    close(driver, lease, held.uncollected(still_open))
    found = [driver.ledger.describe(task_id) for task_id in range(1, 7)]
    assert [each.state for each in found] == [
        "executed",
        "waiting",
        "suspect",
        "claimed",
        "claimed",
        "waiting",
    ]
    assert (found[1].attempt, found[5].attempt) == (2, 1)
    assert not held.may_take(work(fence, 6, 1))
    # A node that asks later is told "never got", because the worker has forgotten the task. That frees nothing.
    assert driver.settle(lease, fence, run_of(3), Result.RELEASED) == [(1, Outcome.FENCED)]


def test_a_worker_closes_only_its_own_claims():
    driver, session, lease, fence = claimed(1)
    other = driver.claim(session, run_of(2))
    everything = run_of(1, 2**62)
    close(driver, lease, (Outcomes(other, everything, Fact.FINISHED), Outcomes(fence, everything, 99)))
    assert [driver.ledger.describe(task_id).state for task_id in (1, 2, 3)] == ["suspect", "claimed", "new"]
