# A private module that defines public names. Programs import those from `oncekeeper`.
"""Computes when schedules fire: cron lines in a time zone, and intervals. No clock is read here.

A cron line has five fields: minute, hour, day of month, month, day of week. They mean the same as in Debian's cron,
also when clocks change:

- A job at a set time that falls into the skipped hour runs right after the change. If its hour comes twice, it runs
  in the first one only.
- A job with a star for its minute or hour follows real time. It runs in both of the double hours, and has no runs
  in the skipped one.

A line that begins with the word ``clock`` has other rules. It fires when a wall clock first shows a time that fits
all five fields, so both day fields must fit, and nothing fires in the second of two double hours. The first
time that falls into a skipped hour fires late by the length of the gap, and stands for all times until then.

The library cronsim reads the line, and says which days fit it. The search is our own, day by day, because cronsim's
search can loop for ever in zones whose clocks do not change at a full hour (Pacific/Chatham).

Intervals are counted from the beginning of 1970 in UTC. So ``every("10s")`` fires at :00, :10, :20, … whichever
node is the leader, and also after the schedule was stored again.

All times are in milliseconds of the epoch.
"""

from __future__ import annotations

import warnings
import zoneinfo
from bisect import bisect_right
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from functools import cache, lru_cache
from typing import Final, NamedTuple

from cronsim import CronSim, CronSimError

from oncekeeper.errors import InvalidSchedule
from oncekeeper.message.times import duration_ms, duration_text
from oncekeeper.text.cron_lines import FIELDS, StepMistake, plain_line, step_mistake
from oncekeeper.text.cutting import quoted

CATCH_UPS: Final = ("none", "latest", "all")
OVERLAPS: Final = ("allow", "skip")
EVERY_MS_MIN: Final = 100
EVERY_MS_MAX: Final = 366 * 86_400_000
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_TIME_MS_MAX: Final = 250_000_000_000_000  # in the year 9892; datetime ends with the year 9999
_SEARCHED_DAYS: Final = 50 * 366
_MINUTE: Final = timedelta(minutes=1)
_MS: Final = timedelta(milliseconds=1)
_ZONE_CHARS_MAX: Final = 64
_EVERY: Final = "every "
_CLOCK: Final = "clock "
_WHEN_CHARS_MAX: Final = 200


