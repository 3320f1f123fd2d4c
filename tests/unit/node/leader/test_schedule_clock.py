"""A schedule follows a clock that was corrected, and repeats no run that was on time."""

from __future__ import annotations

import asyncio
import random

import pytest

from oncekeeper.message.firings import scheduled_ms
from oncekeeper.raft.ledger import commands as c
from oncekeeper.raft.ledger.leaps import STEP_MS_MAX
from tests.support.scheduled import START_MS, Leader, World
from tests.support.searches import tries

MINUTE = 60_000
HOUR = 3_600_000
DAY = 86_400_000


class Clocked(World):
    """``now_ms`` is the true time. The leader's clock is ``wrong_ms`` ahead of it."""

    def __init__(self, catch_up="latest", when="every 1s", version=8):
        super().__init__(version)
        self.wrong_ms = 0
        self.leader = Leader(self)
        self.leader.clock_ms = lambda: self.now_ms + self.wrong_ms
        self.put("tick", when, catch_up)

    def run(self, seconds, wrong_ms=0):
        """Returns the times of the tasks with new ids, in seconds since the start."""
        self.wrong_ms = wrong_ms
        before = len(self.messages)
        for _ in range(seconds):
            self.now_ms += 1000
            self.apply(c.Advance("n1", 1000))
            asyncio.run(self.leader.driver.turn())
        return [(scheduled_ms(batch) - START_MS) // 1000 for batch in [*self.messages.values()][before:]]


@pytest.mark.parametrize("ahead_ms", [10 * MINUTE, DAY, 4000 * DAY])
@pytest.mark.parametrize("catch_up", ["none", "latest"])
def test_a_schedule_goes_on_at_once_when_the_clock_is_corrected(ahead_ms, catch_up):
    world = Clocked(catch_up)
    assert world.run(2) == [1, 2]
    world.run(3, ahead_ms)
    world.ledger.restore(world.ledger.snapshot())
    assert (world.run(2), world.leader.notes) == ([3, 4, 5, 6, 7], {})


def test_times_that_fired_too_early_fire_again_when_they_come():
    world = Clocked()
    early = world.run(3, DAY)
    world.run(2)
    world.now_ms = START_MS + DAY - 1000
    assert world.run(5) == [early[0] - 1, *early, early[-1] + 1]


def test_they_also_fire_again_if_the_schedule_was_deleted_and_made_again():
    world = Clocked()
    early = world.run(3, DAY)
    world.run(2)
    world.apply(c.DeleteSchedule("tick", "hand", "ann"))
    world.ledger.restore(world.ledger.snapshot())
    world.now_ms = START_MS + DAY - 1000
    world.put("tick", "every 1s")
    assert world.run(5) == [early[0] - 1, *early, early[-1] + 1]


def test_times_that_fired_by_a_clock_that_was_wrong_for_long_do_not_fire_again_in_hindsight():
    world = Clocked("all", "every 1m")
    world.run(1, 2000 * MINUTE)
    for _ in range(2):
        world.now_ms += 600 * MINUTE
        world.run(1, 2000 * MINUTE)
    assert world.run(60) == [1201 * 60]


@pytest.mark.parametrize("back_ms", [1000, STEP_MS_MAX])
def test_after_a_small_step_back_no_time_fires_twice(back_ms):
    world = Clocked()
    assert world.run(3) == [1, 2, 3]
    assert world.run(back_ms // 1000 + 2, -back_ms) == [4, 5]


@pytest.mark.parametrize("catch_up", ["latest", "all"])
def test_a_clock_that_shows_1970_for_a_moment_repeats_no_run(catch_up):
    world = Clocked(catch_up, "every 1h")
    world.now_ms += HOUR
    assert world.run(1) == [3600]
    assert world.run(3, 1000 - world.now_ms) + world.run(3) == []
    world.now_ms += HOUR
    assert world.run(1) == [7200]


@pytest.mark.parametrize("catch_up", ["latest", "all"])
def test_a_clock_that_comes_back_while_the_schedule_is_being_moved_repeats_no_run(catch_up):
    world = Clocked(catch_up, "every 1h")
    world.now_ms += HOUR
    assert world.run(1) == [3600]
    # It is wrong only until the ledger has moved the schedule, which is in the middle of the leader's turn.
    world.leader.clock_ms = lambda: world.now_ms - (0 if world.ledger.schedule_clock("tick").era else DAY)
    assert world.run(3) == []
    world.now_ms += HOUR
    assert (world.run(1), world.ledger.schedule_clock("tick").era) == ([7200], 1)


def test_a_clock_that_comes_back_an_hour_short_catches_up_nothing():
    world = Clocked("all", "every 1m")
    world.now_ms += 2000 * MINUTE
    world.run(1)
    world.now_ms += 100 * MINUTE
    world.run(1)
    world.run(1, 1000 - world.now_ms)
    assert world.run(2, -HOUR) == []


def test_a_schedule_that_was_changed_or_resumed_by_a_wrong_clock_goes_on():
    world = Clocked()
    world.run(2)
    world.apply(c.PauseSchedule("tick", True, "ann", 1))
    world.run(2)
    world.apply(c.PauseSchedule("tick", False, "ann", world.now_ms + DAY))
    assert (world.run(3), world.ledger.schedule_clock("tick").era) == ([6, 7], 0)


def test_a_leader_whose_clock_alone_is_behind_repeats_nothing_and_says_so():
    world = Clocked()
    others = [world.apply(c.Join(name, 1, 600_000, speaks=8))[0].session for name in ("n2", "n3")]
    world.run(1)
    world.now_ms += HOUR
    world.run(1)
    world.apply(*map(c.Heartbeat, others))
    assert world.run(3, -30 * MINUTE) == []
    assert "clock is far behind schedule tick" in world.leader.notes["clock of schedules"]
    world.now_ms -= 30 * MINUTE
    world.apply(c.Heartbeat(others[0]))
    assert (world.run(2), world.leader.notes) == ([1806, 1807], {})


def test_until_the_upgrade_is_finished_a_stopped_schedule_is_reported():
    world = Clocked(version=7)
    world.run(1, DAY)
    assert world.run(2) == []
    assert "oncekeeper cluster upgrade --finish" in world.leader.notes["clock of schedules"]


def test_a_firing_keeps_its_id_until_it_is_in_the_log():
    world = Clocked()
    world.unwritable.add("default")
    world.run(1, DAY)
    world.run(2)
    assert world.ledger.schedule_clock("tick").era == 0
    world.unwritable.clear()
    assert world.run(9) == [86_401, *range(1, 13)]


@pytest.mark.thinned(3)
@pytest.mark.parametrize("catch_up", ["none", "latest", "all"])
@pytest.mark.parametrize("seed", range(tries(20)))
def test_whatever_the_clock_has_shown_no_time_fires_twice_and_the_schedule_goes_on(
    catch_up, seed, monkeypatch
):
    monkeypatch.setattr("oncekeeper.node.leader.schedule_firer.BACKLOG_MAX", 20)
    draw = random.Random(seed)
    world = Clocked(catch_up)
    fired = world.run(2)
    for _ in range(16):
        fired += world.run(
            draw.randint(1, 3), draw.choice((0, 0, -3000, HOUR, -HOUR, 400 * DAY, -9000 * DAY))
        )
    fired += world.run(3)
    assert len(fired) == len(set(fired))
    assert fired[-1] == (world.now_ms - START_MS) // 1000
