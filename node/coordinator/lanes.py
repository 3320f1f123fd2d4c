"""The lanes of a node, one for each pool of workers: how much may be claimed for it (pure).

A node claims only tasks that it is about to start, so that few are in doubt when it dies. "About to" is a span of
time and not a number of tasks. The target is twice what was finished of a handler in the last ``horizon_ms`` (an
exponentially weighted rate), and never less than one task for each free slot and a small prefetch. So tasks of five
microseconds are claimed by the thousand.

The factor of two lets the claim grow while the workers keep up: it doubles with each round trip, as in TCP's slow
start (Jacobson, 1988). When something limits the workers (their number, a lock, a disk),
the rate stops growing, and so does the claim.

Handlers with ``on_doubt="rerun"`` get a longer horizon, because their suspects cost a rerun and no check.

*Long* tasks (learned_classes.py) are claimed only for a slot that is free, and never for the last slots of a pool:
these slots are kept for short tasks, so that they never wait behind long ones. While a task does not come back from
the workers (``Working.stuck`` in in_flight.py), its handler counts as long, too.

An I/O handler that turns out to compute moves to the lane COMPUTING, and moves back when it stops computing. All
its tasks move with it, those that wait and those that run. So their counts stay right.

Tasks that must run *apart*, each in a process of its own, have their own lane, because there are few such
processes. Otherwise they would take the slots of other tasks while they wait for a process.

Tasks for which the node's own pool has no room go to remote workers, if there are any (fleet.py).

Which of the waiting tasks is next: see fair_queues.py.
"""

from __future__ import annotations

import bisect
import itertools
import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping

from attrs import define, field

from oncekeeper.dedup.claims import merged
from oncekeeper.dedup.ids import Ids
from oncekeeper.node.coordinator.fair_queues import FairQueues, Line, LineCounts
from oncekeeper.node.coordinator.fleet import Fleet, parts_of
from oncekeeper.node.coordinator.learned_classes import IO, LONG, SHORT, UNKNOWN, LearnedClasses
from oncekeeper.node.coordinator.limit_gate import LimitGate
from oncekeeper.node.coordinator.messages import CoordinatorSettings, LedgerReads, RemoteWorker
from oncekeeper.node.coordinator.slices import Seat, TaskSlice
from oncekeeper.raft.ledger.commands import PutClass
from oncekeeper.worker.messages import (
    APART,
    COMPUTING,
    COMPUTING_AHEAD,
    Ended,
    HandlerInfo,
    RecentMean,
    Report,
)

RATE_MS = 50.0  # time constant of the exponentially weighted rate
GROWTH = 2.0
RUN_US_UNKNOWN = 10_000.0  # a first guess, replaced by the first report
UNKNOWN_KIND = "?"  # the lane of handlers that no worker knows: their tasks become dead letters
UNKNOWN_SLOTS = 64
AHEAD_US = 1_000_000  # while tasks take longer than this, long tasks are claimed only for free places
ISOLATED_WORK_US = 10_000  # running time of one Work of isolated tasks
ISOLATED_TASKS_MAX = 32
LEARNED_LOOK_MS = 50
CANCELLED_LOOK_MS = 1_000
"""A look for cancelled tasks goes over all waiting tasks, so all cancellations of this time share one look."""


