"""Nothing that arrives late undoes a cancel or a reschedule."""

from __future__ import annotations

import random

import pytest

from oncekeeper.dedup.ids import Ids, ids_of
from oncekeeper.raft.ledger import commands as c
from oncekeeper.raft.ledger.answers import Outcome, Span
from oncekeeper.raft.ledger.limits import ANY_REVISION
from oncekeeper.raft.ledger.settings import LedgerSettings
from tests.support.ledger_driver import Driver
from tests.support.scheduled import World
from tests.support.searches import tries

ONE = ids_of([1])
TWO = Ids(((1, 2),))


def cancelled(version=8):
    world = World(version)
    world.apply(c.AllocateIds(9), c.Cancel(TWO))
    return world


def retry(world, ids=ONE, **options):
    return c.Revive(ids, "ann", world.ledger.applied_index, world.ledger.now_ms, **options)


def said(world, command):
    (answer,) = world.apply(command)
    return [span.outcome for span in answer.spans for _ in range(span.count)]


@pytest.mark.parametrize(("version", "outcome"), [(7, Outcome.SETTLED), (8, Outcome.CANCELLED)])
def test_a_late_retry_does_not_pass_a_retry_and_a_cancel_in_the_same_moment(version, outcome):
    world = cancelled(version)
    late = retry(world, TWO)
    world.apply(retry(world))
    world.apply(c.Cancel(ONE))
    world.apply(c.Advance("n1", 500))
    world.ledger.restore(world.ledger.snapshot())
    assert said(world, late) == [outcome, Outcome.SETTLED]


def test_a_late_retry_of_a_forgotten_dead_letter_does_not_pass_a_cancel():
    world = cancelled()
    forgotten = ids_of([7])
    late = retry(world, forgotten, forgotten=True)
    assert (said(world, late), world.ledger.describe(7).why) == ([Outcome.SETTLED], "revived")
    world.apply(c.Cancel(forgotten))
    assert said(world, late) == [Outcome.CANCELLED]


@pytest.mark.parametrize("seed", range(tries(40)))
def test_a_retry_counts_if_it_saw_the_last_cancel_and_never_after_another_retry(seed):
    draw = random.Random(seed)
    world = cancelled()
    on_the_way = []
    revived_at = 0
    cancelled_at = 0
    for _ in range(60):
        is_cancelled = world.ledger.describe(1).state == "cancelled"
        match draw.randrange(7):
            case 0:
                world.apply(c.Advance("n1", 500))
            case 1 | 2:
                world.apply(c.Cancel(ONE))
                cancelled_at = cancelled_at if is_cancelled else world.ledger.applied_index
            case 3 | 4:
                on_the_way.append(retry(world))
            case _ if on_the_way and is_cancelled:
                late = on_the_way.pop(draw.randrange(len(on_the_way)))
                if said(world, late) == [Outcome.SETTLED]:
                    assert late.seen_index >= revived_at
                    revived_at = world.ledger.applied_index
                else:
                    assert late.seen_index < cancelled_at


def rescheduled(version=8):
    world = cancelled(version)
    world.apply(retry(world, TWO), c.Hold(ONE, 5000, world.now_ms + 900), c.Hold(ONE, 0, world.now_ms + 900))
    return world, world.apply(c.Join("n1", 1, 4000, speaks=version))[0].session


def new_time(world):
    return world.ledger._state.steering.due_times.get(1) or 0


def test_no_copy_of_a_retried_task_is_granted_before_its_new_time():
    world, session = rescheduled()
    world.ledger.restore(world.ledger.snapshot())
    early, granted = world.apply(c.Claim(session, TWO))[0].spans
    assert (early, granted.outcome) == (Span(1, Outcome.EARLY, 0, 900), Outcome.GRANTED)
    world.now_ms += 900
    assert (said(world, c.Claim(session, ONE)), new_time(world)) == ([Outcome.GRANTED], 0)


def test_a_recovery_puts_a_rescheduled_task_in_doubt_and_its_time_still_holds_afterwards():
    world, session = rescheduled()
    assert said(world, c.Claim(session, ONE, revision=ANY_REVISION)) == [Outcome.GRANTED]
    world.apply(c.Leave(session), c.Rule(ONE, c.Verdict.NOT_EXECUTED, "me", "looked"))
    world.ledger.restore(world.ledger.snapshot())
    session = world.apply(c.Join("n1", 2, 4000, speaks=8))[0].session
    assert world.apply(c.Claim(session, ONE))[0].spans == (Span(1, Outcome.EARLY, 0, 900),)


def test_version_7_keeps_no_time():
    world, session = rescheduled(7)
    assert said(world, c.Claim(session, ONE)) == [Outcome.GRANTED]


@pytest.mark.parametrize(("new_ms", "kept_ms"), [(100, 100), (5000, 900)])
def test_after_a_reschedule_that_was_cut_short_the_earlier_time_counts(new_ms, kept_ms):
    world, _ = rescheduled()
    world.apply(c.Hold(ONE, 5000, world.now_ms + new_ms), c.Hold(ONE, 0))
    assert new_time(world) == world.now_ms + kept_ms


def take_turn(world):
    (span,) = world.apply(c.Hold(ONE, 3000, turn=0))[0].spans
    assert span.outcome is Outcome.SETTLED
    return span.fence


