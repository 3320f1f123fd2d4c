"""The tasks that wait for one pool of workers, and which of them is next (pure).

Between queues: start-time fair queueing (Goyal, Vin and Cheng, SIGCOMM 1996). Each queue has a virtual start time,
which grows by the slot time that its tasks take, divided by the queue's weight. The queue with the lowest start is
next. So queues that have tasks waiting share the workers' time by their weights, however many tasks one of them
has. A queue that was empty begins at the start of the queue that was served last. So it neither saves up time nor
owes any.

Within a queue: the task that has waited longest is next, where each step of ``priority`` counts like PRIORITY_MS of
waiting (Jackson, "Some Problems in Queueing with Dynamic Priorities", 1960). So a task of a low priority waits for
those of higher ones, but only for those that arrive within that time: it is never starved for ever.

Usually a task has waited since this node has read it. Under a limit, it has waited since it could have run, because
the nodes compare their tasks with each other (raft/ledger/limit_queue.py).

The tasks of each handler wait in a list of their own (``Stream``). If no task of a handler may be claimed now, the
others go on.
"""

from __future__ import annotations

import bisect
import itertools
from collections import deque
from collections.abc import Callable, Container, Iterator

import msgspec

from oncekeeper.log.delay_port import ENQUEUE, WaitsFor
from oncekeeper.node.coordinator.base.slices import SliceState, StreamName, TaskSlice, is_delayed, stream_name
from oncekeeper.raft.ledger.limit_queue import Turn

PRIORITY_MS = 10_000
DUE_MS = 3_600_000
"""Delayed tasks that are due go ahead of tasks of their queue that have waited for less than this."""


class Stream(msgspec.Struct, eq=False):
    """The waiting tasks of one handler in one queue, the oldest first. Delayed ones have a stream of their own."""

    queue: _Queue
    handler: str
    is_due: bool
    pieces: deque[TaskSlice] = msgspec.field(default_factory=deque)

    @property
    def turn(self) -> Turn:
        return _turn_of(self.pieces[0])


class _Queue(msgspec.Struct, eq=False):
    name: str
    start: float
    tasks: int = 0
    streams: dict[tuple[str, bool], Stream] = {}
    """None of them is empty."""


class StreamCounts:
    """How many tasks wait, by StreamName and by partition. The lanes of a node share one."""

    def __init__(self) -> None:
        self._counts: dict[StreamName, dict[int, int]] = {}

    def __iter__(self) -> Iterator[StreamName]:
        return iter(self._counts)

    def __bool__(self) -> bool:
        return bool(self._counts)

    def add(self, piece: TaskSlice, count: int) -> None:
        name = stream_name(piece.batch)
        counts = self._counts.get(name)
        if counts is None:
            counts = self._counts[name] = {}
        total = counts[piece.partition] = counts.get(piece.partition, 0) + count
        if not total:
            del counts[piece.partition]
            if not counts:
                del self._counts[name]

    def of(self, name: StreamName) -> int:
        return sum(self._counts.get(name, {}).values())

    def in_partition(self, name: StreamName, partition: int) -> int:
        return self._counts.get(name, {}).get(partition, 0)


