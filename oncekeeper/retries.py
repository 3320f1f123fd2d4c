"""The errors that a handler raises to say whether its task is tried again, and when."""

from __future__ import annotations

from oncekeeper.errors import OncekeeperError
from oncekeeper.message.times import Duration, duration_ms

AFTER_MS_MAX = 30 * 86_400_000


class Retry(OncekeeperError):
    """For handlers to raise: the task had no effect, and is to be tried again.

    ``after``: how long to wait before that (seconds, "5m", a timedelta). Without it the handler's ``retry_delay``
    applies. A task that has used up its ``retries`` still becomes a dead letter.
    """

    def __init__(self, reason: str = "", *, after: Duration | None = None) -> None:
        super().__init__(reason)
        self.after_ms = None if after is None else duration_ms(after)
        if self.after_ms is not None and not 0 <= self.after_ms <= AFTER_MS_MAX:
            raise ValueError(f"after={after!r} must be from 0 to {AFTER_MS_MAX // 86_400_000} days")


class GiveUp(OncekeeperError):
    """For handlers to raise: the task had no effect, and another try would not help. It becomes a dead letter."""
