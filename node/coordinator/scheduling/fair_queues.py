"""The tasks that wait for one pool of workers, and which of them is next (no I/O).

A *slot* is the room for one running task in the pool, and *slot time* is how many microseconds tasks take it up. A
*piece* is some tasks of one queue and handler that the node treats as one. To *claim* tasks is to ask the cluster
for the right to run them. A *limit* of rate or concurrency may refuse that, and then the piece comes back here. A
node *offers* the tasks for which it has no slot to the other nodes, and one with a free slot *borrows* and runs
them (node/coordinator/sharing/).

Between queues: start-time fair queueing (Goyal, Vin and Cheng, SIGCOMM 1996). Each queue has a virtual start time,
which grows by the slot time that its tasks take, divided by the queue's weight. The queue with the lowest start is
next. So queues that have tasks waiting share the workers' time by their weights, however many tasks one of them
has. A queue that was empty catches up to the highest start at which a queue was served. So it saves up no time.

Within a queue: the task with the lowest sort key is next. That key combines two things
(node/coordinator/scheduling/urgency.py): the task's *level*, and the time since which it is ready. A higher level
is more urgent. It comes from the priority; at equal priority, delayed tasks that are due *go ahead* of the others
(``_goes_ahead``).

Celery's workers can take their tasks from Oncekeeper. If they are set up as for Redis, they expect what Redis does:
priorities count between queues, and the queues may have a fixed order. A queue's place in that order is then a part
of the level. In that *strict* mode the highest level of all queues is next, and only queues whose first tasks have
the same level share the workers. Going ahead does not count between queues.

A task counts as ready since it came here (``push``), with two exceptions. A *debounced* one, which has waited in
case a newer task replaces it, counts from the end of that wait, until its first claim. Under a limit, a first
attempt counts from when it could first have run, because then the nodes compare their tasks with each other
(raft/ledger/limit_queue.py). A retry comes with the placeholder AS_NEW as its key, so that it counts from ``push``
under a limit, too.

The tasks of each handler and level wait in a list of their own (``Stream``). If no task of a handler may be claimed
now, the others go on. A task that higher levels keep passing is *lifted* to their level, so that it does not
starve (``Stream.overtaking``).

Despite its name, a ``StreamName`` groups tasks in another way than a ``Stream`` does. It names the tasks that share
one bound on memory (node/coordinator/backlog.py): those that agree in their queue, their handler, the priority
given at the submit, and whether they are delayed.
"""

from __future__ import annotations

import bisect
import itertools
from collections import deque
from collections.abc import Callable, Container, Iterator

import msgspec

from oncekeeper.log.delay_port import ENQUEUE, WaitsFor
from oncekeeper.node.coordinator.base.slices import SliceState, StreamName, TaskSlice, is_delayed, stream_name
from oncekeeper.node.coordinator.scheduling.urgency import (
    AS_NEW,
    LEVEL_MS,
    PASSES,
    Overtaking,
    QueueOrder,
    at_level,
    between_queues,
    goes_ahead,
    level_for,
    level_of,
    ready_ms_of,
)
from oncekeeper.raft.ledger.limit_queue import SortKey


