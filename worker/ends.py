"""The batches that an I/O worker runs, and the ends of their tasks, from which it makes its reports."""

from __future__ import annotations

import os
import time
from collections import deque
from collections.abc import Iterator, Mapping
from operator import attrgetter

import msgspec

from oncekeeper.host.systems import BOOT_CLOCK
from oncekeeper.worker.causes import Cause
from oncekeeper.worker.cpu import NULL
from oncekeeper.worker.frames import REPORT_BYTES_MAX, Job
from oncekeeper.worker.handlers import Calls
from oncekeeper.worker.messages import Ended, Mode, Part, Report, Work


class Batch:
    """A job that this worker is running."""

    __slots__ = ("calls", "entry", "ids", "leased_until_ns", "left", "positions", "states", "work")

    def __init__(self, job: Job, calls: Calls, states: memoryview, leased_until_ns: int = 0) -> None:
        self.work = job.work
        self.entry = job.entry
        """The number of its record in the work journal."""
        self.calls = calls
        self.ids = list(job.work.ids)
        self.states = states
        """One byte of that journal for each task, which says how far the task has got."""
        self.leased_until_ns = leased_until_ns  # until then, its tasks cannot be in doubt elsewhere
        self.left = len(job.work.bodies)  # not reported yet
        # Several threads may take positions at the same time. ``popleft`` gives each position to one of them.
        self.positions = deque(range(self.left))

    @property
    def runs_on_threads(self) -> bool:
        """Whether threads call the handler itself for these tasks."""
        return self.work.mode is Mode.RUN and not self.calls.info.is_async


class End(msgspec.Struct, frozen=True, gc=False):
    """How the task at one position of a batch ended. Both times are those of CLOCK_BOOTTIME."""

    batch: Batch
    position: int
    started_ns: int
    ended_ns: int
    ended: Ended = Ended.DONE
    text: bytes | None = None
    """The result as JSON; None: there is none."""
    error: str = ""
    """This and the following fields are as in ``Part`` (worker/messages.py)."""
    trace: str = ""
    cause: Cause | None = None
    again_ms: int = 0


def reports_of(
    ended: Mapping[Batch, list[End]], samples: dict[str, tuple[int, int]], memory: dict[str, int]
) -> Iterator[tuple[Report, ...]]:
    """Makes the reports of tasks that have ended, in groups that each fit into a frame.

    ``samples``: how long tasks of some handlers have computed. ``memory``: how many bytes one task of some handlers
    needed. The entries that go into a report are removed from both dicts."""
    epoch_ns = time.time_ns() - time.clock_gettime_ns(BOOT_CLOCK)
    reports: list[Report] = []
    size = 0
    for batch, of_batch in ended.items():
        for some, some_size in _by_size(of_batch):
            handler = batch.work.handler
            measured = *samples.pop(handler, (0, 0)), memory.pop(handler, -1)
            reports.append(_report(batch.work, some, epoch_ns, measured))
            size += some_size
            if size > REPORT_BYTES_MAX:
                yield tuple(reports)
                reports = []
                size = 0
    if reports:
        yield tuple(reports)


def _by_size(ends: list[End]) -> Iterator[tuple[list[End], int]]:
    some: list[End] = []
    size = 0
    for end in ends:
        some.append(end)
        if end.text is not None or end.error:
            size += len(end.text or b"") + len(end.error) + len(end.trace)
            if size > REPORT_BYTES_MAX:
                yield some, size
                some = []
                size = 0
    if some:
        yield some, size


def _report(work: Work, ends: list[End], epoch_ns: int, measured: tuple[int, int, int]) -> Report:
    ends.sort(key=attrgetter("position"))
    parts: list[Part] = []
    begin = busy_ns = 0
    first = last = ends[0]
    for at, end in enumerate(ends):
        busy_ns += end.ended_ns - end.started_ns
        if (
            end.position - first.position != at - begin
            or end.ended is not last.ended
            or end.error != last.error
            or end.trace != last.trace
            or end.again_ms != last.again_ms
        ):
            parts.append(_part(ends[begin:at]))
            begin = at
            first = end
        last = end
    parts.append(_part(ends[begin:] if begin else ends))
    started_ns = epoch_ns + min(end.started_ns for end in ends)
    ended_ns = epoch_ns + max(end.ended_ns for end in ends)
    return Report(
        work.number,
        tuple(parts),
        started_ns // 1_000_000,
        ended_ns // 1_000_000,
        busy_ns // 1000,
        os.getpid(),
        *measured,
    )


def _part(ends: list[End]) -> Part:
    first = ends[0]
    results = None
    if any(end.text is not None for end in ends):
        results = tuple(NULL if end.text is None else end.text for end in ends)
    told = first.error, first.trace, first.cause, first.again_ms
    return Part(first.position, len(ends), first.ended, results, *told)
