"""Cron lines fire when somebody who looks at the clock each minute would fire them, in every zone of tzdata.

The walk shares nothing with the product: each line comes with its minutes, hours and days written out.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import NamedTuple
from zoneinfo import ZoneInfo, available_timezones

import pytest

from oncekeeper.schedules import parse
from tests.support.seeds import nightly

MINUTE = 60
DAY = 86_400
WEEK = 7 * 86_400
ALL = range(60)
STEP = timedelta(minutes=1)


class Line(NamedTuple):
    text: str
    minutes: range | tuple[int, ...]
    hours: range | tuple[int, ...]
    weekdays: range | tuple[int, ...] = range(7)  # Monday is 0

    def fits(self, clock: datetime) -> bool:
        return clock.minute in self.minutes and clock.hour in self.hours and clock.weekday() in self.weekdays


LINES = [
    Line("*/15 * * * *", (0, 15, 30, 45), ALL),
    Line("10 * * * *", (10,), ALL),
    Line("50 */2 * * *", (50,), range(0, 24, 2)),
    Line("*/20 0,23 * * sun", (0, 20, 40), (0, 23), (6,)),
    Line("0,30 0-4 * * *", (0, 30), range(5)),
    Line("59 23 * * fri,sat", (59,), (23,), (4, 5)),
    *(Line(f"*/15 {hour} * * *", (0, 15, 30, 45), (hour,)) for hour in (0, 1, 2, 3, 4, 23)),
    *(Line(f"15,50 {hour} * * *", (15, 50), (hour,)) for hour in (0, 1, 2, 3, 23)),
]


def walk(line: Line, clocks: list[tuple[int, datetime]]) -> list[int]:
    """Returns the seconds at which the line fires. ``clocks``: what the clock shows at each minute."""
    if "*" in "".join(line.text.split()[:2]):
        return [at for at, clock in clocks if line.fits(clock)]
    fired = []
    latest = clocks[0][1] - STEP
    for at, clock in clocks:
        # A set time fires when the clock first shows it or a later time.
        is_due = False
        while latest < clock:
            latest += STEP
            is_due |= line.fits(latest)
        if is_due:
            fired.append(at)
    return fired


def changes(first_year: int, last_year: int) -> Iterator[tuple[str, int]]:
    """Yields a zone and a second for each change of the clocks. Zones that change alike count once."""
    begin, end = (int(datetime(year, 1, 1, tzinfo=UTC).timestamp()) for year in (first_year, last_year + 1))
    seen = set()
    for name in sorted(available_timezones()):
        zone = ZoneInfo(name)

        def offset(at: int, zone: ZoneInfo = zone) -> timedelta | None:
            return datetime.fromtimestamp(at, zone).utcoffset()

        for week in range(begin, end, WEEK):
            if (before := offset(week)) != offset(week + WEEK):
                at = next(at for at in range(week, week + WEEK + 1, 1_800) if offset(at) != before)
                if (change := (at, before, offset(at))) not in seen:
                    seen.add(change)
                    yield name, at


def disagreements(name: str, change: int) -> Iterator[str]:
    zone = ZoneInfo(name)
    minutes = range(change - DAY, change + DAY + 7_200, MINUTE)
    clocks = [(at, datetime.fromtimestamp(at, zone).replace(tzinfo=None)) for at in minutes]
    for line in LINES:
        timing = parse(line.text, name)
        fired = walk(line, clocks)
        # A search may begin at any time: a new leader begins where the old one stopped.
        for begin in [*fired, *range(change - 10_800, change + 10_800, 7 * MINUTE + 1)]:
            found_ms = timing.after(1000 * begin)
            later = bisect_right(fired, begin)
            is_right = (
                found_ms == 1000 * fired[later] if later < len(fired) else found_ms > 1000 * minutes[-1]
            )
            if not is_right:
                yield f"{line.text!r} in {name} after {datetime.fromtimestamp(begin, zone)}"
                break


def kind_of(name: str, change: int) -> object:
    """Returns what the same change has in each year: the month, weekday and time of the clock, and both offsets."""
    before, after = (datetime.fromtimestamp(at, ZoneInfo(name)) for at in (change - 1_800, change))
    return after.month, after.weekday(), after.time(), before.utcoffset(), after.utcoffset()


@pytest.mark.nightly
def test_lines_fire_as_the_clock_says_around_each_kind_of_change_of_five_years() -> None:
    found = {kind_of(*each): each for each in changes(2023, 2027)}.values()
    assert len(found) > 30
    assert [wrong for name, change in found for wrong in disagreements(name, change)] == []


@pytest.mark.parametrize("years", nightly((), [(year, year + 4) for year in range(1973, 2038, 5)]), ids=str)
def test_lines_fire_as_the_clock_says_around_each_change_in_each_zone(years: tuple[int, int]) -> None:
    found = list(changes(*years))
    assert len(found) > 30
    assert [wrong for name, change in found for wrong in disagreements(name, change)] == []


@pytest.mark.parametrize(
    ("name", "change"),
    [
        ("Pacific/Chatham", "2027-04-03T14:00Z"),  # 03:45 becomes 02:45
        ("Pacific/Apia", "2011-12-30T10:00Z"),  # a whole day is left out
        ("America/St_Johns", "2010-11-07T02:31Z"),  # 00:01 becomes 23:01 of the day before
        ("Pacific/Kwajalein", "1993-08-21T12:00Z"),
    ],
)
def test_lines_fire_as_the_clock_says_around_unusual_changes(name: str, change: str) -> None:
    assert list(disagreements(name, int(datetime.fromisoformat(change).timestamp()))) == []