def test_a_reschedule_changes_nothing_until_the_one_before_it_has_ended():
    world, _ = rescheduled()
    turn = take_turn(world)
    world.ledger.restore(world.ledger.snapshot())
    assert said(world, c.Hold(ONE, 3000, world.now_ms + 1, turn=0)) == [Outcome.HELD]
    assert new_time(world) == world.now_ms + 900
    world.apply(c.Hold(ONE, 0, turn=turn))
    assert take_turn(world) > turn


@pytest.mark.parametrize("new_ms", [100, 5000])
def test_a_reschedule_that_has_lost_its_turn_changes_nothing(new_ms):
    world, _ = rescheduled()
    lost = take_turn(world)
    world.apply(c.Advance("n1", 1000), c.Advance("n1", 1000))
    assert world.ledger.classify(ONE)[0].outcome is Outcome.EARLY, "the turn ends before its hold"
    take_turn(world)
    assert said(world, c.Hold(ONE, 0, world.now_ms + new_ms, lost)) == [Outcome.STALE]
    assert (world.ledger.classify(ONE)[0].outcome, new_time(world)) == (Outcome.EARLY, world.now_ms + 900)


def test_version_7_has_no_turns():
    world, _ = rescheduled(7)
    assert take_turn(world) == take_turn(world) == 0


def test_a_cancel_ends_the_new_time():
    world, _ = rescheduled()
    world.apply(c.Cancel(ONE))
    assert new_time(world) == 0


def running():
    """Returns a ledger in which task 1 runs, with its session and its fence."""
    driver = Driver()
    driver.raise_version(8)
    driver.allocate()
    session = driver.join()
    return driver, session, driver.claim(session, ONE)


@pytest.mark.parametrize("moment", ["running", "in doubt", "held"])
def test_a_cancel_after_the_attempt_interrupts_nothing_and_allows_no_further_one(moment):
    driver, session, fence = running()
    steps = {
        "running": c.Settle(session, (c.Settlement(fence, ONE, c.Result.DOUBT),)),
        "in doubt": c.Rule(ONE, c.Verdict.HELD, "policy:hold"),
        "held": c.Rule(ONE, c.Verdict.NOT_EXECUTED, "human:ann"),
    }
    for name, command in steps.items():
        if name == moment:
            assert driver.outcomes(c.Cancel(ONE, "bob", after_attempt=True)) == [(1, Outcome.BUSY)]
            assert driver.ledger.stopped_of(session) == ()
            driver.ledger.restore(driver.ledger.snapshot())
        driver.do(command)
    assert (driver.ledger.describe(1).state, driver.ledger.describe(1).by) == ("cancelled", "bob")


def test_a_closed_letter_is_reopened_once_for_each_failure():
    driver, session, fence = running()
    driver.settle(session, fence, ONE, c.Result.DEAD)
    driver.do(c.Close(ONE, "its run"))
    reopen = c.Revive(ONE, "its run", fence, driver.ledger.now_ms, reopens=True)
    assert driver.outcomes(reopen) == [(1, Outcome.SETTLED)]
    driver.settle(session, driver.claim(session, ONE), ONE, c.Result.DEAD)
    assert driver.outcomes(reopen) == [(1, Outcome.CANCELLED)]
    driver.do(c.Close(ONE, "its run"))
    assert driver.outcomes(reopen) == [(1, Outcome.CANCELLED)]


def test_an_expiry_is_only_put_off_and_only_for_tasks_that_have_not_ended():
    driver, session, fence = running()
    driver.settle(session, driver.claim(session, ids_of([2])), ids_of([2]), c.Result.DONE)
    driver.do(c.Cancel(ids_of([3])))
    tasks = ids_of([1, 2, 3, 4, 5, 2**40])
    driver.do(c.PutOffExpiry(((ids_of([5]), 900), (tasks, 700), (tasks, 500))))
    driver.ledger.restore(driver.ledger.snapshot())
    driver.ledger.check_invariants()
    assert [driver.ledger.expires_from_ms(each) for each in tasks] == [700, 0, 0, 700, 900, 0]
    driver.settle(session, fence, ONE, c.Result.DONE)
    assert driver.outcomes(c.Claim(session, ids_of([4]))) == [(1, Outcome.GRANTED)]


def test_a_postponed_task_is_forgotten_only_a_retention_after_its_new_time():
    driver = Driver(LedgerSettings(closed_retention_ms=600_000, advance_ms_max=60_000))
    driver.raise_version(8)
    driver.allocate()
    driver.do(c.PutOffExpiry(((ONE, 300_000),)))
    states = []
    for minute in range(1, 26):
        driver.apply(c.Advance("n1", 60_000), wall_ms=minute * 60_000)
        states.append(driver.ledger.describe(1).state)
    assert (set(states[:15]), states[-1], driver.ledger.expires_from_ms(1)) == ({"waiting"}, "new", 0)


def test_a_node_that_has_missed_a_reschedule_cannot_expire_the_task():
    world = World(8)
    world.apply(c.AllocateIds(9))
    due_ms = world.now_ms + 900
    (held,) = world.apply(c.Hold(ONE, 5000, due_ms, 0))
    world.apply(c.Hold(ONE, 0, due_ms, held.spans[0].fence))
    world.ledger.restore(world.ledger.snapshot())
    world.apply(c.Expire(TWO, due_ms))
    assert [world.ledger.describe(each).state for each in TWO] == ["waiting", "cancelled"]
    world.apply(c.Expire(ONE, due_ms + 1))
    assert (world.ledger.describe(1).state, world.ledger.expires_from_ms(1)) == ("cancelled", 0)
