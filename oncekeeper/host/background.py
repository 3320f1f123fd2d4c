"""Runs a loop that nobody awaits. As a plain task or thread it would end unseen at its first error."""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Awaitable, Callable

PAUSE_S_MIN = 1.0
PAUSE_S_MAX = 60.0

_AGAIN = "%s has failed, and begins again in %g s"

_log = logging.getLogger("oncekeeper.node")
_thread_log = logging.getLogger("oncekeeper")  # such threads also run in workers, and in users' programs


def keep_running(name: str, run: Callable[[], Awaitable[object]]) -> asyncio.Task[None]:
    """Starts ``run``, and again after each error, until it returns or the task is cancelled. Logs the errors.

    It is for loops that hold no state on which tasks rely. An error in any other must stop the node."""

    async def keep() -> None:
        pause_s = PAUSE_S_MIN
        while True:
            try:
                await run()
            except Exception:  # noqa: BLE001 - it is logged, and the loop begins again
                _log.exception(_AGAIN, name, pause_s)
            else:
                return
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, PAUSE_S_MAX)

    return asyncio.create_task(keep())


def lasting_thread(name: str, run: Callable[[], object]) -> threading.Thread:
    """Returns a daemon thread, not started yet, that calls ``run``, and again after each error, until it returns.

    Logs the errors. ``run`` must be able to begin again, wherever it has failed."""

    def keep() -> None:
        pause_s = PAUSE_S_MIN
        while True:
            try:
                run()
            except Exception:  # noqa: BLE001 - it is logged, and the loop begins again
                _thread_log.exception(_AGAIN, f"the thread {name!r}", pause_s)
            else:
                return
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, PAUSE_S_MAX)

    return threading.Thread(target=keep, name=name, daemon=True)
