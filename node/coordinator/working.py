"""What was handed to workers to run, and not reported on yet (no I/O).

A worker gets tasks in a message, a *Work*, and answers with one or more *reports*. A *piece* is a part of one batch
of tasks, or single tasks that the node has joined. Its *seat* names the remote worker that gets them, and is None
for this node's own workers. A *claim* is the grant of the *ledger* (the cluster's replicated record of tasks) to
run them, and a *fence* is its number. To *follow* tasks is to wait for their report, in order to tell the ledger
how they ended.

The node usually claims short tasks (under about 0.1 s) before a worker is free, so they queue at the workers. A
handler is *stuck* if the reports on some of its tasks are overdue (``Working.stuck`` has the measure). Its tasks
then count as long ones, of which the node claims only about as many as the workers can run at once."""

from __future__ import annotations

from collections.abc import Iterator
from math import inf
from typing import Final

import msgspec

from oncekeeper.dedup.ids import TaskId
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.settlements import Closing
from oncekeeper.node.coordinator.base.slices import SliceState, TaskSlice
from oncekeeper.worker.messages import Ended, Report, Work

STUCK_MS: Final = 250
"""After this time at the workers, tasks that have not ended may count as stuck (``Working.stuck``)."""
_Stream = tuple[str, str, int]
"""Names the Works that begin in the order in which they were handed over: their queue, their handler, and the lease
of their remote worker (0: this node's own workers)."""


class _Running(msgspec.Struct):
    """One Work that a worker has."""

    piece: TaskSlice  # the tasks of ``work``, in the same order
    work: Work
    session: int
    """Who holds the tasks' claim: the ledger's number for this node (its *session*) or for a remote worker (its
    *lease*)."""
    claimed_ms: int
    """When the tasks were handed over, or adopted (``Working.adopt``), by the wall clock."""
    handed_ms: int
    """The moment of ``claimed_ms`` by the monotonic clock. ``Working.stuck`` measures the Work's age from it."""
    remaining: int
    """How many of the tasks are still followed: they are neither reported nor given up (``Working.unfollow``). The
    Work is *out* until this is 0, and is then forgotten."""
    is_overtaken: bool = False
    """Whether ``Working.stuck`` has found this Work out for STUCK_MS, although the same worker has reported on a
    later Work of its handler and queue. If it is still out at the next call, it is stuck."""

    @property
    def stream(self) -> _Stream:
        """Only Works of the same stream can overtake each other. Queues take turns at the workers, so a later Work
        of another queue may well end first."""
        batch = self.piece.batch
        return batch.queue, batch.handler, 0 if self.piece.seat is None else self.piece.seat.lease