@dataclass(frozen=True, slots=True)
class Every:
    """A schedule that fires at an interval. Made by ``every``."""

    ms: int

    def __str__(self) -> str:
        return f"{_EVERY}{duration_text(self.ms)}"

    def after(self, time_ms: int) -> int | None:
        """Returns the first firing after ``time_ms``."""
        return (time_ms // self.ms + 1) * self.ms

    def overdue(self, after_ms: int, now_ms: int, most: int) -> tuple[list[int], bool]:
        """Returns the firings after ``after_ms`` and up to ``now_ms``, but at most the latest ``most`` of them; and
        whether there are more."""
        first = after_ms // self.ms + 1
        last = now_ms // self.ms
        begin = max(first, last - most + 1)
        return [number * self.ms for number in range(begin, last + 1)], begin > first

    def count(self, after_ms: int, now_ms: int) -> int:
        """Returns how many firings are after ``after_ms`` and up to ``now_ms``."""
        return now_ms // self.ms - after_ms // self.ms

    def last(self, first_ms: int, now_ms: int) -> int:
        """Returns the latest firing up to ``now_ms``. ``first_ms`` is the same firing or an earlier one."""
        return now_ms // self.ms * self.ms


@dataclass(frozen=True, slots=True)
class Cron:
    """A cron line in a time zone. Made by ``parse``."""

    line: str
    zone: zoneinfo.ZoneInfo

    def __str__(self) -> str:
        return self.line

    def after(self, time_ms: int) -> int | None:
        """Returns the first firing after ``time_ms``, or None if there is none within fifty years."""
        if time_ms > _TIME_MS_MAX:
            return None
        fields = _fields(self.line)
        today = self._clock(time_ms).date()
        found_ms = None
        # Clocks may be set back across midnight, and then the firings of two days are mixed. So the search begins a
        # day earlier, and also looks at the day after the first one that has a firing.
        for number in range(today.toordinal() - 1, today.toordinal() + _SEARCHED_DAYS):
            day = date.fromordinal(number)
            first_ms = self._first_on(day, fields, time_ms) if fields.fit(day) else None
            if found_ms is not None:
                return found_ms if first_ms is None else min(found_ms, first_ms)
            found_ms = first_ms
        return found_ms

    def _clock(self, time_ms: int) -> datetime:
        return (_EPOCH + timedelta(milliseconds=time_ms)).astimezone(self.zone)

    def _first_on(self, day: date, fields: _Fields, time_ms: int) -> int | None:
        """Returns the first firing of this day that is after ``time_ms``."""
        midnight = datetime.combine(day, time.min, self.zone)
        ends = (midnight, datetime.combine(day, time.max, self.zone))
        if len({end.replace(fold=fold).utcoffset() for end in ends for fold in (0, 1)}) == 1:
            midnight_ms = _ms(midnight)
            minute = _first_above(fields.minutes, (time_ms - midnight_ms) // 60_000)
            return None if minute is None else midnight_ms + 60_000 * minute
        return _first_above(_on_a_day_of_change(self, day), time_ms)

    def overdue(self, after_ms: int, now_ms: int, most: int) -> tuple[list[int], bool]:
        """Returns the firings after ``after_ms`` and up to ``now_ms``, but at most the latest ``most`` of them; and
        whether there are more."""
        # Search forwards, and begin earlier each time until enough firings are found.
        span_ms = 60_000
        while True:
            begin_ms = max(after_ms, now_ms - span_ms)
            found: deque[int] = deque(maxlen=most)
            count = 0
            at_ms = self.after(begin_ms)
            while at_ms is not None and at_ms <= now_ms:
                found.append(at_ms)
                count += 1
                at_ms = self.after(at_ms)
            if count >= most or begin_ms == after_ms:
                more = count > most or (begin_ms > after_ms and (self.after(after_ms) or now_ms) < found[0])
                return list(found), more
            span_ms *= 4

    def last(self, first_ms: int, now_ms: int) -> int:
        """Returns the latest firing up to ``now_ms``. ``first_ms`` is the same firing or an earlier one."""
        last_ms = first_ms
        none_after_ms = now_ms
        while none_after_ms - last_ms >= 60_000:  # two firings are at least a minute apart
            middle_ms = (last_ms + none_after_ms) // 2
            at_ms = self.after(middle_ms)
            if at_ms is not None and at_ms <= now_ms:
                last_ms = at_ms
            else:
                none_after_ms = middle_ms
        return last_ms

    def count(self, after_ms: int, now_ms: int) -> int:
        """Returns how many firings are after ``after_ms`` and up to ``now_ms``. Counts whole days, so it is fast
        for long spans.

        If clocks change in between, the number may be wrong by the firings in the skipped or double hour.
        """
        after = self._clock(after_ms)
        now = self._clock(now_ms)
        fields = _fields(self.line)

        def on(day: date) -> int:
            return len(fields.minutes) if fields.fit(day) else 0

        def so_far(at: datetime) -> int:
            """Returns the number of firings on that day up to this minute, inclusive."""
            return min(on(at.date()), bisect_right(fields.minutes, 60 * at.hour + at.minute))

        days = (after.date() + timedelta(days=number) for number in range((now.date() - after.date()).days))
        return max(0, sum(map(on, days)) + so_far(now) - so_far(after))


Timing = Every | Cron


class _Fields(NamedTuple):
    """What a cron line says."""

    read: CronSim
    minutes: tuple[int, ...]  # of a day, counted from midnight, in order
    has_set_times: bool  # neither the minute nor the hour begins with a star

    def fit(self, day: date) -> bool:
        return day.month in self.read.months and self.read.match_day(day)


@lru_cache(maxsize=4096)
def _fields(line: str) -> _Fields:
    read = CronSim(line.removeprefix(_CLOCK), _EPOCH)
    read.day_and = read.day_and or line.startswith(_CLOCK)
    minutes = tuple(sorted(60 * hour + minute for hour in read.hours for minute in read.minutes))
    return _Fields(read, minutes, not any(field.startswith("*") for field in line.split()[:2]))


def _first_above(ordered: tuple[int, ...], number: int) -> int | None:
    at = bisect_right(ordered, number)
    return ordered[at] if at < len(ordered) else None


@lru_cache(maxsize=1024)
def _on_a_day_of_change(cron: Cron, day: date) -> tuple[int, ...]:
    """Returns the firings of a day on which the clocks change, in order."""
    fields = _fields(cron.line)
    midnight = datetime.combine(day, time.min, cron.zone)
    found: set[int] = set()
    shown = midnight - _MINUTE  # what the clock showed at the last firing
    for minute in fields.minutes:
        clock = midnight + minute * _MINUTE
        if cron.line.startswith(_CLOCK):
            if clock > shown:  # times of one zone are compared as the clock shows them
                found.add(_ms(clock))
                shown = cron._clock(_ms(clock))
        elif fields.has_set_times:
            while _is_skipped(clock):
                clock += _MINUTE
            found.add(_ms(clock))
        elif not _is_skipped(clock):
            found |= {_ms(clock), _ms(clock.replace(fold=1))}  # two times if the clock shows this twice
    return tuple(sorted(found))


def _is_skipped(clock: datetime) -> bool:
    """PEP 495: in a gap, fold=0 has the offset from before the change, and fold=1 the one from after it."""
    return _ms(clock) > _ms(clock.replace(fold=1))


def _ms(clock: datetime) -> int:
    return (clock - _EPOCH) // _MS


def every(interval: str | float | timedelta) -> Every:
    """Returns a schedule for an interval: ``every("10s")``, ``every("1h30m")``, ``every(0.5)`` (seconds).

    The interval is from 100 ms to 366 days, and is counted from 1970 in UTC, not from now. Raises InvalidSchedule.
    """
    try:
        ms = duration_ms(interval)
    except ValueError as error:
        raise InvalidSchedule("schedule", str(error)) from None
    if not EVERY_MS_MIN <= ms <= EVERY_MS_MAX:
        raise InvalidSchedule("schedule", f"every {interval} must be from 100ms to 366d")
    return Every(ms)


@lru_cache(maxsize=4096)
def parse(when: str, zone: str = "") -> Timing:
    """Parses the text of a schedule: ``every 10s``, or a cron line in ``zone`` (UTC if empty).

    Raises InvalidSchedule if the line or the zone is wrong, or if the line never fires. Stored schedules are read
    with this function, so it must accept all that a release has accepted. ``check_new`` has the stricter rules.
    """
    if len(when) > _WHEN_CHARS_MAX:
        raise InvalidSchedule("schedule", f"has {len(when)} characters, the most is {_WHEN_CHARS_MAX}")
    if when.lstrip().lower().startswith(_EVERY):
        if zone:
            raise InvalidSchedule("tz", f"{when!r} goes by real time and knows no zone: leave tz out")
        return every(when.lstrip()[len(_EVERY) :])
    rules = _CLOCK if when.startswith(_CLOCK) else ""
    try:
        line = plain_line(when.removeprefix(rules))
    except ValueError as error:
        raise InvalidSchedule("schedule", f"{quoted(when)} {error}") from None
    cron = Cron(rules + line, _zone(zone))
    try:
        first = cron.after(0)
    except CronSimError as error:
        raise InvalidSchedule("schedule", f"{when!r}: {_said(line, error)}") from None
    if first is None:
        raise InvalidSchedule("schedule", f"{when!r}: never fires: no day of fifty years fits it")
    return cron


def check(when: object, zone: object = "", catch_up: object = "latest") -> tuple[str, str, str]:
    """Returns schedule, time zone and catch_up of a handler as they are stored. Raises InvalidSchedule.

    A misleading step gets only a warning. An error would stop an application that has run with this line until an
    upgrade, and every program that imports it."""
    checked = _checked(when, zone, catch_up)
    if misleading := misleading_step(checked[0]):
        warnings.warn(misleading, stacklevel=2)
    return checked


def check_new(when: str, zone: str, catch_up: str, stored: str) -> tuple[str, str, str]:
    """Like ``check``, for a schedule that is put by hand. It refuses a step that cannot mean what it says, unless
    the schedule has this line already (``stored``)."""
    checked = _checked(when, zone, catch_up)
    if checked[0] != stored and (mistake := _step_mistake(checked[0])) and mistake.is_impossible:
        raise InvalidSchedule("schedule", f"{when!r} {mistake.text}")
    return checked


def _checked(when: object, zone: object, catch_up: object) -> tuple[str, str, str]:
    if not isinstance(when, (str, Every)):
        raise InvalidSchedule("schedule", f'must be a cron line or every("10s"), not {when!r}')
    if not isinstance(zone, str):
        raise InvalidSchedule("tz", f"must be the name of a time zone such as Europe/Berlin, not {zone!r}")
    if catch_up not in CATCH_UPS:
        raise InvalidSchedule("catch_up", f"must be one of {', '.join(CATCH_UPS)}, not {catch_up!r}")
    timing = parse(str(when), zone)
    return str(timing), timing.zone.key if zone and isinstance(timing, Cron) else "", str(catch_up)


def check_overlap(overlap: object, catch_up: str) -> str:
    """Returns ``overlap``. Raises InvalidSchedule if it is wrong, or contradicts ``catch_up``."""
    if overlap not in OVERLAPS:
        raise InvalidSchedule("overlap", f"must be one of {', '.join(OVERLAPS)}, not {overlap!r}")
    if (overlap, catch_up) == ("skip", "all"):
        raise InvalidSchedule(
            "overlap",
            '"skip" contradicts catch_up "all": missed times fire together, so all but the first would be left '
            "out. To run all of them, one at a time, give the handler concurrency=1 instead",
        )
    return str(overlap)


def misleading_step(when: str) -> str:
    """Returns a warning if a cron line has a step that does not do what it says, as ``*/90`` and ``*/45`` do not;
    otherwise "". Raises InvalidSchedule."""
    mistake = _step_mistake(when)
    return f"the schedule {when!r} {mistake.text}" if mistake else ""


def _step_mistake(when: str) -> StepMistake | None:
    timing = parse(when)
    mistake = step_mistake(timing.line.removeprefix(_CLOCK)) if isinstance(timing, Cron) else None
    # The adapter for Celery writes such lines, and shortens the minutes 0,25,50 to */25 by itself.
    return None if mistake and when.startswith(_CLOCK) and not mistake.is_impossible else mistake


def _zone(name: str) -> zoneinfo.ZoneInfo:
    if len(name) <= _ZONE_CHARS_MAX:
        # The errors: it is unknown; it is not a possible name; it is the name of a folder of zones.
        with suppress(zoneinfo.ZoneInfoNotFoundError, ValueError, OSError):
            return zoneinfo.ZoneInfo(name or "UTC")
        if meant := _zones_by_small_name().get("_".join(name.lower().split())):
            return zoneinfo.ZoneInfo(meant)
    raise InvalidSchedule(
        "tz", f"{quoted(name)} is no known time zone; names are such as Europe/Berlin or UTC"
    )


@cache
def _zones_by_small_name() -> dict[str, str]:
    return {name.lower(): name for name in zoneinfo.available_timezones()}


def _said(line: str, error: CronSimError) -> str:
    said = str(error)[:1].lower() + str(error)[1:]
    for field, text in zip(FIELDS, line.split(), strict=True):
        if said == f"bad {field.name}":
            if field.name == "day-of-month":
                with suppress(CronSimError):
                    CronSim(f"* * {text} * *", _EPOCH)
                    return "never fires: none of its months has such a day"
            return (
                f"{said} {text!r}: write numbers from {field.low} to {field.high}{field.words and ' or names'}, "
                "lists (1,5), rising ranges (1-5), or steps (*/2)"
            )
    return said