class FairQueues:
    def __init__(self, counts: StreamCounts | None = None) -> None:
        self._counts = StreamCounts() if counts is None else counts
        self._queues: dict[str, _Queue] = {}
        self._served = 0.0  # the start of the queue that was served last
        self._numbers = itertools.count()

    def __bool__(self) -> bool:
        """False if no task waits. A queue that has just become empty may still count."""
        return bool(self._queues)

    def push(
        self, piece: TaskSlice, handler: str, now_ms: int, priority: int = 0, since_ms: int | None = None
    ) -> None:
        """Adds the piece to its stream. A piece that comes back before it ran gets its old place again.

        ``since_ms`` is given only under a limit: the time since which the piece is ready, by the clock of
        ``now_ms``.
        """
        piece.enter(SliceState.READY)
        is_due = piece.row is not None or (piece.is_delayed and piece.batch.then != ENQUEUE)
        if piece.turn is None and since_ms is not None:
            # Tasks that have only waited in the store for their turn are not ahead of those in the log.
            is_timed = is_delayed(piece.batch) or (
                piece.row is not None and piece.row.reason is WaitsFor.TIME
            )
            rank = piece.ids.runs[0][0] if piece.ids.runs else piece.offset
            piece.turn = since_ms - priority * PRIORITY_MS - (is_due and is_timed) * DUE_MS, rank
        elif piece.turn is None:
            piece.turn = now_ms - priority * PRIORITY_MS - is_due * DUE_MS, next(self._numbers)
        queue = self._queues.get(piece.batch.queue)
        if queue is None:
            queue = self._queues[piece.batch.queue] = _Queue(piece.batch.queue, self._served)
        elif not queue.tasks:
            queue.start = max(queue.start, self._served)
        stream = queue.streams.get((handler, is_due))
        if stream is None:
            stream = queue.streams[handler, is_due] = Stream(queue, handler, is_due)
        if not stream.pieces or piece.turn > _turn_of(stream.pieces[-1]):
            stream.pieces.append(piece)
        else:  # a piece with an equal turn is the rest of this piece, and stays behind it
            bisect.insort_left(stream.pieces, piece, key=_turn_of)
        self._counts.add(piece, piece.count)
        queue.tasks += piece.count

    def next_stream(self, paused: Container[str], blocked: Container[tuple[str, str]]) -> Stream | None:
        """Returns the stream whose first task is next. Skips ``paused`` queues, and ``blocked`` pairs of queue and
        handler."""
        best: Stream | None = None
        for queue in self._queues.values():
            if (
                not queue.tasks
                or queue.name in paused
                or (best is not None and queue.start >= best.queue.start)
            ):
                continue
            open_streams = [
                stream for stream in queue.streams.values() if (queue.name, stream.handler) not in blocked
            ]
            if open_streams:
                best = (
                    open_streams[0]
                    if len(open_streams) == 1
                    else min(open_streams, key=lambda stream: stream.turn)
                )
        return best

    def take(self, stream: Stream, count: int, cost: float, weight: int = 1) -> TaskSlice:
        """Takes up to ``count`` tasks of the stream's first piece. ``cost``: the slot time of one task."""
        self.charge(stream.queue.name, min(count, stream.pieces[0].count) * cost / weight)
        return self.give_away(stream, count)

    def charge(self, name: str, cost: float) -> None:
        """Tasks of this queue take so much slot time, divided by its weight. They need not have waited here."""
        queue = self._queues.get(name)
        if queue is None:
            queue = self._queues[name] = _Queue(name, self._served)
        elif not queue.tasks:
            queue.start = max(queue.start, self._served)
        self._served = max(self._served, queue.start)
        queue.start += cost

    def start_of(self, name: str) -> float:
        """Returns the virtual start of a queue, also of one without tasks here. The lowest is served next."""
        queue = self._queues.get(name)
        if queue is None:
            return self._served
        return queue.start if queue.tasks else max(queue.start, self._served)

    def give_away(self, stream: Stream, count: int) -> TaskSlice:
        """Like ``take``, for tasks that use no slot of this pool."""
        queue = stream.queue
        piece = stream.pieces.popleft()
        if count < piece.count:
            stream.pieces.appendleft(piece.part(count, piece.count - count))
            piece = piece.part(0, count)
        queue.tasks -= piece.count
        self._counts.add(piece, -piece.count)
        if not stream.pieces:
            self._ended(stream)
        return piece

    def _ended(self, stream: Stream) -> None:
        del stream.queue.streams[stream.handler, stream.is_due]
        if not stream.queue.tasks:
            # The start of an empty queue matters only while it is ahead of the others.
            queues = self._queues.values()
            for name in [each.name for each in queues if not each.tasks and each.start <= self._served]:
                del self._queues[name]

    def tasks(self, but: Container[str] = ()) -> int:
        """How many tasks wait, without those of the queues ``but``."""
        return sum([queue.tasks for queue in self._queues.values() if queue.name not in but])

    def handlers(self) -> set[str]:
        """Returns the handlers of which tasks wait."""
        return {handler for queue in self._queues.values() for handler, _ in queue.streams}

    def streams(self) -> list[Stream]:
        return [stream for queue in self._queues.values() for stream in queue.streams.values()]

    def pieces(self) -> list[TaskSlice]:
        return [piece for stream in self.streams() for piece in stream.pieces]

    def take_out(self, is_meant: Callable[[TaskSlice], bool]) -> list[TaskSlice]:
        """Takes out and returns all pieces for which ``is_meant`` is true."""
        dropped: list[TaskSlice] = []
        for queue in list(self._queues.values()):
            for stream in list(queue.streams.values()):
                taken = [piece for piece in stream.pieces if is_meant(piece)]
                if taken:
                    stream.pieces = deque(piece for piece in stream.pieces if not is_meant(piece))
                    dropped.extend(taken)
                    for piece in taken:
                        queue.tasks -= piece.count
                        self._counts.add(piece, -piece.count)
                    if not stream.pieces:
                        self._ended(stream)
        return dropped


def _turn_of(piece: TaskSlice) -> Turn:
    assert piece.turn is not None
    return piece.turn
