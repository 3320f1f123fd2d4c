"""Waits for a condition, with a deadline. Benchmarks, fault scenarios and tests all wait in this way."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

WAIT_S = 120.0
"""Far longer than anything takes on a quiet machine, because a busy machine may be very slow."""


class NotInTime(AssertionError):
    """A condition did not become true in time. The message says what was seen last."""


def eventually[T](
    what: str, condition: Callable[[], T | None], seconds: float = WAIT_S, pause_s: float = 0.0
) -> T:
    """Calls ``condition`` until it returns something true, and returns that. Raises NotInTime at the deadline.

    Without ``pause_s`` the pauses grow from 20 to 100 ms. For a slow condition they grow on, to ten times its
    duration but at most 400 ms, because a question to the nodes takes processor time from them."""
    began = asked = time.monotonic()
    while not (seen := condition()):
        waited = _waited(began, seconds, what, seen)
        longest_s = max(0.1, min(10 * (time.monotonic() - asked), 0.4))
        time.sleep(pause_s or min(0.02 + waited / 20, longest_s))
        asked = time.monotonic()
    return seen


async def eventually_async[T](what: str, condition: Callable[[], T | None], seconds: float = WAIT_S) -> T:
    """Like ``eventually``, but lets the event loop run meanwhile, for conditions that depend on the loop."""
    began = time.monotonic()
    while not (seen := condition()):
        _waited(began, seconds, what, seen)
        await asyncio.sleep(0.005)
    return seen


def _waited(began: float, seconds: float, what: str, seen: object) -> float:
    """Returns the seconds since ``began``. Raises NotInTime if more than ``seconds`` have passed."""
    waited = time.monotonic() - began
    if waited > seconds:
        raise NotInTime(f"not within {seconds:g} s: {what}; seen last: {seen!r}")
    return waited