class HandlerFlow:
    """How fast the tasks of one handler run, and how many of them this node has claimed."""

    __slots__ = ("_rate", "_rate_ms", "_run_us", "by_queue", "length", "outstanding", "run_us", "stuck")

    def __init__(self) -> None:
        self.run_us = RUN_US_UNKNOWN
        self._run_us = RecentMean()
        self.outstanding = 0  # claimed, or being claimed, and not back from the workers
        self.by_queue: Counter[str] = Counter()  # the same, for each queue
        self.length: str | None = None  # as ``Lane.length`` found it last; None: to be found anew
        self.stuck = False  # whether some of its tasks have been at the workers for longer than STUCK_MS
        self._rate = 0.0  # tasks a millisecond, at _rate_ms
        self._rate_ms = 0

    def measured(self, count: int, busy_us: int) -> None:
        """Handlers took ``busy_us`` in all for ``count`` tasks."""
        self.run_us = max(1.0, self._run_us.add(count, busy_us))

    def finished(self, count: int, now_ms: int) -> None:
        self._rate = self.rate(now_ms) + count / RATE_MS
        self._rate_ms = now_ms

    def rate(self, now_ms: int) -> float:
        """Returns how many tasks a millisecond were finished recently."""
        return self._rate * math.exp((self._rate_ms - now_ms) / RATE_MS) if self._rate else 0.0


