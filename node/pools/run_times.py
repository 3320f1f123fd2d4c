"""Finds handlers whose time limit does not fit, so that a person is told (node/views/attention/stalls.py).

If the limit is too short, tasks are stopped again and again. If there is none, a task that hangs never ends.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.node.pools.events import Lengthy, OftenStopped
from oncekeeper.node.pools.handed import Handed
from oncekeeper.node.pools.slot import Slot
from oncekeeper.worker.messages import Culprit, Ended, Mode, Part, Work

STOPS_MIN = 3
STOPS_KEPT = 1000
STOPS_NS = 3600 * 10**9  # for how long a stop counts
TIMES_LONGER = 3  # than the longest task of the handler
FIRST_US = 1800 * 10**6  # what counts as too long while no task of the handler has succeeded on this node


class RunTimes:
    """All times in nanoseconds are those of CLOCK_BOOTTIME."""

    def __init__(self) -> None:
        self._longest_us: dict[str, int] = {}
        """For each handler, the longest time that one of its successful tasks has taken."""
        self._stops: dict[str, deque[tuple[int, TaskId, int]]] = {}  # when, which task, and its ttr_ms

    def succeeded(self, handler: str, took_us: int) -> None:
        if took_us > self._longest_us.get(handler, -1):
            self._longest_us[handler] = took_us

    def timed_out(self, handed: Handed, part: Part, now_ns: int) -> None:
        """Ignores tasks that were cancelled, held up by another task, or fetched by a program."""
        work = handed.work
        if (
            part.ended is not Ended.TIMED_OUT
            or part.culprit is not Culprit.ITSELF
            or work.mode is not Mode.RUN
        ):
            return
        for position, task_id in enumerate(work.ids.part(part.at, part.count), part.at):
            if position in handed.timed_out and position not in handed.stopped:
                self.stopped(work, task_id, now_ns)

    def stopped(self, work: Work, task_id: TaskId, now_ns: int) -> None:
        self._stops.setdefault(work.handler, deque(maxlen=STOPS_KEPT)).append((now_ns, task_id, work.ttr_ms))

    def forget_stops(self) -> None:
        """Call it when the application has changed, because its limits may be right now."""
        self._stops.clear()

    def often_stopped(self, now_ns: int) -> Iterator[OftenStopped]:
        for handler, stops in self._stops.items():
            while stops and now_ns - stops[0][0] > STOPS_NS:
                stops.popleft()
            if len(stops) >= STOPS_MIN:
                _, task_id, ttr_ms = stops[-1]
                yield OftenStopped(handler, task_id, len({each[1] for each in stops}), len(stops), ttr_ms)

    def lengthy(self, slots: Iterable[Slot], now_ns: int) -> Iterator[Lengthy]:
        """Yields the tasks without a limit that have been running for far longer than usual."""
        for slot in slots:
            for handed, position, started_ns in slot.without_limit():
                (task_id,) = handed.work.ids.part(position, 1)
                if found := self.if_lengthy(handed.work.handler, task_id, (now_ns - started_ns) // 1000):
                    yield replace(found, progress=handed.progress.get(id_text(task_id)))

    def if_lengthy(self, handler: str, task_id: TaskId, running_us: int) -> Lengthy | None:
        longest_us = self._longest_us.get(handler)
        if running_us > (FIRST_US if longest_us is None else TIMES_LONGER * longest_us):
            return Lengthy(handler, task_id, running_us // 1000, longest_us)
        return None
