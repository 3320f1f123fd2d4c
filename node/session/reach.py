"""Records in the log how far tasks may have started, before this node starts them (oncekeeper/log/reach.py).

If the ledger is lost, a recovery must put all tasks in doubt that may have started. This record lets it spare the
others.

The tasks of one handler in one queue form a stream, and each stream has a ``Front``: the offsets below which its
tasks may have started. All fronts together are the *reach*. The node writes the front after the ledger has granted
the tasks, so tasks that a limit holds back stay beyond it. A stream with few claims costs one write for each claim,
and its front is exact. A busy stream sets its front ahead by as many offsets as it has advanced in the last second,
and writes the next front before it reaches this one. So it does not wait for the log. One such write moves the
front in all partitions in which the stream is busy.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from oncekeeper.log.reach import Front, Reach, stream_of
from oncekeeper.node.coordinator.base.slices import TaskSlice
from oncekeeper.node.ports import Clock
from oncekeeper.node.session import generation
from oncekeeper.node.session.generation import GenerationGuard

PACE_MS: Final = 1_000
BUSY_CLAIMS: Final = 10
"""A stream is busy if this node got this many claims of it in PACE_MS."""
OFFSETS_A_TASK_MAX: Final = 64
"""A stream's pace counts at most this many offsets for each of its tasks. Tasks of other streams lie in between,
but a jump over very many of them says nothing about the pace."""


@dataclass(slots=True)
class _Span:
    """The tasks of one stream in one claim."""

    newest_ms: int = 0
    """The latest submit of the tasks."""
    moved_ms: int = 0
    """A restart of the database may give tasks new offsets, so a front cannot name those that were read before it.
    For such tasks: a time after their latest submit."""
    count: int = 0
    """How many tasks there are, without those that may have moved."""
    first: dict[int, int] = field(default_factory=dict)
    """For each partition, the offset of the first task."""
    ends: dict[int, int] = field(default_factory=dict)
    """For each partition, the offset behind the last task."""


@dataclass(slots=True)
class _Pace:
    """How far a stream has come on this node since ``began_ms``, and in the PACE_MS before."""

    began_ms: int
    began: dict[int, int] = field(default_factory=dict)
    """For each partition, the first offset that was claimed since ``began_ms``."""
    ends: dict[int, int] = field(default_factory=dict)
    """For each partition, the offset behind the last one."""
    ends_before: dict[int, int] = field(default_factory=dict)
    """The same in the period before."""
    claims: int = 0
    """How many claims there were since ``began_ms``."""
    tasks: int = 0
    """How many tasks these had."""
    offsets: int = 0
    """The most offsets by which the stream has advanced in one partition."""
    before: int = 0
    """What ``own`` was in the period before."""

    @property
    def ahead(self) -> int:
        """By how many offsets the front is set ahead of the claimed tasks."""
        return max(self.before, self.own)

    @property
    def own(self) -> int:
        """The advance in this period that counts for ``ahead``; 0 if the stream is not busy."""
        return min(self.offsets, OFFSETS_A_TASK_MAX * self.tasks) if self.claims >= BUSY_CLAIMS else 0

    def add(self, span: _Span) -> None:
        self.claims += 1
        self.tasks += span.count
        for partition, end in span.ends.items():
            self.offsets = max(self.offsets, end - self.began.setdefault(partition, span.first[partition]))
            self.ends[partition] = max(end, self.ends.get(partition, 0))


class ReachKeeper:
    def __init__(self, guard: GenerationGuard, clock: Clock) -> None:
        self._guard = guard
        self._clock = clock
        self._paces: dict[str, _Pace] = {}
        """The streams that were claimed lately, the oldest period first."""
        self._wanted: dict[str, Front] = {}
        """The fronts for the next write, by stream."""
        self._is_wanted = asyncio.Event()
        """Set when there are such fronts."""

    async def may_start(self, granted: Iterable[TaskSlice]) -> bool:
        """Whether the node may start these tasks. Waits a little for the log."""
        guard = self._guard
        if guard.seen is None or not guard.keeps_reach:
            return guard.is_sure
        seen = guard.seen
        spans = _spans(granted, seen.bases)
        for stream, span in spans.items():
            self._want(stream, span)
        if not self._covers(spans):
            with suppress(TimeoutError):
                async with asyncio.timeout(generation.CLAIM_WAIT_S):
                    while not self._covers(spans):
                        await guard.until_refreshed()
        return self._covers(spans) and guard.seen.life == seen.life

    def _covers(self, spans: dict[str, _Span]) -> bool:
        reach = self._guard.record.reach
        return self._guard.knows_reach and all(
            _has(reach, stream, span, 0, 0) for stream, span in spans.items()
        )

    def _want(self, stream: str, span: _Span) -> None:
        pace = self._pace(stream, span)
        ahead = pace.ahead
        if _has(self._guard.record.reach, stream, span, ahead // 2, PACE_MS // 2 if ahead else 0):
            return
        until_ms = max(span.newest_ms, self._clock.wall_ms()) + PACE_MS
        ends = pace.ends_before | pace.ends if ahead else span.ends
        front = Front(until_ms, {at: end + ahead for at, end in ends.items()}, span.moved_ms)
        self._wanted[stream] = front.merged(self._wanted.get(stream, front))
        self._is_wanted.set()

    def _pace(self, stream: str, span: _Span) -> _Pace:
        now_ms = self._clock.monotonic_ms()
        pace = self._paces.get(stream)
        if pace is None or now_ms - pace.began_ms >= PACE_MS:
            last = self._paces.pop(stream, None)  # so that the oldest is first
            pace = self._paces[stream] = _Pace(int(now_ms))
            if last is not None and now_ms - last.began_ms < 2 * PACE_MS:
                pace.before = last.own
                pace.ends_before = last.ends
            while now_ms - self._paces[oldest := next(iter(self._paces))].began_ms >= 2 * PACE_MS:
                del self._paces[oldest]
        pace.add(span)
        return pace

    async def run(self) -> None:
        """Writes all fronts that have gathered, one write at a time."""
        while True:
            await self._is_wanted.wait()
            self._is_wanted.clear()
            wanted = self._wanted
            self._wanted = {}
            await self._guard.put_reach(Reach(wanted))


def _spans(pieces: Iterable[TaskSlice], bases: Mapping[int, int]) -> dict[str, _Span]:
    spans: dict[str, _Span] = {}
    for piece in pieces:
        batch = piece.batch
        partition = piece.partition
        stream = stream_of(batch.queue, batch.handler)
        span = spans.get(stream) or spans.setdefault(stream, _Span())
        if piece.offset < bases.get(partition, 0):
            span.moved_ms = max(span.moved_ms, batch.submitted_ms + 1)
            continue
        span.newest_ms = max(span.newest_ms, batch.submitted_ms)
        span.count += piece.count
        span.first.setdefault(partition, piece.offset)
        span.ends[partition] = max(span.ends.get(partition, 0), piece.end)
    return spans


def _has(reach: Reach, stream: str, span: _Span, offsets: int, ms: int) -> bool:
    """Whether the reach covers the tasks, and this many offsets and milliseconds more."""
    needed: Sequence[tuple[int, float, int]] = [
        *((at, end + offsets, span.newest_ms + ms) for at, end in span.ends.items()),
        *([(0, float("inf"), span.moved_ms - 1)] if span.moved_ms else []),
    ]
    return all(reach.end(stream, at, submitted_ms) >= end for at, end, submitted_ms in needed)
