"""Checks that the limits of handlers, queues and values hold (invariant 16), by the true time.

The number of running tasks never exceeds a limit, nor does the number of starts in any window."""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Iterable

from oncekeeper.chaos.simulation.run_record import RunRecord
from oncekeeper.declarations.limits import QueueLimit
from oncekeeper.dedup.ids import TaskId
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

    def add(self, scope: str, concurrency: int = 0, starts: int = 0, window_ms: int = 0) -> None:
        self._limits[scope] = QueueLimit(scope, concurrency=concurrency, starts=starts, window_ms=window_ms)

    def started(self, queue: str, handler: str) -> None:
        self.enter((f"queue:{queue}", f"handler:{handler}"))

    def leave(self, scopes: Iterable[str]) -> None:
        self._running.subtract(scopes)

    def enter(self, scopes: Iterable[str], *ids: TaskId) -> None:
        """A task starts under the limits of these scopes. A violation names ``ids``."""
        for scope in scopes:
            self._running[scope] += 1
            if (limit := self._limits.get(scope)) is None:
                continue
            running = self._running[scope]
            if limit.concurrency and running >= limit.concurrency:
                self._record.reached.add("limit of running tasks")
                if running > limit.concurrency:
                    text = f"{running} tasks of {scope} run, and only {limit.concurrency} may"
                    self._record.violated(16, text, *ids)
            if limit.starts:
                self._check_window(scope, limit, ids)

    def _check_window(self, scope: str, limit: HandlerInfo | QueueLimit, ids: tuple[TaskId, ...]) -> None:
        now = self._record.scheduler.now
        starts = self._starts[scope]
        starts.append(now)
        while starts[0] <= now - limit.window_ms / 1000 * (1 - CLOCKS_DIFFER):
            starts.popleft()
        if len(starts) >= limit.starts:
            self._record.reached.add("limit of starts")
            if len(starts) > limit.starts:
                within_ms = round(1000 * (now - starts[0]))
                text = f"{len(starts)} tasks of {scope} started within {within_ms} ms: {limit.starts} may"
                self._record.violated(16, text, *ids)

    def ended(self, queue: str, handler: str, count: int = 1) -> None:
        """The handler has returned, or the process in which it ran has died."""
        self._running.subtract(dict.fromkeys((f"queue:{queue}", f"handler:{handler}"), count))
