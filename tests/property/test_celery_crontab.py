"""The schedule that stands for a crontab fires at the times at which Celery's own beat would send its task."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from functools import cache
from zoneinfo import ZoneInfo

from celery import Celery
from celery.schedules import crontab
from hypothesis import example, given, reject
from hypothesis import strategies as st

from oncekeeper.celery.beat_times import timing
from oncekeeper.schedules import parse

# Changes by an hour, by half an hour, by two hours, at midnight, before midnight, at 2:45, and none.
ZONES = (
    "Europe/Berlin",
    "America/New_York",
    "Australia/Lord_Howe",
    "Antarctica/Troll",
    "America/Santiago",
    "America/Nuuk",
    "Pacific/Chatham",
    "Asia/Kolkata",
    "UTC",
)
FIRINGS = 40


@cache
def celery_in(zone: str) -> Celery:
    celery = Celery(set_as_current=False)
    celery.conf.timezone = zone
    return celery


@cache
def changes(zone: str) -> list[datetime]:
    """Returns the hours of 2027 after which the clocks change, and one ordinary hour."""
    hours = [datetime(2027, 1, 1, tzinfo=UTC) + timedelta(hours=hour) for hour in range(365 * 24)]
    offsets = [hour.astimezone(ZoneInfo(zone)).utcoffset() for hour in hours]
    return [hour for hour, a, b in zip(hours, offsets, offsets[1:], strict=False) if a != b] + [hours[-30]]


def fields(low: int, high: int, stars: int) -> st.SearchStrategy[str]:
    number = st.integers(low, high) | st.integers(low, low + 3)
    part = st.one_of(
        number.map(str),
        st.builds("{}-{}".format, number, number),  # Celery's ranges may wrap around
        st.builds("{}-{}/{}".format, number, number, st.integers(1, 9)),
        st.builds("*/{}".format, st.integers(1, high + 5)),
    )
    written = st.lists(part, min_size=1, max_size=3).map(",".join)
    return st.integers(0, 9).flatmap(lambda draw: st.just("*") if draw < stars else written)


LINES = st.tuples(fields(0, 59, 1), fields(0, 23, 3), fields(1, 31, 6), fields(1, 12, 7), fields(0, 6, 6))


def by_celery(when: crontab, last: datetime) -> list[datetime]:
    """Asks as beat does: it sleeps for as long as ``is_due`` says, and notes the time at which it sends."""
    found = []
    now = last
    when.nowfun = lambda: now.astimezone(when.tz)
    while len(found) < FIRINGS:
        is_due, wait_s = when.is_due(last.astimezone(when.tz))
        if is_due:
            found.append(last := now)
        else:
            now += timedelta(seconds=wait_s)
    return found


@given(LINES.map(" ".join), st.sampled_from(ZONES), st.integers(0, 2), st.integers(0, 300))
@example("0 9 1-7 * mon", "UTC", 0, 0)  # the first Monday
@example("30 2 * * *", "Europe/Berlin", 0, 60)
@example("30 2 * * *", "Europe/Berlin", 1, 60)
@example("10,30 2,3 * * *", "Europe/Berlin", 0, 60)
@example("*/15 * * * *", "Europe/Berlin", 1, 60)
@example("20,40 2 * * *", "Australia/Lord_Howe", 1, 60)
@example("30 23,0 * * *", "America/Nuuk", 0, 60)
def test_a_crontab_fires_when_beat_would_send_it(line: str, zone: str, change: int, minutes: int) -> None:
    try:
        when = crontab.from_string(line)
    except ValueError:
        reject()  # February 30
    when.app = celery_in(zone)
    start = changes(zone)[change % len(changes(zone))] - timedelta(minutes=minutes, seconds=1)
    ours = parse(*timing(when))
    at_ms = int(start.timestamp() * 1000)
    found = []
    for _ in range(FIRINGS):
        at_ms = ours.after(at_ms)
        found.append(datetime.fromtimestamp(at_ms / 1000, UTC))
    assert found == by_celery(when, start)
