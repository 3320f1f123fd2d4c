"""Celery's own scheduler plays unusual schedules on a clock that the test moves. Each key is one stored run."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta, timezone
from itertools import count
from types import SimpleNamespace
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from celery import Celery
from celery.beat import ScheduleEntry, Scheduler
from celery.schedules import BaseSchedule, crontab, schedstate, schedule

from oncekeeper.celery import beat_runs, beat_times, own_beat

HOUR = timedelta(hours=1)
DAY = timedelta(days=1)
START = datetime(2021, 3, 20, 0, 10, tzinfo=UTC)  # London's clocks change eight days later


class Clock:
    def __init__(self) -> None:
        self.at = START

    def now(self, zone: Any = UTC) -> datetime:
        self.at += timedelta(microseconds=137)  # no two readings are equal, as with a real clock
        return self.at.astimezone(zone)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    made = Clock()
    monkeypatch.setattr(beat_runs, "time", SimpleNamespace(time_ns=lambda: int(made.now().timestamp() * 1e9)))
    monkeypatch.setattr(beat_times, "datetime", made)
    return made


@pytest.fixture
def app(clock: Clock) -> Iterator[Celery]:
    with Celery(broker="memory://", set_as_current=False) as made:
        made.conf.timezone = "Europe/London"
        made.now = lambda: clock.now(made.timezone)
        yield made


class Beat(Scheduler):
    """Has its own state. Without ``keyed`` it is the beat of Redis, which computes no keys."""

    producer = None

    def __init__(self, app: Celery, when: Any, keyed: bool = True) -> None:
        super().__init__(app, lazy=True)
        self.keys: list[str] = []
        self.add(name="a", task="report", schedule=when)
        if keyed:
            ours = own_beat._KeyedScheduler(self, "oncekeeper://")
            vars(self).update(reserve=ours.reserve, apply_async=ours.apply_async)

    def apply_async(self, entry: Any, **_: Any) -> None:
        run = beat_runs.current.get()
        self.keys.append(run.key if run else "")


def play(clock: Clock, beats: list[Beat], until: datetime, step: timedelta) -> None:
    while clock.at < until:
        clock.at += step
        for beat in beats:
            beat.tick()


class NotAtNight(crontab):
    def is_due(self, last_run_at: datetime) -> Any:
        return super().is_due(last_run_at) if self.now().hour < 18 else schedstate(False, 60)


class EveryButNotAtNight(schedule):
    def is_due(self, last_run_at: datetime) -> Any:
        return super().is_due(last_run_at) if self.now().hour < 18 else schedstate(False, 60)


class Estimated(BaseSchedule):
    def is_due(self, last_run_at: datetime) -> Any:
        left = self.remaining_estimate(last_run_at)
        return schedstate(left is not None and left <= timedelta(0), 1)


class Listed(Estimated):
    """It forgets the times that have passed, and has no estimate after the last one, as RedBeat's rrule."""

    def __init__(self) -> None:
        super().__init__()
        self.times = [START + hours * HOUR + timedelta(seconds=0.25) for hours in (5, 6, 11, 30, 31)]

    def remaining_estimate(self, last_run_at: datetime) -> Any:
        while self.times and self.times[0] <= last_run_at:
            del self.times[0]
        return self.times[0] - self.now() if self.times else None


class Rested(Estimated):
    def remaining_estimate(self, last_run_at: datetime) -> timedelta:
        return last_run_at.astimezone(UTC) + 3 * HOUR - self.now()


class OnTheHour(Estimated):
    """It does not read the time with ``self.now()``."""

    def remaining_estimate(self, last_run_at: datetime) -> timedelta:
        return last_run_at.astimezone(UTC).replace(minute=0, second=0, microsecond=0) + HOUR - self.app.now()


class AnyOf(Estimated):
    def __init__(self, *parts: BaseSchedule) -> None:
        super().__init__()
        self.parts = parts

    def remaining_estimate(self, last_run_at: datetime) -> Any:
        return min(part.remaining_estimate(last_run_at) for part in self.parts)


def shifted(clock: Clock, by: timedelta) -> Callable[[], datetime]:
    return lambda: clock.now() + by


def without_a_name(when: crontab) -> crontab:
    when.tz = timezone(timedelta(hours=5, minutes=30))
    return when