class Stream(msgspec.Struct, eq=False):
    """The waiting tasks of one handler and level in one queue, the oldest first."""

    queue: _Queue
    handler: str
    level: int  # the level that its tasks have, unless they are lifted
    pieces: deque[TaskSlice] = msgspec.field(default_factory=deque)
    overtaking: Overtaking | None = None
    """The first task's progress towards a lift: its *credit*, in slot time. If tasks are passed all the time, lifts
    give them about a tenth of the slot time. None: no task of a higher level has passed the stream since it began,
    or since one of its tasks was taken without needing a lift.

    The slot time of a passing task is shared among the streams that it passes. The credit begins at -PASSES (-9)
    times the first such share. A short burst earns nothing: further shares are added only once the passing has gone
    on for 10 s for each step of priority between the tasks (node/coordinator/scheduling/urgency.py). At 0 the first
    task is lifted, and the next task's credit begins at -PASSES times the lifted tasks' slot time."""

    @property
    def sort_key(self) -> SortKey:
        """The first task's sort key; lower is more urgent. Its time is by this node's monotonic clock."""
        return _sort_key_of(self.pieces[0])

    def passed(self, by: SortKey, slot_time: float, tasks: object = None) -> None:
        """Notes that tasks with the sort key ``by`` go before the stream, and lifts its first task if its credit
        reaches 0. ``slot_time``: this stream's share of their slot time. ``tasks``: any value that identifies them,
        so that they count only once if a limit refuses them and they pass again."""
        if level_of(by) > level_of(self.sort_key):
            if self.overtaking is None:
                self.overtaking = Overtaking(ready_ms_of(by), -PASSES * slot_time)
            if self.overtaking.passed(self.level, by, slot_time, (by, tasks)):
                self.pieces[0].lift = self.level, level_of(by)
                self.pieces[0].sort_key = at_level(self.sort_key, level_of(by))


class _Queue(msgspec.Struct, eq=False):
    name: str
    start: float
    """Its virtual start time, which grows by the slot time of its tasks (microseconds), divided by its weight. The
    queue with the lowest one is next; in strict mode, among those of the highest level."""
    tasks: int = 0
    """How many of its tasks wait."""
    streams: dict[tuple[str, int], Stream] = {}
    """By handler and level. A stream is removed when it becomes empty."""


