"""Finds out whether the rows that are in the application's outbox now reach the task log soon."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from oncekeeper.sql.outbox_look import OutboxLook

OutboxLooker = Callable[[float], Awaitable[OutboxLook | None]]
"""As ``NodeApi.look_at_outbox``."""
LOOK_S_MAX = 5.0  # for a worker's answer


async def has_outbox_passed(look: OutboxLooker, wait_s: float) -> bool:
    """Whether the rows that are in the outbox now have left it ``wait_s`` later. False if nobody can tell, and
    True if the application has no outbox."""
    first = found = await look(LOOK_S_MAX)
    if first is None or first.is_unknown:
        return first is None
    if not first.has_passed(first):
        await asyncio.sleep(wait_s)
        found = await look(LOOK_S_MAX)
    return found is not None and not found.is_unknown and found.has_passed(first)
