"""Runs a loop that nobody awaits. As a plain task it would end unseen at its first error."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

PAUSE_S_MIN = 1.0
PAUSE_S_MAX = 60.0

_log = logging.getLogger("oncekeeper.node")


def keep_running(name: str, run: Callable[[], Awaitable[object]]) -> asyncio.Task[None]:
    """Starts ``run``, and again after each error, until it returns or the task is cancelled. Logs the errors.

    It is for loops that hold no state on which tasks rely. An error in any other must stop the node."""

    async def keep() -> None:
        pause_s = PAUSE_S_MIN
        while True:
            try:
                await run()
            except Exception:  # noqa: BLE001 - it is logged, and the loop begins again
                _log.exception("%s has failed, and begins again in %g s", name, pause_s)
            else:
                return
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, PAUSE_S_MAX)

    return asyncio.create_task(keep())
