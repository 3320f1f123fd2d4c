"""The throttle on modelled loads: an endless backlog, and services that sleep, saturate or refuse."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

import pytest

from oncekeeper.worker.throttle import CEILING_S, LIMIT_MIN, SLOW_S, Throttle

MOST = 128
TICK_S = 0.01
TICKS_PER_LOOK = 5


@dataclass
class Task:
    handler: str
    left_s: float
    fails: bool = False
    queries: bool = False  # whether it shares the database's capacity with others
    began_s: float = 0.0


class Pool:
    """Keeps as many tasks running as the throttle allows. ``make`` returns the next task."""

    def __init__(self, make: Callable[[Pool], Task], capacity: int = 10_000, seed: int = 1) -> None:
        self.make = make
        self.capacity = capacity
        self.random = random.Random(seed)
        self.throttle = Throttle(MOST)
        self.running: list[Task] = []
        self.ticks = 0

    def run(self, seconds: float) -> Seen:
        seen = Seen([], Counter(), Counter())
        for _ in range(round(seconds / TICK_S)):
            now_s = self.ticks * TICK_S
            while len(self.running) < self.throttle.limit:
                self.running.append(self.make(self))
                self.running[-1].began_s = now_s
            count = len(self.running)
            speed = min(1.0, self.capacity / max(1, sum(task.queries for task in self.running)))
            self.ticks += 1
            now_s = self.ticks * TICK_S
            for task in self.running:
                task.left_s -= TICK_S * (speed if task.queries else 1.0)
                if task.left_s < 1e-9:
                    (seen.failed if task.fails else seen.done)[task.handler] += 1
                    took_s = now_s - task.began_s
                    self.throttle.ended(task.handler, task.began_s, not task.fails, task.fails, took_s)
            self.running = [task for task in self.running if task.left_s >= 1e-9]
            if self.ticks % TICKS_PER_LOOK == 0:
                slow = sum(now_s - task.began_s >= SLOW_S for task in self.running)
                self.throttle.adapt(now_s, count, slow)
                seen.limits.append(self.throttle.limit)
        return seen

    def about(self, seconds: float) -> float:
        return seconds * self.random.uniform(0.5, 1.5)


@dataclass
class Seen:
    limits: list[int]
    done: Counter[str]
    failed: Counter[str]

    def share(self, is_meant: Callable[[int], bool]) -> float:
        """Returns for which share of the time the limit was such."""
        return sum(map(is_meant, self.limits)) / len(self.limits)


def sleeping(seconds: float) -> Callable[[Pool], Task]:
    return lambda pool: Task("sleep", pool.about(seconds))


def querying(seconds: float) -> Callable[[Pool], Task]:
    return lambda pool: Task("query", pool.about(seconds), queries=True)


def connecting(seconds: float, connections: int) -> Callable[[Pool], Task]:
    def make(pool: Pool) -> Task:
        is_refused = sum(not task.fails for task in pool.running) >= connections
        return Task("connect", TICK_S if is_refused else pool.about(seconds), is_refused)

    return make


@pytest.mark.thinned(3)
@pytest.mark.parametrize("seconds", [0.02, 0.2, 0.6, 3, 3600])
def test_tasks_that_only_sleep_get_all_threads_soon_and_keep_them(seconds: float) -> None:
    pool = Pool(sleeping(seconds))
    assert pool.run(2).limits[-1] == MOST
    assert pool.run(150 if 0.5 < seconds < 10 else 10).share(lambda limit: limit == MOST) > 0.9


def test_durations_that_differ_widely_are_not_taken_for_overload() -> None:
    for seed in range(5):
        pool = Pool(lambda pool: Task("sleep", pool.random.lognormvariate(-3, 1.2)), seed=seed)
        assert pool.run(15).share(lambda limit: limit == MOST) > 0.6


@pytest.mark.parametrize(
    ("capacity", "seconds", "enough"), [(4, 0.02, 16), (4, 0.1, 16), (30, 0.05, 32), (8, 1, 16)]
)
def test_a_database_that_saturates_gets_no_more_than_keeps_it_busy(
    capacity: int, seconds: float, enough: int
) -> None:
    pool = Pool(querying(seconds), capacity)
    span_s = 200 * seconds + 10
    pool.run(span_s)
    seen = pool.run(span_s)
    assert seen.share(lambda limit: limit <= enough) > 0.6
    assert seen.done["query"] > 0.8 * span_s * capacity / seconds


def test_the_limit_follows_a_database_that_becomes_slow_and_quick_again() -> None:
    pool = Pool(querying(0.05))
    assert pool.run(2).limits[-1] == MOST
    pool.capacity = 8
    assert min(pool.run(10).limits) <= 32
    pool.capacity = 10_000
    assert pool.run(25).limits[-1] == MOST


def test_tasks_that_become_longer_by_themselves_keep_their_threads() -> None:
    pool = Pool(sleeping(0.02))
    pool.run(2)
    pool.make = sleeping(0.3)
    assert pool.run(40).share(lambda limit: limit == MOST) > 0.9


@pytest.mark.parametrize(("seconds", "connections"), [(0.1, 100), (3, 100), (30, 100), (3, 10)])
def test_a_database_that_refuses_connections_is_rarely_full(seconds: float, connections: int) -> None:
    seen = Pool(connecting(seconds, connections)).run(90)
    assert seen.share(lambda limit: limit > connections) < 0.01
    assert seen.done["connect"] > 0.25 * 90 * connections / seconds


def test_the_limit_recovers_when_the_failures_have_ended() -> None:
    pool = Pool(connecting(0.1, 40))
    assert pool.run(3).limits[-1] < 40
    pool.make = sleeping(0.1)
    assert pool.run(CEILING_S + 15).limits[-1] == MOST


@pytest.mark.parametrize(("seconds", "connections"), [(0.5, 100), (3, 100), (3, 33), (3, 10)])
def test_a_database_that_was_full_is_not_filled_again_for_minutes_not_even_by_the_next_burst(
    seconds: float, connections: int
) -> None:
    pool = Pool(connecting(seconds, connections))
    assert pool.run(5).failed
    assert not pool.run(60).failed
    pool.running, pool.ticks = [], pool.ticks + round(60 / TICK_S)
    pool.throttle.adapt(pool.ticks * TICK_S, 0, 0)
    assert not pool.run(60).failed


@pytest.mark.parametrize("seed", range(3))
def test_some_bad_input_does_not_throttle_long_tasks(seed: int) -> None:
    pool = Pool(
        lambda pool: Task("bad", TICK_S, True) if pool.random.random() < 0.1 else sleeping(30)(pool),
        seed=seed,
    )
    assert pool.run(60).share(lambda limit: limit == MOST) > 0.75


@pytest.mark.parametrize("seconds", [0.05, 1])
@pytest.mark.parametrize(("bad", "share"), [("bad", 0.5), ("bad", 0.1), ("sleep", 0.1)])
def test_bad_input_throttles_the_healthy_tasks_only_for_a_while(
    bad: str, share: float, seconds: float
) -> None:
    pool = Pool(
        lambda pool: Task(bad, TICK_S, True) if pool.random.random() < share else sleeping(seconds)(pool)
    )
    pool.run(25 if seconds == 1 else 5)
    assert pool.run(10).share(lambda limit: limit == MOST) > 0.9


def test_a_handler_that_always_fails_does_not_hide_that_another_one_begins_to() -> None:
    def with_bad(make: Callable[[Pool], Task]) -> Callable[[Pool], Task]:
        return lambda pool: Task("bad", TICK_S, True) if pool.random.random() < 0.3 else make(pool)

    pool = Pool(with_bad(connecting(0.1, 1000)))
    assert pool.run(5).limits[-1] == MOST
    pool.make = with_bad(connecting(0.1, 50))
    assert LIMIT_MIN < pool.run(2).limits[-1] <= 50


def test_another_mix_of_handlers_is_not_taken_for_overload() -> None:
    pool = Pool(
        lambda pool: Task("quick", 0.02) if pool.random.random() > pool.ticks / 100 else Task("slow", 0.3)
    )
    assert pool.run(3).limits[-1] == MOST


@pytest.mark.parametrize("before", [sleeping(0.05), querying(0.05), connecting(0.05, 30)])
def test_tasks_that_wait_for_others_get_all_threads_whatever_came_before(
    before: Callable[[Pool], Task],
) -> None:
    pool = Pool(before, capacity=4)
    pool.run(4)
    pool.make = sleeping(3600)
    assert pool.run(10).limits[-1] == MOST


def test_a_burst_after_a_quiet_time_begins_with_few_threads() -> None:
    pool = Pool(sleeping(0.05))
    pool.run(2)
    pool.throttle.adapt(100, 1, 0)
    assert pool.throttle.limit == 16


def test_a_setting_below_the_usual_start_is_obeyed_also_when_tasks_fail() -> None:
    pool = Pool(connecting(0.05, 1))
    pool.throttle = Throttle(3)
    assert set(pool.run(3).limits) == {3}