class StreamCounts:
    """How many tasks wait, by StreamName and by partition. All pools of a node share one."""

    def __init__(self) -> None:
        self._counts: dict[StreamName, dict[int, int]] = {}  # by name, then by partition; no count is 0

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
    def __init__(self, counts: StreamCounts | None = None, order: QueueOrder | None = None) -> None:
        self._counts = StreamCounts() if counts is None else counts
        """How many tasks wait, in this pool and the node's others."""
        self._order = QueueOrder() if order is None else order
        """Says whether the mode is strict, and each queue's *rank* in the order that Celery's workers want. Among
        tasks of one priority, a higher rank gives a lower level, so rank 0 goes first."""
        self._queues: dict[str, _Queue] = {}
        """The queues with waiting tasks, by name. An empty queue stays while its start is above ``_served``.
        Otherwise its next task would begin at ``_served`` again, and the slot time that the queue has just used
        would not count."""
        self._served = 0.0  # the highest start at which a queue was served; an empty queue catches up to it
        self._last_cost = 1.0
        """The slot time of the last task that was taken for this pool; 1 before the first. ``give_away`` assumes
        that each task takes this long, even one that another node borrows, when it gives credit to the streams that
        are passed."""
        self._numbers = itertools.count()
        """Gives out the second part of a sort key, which orders the pieces that come in the same millisecond. Under
        a limit (``since_ms`` of ``push``), keys are compared between nodes, where this counter means nothing. So
        a key that is made from ``since_ms`` has the piece's first task id instead if ids are numbers, or else the
        piece's offset in the log."""

    def __bool__(self) -> bool:
        """False means that no task waits here. True does not prove that one does, because ``_queues`` keeps some
        empty queues."""
        return bool(self._queues)

    def push(
        self, piece: TaskSlice, handler: str, now_ms: int, priority: int = 0, since_ms: int | None = None
    ) -> None:
        """Adds the piece to its stream. A piece that comes back with its sort key gets its old place again.

        ``since_ms`` is given only under a limit: the time since which the piece is ready, by the clock of
        ``now_ms``. ``handler``: the name under which it is queued. All handlers that this node has never known
        share one name.
        """
        piece.enter(SliceState.READY)
        if piece.sort_key is None or piece.sort_key is AS_NEW:
            piece.lift = None
            piece.overtaking = None
        level = level_for(priority, self._order.ranks.get(piece.batch.queue, 0), _goes_ahead(piece, since_ms))
        if piece.sort_key is None and since_ms is not None:
            piece.sort_key = (
                since_ms - level * LEVEL_MS,
                piece.ids.runs[0][0] if piece.ids.runs else piece.offset,
            )
        elif piece.sort_key is None or piece.sort_key is AS_NEW:
            piece.sort_key = now_ms - level * LEVEL_MS, next(self._numbers)
        elif piece.lift is not None and piece.lift[0] == level:
            piece.sort_key = at_level(piece.sort_key, piece.lift[1])
        else:
            piece.lift = None
            piece.sort_key = at_level(piece.sort_key, level)
        queue = self._queues.get(piece.batch.queue)
        if queue is None:
            queue = self._queues[piece.batch.queue] = _Queue(piece.batch.queue, self._served)
        elif not queue.tasks:
            queue.start = max(queue.start, self._served)
        stream = queue.streams.get((handler, level))
        if stream is None:
            stream = queue.streams[handler, level] = Stream(queue, handler, level)
        if piece.overtaking is not None:
            stream.overtaking = Overtaking(*piece.overtaking)
            piece.overtaking = None
        if not stream.pieces or piece.sort_key > _sort_key_of(stream.pieces[-1]):
            stream.pieces.append(piece)
        else:
            # A claim may take only the first part of a piece. If that part comes back, the rest waits here with an
            # equal key. So insert before equal keys.
            bisect.insort_left(stream.pieces, piece, key=_sort_key_of)
        self._counts.add(piece, piece.count)
        queue.tasks += piece.count

    def next_stream(self, paused: Container[str], blocked: Container[tuple[str, str]]) -> Stream | None:
        """Returns the stream whose first task is next. Skips ``paused`` queues, and ``blocked`` pairs of queue and
        handler."""
        best: Stream | None = None
        is_strict = self._order.is_strict
        for queue in self._queues.values():
            if not queue.tasks or queue.name in paused:
                continue
            if best is not None and not is_strict and queue.start >= best.queue.start:
                continue
            open_streams = [
                stream for stream in queue.streams.values() if (queue.name, stream.handler) not in blocked
            ]
            if not open_streams:
                continue
            first = open_streams[0] if len(open_streams) == 1 else min(open_streams, key=_first_sort_key)
            if best is None or not is_strict or _among_queues(first) < _among_queues(best):
                best = first
        return best

    def take(self, stream: Stream, count: int, cost: float, weight: int = 1) -> TaskSlice:
        """Takes up to ``count`` tasks of the stream's first piece. ``cost``: the slot time of one task. ``weight``:
        that of its queue."""
        self._last_cost = cost
        self.charge(stream.queue.name, min(count, stream.pieces[0].count) * cost / weight)
        return self.give_away(stream, count)

    def charge(self, name: str, cost: float) -> None:
        """Moves a queue's start on by ``cost``: the slot time that its tasks take, divided by its weight. The tasks
        need not have waited here: they may be borrowed from another node."""
        queue = self._queues.get(name)
        if queue is None:
            queue = self._queues[name] = _Queue(name, self._served)
        elif not queue.tasks or self._order.is_strict:
            # A queue saves up no time while it is empty, or while queues of a higher level go first.
            queue.start = max(queue.start, self._served)
        self._served = max(self._served, queue.start)
        queue.start += cost

    def place_of(self, name: str, sort_key: SortKey) -> tuple[int, float]:
        """Returns the place of a queue whose first task has this sort key, to compare it with other queues: (the
        negated level in strict mode, else 0; the virtual start time). The lowest is served next. The task need not
        wait here: another node may offer it."""
        queue = self._queues.get(name)
        start = self._served
        if queue is not None:
            start = queue.start if queue.tasks else max(queue.start, start)
        return -between_queues(level_of(sort_key)) if self._order.is_strict else 0, start

    def give_away(self, stream: Stream, count: int) -> TaskSlice:
        """Takes up to ``count`` tasks of the stream's first piece, without charging their queue. That is right for
        tasks that another node borrows, because they use no slot of this pool."""
        queue = stream.queue
        sort_key = stream.sort_key
        piece = stream.pieces.popleft()
        if count < piece.count:
            stream.pieces.appendleft(piece.part(count, piece.count - count))
            stream.pieces[0].sort_key = at_level(sort_key, stream.level)
            stream.pieces[0].lift = None
            piece = piece.part(0, count)
        slot_time = piece.count * self._last_cost
        if stream.overtaking is not None:
            # The piece takes the credit along, so that ``push`` can restore it if the piece comes back.
            piece.overtaking = msgspec.structs.astuple(stream.overtaking)
            # A piece that was lifted has used up its credit, and the next one must earn its own. A piece that was
            # not lifted got its turn without help. Then the stream is not starving, and the counting ends.
            stream.overtaking = (
                stream.overtaking.after(slot_time) if level_of(sort_key) > stream.level else None
            )
        queue.tasks -= piece.count
        self._counts.add(piece, -piece.count)
        if len(queue.streams) > 1 or self._order.is_strict:
            self.passed(queue.name, sort_key, slot_time, piece.offset, but=stream)
        if not stream.pieces:
            self._ended(stream)
        return piece

    def passed(
        self, name: str, by: SortKey, slot_time: float, tasks: object = None, but: Stream | None = None
    ) -> None:
        """Notes that tasks of the queue ``name`` have gone first, with the sort key ``by``. They may be borrowed
        from another node. Each stream of a lower level, except ``but``, gets an equal part of their slot time as
        credit towards a lift. Streams of other queues do so only in strict mode."""
        level = level_of(by)
        below = [
            stream
            for queue in self._queues.values()
            if queue.name == name or self._order.is_strict
            for stream in queue.streams.values()
            if stream is not but
            and (
                stream.level < level
                if queue.name == name
                else between_queues(stream.level) < between_queues(level)
            )
        ]
        for stream in below:
            stream.passed(by, slot_time / len(below), tasks)

    def _ended(self, stream: Stream) -> None:
        del stream.queue.streams[stream.handler, stream.level]
        if not stream.queue.tasks:
            # Forget the empty queues whose start is not above ``_served``. Their next task begins there anyway.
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


