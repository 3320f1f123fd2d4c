"""The work of a node that waits for a worker, and which of it is next.

Work of a busy queue is claimed for some hundred milliseconds ahead. If workers got it in the order of the claims, a
task that was claimed just now would wait for all of it. So each handler of each queue has a FIFO stream of its
own, and the streams share the workers by start-time fair queueing, as the claims do
(node/coordinator/scheduling/fair_queues.py).
"""

from __future__ import annotations

from collections import deque

import msgspec

from oncekeeper.dedup.ids import TaskId
from oncekeeper.worker.messages import HandlerInfo, Mode, Work


class WorkStream(msgspec.Struct, eq=False):
    """The work of one handler in one queue."""

    start: float
    """Its virtual start time, which grows with the time that its tasks take. The lowest is next."""
    works: deque[tuple[Work, HandlerInfo]] = msgspec.field(default_factory=deque)
    """The oldest first."""


class WaitingWork:
    """All work that waits for one kind of worker. The streams take turns."""

    def __init__(self, kind: str, needs_lease: bool) -> None:
        self.kind = kind
        self.needs_lease = needs_lease
        """Whether its work may be handed over only while the node has a lease. Validations need none."""
        self.tasks = 0
        """How many tasks all its Works have."""
        self.popped = 0
        """How many Works have left. While it stands still, all workers of this kind are busy."""
        self._streams: dict[tuple[str, str], WorkStream] = {}
        """By queue and handler."""
        self._served = 0.0  # the start of the stream that was served last

    def __bool__(self) -> bool:
        return self.tasks > 0

    def put(self, work: Work, info: HandlerInfo) -> None:
        stream = self._streams.get((work.queue, work.handler))
        if stream is None:
            stream = self._streams[work.queue, work.handler] = WorkStream(self._served)
        elif not stream.works:
            stream.start = max(stream.start, self._served)
        stream.works.append((work, info))
        self.tasks += len(work.bodies)

    def handlers(self) -> set[str]:
        """Returns the handlers whose work waits here."""
        return {handler for (_, handler), stream in self._streams.items() if stream.works}

    def _next(self) -> WorkStream:
        return min(
            (stream for stream in self._streams.values() if stream.works), key=lambda stream: stream.start
        )

    def first(self) -> tuple[Work, HandlerInfo]:
        """Returns the work whose turn it is. There must be some."""
        return self._next().works[0]

    def pop(self, task_us: float = 0.0) -> Work:
        """Takes out the first work. ``task_us``: how long one of its tasks runs."""
        stream = self._next()
        work, _ = stream.works.popleft()
        self.popped += 1
        self.tasks -= len(work.bodies)
        self._served = max(self._served, stream.start)
        stream.start += len(work.bodies) * task_us / work.weight
        if not stream.works:
            # The start of an empty stream matters only while it is ahead of the others.
            for key in [
                key for key, each in self._streams.items() if not each.works and each.start <= self._served
            ]:
                del self._streams[key]
        return work

    def take_runs(self) -> list[Work]:
        """Takes out all work but checks and validations."""
        taken = []
        for stream in self._streams.values():
            taken += [work for work, _ in stream.works if work.mode is Mode.RUN]
            stream.works = deque(each for each in stream.works if each[0].mode is not Mode.RUN)
        self.tasks -= sum(len(work.bodies) for work in taken)
        return taken

    def remove(self, task_id: TaskId) -> Work | None:
        """Takes out the work that holds this task, if it waits here."""
        for stream in self._streams.values():
            for each in stream.works:
                if task_id in each[0].ids:
                    stream.works.remove(each)
                    self.tasks -= len(each[0].bodies)
                    return each[0]
        return None