class Working:
    """The work that was handed to workers, each under the fence of its claim."""

    def __init__(self, numbers: Iterator[int]) -> None:
        self._numbers = numbers  # gives out the number of each Work
        self._running: dict[int, _Running] = {}
        """The Works that are out, by their number, in the order in which they were handed over."""
        self._fronts: dict[_Stream, int] = {}
        """For each stream: the number of the newest Work of which a report has come. An older Work that is still
        out has been overtaken."""
        self._reported_ms: dict[str, int] = {}
        """By the handler's name: when the last report on any of its Works came (monotonic clock). No entry: none
        has come."""

    def __bool__(self) -> bool:
        return bool(self._running)

    def hand_over(
        self, piece: TaskSlice, whole: Work, session: int, chunk: int, now_ms: int, wall_ms: int
    ) -> Iterator[m.Dispatch]:
        """Splits a claimed piece into Works of up to ``chunk`` tasks, and yields the effect that sends each.
        ``whole``: a Work for the entire piece, of which each part is a copy with its own number and tasks.
        ``session``: as in ``_Running``. At a first attempt, the effect also tells the metrics since when the tasks
        could run, if that is known (``piece.ready_ms`` is not 0)."""
        for at in range(0, piece.count, chunk):
            part = piece.part(at, min(chunk, piece.count - at))
            part.enter(SliceState.RUNNING)
            number = next(self._numbers)
            work = msgspec.structs.replace(whole, number=number, ids=part.ids, bodies=part.bodies)
            if whole.traceparents:
                work = msgspec.structs.replace(work, traceparents=whole.traceparents[at : at + part.count])
            if whole.run_keys:
                work = msgspec.structs.replace(work, run_keys=whole.run_keys[at : at + part.count])
            self._running[number] = _Running(part, work, session, wall_ms, now_ms, part.count)
            is_first = part.ready_ms and work.attempt == 1
            yield m.Dispatch(work, m.Ready(part.batch.queue, part.ready_ms) if is_first else None, part.seat)

    def adopt(self, piece: TaskSlice, work: Work, lease: int, now_ms: int, wall_ms: int) -> m.Dispatch:
        """Follows tasks of our partitions that a remote worker has got earlier, usually from another node, which
        may be gone. The returned effect does not run them again. It only asks the worker what became of them."""
        piece.enter(SliceState.RUNNING)
        work = msgspec.structs.replace(work, number=next(self._numbers))
        self._running[work.number] = _Running(piece, work, lease, wall_ms, now_ms, piece.count)
        return m.Dispatch(work, None, piece.seat, is_adopted=True)

    def unfollow(self, event: m.Unfollowed) -> list[TaskSlice]:
        """Stops following tasks on which their remote worker will not report to this node, and returns them.
        ``event.runs`` names them as ranges within their Work: (index of the first, count)."""
        running = self._running[event.number]
        running.remaining -= sum(count for _, count in event.runs)
        if running.remaining == 0:
            del self._running[event.number]
        return [running.piece.part(at, count) for at, count in event.runs]

    def stuck(self, now_ms: int) -> frozenset[str]:
        """Returns the handlers with tasks that do not end. Call it every STUCK_MS.

        Workers begin the Works of one handler and queue in the order in which they got them, and there may be more
        than they can run in STUCK_MS. So age alone does not make a Work stuck. A Work that has been out for
        STUCK_MS is stuck if the last call already found it overtaken by a report on a later Work, or if no report
        on its handler's tasks has come for STUCK_MS.

        Only a Work of the same handler, queue and remote worker counts as a later one; this node's own workers
        count as one worker. If other workers counted, a single one that is cut off would make the handler stuck for
        all, until its lease has lapsed.
        """
        oldest = next(iter(self._running), inf)
        self._fronts = {stream: number for stream, number in self._fronts.items() if number >= oldest}
        before_ms = now_ms - STUCK_MS
        found = set()
        for number, running in self._running.items():
            if running.handed_ms > before_ms:
                break  # all further work was handed over even later
            handler = running.piece.batch.handler
            if self._reported_ms.get(handler, before_ms) <= before_ms or running.is_overtaken:
                found.add(handler)
            elif number < self._fronts.get(running.stream, 0):
                running.is_overtaken = True
        return frozenset(found)

    def pieces(self) -> list[TaskSlice]:
        return [running.piece for running in self._running.values()]

    def claimed_ms(self, task_id: TaskId) -> int:
        """Returns when a task was handed over or adopted (wall clock); 0 if it is in no Work that is out."""
        return next((each.claimed_ms for each in self._running.values() if each.piece.holds(task_id)), 0)

    def piece(self, report: Report) -> TaskSlice:
        """Returns the piece that was handed over in the reported Work."""
        return self._running[report.number].piece

    def reported(self, report: Report, now_ms: int) -> list[tuple[Closing, Ended]]:
        """Returns, for each part of the report, its claim and results (``Closing``), and how it ended."""
        running = self._running[report.number]
        stream = running.stream
        self._fronts[stream] = max(self._fronts.get(stream, 0), report.number)
        self._reported_ms[running.piece.batch.handler] = now_ms
        running.remaining -= sum(part.count for part in report.parts)
        if running.remaining == 0:
            del self._running[report.number]
        ran = sum(part.count for part in report.parts if part.ended is not Ended.NOT_STARTED)
        claimed_ms = running.claimed_ms
        if running.piece.seat is not None and report.started_ms:
            # An adopted task (``adopt``) may have begun before this node knew of it. Then its start stands in for
            # the time of the claim.
            claimed_ms = min(claimed_ms, report.started_ms)
        return [
            (
                Closing(
                    running.piece.part(part.at, part.count),
                    running.work.fence,
                    running.session,
                    running.work.attempt,
                    claimed_ms,
                    started_ms=report.started_ms,
                    ended_ms=report.ended_ms,
                    run_us=report.busy_us / ran if ran else 0,
                    results=part.results,
                    error=part.error,
                    trace=part.trace,
                    cause=part.cause,
                    number=report.number,
                    number_at=part.at,
                    start_by_ms=running.work.start_by_ms,
                    grace_ms=running.work.grace_ms,
                    delay_ms=part.again_ms,
                    culprit=part.culprit,
                    ran_on=part.ran_on,
                ),
                part.ended,
            )
            for part in report.parts
        ]
