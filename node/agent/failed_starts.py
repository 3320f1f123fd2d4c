"""Decides what a remote worker does whose processes no longer start. No I/O.

It gives its tasks back at once, so that other workers get them. After some more tries it ends, because whatever has
started it can replace it, or tell a person.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from oncekeeper.node.pools.events import PoolEvent, WorkerFailed, WorkerStarted
from oncekeeper.worker.messages import COMPUTING

LAST_PAUSE_S: Final = 5.0
"""The pools double their pause after each failure. The worker ends when it is so long: after the sixth."""


class FailedStarts:
    """``slots`` returns how many tasks the ready processes of a kind can run."""

    def __init__(self, slots: Callable[[str], int]) -> None:
        self._slots = slots
        self._failures: dict[str, WorkerFailed] = {}  # the last one of each kind that has no process

    def take(self, event: PoolEvent) -> None:
        if isinstance(event, WorkerStarted):
            self._failures.pop(event.kind, None)
        # The I/O processes run the tasks of COMPUTING while it has none.
        elif isinstance(event, WorkerFailed) and event.kind != COMPUTING and not self._slots(event.kind):
            self._failures[event.kind] = event

    @property
    def trouble(self) -> str:
        """Why the worker takes no tasks; "" if it does."""
        return next(
            (f"the worker cannot start its processes: {each.error}" for each in self._failures.values()), ""
        )

    @property
    def is_hopeless(self) -> bool:
        return any(each.retry_s >= LAST_PAUSE_S for each in self._failures.values())
