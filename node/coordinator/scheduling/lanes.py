"""The lanes of a node: in which one a task waits, and how many are claimed for each (no I/O).

A *lane* is a pool of workers with the tasks that wait for it. The pool has a *slot* for each task that it can hold
at once. Before a task runs, the node *claims* it in the *ledger* (the cluster's replicated record of tasks). A
*piece* is some tasks that the node treats as one, and a *stream* the waiting tasks of one queue, handler and level
of urgency (node/coordinator/scheduling/urgency.py). *Pulled* tasks are fetched and run by a program outside of the
cluster. A *seat* names the remote worker that gets a task.

A handler begins in the I/O lane if it is no coroutine, and has neither the option ``kind`` nor ``isolate``. If its
tasks turn out to need much processor time (they *compute*), it moves to the lane COMPUTING, if the node has that
lane, and moves back when it stops computing. Its waiting tasks move with it. Its running tasks finish where they
are, but count in the new lane.

A task that was in a shared process when that crashed or hung may be the cause, so it runs alone in a process from
then on. Such tasks have the lane APART, because there are few such processes. Otherwise they would take the slots
of other tasks while they wait for a process.

Which of the waiting tasks is next: see node/coordinator/scheduling/fair_queues.py. Which worker gets it: see
node/coordinator/scheduling/slot_finder.py.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable, Container, Iterator, Mapping

from oncekeeper.dedup.value_rules import ValueRule, parse_rule, rule_in_force
from oncekeeper.node.coordinator.base.messages import LedgerReads
from oncekeeper.node.coordinator.base.settings import CoordinatorSettings
from oncekeeper.node.coordinator.base.slices import TaskSlice
from oncekeeper.node.coordinator.scheduling.cancelled_search import CancelledSearch
from oncekeeper.node.coordinator.scheduling.fair_queues import FairQueues, Stream, StreamCounts
from oncekeeper.node.coordinator.scheduling.fleet import Fleet
from oncekeeper.node.coordinator.scheduling.lane import Lane, LaneHandlerStats
from oncekeeper.node.coordinator.scheduling.learned_classes import IO, LONG, UNKNOWN, LearnedClasses
from oncekeeper.node.coordinator.scheduling.round_trip import RoundTrip
from oncekeeper.node.coordinator.scheduling.urgency import QueueOrder
from oncekeeper.raft.ledger.commands import PutClass
from oncekeeper.worker.messages import (
    APART,
    COMPUTING,
    COMPUTING_AHEAD,
    Ended,
    HandlerInfo,
    Report,
)

UNKNOWN_KIND = "?"
"""The lane of handlers that this node has never known, of log entries that cannot be decoded, and of submits that
were refused, for example because another task has their id. A task of an unknown handler comes here only if no
other node seems to have that handler. All these become *dead letters* (they fail for good), unless the handler
turns up first. The ledger records a dead letter only for a claimed task, so they wait for a claim like all
others."""
UNKNOWN_SLOTS = 64  # that lane has no workers; its claims are sized as if it had so many slots
LEARNED_LOOK_MS = 50  # how often ``learn`` reads the handlers' classes from the ledger


class Lanes:
    """All lanes of a node, and which handler belongs to which lane."""

    def __init__(self, settings: CoordinatorSettings, fleet: Fleet) -> None:
        self._settings = settings
        self._fleet = fleet
        """The remote workers. Tasks that have a seat count there, and not in a lane."""
        self.handlers: Mapping[str, HandlerInfo] = {}
        """The present handlers by name, including those in ``remote``."""
        self.remote: frozenset[str] = frozenset()
        """The handlers that only remote workers have. The coordinator sets this with the handlers, and gives their
        tasks to no local worker."""
        self._ever: dict[str, HandlerInfo] = {}
        """By name: the present handlers, and those that a deploy has removed. Tasks of a removed handler may still
        run, and must be found in their lane when they end."""
        self._unknown_claims: Counter[tuple[str, str]] = Counter()
        """How many claimed tasks count in the lane UNKNOWN_KIND, by handler and queue. If a deploy brings the
        handler, its count moves to its real lane."""
        self.learned = LearnedClasses()
        """Each handler's *class*, as learned from measurements: whether its tasks are short or long, and whether
        they compute."""
        self._learned_look_ms = 0
        """When ``learn`` next reads the classes from the ledger (monotonic clock)."""
        self._computing: set[str] = set()
        """The handlers that were moved to the lane COMPUTING."""
        self.round_trip = RoundTrip()
        """How long the ledger usually takes to answer a claim. The longer that is, the more short tasks a lane may
        claim ahead (``Lane.room``)."""
        self.counts = StreamCounts()
        """How many tasks wait in all lanes. They are counted by partition, and by the group that shares one bound
        on memory: (queue, handler, the priority given at the submit, whether they are delayed)."""
        self._order = QueueOrder()
        """Usually queues share a pool by their weights. Celery's workers may ask instead that priorities, and an
        order of the queues, decide between queues. This object holds that choice for all lanes."""
        self._numbers = itertools.count()
        """Gives each lane a number. If a limit of rate or concurrency refuses a claim, the ledger queues the node
        and lane number for that limit, so that each lane gets its own turn."""
        self._lanes = {UNKNOWN_KIND: self._lane(UNKNOWN_KIND, UNKNOWN_SLOTS)}
        """The lanes, by name. That is usually the kind of the pool, such as "io". Each pulled handler has a lane
        of its own, named "pulled: " and the handler's name."""
        self.cancelled = CancelledSearch(self.take_out)
        """Takes cancelled tasks out of the lanes."""

    def __iter__(self) -> Iterator[Lane]:
        return iter(self._lanes.values())

    def _lane(self, name: str, slots: int, ahead: int = 0) -> Lane:
        waiting = FairQueues(self.counts, self._order)
        return Lane(
            slots, self._settings, self.learned, ahead, next(self._numbers), name=name, waiting=waiting
        )

    def size(self, slots: Mapping[str, int], without_spare: Container[str] = ()) -> None:
        """Sets how many slots each named lane has, and makes the lane if it is new. Each keeps about a tenth of
        them for short tasks, unless it is in ``without_spare``. If a lane was pausing its claims because its
        workers had given back tasks, that pause ends."""
        for kind, count in slots.items():
            if kind not in self._lanes:
                self._lanes[kind] = self._lane(kind, count, COMPUTING_AHEAD if kind == COMPUTING else 0)
            self._lanes[kind].slots = count
            self._lanes[kind].held_up_until_ms = 0
            self._lanes[kind].keeps_spare = kind not in without_spare

    def know(self, handlers: Mapping[str, HandlerInfo]) -> list[TaskSlice]:
        """Takes over the handlers of a new or changed application. Takes out and returns all waiting tasks, because
        the caller must decide anew where they wait."""
        waiting = self.take_out(lambda piece: True)
        for name, info in handlers.items():
            if info.lane not in self._lanes:  # a handler whose tasks are pulled has a lane of its own
                # Such a lane begins without slots, and gets them as outside programs ask for tasks. The exception
                # is the in-memory cluster for tests, which runs pulled tasks itself. It has a lane named "pulled",
                # and the new lane gets as many slots as that one.
                of_kind = self._lanes.get(info.kind) if info.kind == "pulled" else None
                self._lanes[info.lane] = self._lane(info.lane, of_kind.slots if of_kind else 0)
            if (former := self._ever.get(name)) is not None and former.lane != info.lane:
                self.of_handler(name).give(name, self._lanes[info.lane])
                self._computing.discard(name)
        # A copy, because the caller may change its mapping later.
        self.handlers = self.learned.handlers = dict(handlers)
        self._ever.update(handlers)
        self._order.follow({order for info in handlers.values() for order in info.queue_orders})
        for unknown in [unknown for unknown in self._unknown_claims if unknown[0] in handlers]:
            name, queue = unknown
            count = self._unknown_claims.pop(unknown)
            self._lanes[UNKNOWN_KIND].claimed(queue, UNKNOWN_KIND, -count)
            self.of_handler(name).claimed(queue, name, count)
        return waiting

    @property
    def is_strict(self) -> bool:
        """Whether priorities count between queues, as Celery's workers may ask."""
        return self._order.is_strict

    def info(self, piece: TaskSlice) -> HandlerInfo | None:
        return self.handlers.get(piece.batch.handler)

    def rule_of(self, piece: TaskSlice) -> ValueRule | None:
        """Returns the tasks' rule of ``per``, which limits or orders the tasks of each customer or other value;
        None if they have none. The handler's rule counts, unless the submitter's code had a stricter one, which the
        message carries. A rule with ``ordered`` is the strictest, then one with ``debounce``, then any other."""
        info = self.handlers.get(piece.batch.handler)
        carried = piece.batch.per
        text = "" if info is None else info.per
        if carried:
            text = rule_in_force(text, carried)
        return parse_rule(text) if text else None

    def last_info(self, piece: TaskSlice) -> HandlerInfo:
        """Returns the handler of tasks that a worker has got, even if it was removed from the application since."""
        return self._ever[piece.batch.handler]

    def of(self, piece: TaskSlice) -> Lane:
        if piece.is_apart and APART in self._lanes:
            return self._lanes[APART]
        return self.of_handler(piece.batch.handler)

    def of_handler(self, handler: str) -> Lane:
        """Returns the lane of the handler's tasks, except for those that run apart."""
        info = self._ever.get(handler)
        if info is None:
            return self._lanes[UNKNOWN_KIND]
        return self._lanes[COMPUTING if handler in self._computing else info.lane]

    def computes(self, handler: str) -> bool:
        """Whether its tasks go to the processes for handlers that compute."""
        return handler in self._computing

    def stats(self, piece: TaskSlice) -> LaneHandlerStats:
        return self.of(piece).handler(self._stream(piece))

    def _stream(self, piece: TaskSlice) -> str:
        """Returns the name under which the piece's handler is queued and counted. All handlers that this node has
        never known share one name, because there may be thousands, and none of them is run."""
        return piece.batch.handler if piece.batch.handler in self._ever else UNKNOWN_KIND

    def is_slow(self, handler: str) -> bool:
        """Whether the handler's tasks are known to be long, count as long because one does not end (``stuck``), or
        wait for programs to pull them."""
        info = self.handlers.get(handler)
        return info is not None and (
            info.kind == "pulled" or self.of_handler(handler).length(handler) == LONG
        )

    def wait_only_below(self, run_us: int) -> bool:
        """Whether tasks wait here, and all their handlers were measured to run for less than ``run_us``.
        ``name[1]`` is the handler of a group in ``counts``."""
        each_stats = (
            self.of_handler(name[1]).handler(name[1]) if name[1] in self._ever else None
            for name in self.counts
        )
        return bool(self.counts) and all(
            stats and stats.is_measured and stats.run_us < run_us for stats in each_stats
        )

    def open_tasks(self, handler: str, paused: Container[str]) -> int:
        """Returns how many tasks of a pulled handler are claimed, or wait for a claim in a queue that is not
        paused."""
        lane = self.of_handler(handler)
        return lane.handler(handler).outstanding + lane.waiting.tasks(but=paused)

    def push(self, piece: TaskSlice, now_ms: int, since_ms: int | None = None) -> None:
        """Lets the piece wait in its lane. ``since_ms`` is given only under a limit of rate or concurrency: since
        when the tasks could run (monotonic clock). If the piece has no place in the order yet (``sort_key``), it
        then gets the place for that time, and not for ``now_ms``."""
        priority = piece.batch.priority
        if priority is None:
            info = self.info(piece)
            priority = info.priority if info is not None else 0
        self.of(piece).waiting.push(piece, self._stream(piece), now_ms, priority, since_ms)

    def for_guests(self, handler: str) -> Lane | None:
        """Returns the handler's lane, if a busy node may lend its tasks to another node, where they are *guests*.
        None: the handler is unknown or pulled, so its tasks are never lent."""
        info = self.handlers.get(handler)
        return None if info is None or info.kind == "pulled" else self.of_handler(handler)

    def first_stream(self, queue: str, handler: str) -> tuple[Lane, Stream] | None:
        """Returns the lane and the stream with the most urgent task of this queue and handler, if one waits and may
        be lent."""
        if (lane := self.for_guests(handler)) is None:
            return None
        streams = [
            each for each in lane.waiting.streams() if (each.queue.name, each.handler) == (queue, handler)
        ]
        return (lane, min(streams, key=lambda stream: stream.sort_key)) if streams else None

    def claimed(self, piece: TaskSlice) -> None:
        self._count(piece, piece.count)

    def _count(self, piece: TaskSlice, count: int) -> None:
        stream = self._stream(piece)
        queue = piece.batch.queue
        if piece.seat is not None:
            self._fleet.count(piece.seat, queue, count)
            return
        self.of(piece).claimed(queue, stream, count)
        if stream == UNKNOWN_KIND:
            unknown = piece.batch.handler, queue
            self._unknown_claims[unknown] += count
            if not self._unknown_claims[unknown]:
                del self._unknown_claims[unknown]

    def ended(self, piece: TaskSlice, report: Report, now_ms: int) -> None:
        """Takes the measurements from a worker's report on tasks of the piece."""
        stats = self.stats(piece)
        handler = piece.batch.handler
        stats.finished(sum(part.count for part in report.parts), now_ms, self.round_trip.usual_ms)
        ran = sum(part.count for part in report.parts if part.ended is not Ended.NOT_STARTED)
        if ran and piece.seat is None:
            self.of(piece).held_up_until_ms = 0
        elif ran and piece.seat is not None:
            self._fleet.has_run(piece.seat)
        if ran and report.busy_us:
            stats.measured(ran, report.busy_us)
            self.learned.ran(handler, ran, report.busy_us)
            # The new measurement may be enough to class the handler as short or long, so clear the cached answer.
            if stats.length == UNKNOWN:
                stats.length = None
        if report.sampled:
            self.learned.computed(handler, report.sampled, report.computed_us)
        if report.memory_bytes >= 0:
            self.learned.grew(handler, report.memory_bytes)

    def left(self, piece: TaskSlice) -> None:
        """Stops counting the piece as claimed, because the workers are done with it, or will not get it."""
        self._count(piece, -piece.count)

    def learn(self, ledger: LedgerReads, now_ms: int) -> list[PutClass]:
        """Reads the handlers' classes from the ledger, at intervals. Returns the commands that correct the classes
        there, where this node's measurements disagree with them."""
        if now_ms < self._learned_look_ms:
            return []
        self._learned_look_ms = now_ms + LEARNED_LOOK_MS
        self.learned.known = ledger.classes
        for lane in self:
            lane.look_at_lengths()
        if COMPUTING in self._lanes:
            computing = {name for name in self.learned.known if self.learned.computes(name)}
            for handler in sorted(computing ^ self._computing):
                self._move(handler, now_ms)
        return self.learned.corrections(now_ms)

    def _move(self, handler: str, now_ms: int) -> None:
        """Moves a handler to the lane COMPUTING, or back, with its waiting tasks and its counts of claimed ones."""
        lanes = self._lanes[IO], self._lanes[COMPUTING]
        old, new = reversed(lanes) if handler in self._computing else lanes
        waiting = old.waiting.take_out(lambda piece: piece.batch.handler == handler)
        old.give(handler, new)
        self._computing ^= {handler}
        for piece in waiting:
            self.push(piece, now_ms)

    def stuck(self, handlers: frozenset[str]) -> None:
        """Exactly these handlers now have a stuck task, and count as long meanwhile (``Working.stuck``).

        A task is stuck if a worker has had it for STUCK_MS (250 ms), and one of two things holds as well. Either a
        later task of its handler has come back from that worker (the node's own workers count as one). Or no task
        of its handler has come back from any worker for STUCK_MS."""
        for lane in self:
            lane.note_stuck(handlers)

    def take_out(self, is_meant: Callable[[TaskSlice], bool]) -> list[TaskSlice]:
        """Takes out and returns all waiting pieces for which ``is_meant`` is true."""
        return [piece for lane in self for piece in lane.waiting.take_out(is_meant)]

    def by_queue(self) -> dict[str, tuple[int, int]]:
        """Returns for each queue how many of its tasks wait here, and how many are claimed or being claimed."""
        waiting = Counter[str]()
        running = Counter(self._fleet.by_queue)
        for lane in self:
            running.update(lane.by_queue)
            for piece in lane.waiting.pieces():
                waiting[piece.batch.queue] += piece.count
        return {name: (waiting[name], running[name]) for name in sorted(waiting | running)}

    def ready_tasks(self, but: frozenset[str]) -> int:
        """Returns how many tasks wait in all lanes, without those of the queues ``but``."""
        return sum([lane.waiting.tasks(but) for lane in self]) if self.counts else 0

    def pieces(self) -> list[TaskSlice]:
        return [piece for lane in self for piece in lane.waiting.pieces()]
