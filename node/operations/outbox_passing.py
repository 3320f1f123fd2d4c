"""Finds out whether the rows that are in the application's outbox now reach the task log soon."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from oncekeeper.sql.outbox_look import OutboxLook

OutboxLooker = Callable[[float], Awaitable[OutboxLook | None]]
"""As ``NodeApi.look_at_outbox``."""
LOOK_S_MAX = 5.0  # for a worker's answer
LOOK_S_MIN = 1.0  # the same for the last look, which may go beyond the time to wait
PAUSE_S = 0.25  # between two looks


async def has_outbox_passed(look: OutboxLooker, wait_s: float) -> bool:
    """Whether the rows that are in the outbox now leave it within ``wait_s``. False if nobody can tell, and
    True if the application has no outbox."""
    now_s = asyncio.get_running_loop().time
    until_s = now_s() + wait_s

    async def look_again() -> OutboxLook | None:
        await asyncio.sleep(min(PAUSE_S, wait_s))
        return await look(min(LOOK_S_MAX, max(LOOK_S_MIN, until_s - now_s())))

    first = await look(LOOK_S_MAX)
    while first is not None and first.is_unknown and now_s() < until_s:
        first = await look_again()  # the worker that answers may be starting anew
    if first is None or first.is_unknown:
        return first is None
    has_passed = first.has_passed(first)
    while not has_passed:
        found = await look_again()
        has_passed = found is not None and not found.is_unknown and found.has_passed(first)
        if now_s() >= until_s:
            break
    return has_passed
