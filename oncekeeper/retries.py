# A private module that defines public names. Programs import those from `oncekeeper`.
"""The errors that a handler raises to say whether its task is tried again, and when."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any, SupportsFloat

from oncekeeper.errors import OncekeeperError
from oncekeeper.message.times import Duration, duration_ms
from oncekeeper.text.cutting import quoted

AFTER_MS_MAX = 30 * 86_400_000
_SHOWN_CHARS = 40


class Retry(OncekeeperError):
    """For handlers to raise: the task had no effect, and is to be tried again.

    ``after``: how long to wait before that (seconds, "5m", a timedelta), or until when (a datetime with a time
    zone). It may be the text of a header ``Retry-After``. A time in the past means at once, and the longest wait is
    30 days. Without it, or if it cannot be read, the handler's ``retry_delay`` applies. A task that has used up its
    ``retries`` still becomes a dead letter.
    """

    def __init__(self, reason: str = "", *, after: Duration | datetime | None = None) -> None:
        # The wait often comes from another service. An error about it would take the place of this request, and
        # could make the task a dead letter.
        self.after_ms: int | None = None
        remark = ""
        if after is not None:
            try:
                wait_ms = _wait_ms(after)
                self.after_ms = round(min(max(wait_ms, 0), AFTER_MS_MAX))
            except ValueError, TypeError, ArithmeticError:
                remark = f"after={quoted(str(after), _SHOWN_CHARS)} cannot be read, so retry_delay applies"
            else:
                remark = "the wait was cut to 30 days" if wait_ms > AFTER_MS_MAX else ""
        super().__init__(f"{reason} ({remark})".lstrip() if remark else reason)


class GiveUp(OncekeeperError):
    """For handlers to raise: the task had no effect, and another try would not help. It becomes a dead letter."""


def http_date(text: str) -> datetime | None:
    """Returns the time in a header such as ``Date`` or ``Retry-After``; None if the text is no such date."""
    from email.utils import parsedate_to_datetime  # not at the top: most programs do not need it

    try:
        found = parsedate_to_datetime(text)
    except ValueError, OverflowError:
        return None
    return found if found.tzinfo else found.replace(tzinfo=UTC)


def _wait_ms(after: Any) -> float:
    if isinstance(after, str):
        with suppress(ValueError):
            return duration_ms(after)
        after = http_date(after) or float(after)
    if isinstance(after, datetime):
        after -= datetime.now(UTC)  # raises TypeError without a time zone
    if isinstance(after, timedelta):
        return duration_ms(after)
    seconds: SupportsFloat = after  # also a Decimal, or a number of numpy
    return float(seconds) * 1000