# Each has a function that makes the schedule, and about the time between its runs.
UNUSUAL: dict[str, tuple[Callable[[Clock], Any], timedelta]] = {
    "a crontab's subclass": (lambda _: NotAtNight("0", "*/3"), 3 * HOUR),
    "an interval's subclass": (lambda _: EveryButNotAtNight(3 * HOUR), 3 * HOUR),
    "own times": (lambda _: Listed(), 3 * HOUR),
    "an own clock": (lambda _: OnTheHour(), HOUR),
    "an own interval": (lambda _: Rested(), 3 * HOUR),
    "a shifted crontab": (lambda clock: crontab("0", "*/3", nowfun=shifted(clock, 1.5 * HOUR)), 3 * HOUR),
    "a shifted interval": (lambda clock: schedule(3 * HOUR, nowfun=shifted(clock, -DAY)), 3 * HOUR),
    "a naive nowfun": (
        lambda clock: crontab("0", nowfun=lambda: clock.now(ZoneInfo("Asia/Tokyo")).replace(tzinfo=None)),
        HOUR,
    ),
    "a zone without a name": (lambda _: without_a_name(crontab("0", "*/3")), 3 * HOUR),
    "a rounded interval": (lambda _: schedule(1.5 * HOUR, relative=True), HOUR),
    "an interval that is rounded to two hours": (lambda _: schedule(2.5 * HOUR, relative=True), 2 * HOUR),
    "an interval that is rounded to two minutes": (lambda _: schedule(150, relative=True), HOUR / 30),
    "several crontabs": (
        lambda clock: AnyOf(crontab("0", "*/6", nowfun=clock.now), crontab("30", "2-23/6", nowfun=clock.now)),
        3 * HOUR,
    ),
    "three calendar days": (lambda _: schedule(3 * DAY, relative=True), 3 * DAY),
    "a calendar day and a half": (lambda _: schedule(1.5 * DAY, relative=True), DAY),
}


@pytest.mark.parametrize("later", [0.1, 0.4, 0.7, 1.4])
@pytest.mark.parametrize("kind", UNUSUAL)
def test_a_second_beat_with_its_own_state_adds_no_run(app: Celery, clock: Clock, kind: str, later: float):
    make, period = UNUSUAL[kind]
    first = Beat(app, make(clock))
    play(clock, [first], START + later * period, period / 48)
    second = Beat(app, make(clock))
    play(clock, [first, second], START + 12 * period, period / 48)
    sent = list(second.keys)
    play(clock, [first], START + 14 * period, period / 48)  # the second may have been ahead
    assert len(set(first.keys)) == len(first.keys)
    assert len(sent) >= 4
    assert set(sent) - set(first.keys) == set()


@pytest.mark.parametrize("kind", ["own times", "an own clock", "a shifted crontab", "a zone without a name"])
def test_a_beat_that_slept_through_several_runs_repeats_only_the_latest(app: Celery, clock: Clock, kind: str):
    awake = Beat(app, UNUSUAL[kind][0](clock))
    asleep = Beat(app, UNUSUAL[kind][0](clock))
    play(clock, [awake], START + 13 * HOUR, HOUR / 6)
    asleep.tick()
    assert asleep.keys == awake.keys[-1:]


class Oftener(crontab):
    """Its ``is_due`` does not agree with the estimate that it inherits."""

    def is_due(self, last_run_at: datetime) -> Any:
        return schedstate(self.now() - last_run_at > HOUR / 3, 1)


class OnlyDue(BaseSchedule):
    """Each call of ``is_due`` counts."""

    calls = 0

    def is_due(self, last_run_at: datetime) -> Any:
        self.calls += 1
        return schedstate(self.calls % 3 == 0, 1)


class Slowing(Estimated):
    """Each estimate is longer than the one before."""

    calls = 0

    def remaining_estimate(self, last_run_at: datetime) -> timedelta:
        self.calls += 1
        return last_run_at + self.calls * timedelta(seconds=20) - self.now()


class Overdue(Estimated):
    def remaining_estimate(self, last_run_at: datetime) -> timedelta:
        return -HOUR


class Queued(Estimated):
    """It forgets the times that have passed."""

    def __init__(self) -> None:
        super().__init__()
        self.times = deque(START + hours * HOUR for hours in range(1, 100))

    def remaining_estimate(self, last_run_at: datetime) -> timedelta:
        while self.times[0] <= last_run_at:
            self.times.popleft()
        return self.times[0] - self.now()


def queued_outside() -> Queued:
    """Its times are not in the object, so a copy shares them, as it would share a table."""
    made = Queued()
    made.__class__ = type("QueuedOutside", (Queued,), {"times": vars(made).pop("times")})
    return made


class Generated(Estimated):
    """Its times cannot be copied."""

    def __init__(self) -> None:
        super().__init__()
        self.times = (START + hours * HOUR for hours in count(1))
        self.coming = next(self.times)

    def remaining_estimate(self, last_run_at: datetime) -> timedelta:
        while self.coming <= last_run_at:
            self.coming = next(self.times)
        return self.coming - self.now()


