"""The work of a node that waits for a worker, and which of it is next.

Work of a busy queue is claimed for some hundred milliseconds ahead. If workers got it in the order of the claims, a
task that was claimed just now would wait for all of it. So each handler of each queue has a line of its own, and
the lines share the workers by start-time fair queueing, as the claims do
(node/coordinator/scheduling/fair_queues.py).
"""

from __future__ import annotations

from collections import deque

import msgspec

from oncekeeper.dedup.ids import TaskId
from oncekeeper.worker.messages import HandlerInfo, Work


class WorkLine(msgspec.Struct, eq=False):
    """The work of one handler in one queue."""

    start: float
    works: deque[tuple[Work, HandlerInfo]] = msgspec.field(default_factory=deque)


class WaitingWork:
    """All work that waits for one kind of worker. The lines take turns."""

    def __init__(self, kind: str, needs_lease: bool) -> None:
        self.kind = kind
        self.needs_lease = needs_lease
        self.tasks = 0
        self._lines: dict[tuple[str, str], WorkLine] = {}
        self._served = 0.0  # the start of the line that was served last

    def __bool__(self) -> bool:
        return self.tasks > 0

    def put(self, work: Work, info: HandlerInfo) -> None:
        line = self._lines.get((work.queue, work.handler))
        if line is None:
            line = self._lines[work.queue, work.handler] = WorkLine(self._served)
        elif not line.works:
            line.start = max(line.start, self._served)
        line.works.append((work, info))
        self.tasks += len(work.bodies)

    def handlers(self) -> set[str]:
        """Returns the handlers whose work waits here."""
        return {handler for (_, handler), line in self._lines.items() if line.works}

    def _next(self) -> WorkLine:
        return min((line for line in self._lines.values() if line.works), key=lambda line: line.start)

    def first(self) -> tuple[Work, HandlerInfo]:
        """Returns the work whose turn it is. There must be some."""
        return self._next().works[0]

    def pop(self, task_us: float = 0.0) -> Work:
        """Takes out the first work. ``task_us``: how long one of its tasks runs."""
        line = self._next()
        work, _ = line.works.popleft()
        self.tasks -= len(work.bodies)
        self._served = max(self._served, line.start)
        line.start += len(work.bodies) * task_us / work.weight
        if not line.works:
            # The start of an empty line matters only while it is ahead of the others.
            for key in [
                key for key, each in self._lines.items() if not each.works and each.start <= self._served
            ]:
                del self._lines[key]
        return work

    def remove(self, task_id: TaskId) -> Work | None:
        """Takes out the work that holds this task, if it waits here."""
        for line in self._lines.values():
            for each in line.works:
                if task_id in each[0].ids:
                    line.works.remove(each)
                    self.tasks -= len(each[0].bodies)
                    return each[0]
        return None
