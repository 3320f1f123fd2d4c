"""Finds the time of a run for a schedule that beat_times.py cannot translate, from the schedule's own estimates.

Beats with different states find the same time: one of the schedule's fixed times, or the start of a period if
the schedule counts from its last run.

The time is always after the last run, and not after the present, which becomes the next last run. So a running
beat never finds a time twice, and loses no run, however wrong the estimates are.

Only ``remaining_estimate`` is called. A further call of ``is_due`` could use up what makes the next run due.
An estimate may be slow, so a run that is on time needs only three or four.
"""

from __future__ import annotations

import logging
from copy import deepcopy
from datetime import UTC, date, datetime, time, timedelta
from typing import Any, Final

from celery.utils.time import maybe_make_aware

_log = logging.getLogger("oncekeeper.celery")

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_US: Final = timedelta(microseconds=1)
_NEVER_US: Final = 1 << 62


def time_of_run(when: Any, last: datetime, now: datetime) -> int | None:
    """Returns milliseconds since 1970, or None if the estimates of the schedule ``when`` do not explain why it is
    due. ``last``, ``now`` and the result are by the schedule's clock, which a ``nowfun`` may shift."""
    try:
        at_us = _Estimates(when, last).time_of_run(_us(now))
    except Exception:  # noqa: BLE001 - a user's class may raise anything; the run is then sent under another key
        _log.debug("%s does not tell the time of its run", type(when).__name__, exc_info=True)
        return None
    return at_us // 1000 if _us(last) // 1000 < at_us // 1000 <= _us(now) // 1000 else None


class _Estimates:
    """All times are microseconds since 1970."""

    def __init__(self, when: Any, last: datetime) -> None:
        self._when = when
        self._last_us = _us(last)
        self._zone = last.tzinfo  # in which beat gives last runs to the schedule; None if they are naive

    def time_of_run(self, now_us: int) -> int:
        """Raises ValueError if the estimates are random, or do not depend on the last run."""
        first_us = self._next(self._last_us)
        # Asked in the order of time, because a schedule may delete the times that have passed, as from a table.
        has_fixed_times = self._next(first_us - 1) == first_us  # a run just before a time does not move it
        second_us = self._next(first_us)
        if second_us <= first_us:
            raise ValueError("a run does not move the next time")
        # A late run stands for the latest time that has passed. But if is_due has its own rules, later times may
        # mean nothing, and a beat that has lost its last run in a crash must find the same time again.
        due_us = now_us if self._is_due_follows_estimates() else first_us
        if getattr(self._when, "relative", False) and (days := self._when.run_every.days):
            return self._start_of_days(due_us, days)
        if has_fixed_times:
            return self._latest(first_us, second_us, due_us)
        period_us = second_us - first_us
        if self._next(second_us) - second_us == period_us:
            return due_us - due_us % period_us
        if self._next(self._last_us) != first_us:
            raise ValueError("two estimates for the same last run differ")
        return first_us

    def _latest(self, latest_us: int, following_us: int, until_us: int) -> int:
        """Returns the latest fixed time up to ``until_us``, given one of them and the one that follows it. Each
        round halves the span that is left to search, whatever the estimates say."""
        while latest_us < following_us <= until_us:
            latest_us = following_us
            middle_us = (latest_us + until_us) // 2
            if middle_us < (found_us := self._next(middle_us)) <= until_us:
                latest_us = found_us
            else:
                until_us = middle_us
            following_us = self._next(latest_us)
        return latest_us

    def _is_due_follows_estimates(self) -> bool:
        """Returns False if a subclass has replaced ``is_due``, and only inherits the estimates."""
        names = {"is_due", "remaining_estimate"}
        nearest = next(each for each in type(self._when).__mro__ if names & vars(each).keys())
        return "remaining_estimate" in vars(nearest)

    def _start_of_days(self, at_us: int, days: int) -> int:
        """Returns the midnight at which the period of so many days began. With ``relative=True`` Celery counts
        days of the calendar, which differ in length when the clocks change."""
        day = self._datetime(at_us).toordinal()
        return _us(datetime.combine(date.fromordinal(day - day % days), time(), self._zone))

    def _next(self, last_us: int) -> int:
        """Returns when the schedule would be due if it had last run then.

        Asks a copy whose clock stands still. It is a deep one, because an estimate may use up the schedule's coming
        times. Raises an error if a field cannot be copied, such as a generator."""
        # Field by field, because Celery's __reduce__ drops the fields of a subclass.
        twin = object.__new__(type(self._when))
        in_the_copy = {id(self._when): twin, id(self._when.app): self._when.app}  # by the id of the original
        vars(twin).update(deepcopy(vars(self._when), in_the_copy))
        last = self._datetime(last_us)
        now = self._when.now()
        has_read_now = False

        def read_now() -> Any:
            nonlocal has_read_now
            has_read_now = True
            return now

        twin.now = read_now
        left = twin.remaining_estimate(last)
        if left is None:  # RedBeat's rrule after its last time
            return _NEVER_US
        next_us = _us(now) + int(left // _US)
        # A class that reads another clock is off by the time that its estimate takes. Whole seconds hide that.
        return next_us if has_read_now else round(next_us, -6)

    def _datetime(self, at_us: int) -> datetime:
        at = _EPOCH + at_us * _US
        return at.astimezone(self._zone) if self._zone else at.replace(tzinfo=None)


def _us(at: datetime) -> int:
    """A naive time counts as UTC, as in Celery."""
    return int((maybe_make_aware(at) - _EPOCH) // _US)
