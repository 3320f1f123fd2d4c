"""The threads that store what async handlers return and submit.

The threads of asyncio.to_thread cannot do that: other handlers may block them all, until a task that has already
returned runs out of time.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from oncekeeper.context import (
    CurrentTask,
)
from oncekeeper.host.systems import at_fork
from oncekeeper.submits.owned_writes import OUTAGE_S
from oncekeeper.worker.held_results import AwaitedResults
from oncekeeper.worker.results import EXTEND_S

_POLL_S = 1.0  # how often a task that waits for a thread gets more time
_pool = [ThreadPoolExecutor(32, "oncekeeper-keep")]
"""A list of one, so that a forked child can replace it."""
awaited_results = AwaitedResults(lambda: _pool[0])


def _begin_in_child() -> None:
    _pool[0] = ThreadPoolExecutor(32, "oncekeeper-keep")  # a forked child has no threads of its parent


at_fork(after_in_child=_begin_in_child)


async def in_storing_thread[T](task: CurrentTask, function: Callable[..., T], *arguments: Any) -> T:
    """Calls ``function`` in a thread. While the log cannot be reached, other tasks may occupy all these threads.
    This task then gets more time while it waits, for up to OUTAGE_S."""
    done = asyncio.get_running_loop().run_in_executor(_pool[0], function, *arguments)
    until = time.monotonic() + OUTAGE_S
    while not (await asyncio.wait((done,), timeout=_POLL_S))[0] and time.monotonic() < until:
        task.extend(EXTEND_S)
    return await done