@pytest.mark.parametrize(
    "make",
    [lambda: Oftener("0"), OnlyDue, Slowing, Overdue, Listed, Rested, Queued, queued_outside, Generated],
)
def test_a_single_beat_sends_every_run_that_it_sends_on_redis(app: Celery, clock: Clock, make: Any):
    ours = Beat(app, make())
    on_redis = Beat(app, make(), keyed=False)
    play(clock, [ours, on_redis], START + 1.5 * DAY, timedelta(minutes=7))
    assert len(set(ours.keys)) == len(on_redis.keys) > 0


class CatchingUp(ScheduleEntry):
    """Its last run moves by an hour, and not to the present. So beat sends each run that it has missed."""

    def __next__(self) -> Any:
        return self._next_instance(self.last_run_at + HOUR)

    def is_due(self) -> Any:
        return schedstate(super().is_due().is_due, 1)


@pytest.mark.parametrize("make", [OnTheHour, lambda: crontab("0"), lambda: schedule(HOUR)])
def test_beats_that_catch_up_send_each_missed_run_once(
    app: Celery, clock: Clock, monkeypatch: pytest.MonkeyPatch, make: Any
):
    monkeypatch.setattr(Beat, "Entry", CatchingUp)
    awake = Beat(app, make())
    asleep = Beat(app, make())
    play(clock, [awake], START + 5.5 * HOUR, HOUR / 6)
    play(clock, [asleep], START + 5.7 * HOUR, HOUR / 60)
    assert len(set(asleep.keys)) == 5
    assert asleep.keys == awake.keys


@pytest.mark.parametrize(("missed", "most"), [(0, 3), (1, 5), (10, 11), (10_000, 31)])
def test_a_key_costs_few_estimates(app: Celery, clock: Clock, missed: int, most: int):
    """An estimate may take seconds, as that of an old rrule does. If a late run needed many, the next would be
    late, too."""
    asked = []

    class Counted(OnTheHour):
        def remaining_estimate(self, last_run_at: datetime) -> timedelta:
            asked.append(last_run_at)
            return super().remaining_estimate(last_run_at)

    entry = Beat(app, Counted()).schedule["a"]
    clock.at += (1 + missed) * HOUR
    latest = clock.at.replace(minute=0, second=0, microsecond=0)
    assert beat_runs.key_of_due(entry) == beat_runs.key_at(entry, int(latest.timestamp() * 1000))
    assert len(asked) <= most


class Daily(crontab):
    """It inherits the estimates of a crontab for each minute, which say nothing of its runs."""

    def is_due(self, last_run_at: datetime) -> Any:
        return schedstate(self.now() - last_run_at > DAY, 1)


class Random(Estimated):
    def remaining_estimate(self, last_run_at: datetime) -> timedelta:
        return last_run_at + DAY + random.random() * HOUR - self.now()


@pytest.mark.parametrize("make", [Daily, Random, Overdue])
def test_a_beat_that_lost_its_last_run_in_a_crash_does_not_repeat_it(app: Celery, clock: Clock, make: Any):
    crashed = Beat(app, make())
    restarted = Beat(app, make())
    restarted.schedule["a"].last_run_at = crashed.schedule["a"].last_run_at
    clock.at += DAY + 2 * HOUR
    crashed.tick()
    clock.at += HOUR / 6
    restarted.tick()
    assert (len(crashed.keys), restarted.keys) == (1, crashed.keys)


@pytest.mark.parametrize("kind", ["own times", "an own interval", "a shifted crontab"])
def test_a_beat_that_lost_its_last_run_still_sends_one_that_it_missed(app: Celery, clock: Clock, kind: str):
    crashed = Beat(app, UNUSUAL[kind][0](clock))
    restarted = Beat(app, UNUSUAL[kind][0](clock))
    restarted.schedule["a"].last_run_at = crashed.schedule["a"].last_run_at
    clock.at += 5.5 * HOUR
    crashed.tick()
    clock.at += 6 * HOUR
    restarted.tick()
    assert len({*crashed.keys, *restarted.keys}) == 2


def test_a_clock_that_is_no_longer_ahead_finds_none_of_its_keys_taken(app: Celery, clock: Clock):
    keys = []
    for ahead in (5 * HOUR, 0 * HOUR):
        beat = Beat(app, crontab("0", nowfun=shifted(clock, ahead)))
        play(clock, [beat], clock.at + 3 * HOUR, HOUR / 6)
        keys += beat.keys
    assert len(set(keys)) == 6