@define(eq=False, slots=False)
class Lane:
    """One pool of workers: the handlers that run in it, and the tasks that wait for it."""

    slots: int
    _settings: CoordinatorSettings
    _learned: LearnedClasses
    _ahead: int = 0  # how many of the slots only hold tasks that are claimed ahead, and run nothing
    number: int = 0  # its name in the ledger's line for limits

    name: str = field(default="", kw_only=True)
    waiting: FairQueues = field(factory=FairQueues, kw_only=True)
    by_queue: Counter[str] = field(factory=Counter, init=False)  # outstanding tasks
    _handlers: dict[str, HandlerFlow] = field(factory=dict, init=False)

    def handler(self, name: str) -> HandlerFlow:
        flow = self._handlers.get(name)
        if flow is None:
            flow = self._handlers[name] = HandlerFlow()
        return flow

    def length(self, name: str) -> str:
        """Returns how tasks of the handler are claimed now: as SHORT, LONG or UNKNOWN."""
        flow = self.handler(name)
        if flow.length is None:
            flow.length = LONG if flow.stuck else self._learned.length(name)
        return flow.length

    def room(self, name: str, rerun: bool, now_ms: int, reserved: int = 0) -> int:
        """How many tasks of a handler may be claimed now. ``reserved``: slots that long tasks must not take."""
        long = total = 0
        short = 0.0
        horizon_us = 1_000 * self._settings.horizon_ms
        for other, flow in self._handlers.items():
            count = flow.outstanding
            if not count:
                continue
            total += count
            if (flow.length or self.length(other)) == SHORT:
                # For tasks of other handlers: the slots that are needed to finish them within the horizon.
                short += count * (1.0 if other == name else min(1.0, flow.run_us / horizon_us))
            else:
                long += count
        length = self.length(name)
        if length != SHORT:
            places = self.slots - slots_for_short(self.slots)
            if self._ahead and self._would_wait(name):
                places = min(places, self.slots - self._ahead)
            free = max(1, places - reserved) - long
            if (
                free <= 0
                and length == UNKNOWN
                and not self.handler(name).outstanding
                and self.slots - long > 1
            ):
                free = 1  # it may be short: one task tries one of the last slots, but not the very last
            return min(self._settings.claim_max - total, free)
        flow = self.handler(name)
        horizon_ms = self._settings.rerun_horizon_ms if rerun else self._settings.horizon_ms
        target = int(GROWTH * flow.rate(now_ms) * horizon_ms)
        by_time = target - flow.outstanding
        if by_time < target // 4:
            by_time = 0  # a small claim costs as many disk writes as a large one: wait for more room
        slots = max(1, self.slots - long)
        by_slots = slots + max(1, slots // 4) - math.ceil(short)
        # Other handlers may have claimed much work ahead. A task of this one need not wait for that, because the
        # workers take turns (node/pools/waiting_work.py).
        at_least = 0 if flow.outstanding else 1
        return min(self._settings.claim_max - total, max(by_time, by_slots, at_least))

    def _would_wait(self, name: str) -> bool:
        """Whether a task that is claimed ahead may wait for long. Under ``concurrency``, it would meanwhile take up
        a place in which another node could start a task."""
        running = (flow for other, flow in self._handlers.items() if flow.outstanding or other == name)
        return any(flow.run_us > AHEAD_US or flow.run_us == RUN_US_UNKNOWN for flow in running)

    def note_stuck(self, handlers: frozenset[str]) -> None:
        for name, flow in self._handlers.items():
            flow.stuck, flow.length = name in handlers, None

    def look_at_lengths(self) -> None:
        """Forgets the cached lengths of the handlers, because they may have changed."""
        for flow in self._handlers.values():
            flow.length = None

    def chunk(self, name: str, work_ms: int, tasks_max: int, now_ms: int) -> int:
        """How many tasks one Work holds: about ``work_ms`` of running.

        Tasks that wait for I/O run side by side. So a Work may also hold as many tasks as the pool finishes in this
        time, but no more than an eighth of the slots, so that all workers get some.
        """
        flow = self.handler(name)
        alone = int(work_ms * 1000.0 / flow.run_us)
        if flow.run_us == RUN_US_UNKNOWN and self.length(name) == LONG:
            alone = 1  # measured by another node, or before this one was restarted
        beside = min(int(work_ms * flow.rate(now_ms)), self.slots // 8)
        return max(1, min(tasks_max, max(alone, beside)))

    def isolated_chunk(self, info: HandlerInfo) -> int:
        """How many isolated tasks one Work holds. A process runs them one after the other, so they must be known to
        be quick. If one is slow after all, the node takes the others back (node/pools/slot.py)."""
        # A bound of memory holds for a whole Work. Without ``takes``, the worker is in another language, and may
        # report a task only when the later ones have ended.
        if info.memory_bytes or not info.takes or self.length(info.name) != SHORT:
            return 1
        return max(1, min(ISOLATED_TASKS_MAX, int(ISOLATED_WORK_US / self.handler(info.name).run_us)))

    def kept_for_others(self, reserved: Mapping[str, int], queue: str) -> int:
        """How many slots are kept free for other queues."""
        others = (count - self.by_queue[name] for name, count in reserved.items() if name != queue)
        return sum(count for count in others if count > 0)

    def claimed(self, queue: str, handler: str, count: int) -> None:
        """This node has claimed this many tasks. ``count`` is negative if they have left the workers."""
        flow = self.handler(handler)
        flow.outstanding += count
        for by_queue in (flow.by_queue, self.by_queue):
            by_queue[queue] += count
            if not by_queue[queue]:
                del by_queue[queue]

    def give(self, handler: str, other: Lane) -> None:
        """Gives the handler's tasks that are outstanding to another lane."""
        flow = other._handlers[handler] = self.handler(handler)
        del self._handlers[handler]
        self.by_queue -= flow.by_queue
        other.by_queue += flow.by_queue


def _holds_some(ids: Ids) -> Callable[[TaskSlice], bool]:
    """Returns a function that tells whether a piece holds some of these ids, which must be merged."""
    keys, runs = frozenset(ids.keys), ids.runs

    def is_meant(piece: TaskSlice) -> bool:
        for start, count in piece.ids.runs:
            # The last run that begins before the piece ends.
            at = bisect.bisect_left(runs, (start + count,)) - 1
            if at >= 0 and sum(runs[at]) > start:
                return True
        return not keys.isdisjoint(piece.ids.keys)

    return is_meant


def slots_for_short(slots: int) -> int:
    """How many slots of a pool long tasks never take. A pool of one slot has none to spare."""
    return max(1, slots // 10) if slots > 1 else 0


class Lanes:
    """All lanes of a node, and which handler belongs to which lane."""

    def __init__(self, settings: CoordinatorSettings, fleet: Fleet) -> None:
        self._settings = settings
        self._fleet = fleet
        self.handlers: Mapping[str, HandlerInfo] = {}
        self.remote: frozenset[str] = frozenset()
        """The handlers that this node's own workers lack."""
        self._ever: dict[str, HandlerInfo] = {}
        """The present handlers, and those that the application had before it was changed. Some of their tasks may
        still run."""
        self._strays: Counter[tuple[str, str]] = Counter()
        """Claimed tasks of handlers that no worker knows, by handler and queue."""
        self.learned = LearnedClasses()
        self._learned_look_ms = 0
        self._computing: set[str] = set()
        """The handlers that were moved to the lane COMPUTING."""
        self.counts = LineCounts()
        self._numbers = itertools.count()
        self._lanes = {UNKNOWN_KIND: self._lane(UNKNOWN_KIND, UNKNOWN_SLOTS)}
        self._cancelled: list[Ids | None] = []
        self._cancelled_look_ms = 0

    def __iter__(self) -> Iterator[Lane]:
        return iter(self._lanes.values())

    def _lane(self, name: str, slots: int, ahead: int = 0) -> Lane:
        waiting = FairQueues(self.counts)
        return Lane(
            slots, self._settings, self.learned, ahead, next(self._numbers), name=name, waiting=waiting
        )

    def size(self, slots: Mapping[str, int]) -> None:
        for kind, count in slots.items():
            lane = self._lanes.get(kind)
            if lane is None:
                self._lanes[kind] = self._lane(kind, count, COMPUTING_AHEAD if kind == COMPUTING else 0)
            else:
                lane.slots = count

    def know(self, handlers: Mapping[str, HandlerInfo]) -> list[TaskSlice]:
        """Returns the tasks that must be sorted again, because the application was changed while they waited."""
        waiting = self.take_out(lambda piece: True)
        for name, info in handlers.items():
            if info.lane not in self._lanes:  # a handler whose tasks are pulled has a lane of its own
                self._lanes[info.lane] = self._lane(info.lane, 0)
            if (former := self._ever.get(name)) is not None and former.lane != info.lane:
                self._lane_of(name).give(name, self._lanes[info.lane])
                self._computing.discard(name)
        self.handlers = self.learned.handlers = dict(handlers)  # its owner may change it
        self._ever.update(handlers)
        for stray in [stray for stray in self._strays if stray[0] in handlers]:
            (name, queue), count = stray, self._strays.pop(stray)
            self._lanes[UNKNOWN_KIND].claimed(queue, UNKNOWN_KIND, -count)
            self._lane_of(name).claimed(queue, name, count)
        return waiting

    def info(self, piece: TaskSlice) -> HandlerInfo | None:
        return self.handlers.get(piece.batch.handler)

    def last_info(self, piece: TaskSlice) -> HandlerInfo:
        """Returns the handler of tasks that a worker has got, even if it was removed from the application since."""
        return self._ever[piece.batch.handler]

    def of(self, piece: TaskSlice) -> Lane:
        if piece.is_apart and APART in self._lanes:
            return self._lanes[APART]
        return self._lane_of(piece.batch.handler)

    def _lane_of(self, handler: str) -> Lane:
        info = self._ever.get(handler)
        if info is None:
            return self._lanes[UNKNOWN_KIND]
        return self._lanes[COMPUTING if handler in self._computing else info.lane]

    def computes(self, handler: str) -> bool:
        """Whether its tasks go to the processes for handlers that compute."""
        return handler in self._computing

    def flow(self, piece: TaskSlice) -> HandlerFlow:
        return self.of(piece).handler(self._line(piece))

    def _line(self, piece: TaskSlice) -> str:
        """All handlers that no worker knows share a line. There may be thousands, and none of them is run."""
        return piece.batch.handler if piece.batch.handler in self._ever else UNKNOWN_KIND

    def is_slow(self, handler: str) -> bool:
        """Whether the handler's tasks are known to be long, or wait for programs to pull them."""
        info = self.handlers.get(handler)
        return info is not None and (info.kind == "pulled" or self._lane_of(handler).length(handler) == LONG)

    def push(self, piece: TaskSlice, now_ms: int, since_ms: int | None = None) -> None:
        priority = piece.batch.priority
        if priority is None:
            info = self.info(piece)
            priority = info.priority if info is not None else 0
        self.of(piece).waiting.push(piece, self._line(piece), now_ms, priority, since_ms)

    def claims(self, paused: frozenset[str], gate: LimitGate, now_ms: int) -> Iterator[TaskSlice]:
        """Takes out and yields what may be claimed now. The caller must call ``claimed`` for it at once."""
        for lane in self:
            if lane.waiting:
                yield from self._claims(lane, paused, gate, now_ms)

    def _claims(
        self, lane: Lane, paused: frozenset[str], gate: LimitGate, now_ms: int
    ) -> Iterator[TaskSlice]:
        blocked: set[tuple[str, str]] = set()
        before: Line | None = None
        room, seat = 0, None
        while (line := lane.waiting.next_line(paused, blocked)) is not None:
            queue, handler = line.queue.name, line.handler
            if (
                line is not before or room <= 0 or self._fleet.workers
            ):  # else ``room`` is what the line has left
                seat, room = self._room(lane, line, gate, now_ms)
                if room <= 0:
                    blocked.add((queue, handler))
                    continue
            before = line
            taken = lane.waiting.take(line, room, lane.handler(handler).run_us, gate.weight(queue))
            taken.seat = seat
            room -= taken.count
            yield taken

    def _room(self, lane: Lane, line: Line, gate: LimitGate, now_ms: int) -> tuple[Seat | None, int]:
        """Returns who runs the next tasks of the line (None: this node's own pool), and how many of them."""
        queue, handler, first = line.queue.name, line.handler, line.pieces[0]
        room = 0
        if lane.name == UNKNOWN_KIND or self.is_own(first):
            room = lane.room(
                handler, self._is_rerun(handler), now_ms, lane.kept_for_others(gate.reserved, queue)
            )
        if self._fleet.workers and room > 0 and (takes := self.own_takes(first)):
            count, unfit = self._fleet.unfit(first)
            room = 0 if takes in unfit else min(room, count)
        if room > 0:
            return None, min(room, gate.room(queue, handler, lane.number, line.turn))
        if not self._fleet.workers or lane.name == UNKNOWN_KIND:
            return None, 0
        if (allowed := gate.room(queue, handler, lane.number, line.turn)) <= 0:
            return None, 0
        found = self._fleet.seat(first, lane.name, self._parts(lane, handler), gate.reserved)
        if found is None:
            self._fleet.lacks_room(lane.name, queue)
            return None, 0
        return found[0], min(found[1], allowed)

    def _parts(self, lane: Lane, handler: str) -> int:
        return parts_of(lane.handler(handler).run_us, lane.length(handler) == SHORT and lane.name != APART)

    def seat_at(self, worker: RemoteWorker, piece: TaskSlice) -> Seat:
        lane = self.of(piece)
        return Seat(worker.lease, worker.name, lane.name, self._parts(lane, piece.batch.handler))

    def is_own(self, piece: TaskSlice) -> bool:
        """Whether this node's own workers may get the tasks."""
        if piece.batch.handler in self.remote:
            return False
        served, queue = self._settings.served, piece.batch.queue
        return not served or queue in served or not self._fleet.serves(queue)

    def own_takes(self, piece: TaskSlice) -> str:
        """Returns the types of the piece's handler in this node's own workers; "" if these must not get it."""
        info = self.info(piece)
        return info.takes if info is not None and self.is_own(piece) else ""

    def _is_rerun(self, handler: str) -> bool:
        info = self.handlers.get(handler)
        return info is not None and info.on_doubt == "rerun"

    def claimed(self, piece: TaskSlice) -> None:
        self._count(piece, piece.count)

    def _count(self, piece: TaskSlice, count: int) -> None:
        line, queue = self._line(piece), piece.batch.queue
        if piece.seat is not None:
            self._fleet.count(piece.seat, queue, count)
            return
        self.of(piece).claimed(queue, line, count)
        if line == UNKNOWN_KIND:
            stray = piece.batch.handler, queue
            self._strays[stray] += count
            if not self._strays[stray]:
                del self._strays[stray]

    def ended(self, piece: TaskSlice, report: Report, now_ms: int) -> None:
        """Tasks of the piece have left the workers."""
        flow, handler = self.flow(piece), piece.batch.handler
        flow.finished(sum(part.count for part in report.parts), now_ms)
        ran = sum(part.count for part in report.parts if part.ended is not Ended.NOT_STARTED)
        if ran and report.busy_us:
            flow.measured(ran, report.busy_us)
            self.learned.ran(handler, ran, report.busy_us)
            if flow.length == UNKNOWN:
                flow.length = None
        if report.sampled:
            self.learned.computed(handler, report.sampled, report.computed_us)
        if report.memory_bytes >= 0:
            self.learned.grew(handler, report.memory_bytes)

    def left(self, piece: TaskSlice) -> None:
        """The workers are done with the piece, or will not get it."""
        self._count(piece, -piece.count)

    def learn(self, ledger: LedgerReads, now_ms: int) -> list[PutClass]:
        """Reads at intervals how each handler is classed, and returns what the ledger should change."""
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
        """Moves a handler to the lane COMPUTING, or back. Its tasks that run are counted in the new lane, too, but
        finish in their present process."""
        lanes = self._lanes[IO], self._lanes[COMPUTING]
        old, new = reversed(lanes) if handler in self._computing else lanes
        waiting = old.waiting.take_out(lambda piece: piece.batch.handler == handler)
        old.give(handler, new)
        self._computing ^= {handler}
        for piece in waiting:
            self.push(piece, now_ms)

    def stuck(self, handlers: frozenset[str]) -> None:
        """Exactly these handlers have tasks now that do not end."""
        for lane in self:
            lane.note_stuck(handlers)

    def cancelled(self, ids: Ids | None) -> None:
        """The ledger has cancelled these tasks; None: perhaps any."""
        self._cancelled.append(ids)

    def next_look_ms(self) -> int | None:
        return self._cancelled_look_ms if self._cancelled else None

    def drop_cancelled(self, now_ms: int) -> list[TaskSlice]:
        """Takes out and returns the pieces with cancelled tasks.

        The ledger forgets that a task was cancelled after some weeks, and a queue may be paused for longer. So a
        cancelled task must not wait here for its claim.
        """
        if not self._cancelled or now_ms < self._cancelled_look_ms:
            return []
        named = [ids for ids in self._cancelled if ids is not None]
        ids = merged(named) if len(named) == len(self._cancelled) else None
        self._cancelled.clear()
        self._cancelled_look_ms = now_ms + CANCELLED_LOOK_MS
        return self.take_out(_holds_some(ids) if ids is not None else lambda piece: True)

    def take_out(self, is_meant: Callable[[TaskSlice], bool]) -> list[TaskSlice]:
        """Takes out and returns all waiting pieces for which ``is_meant`` is true."""
        return [piece for lane in self for piece in lane.waiting.take_out(is_meant)]

    def by_queue(self) -> dict[str, tuple[int, int]]:
        """Returns for each queue how many of its tasks wait here, and how many run."""
        waiting, running = Counter[str](), Counter(self._fleet.by_queue)
        for lane in self:
            running.update(lane.by_queue)
            for piece in lane.waiting.pieces():
                waiting[piece.batch.queue] += piece.count
        return {name: (waiting[name], running[name]) for name in sorted(waiting | running)}

    def ready_tasks(self, but: frozenset[str]) -> int:
        return sum([lane.waiting.tasks(but) for lane in self]) if self.counts else 0

    def waiting(self) -> list[TaskSlice]:
        return [piece for lane in self for piece in lane.waiting.pieces()]
