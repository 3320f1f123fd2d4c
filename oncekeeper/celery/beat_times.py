"""Translates Celery's schedules into ours."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime, timedelta, tzinfo
from itertools import groupby
from typing import Any

from celery.schedules import crontab, schedule

from oncekeeper import every


def timing(when: Any) -> tuple[str, str]:
    """Returns one of Celery's schedules as ``schedule`` and ``tz`` of a handler. Raises ValueError if it has rules
    that they cannot express."""
    if _behaves_as(when, crontab):
        fields = (
            _field(when.minute, range(60)),
            _field(when.hour, range(24)),
            _field(when.day_of_month, range(1, 32)),
            _field(when.month_of_year, range(1, 13)),
            _field(when.day_of_week, range(7)),
        )
        return f"clock {' '.join(fields)}", _zone_name(when.tz)
    if _behaves_as(when, schedule):
        if not when.relative:
            return str(every(when.run_every)), ""
        if when.run_every < timedelta(days=1):
            return str(every(_rounded(when.run_every))), ""
        if when.run_every == timedelta(days=1):
            return "clock 0 0 * * *", _zone_name(when.tz)
        raise ValueError("relative=True is not supported for more than a day: use a crontab")
    remedy = "a row of django-celery-beat" if type(when).__name__ in ("solar", "clocked") else "a crontab"
    raise ValueError(
        f"a schedule of the class {type(when).__name__} is not supported here: use {remedy}, or an interval "
        "whose task decides whether there is work"
    )


def _rounded(interval: timedelta) -> timedelta:
    """Returns the time between runs with ``relative=True``. Celery rounds each next time down to a whole hour,
    or for a shorter interval to a whole minute. So 150 minutes mean every two hours."""
    for unit in (timedelta(hours=1), timedelta(minutes=1)):
        if interval >= unit:
            return interval // unit * unit
    return interval


def _behaves_as(when: Any, known: type[Any]) -> bool:
    if not isinstance(when, known):
        return False
    if abs(when.maybe_make_aware(when.now()) - datetime.now(UTC)) > timedelta(minutes=1):
        raise ValueError("its nowfun does not return the present time: remove it, and set timezone")
    if type(when).__module__ == "django_celery_beat.tzcrontab":  # adds only a time zone
        return True
    methods = ("is_due", "remaining_estimate", "remaining_delta")
    return all(getattr(type(when), name, None) is getattr(known, name, None) for name in methods)


def _field(numbers: set[int], possible: range) -> str:
    """Returns a field of a cron line in a short form, because people read it in ``oncekeeper schedule list``."""
    ordered = sorted(numbers)
    if len(ordered) > 2 and ordered == list(possible[:: (step := ordered[1] - ordered[0])]):
        return "*" if step == 1 else f"*/{step}"
    runs = [[n for _, n in run] for _, run in groupby(enumerate(ordered), lambda pair: pair[1] - pair[0])]
    return ",".join(str(run[0]) if len(run) == 1 else f"{run[0]}-{run[-1]}" for run in runs)


def _zone_name(zone: tzinfo) -> str:
    if name := getattr(zone, "key", None) or getattr(zone, "zone", None):  # of zoneinfo, or of pytz
        return str(name)
    if zone == UTC:
        return "UTC"
    if type(zone).__name__ in ("LocalTimezone", "tzlocal"):  # with enable_utc=False, and no timezone
        with suppress(ImportError):  # Celery 5.5 does not bring it, and our extra may not be installed
            from tzlocal import get_localzone_name

            return str(get_localzone_name())
    raise ValueError(f"the time zone {zone!r} has no name: set timezone to one such as 'Europe/Berlin'")
