"""Checks that the limits of handlers and queues hold (invariant 16), by the true time and not a node's clock.

The number of running tasks never exceeds a limit, nor does the number of starts in any window."""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Iterable

from oncekeeper.chaos.simulation.run_record import RunRecord
from oncekeeper.declarations.limits import QueueLimit
from oncekeeper.worker.messages import HandlerInfo

CLOCKS_DIFFER = 0.02
"""The tolerance for a window's length. Each node's clock may be up to one percent wrong, and two nodes may be
involved."""


class ExpectedLimits:
    def __init__(self, record: RunRecord, handlers: Iterable[HandlerInfo]) -> None:
        self._record = record
        self._limits: dict[str, HandlerInfo | QueueLimit] = {}
        for info in handlers:
            self._limits[f"handler:{info.name}"] = info
            self._limits.update((f"queue:{queue.name}", queue) for queue in info.queues)
        self._running: Counter[str] = Counter()
        self._starts: dict[str, deque[float]] = defaultdict(deque)

    def lift(self, scope: str) -> None:
        """A person is about to take this limit away."""
        del self._limits[scope]

    def started(self, queue: str, handler: str) -> None:
        for scope in (f"queue:{queue}", f"handler:{handler}"):
            self._running[scope] += 1
            if (limit := self._limits.get(scope)) is None:
                continue
            running = self._running[scope]
            if limit.concurrency and running >= limit.concurrency:
                self._record.reached.add("limit of running tasks")
                if running > limit.concurrency:
                    text = f"{running} tasks of {scope} run, and only {limit.concurrency} may"
                    self._record.violated(16, text)
            if limit.starts:
                self._check_window(scope, limit)

    def _check_window(self, scope: str, limit: HandlerInfo | QueueLimit) -> None:
        now, starts = self._record.scheduler.now, self._starts[scope]
        starts.append(now)
        while starts[0] <= now - limit.window_ms / 1000 * (1 - CLOCKS_DIFFER):
            starts.popleft()
        if len(starts) >= limit.starts:
            self._record.reached.add("limit of starts")
            if len(starts) > limit.starts:
                within_ms = round(1000 * (now - starts[0]))
                self._record.violated(
                    16, f"{len(starts)} tasks of {scope} started within {within_ms} ms: {limit.starts} may"
                )

    def ended(self, queue: str, handler: str, count: int = 1) -> None:
        """The handler has returned, or the process in which it ran has died."""
        self._running.subtract(dict.fromkeys((f"queue:{queue}", f"handler:{handler}"), count))
