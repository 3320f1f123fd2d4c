"""Stops a step of the simulation that does not end. A planted bug may cause an endless loop in a callback.

The limit is in CPU time, so a busy machine does not matter. It is for a single step, which normally takes
milliseconds.
"""

from __future__ import annotations

import contextlib
import signal
import threading
from collections.abc import Callable, Iterator
from types import FrameType

STEP_CPU_S = 1.5


class Hung(KeyboardInterrupt):
    """Raised in the middle of the step. It is a KeyboardInterrupt, because an asyncio task would catch most other
    errors."""


@contextlib.contextmanager
def watching(steps: Callable[[], int]) -> Iterator[None]:
    """Raises Hung if ``steps()`` does not change for too long. Does nothing outside of the main thread."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    last = -1

    def look(number: int, frame: FrameType | None) -> None:
        nonlocal last
        now = steps()
        if now == last:
            where = f" at {frame.f_code.co_filename.rsplit('/', 1)[-1]}:{frame.f_lineno}" if frame else ""
            raise Hung(f"a step takes more than {STEP_CPU_S} s of CPU{where}")
        last = now

    before = signal.signal(signal.SIGVTALRM, look)
    signal.setitimer(signal.ITIMER_VIRTUAL, STEP_CPU_S, STEP_CPU_S)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, before)