def _sort_key_of(piece: TaskSlice) -> SortKey:
    assert piece.sort_key is not None
    return piece.sort_key


def _first_sort_key(stream: Stream) -> SortKey:
    return stream.sort_key


def _among_queues(stream: Stream) -> tuple[int, float]:
    return -between_queues(level_of(stream.sort_key)), stream.queue.start


def _goes_ahead(piece: TaskSlice, since_ms: int | None) -> bool:
    """Whether the piece gets one level more than the other tasks of its queue and priority. Delayed tasks get it
    when they are due. So do those of ``_has_waited_for_queue``, except under a limit: there they are queued by
    their real age (``since_ms``), which puts them ahead of newer tasks anyway.

    If the piece has a sort key already, the key's level says whether it goes ahead. Retries and debounced tasks
    come with a key of level 0, and so do not go ahead."""
    if piece.sort_key is not None:
        # A lifted key has the level of the tasks that passed the piece. ``lift`` is (own level, lifted level).
        return goes_ahead(level_of(piece.sort_key) if piece.lift is None else piece.lift[0])
    return _is_due(piece) or (since_ms is None and _has_waited_for_queue(piece))


def _is_due(piece: TaskSlice) -> bool:
    """Whether the tasks have waited for a time that has now come. Not if their submitter has asked that they then
    go to the end of their queue (ENQUEUE)."""
    if piece.batch.then == ENQUEUE:
        return False
    return is_delayed(piece.batch) or (piece.row is not None and piece.row.reason is WaitsFor.TIME)


def _has_waited_for_queue(piece: TaskSlice) -> bool:
    """Whether the tasks come from the log's *store* of waiting tasks, where they waited for a pause to end or for
    room in memory. They are older than those in the log, but were read later, so they must go ahead. Not if their
    submitter has asked that they go to the end of their queue (ENQUEUE)."""
    return piece.row is not None and piece.row.reason is WaitsFor.QUEUE and piece.batch.then != ENQUEUE
