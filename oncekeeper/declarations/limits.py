"""Limits that an application declares for its handlers and queues, and the rules for their values."""

from __future__ import annotations

import re
from collections.abc import Callable

import msgspec

from oncekeeper.message.times import duration_ms

COUNT_MAX = 1_000_000_000
WINDOW_MS_MAX = 31 * 86_400_000
PROCESSES_MAX = 512
WEIGHT_MAX = 1_000
_RATE = re.compile(r"([0-9]{1,10})\s*(?:/|per )\s*([0-9.]*)\s*([A-Za-z]+)")
RATE_RULE = "must be a number of starts per time, such as 10/m, 100/s or 5/30s"


class QueueLimit(msgspec.Struct, frozen=True, array_like=True):
    """What ``app.queue`` declares for a queue. 0 means: no limit."""

    name: str
    starts: int = 0
    window_ms: int = 0
    concurrency: int = 0
    weight: int = 1
    reserved: int = 0


def parse_rate(text: object) -> tuple[int, int]:
    """Returns (starts, window_ms) of a rate such as "10/m". Raises ValueError with the rule."""
    found = _RATE.fullmatch(text.strip()) if isinstance(text, str) else None
    if found is None:
        raise ValueError(f"rate={text!r} {RATE_RULE}")
    starts = whole("rate", int(found[1]), 1, COUNT_MAX)
    try:
        window_ms = duration_ms((found[2] or "1") + found[3])
    except ValueError:
        raise ValueError(f"rate={text!r} {RATE_RULE}") from None
    if not 1 <= window_ms <= WINDOW_MS_MAX:
        raise ValueError(f"rate={text!r}: the time must be from 1ms to 31d")
    return starts, window_ms


def rate_text(starts: int, window_ms: int) -> str:
    """Returns the rate as ``parse_rate`` reads it; "" if there is none."""
    if not starts:
        return ""
    for unit, size_ms in (("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)):
        if window_ms % size_ms == 0:
            return f"{starts}/{'' if window_ms == size_ms else window_ms // size_ms}{unit}"
    raise ValueError(f"window_ms={window_ms} must be a whole number")


def whole(field: str, value: object, low: int, high: int) -> int:
    """Returns the value. Raises ValueError with the rule if it is no whole number in these bounds."""
    if isinstance(value, bool) or not isinstance(value, int) or not low <= value <= high:
        raise ValueError(f"{field}={value!r} must be a whole number from {low} to {high}")
    return value


def queue_limit(
    name: str, rate: str | None, concurrency: int | None, reserved: int, weight: int
) -> QueueLimit:
    """Returns the checked limit of a queue. Raises ValueError with the rule."""
    starts, window_ms = (0, 0) if rate is None else parse_rate(rate)
    return QueueLimit(
        name,
        starts,
        window_ms,
        0 if concurrency is None else whole("concurrency", concurrency, 1, COUNT_MAX),
        whole("weight", weight, 1, WEIGHT_MAX),
        whole("reserved", reserved, 0, COUNT_MAX),
    )


def threads_of(given: int | Callable[[], int | None] | None) -> int:
    """Returns the number that ``App(threads=...)`` stands for; 0: no limit. Raises ValueError."""
    count = given() if callable(given) else given
    return 0 if count is None else whole("threads", count, 1, COUNT_MAX)
