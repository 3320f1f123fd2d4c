"""How much a node may claim for one of its own pools of workers (no I/O).

A *lane* is one pool with the tasks that wait for it. The pool has a *slot* for each task that it can hold at once.
A *Work* is the tasks that a worker gets in one message. *Isolated* tasks do not run beside others in their process,
and *pulled* ones are fetched and run by a program outside of the cluster. To *claim* a task is to get the grant of
the *ledger* (the cluster's replicated record of tasks) to run it. If the node then dies, the task is *in doubt*: it
may or may not have taken effect.

A node claims only tasks that it is about to start, so that few are in doubt when it dies. "About to" is a span of
time, the *horizon* (the setting ``horizon_ms``), and not a number of tasks. For a handler with short tasks (see
below), the node aims to have twice as many claimed as it has finished in the last horizon (by an exponentially
weighted rate). It aims for at least one task for each slot that no long task takes, plus about a quarter more. So
tasks of five microseconds are claimed by the thousand.

The factor of two lets the number of claimed tasks grow while the workers keep up: it doubles again and again, as in
TCP's slow start (Jacobson, 1988). When something limits the workers (their number, a lock, a disk), the rate stops
growing, and so does that number.

If the ledger takes longer to answer than the horizon, that *round trip* takes the horizon's place. Otherwise the
rate would have faded before the next tasks arrive, and the node would go on claiming only one task for each slot.

Handlers with ``on_doubt="rerun"`` get a longer horizon, because their tasks in doubt simply run again, and nobody
need find out whether they took effect.

A handler's tasks count as *short* or *long* by their measured times
(node/coordinator/scheduling/learned_classes.py). Long tasks are claimed only for a slot that no other long task
has, and not for the *last slots* of a pool, a tenth of all, but at least one. The last slots are kept for short
tasks, so that these need not wait behind long ones. A pool of one slot keeps none. Nor does the I/O pool if the
application or the node's settings limit it to fewer than 16 threads, nor the isolated pool if
``App(processes=...)`` sets its size.

A handler also counts as long while one of its tasks is *stuck*: it has been at the workers for STUCK_MS
(node/coordinator/working.py), and later tasks of the handler have come back before it, or none has come back in
that time.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping

from attrs import define, field

from oncekeeper.node.coordinator.base.settings import CoordinatorSettings
from oncekeeper.node.coordinator.scheduling.fair_queues import FairQueues
from oncekeeper.node.coordinator.scheduling.learned_classes import IO, LONG, SHORT, UNKNOWN, LearnedClasses
from oncekeeper.worker.messages import (
    HandlerInfo,
    RecentMean,
    pulled_lane,
)

RATE_MS = 50.0  # in this time (or a round trip, if longer), a finished task's weight in the rate falls to 1/e
GROWTH = 2.0  # a node claims this many times the tasks that it has finished in the last horizon
RUN_US_UNKNOWN = 10_000.0  # a first guess of a task's running time; this exact value means "not measured"
AHEAD_US = 1_000_000
"""Some pools have extra slots, in which a claimed task only waits for a running one to end (``Lane._ahead``). That
wait should stay below this time. So a long task gets no such slot if its handler, or one that has tasks in the
pool, runs longer than this on average, or is not measured yet."""
ISOLATED_WORK_US = 10_000  # running time of one Work of isolated tasks
ISOLATED_TASKS_MAX = 32  # in one Work
HELD_UP_MS = 1_000
"""Workers give back tasks that are queued behind slow ones. Then nothing more is claimed for these workers until
one of their tasks ends, but for at most this long."""
SHARED_SLOTS_MIN = 8
"""A node that keeps no files, as in a container, cannot prove after a crash which tasks had not begun. So it claims
only for ``idle_slots``, except for handlers with ``on_doubt="rerun"``. On such a node, one busy handler could take
every slot that becomes idle. So if a pool has at least this many slots in started processes, it keeps one idle slot
for a handler whose tasks wait while none of them runs. A smaller pool cannot afford that, because a limit of rate
or concurrency may keep that handler from using the slot, which then stays idle."""


class LaneHandlerStats:
    """How fast the tasks of one handler run, and how many of them this node has claimed."""

    __slots__ = (
        "_finished",
        "_finished_ms",
        "_run_us",
        "by_queue",
        "length",
        "outstanding",
        "round_trip_ms",
        "run_us",
        "stuck",
    )

    def __init__(self) -> None:
        self.run_us = RUN_US_UNKNOWN
        """How long one of its recent tasks has run, on average, here or at a remote worker. RUN_US_UNKNOWN until
        the first report."""
        self._run_us = RecentMean()
        """Computes ``run_us`` from the workers' reports, of which the newer ones count more."""
        self.outstanding = 0
        """How many of its tasks are claimed or being claimed for this pool, and not back from the workers. Tasks
        that this node has asked to borrow from a busier node count, too, so that their slots stay free. Tasks at
        remote workers (``oncekeeper worker``, with pools of their own) do not."""
        self.by_queue: Counter[str] = Counter()  # the same, for each queue
        self.length: str | None = None
        """A cache of ``Lane.length``: SHORT, LONG, or UNKNOWN if too few tasks were measured. None: it must be
        computed again."""
        self.stuck = False  # whether some of its tasks are stuck
        self._finished = 0.0
        """How many of its tasks were finished or given back, here or by remote workers, as of ``_finished_ms``.
        Each counts for less as it gets older (see RATE_MS)."""
        self._finished_ms = 0
        """When one of its tasks was last finished or given back (monotonic clock); 0: never."""
        self.round_trip_ms = 0  # how long the ledger usually took to answer a claim, as of ``_finished_ms``

    def measured(self, count: int, busy_us: int) -> None:
        """Notes that ``count`` tasks have run for ``busy_us`` microseconds in all."""
        self.run_us = max(1.0, self._run_us.add(count, busy_us))

    @property
    def is_measured(self) -> bool:
        return self.run_us != RUN_US_UNKNOWN

    def finished(self, count: int, now_ms: int, round_trip_ms: int = 0) -> None:
        self._finished = self.rate(now_ms) * max(RATE_MS, self.round_trip_ms) + count
        self._finished_ms = now_ms
        self.round_trip_ms = round_trip_ms

    def rate(self, now_ms: int) -> float:
        """Returns how many tasks a millisecond were finished recently."""
        if not self._finished:
            return 0.0
        span_ms = max(RATE_MS, self.round_trip_ms)
        return self._finished * math.exp((self._finished_ms - now_ms) / span_ms) / span_ms


@define(eq=False, slots=False)
class Lane:
    """One pool of workers: the handlers that run in it, and the tasks that wait for it."""

    slots: int
    """How many tasks the pool can hold at once."""
    _settings: CoordinatorSettings
    _learned: LearnedClasses
    """Knows which handlers are short, and which are long."""
    _ahead: int = 0
    """How many of the slots run nothing, and only hold a task that is claimed ahead, so that it is ready when a
    process becomes free. Only the lane for I/O handlers that turned out to compute has such slots."""
    number: int = 0
    """Tells the lanes of one node apart in the ledger; they count from 0. If a limit of rate or concurrency refuses
    a lane's claim, the ledger gives that lane a place of its own in a queue for the limit."""

    name: str = field(default="", kw_only=True)
    """The kind of the pool, such as "io" or "cpu". The lane of a pulled handler is named after that handler."""
    waiting: FairQueues = field(factory=FairQueues, kw_only=True)
    """The tasks that are ready for this pool, and not claimed yet."""
    by_queue: Counter[str] = field(factory=Counter, init=False)
    """For each queue: how many of its tasks count in ``LaneHandlerStats.outstanding``, over all handlers."""
    _handlers: dict[str, LaneHandlerStats] = field(factory=dict, init=False)
    """What is known of each handler, by its name."""
    keeps_spare: bool = field(default=True, init=False)
    """Whether its last slots (``slots_for_short``) are kept for short tasks. If not, long tasks may fill the
    pool."""
    held_up_until_ms: int = field(default=0, init=False)
    """Workers have given back tasks that were queued behind slow ones. Until this time (monotonic clock) nothing
    more is claimed, unless the pool has no claimed task. 0: there is no such pause. A task's end, or a new size of
    the pool, resets it to 0."""

    def held_up(self, now_ms: int) -> None:
        self.held_up_until_ms = now_ms + HELD_UP_MS

    def handler(self, name: str) -> LaneHandlerStats:
        stats = self._handlers.get(name)
        if stats is None:
            stats = self._handlers[name] = LaneHandlerStats()
        return stats

    def length(self, name: str) -> str:
        """Returns how tasks of the handler are claimed now: as SHORT, LONG or UNKNOWN. UNKNOWN is like LONG, except
        that one task may try one of the last slots."""
        stats = self.handler(name)
        if stats.length is None:
            stats.length = LONG if stats.stuck else self._learned.length(name)
        return stats.length

    def room(self, name: str, rerun: bool, now_ms: int, reserved: int = 0) -> int:
        """How many tasks of the handler ``name`` may be claimed now; 0 or less: none. ``rerun``: it has
        ``on_doubt="rerun"``. ``reserved``: slots that long tasks must not take, because other queues have reserved
        them. But long tasks may use one slot even if all are reserved."""
        # A pulled handler has a lane to itself. That lane has one slot for each task that outside programs are
        # running or asking for, and so may have no slot.
        if self.name == pulled_lane(name):
            return min(self._settings.claim_max, self.slots) - self.handler(name).outstanding
        if now_ms < self.held_up_until_ms and self.by_queue:
            return 0
        long = total = 0
        short = 0.0
        horizon_us = 1_000 * self._settings.horizon_ms
        for other, stats in self._handlers.items():
            count = stats.outstanding
            if not count:
                continue
            total += count
            if (stats.length or self.length(other)) == SHORT:
                # A short task of another handler soon frees its slot, so it counts only as a fraction of a task:
                # its run time divided by the horizon.
                short += count * (1.0 if other == name else min(1.0, stats.run_us / horizon_us))
            else:
                long += count
        length = self.length(name)
        if length != SHORT:
            places = self.slots - (slots_for_short(self.slots) if self.keeps_spare else 0)
            if self._ahead and self._would_wait(name):
                places = min(places, self.slots - self._ahead)
            free = max(1, places - reserved) - long
            if (
                free <= 0
                and length == UNKNOWN
                and not self.handler(name).outstanding
                and self.slots - long > 1
            ):
                free = 1  # it may be short: one task tries a last slot, if another stays free of long tasks
            return min(self._settings.claim_max - total, free)
        if long >= self.slots and not self.keeps_spare:
            return 0
        stats = self.handler(name)
        horizon_ms = self._settings.rerun_horizon_ms if rerun else self._settings.horizon_ms
        target = int(GROWTH * stats.rate(now_ms) * max(horizon_ms, stats.round_trip_ms))
        by_time = target - stats.outstanding
        if by_time < target // 4:
            by_time = 0  # a small claim costs as many disk writes as a large one: wait for more room
        slots = max(1, self.slots - long)
        by_slots = slots + max(1, slots // 4) - math.ceil(short)
        # Other handlers may have claimed so much ahead that no room is left. A handler with no task at the workers
        # may still claim one. That task need not wait behind the others, because the workers take the handlers in
        # turns (node/pools/waiting_work.py).
        at_least = 0 if stats.outstanding else 1
        return min(self._settings.claim_max - total, max(by_time, by_slots, at_least))

    def idle_slots(self, name: str, ready: int, is_claimed_ahead: Callable[[str], bool]) -> int:
        """Returns in how many slots a task of the handler would start at once; 0 or less: in none. ``ready``: the
        slots in processes that have started. ``is_claimed_ahead``: whether a handler's tasks are claimed before a
        slot is idle, which they are with ``on_doubt="rerun"``.

        Short tasks that are claimed ahead do not count as taking a slot. They are so many that no slot would ever
        seem idle. And a new task need not wait for them, because the workers take the handlers in turns.
        """
        long = short = 0
        for other, stats in self._handlers.items():
            if stats.outstanding and self.length(other) != SHORT:
                long += stats.outstanding
            elif stats.outstanding and not is_claimed_ahead(other):
                short += stats.outstanding
        if self.name == IO and long > ready > 0 and self.length(name) == SHORT:
            # The pool has shrunk below the number of long tasks that still run. A worker starts short tasks all the
            # same (worker/threads.py), so one at a time may be claimed.
            return 1 - short
        idle = ready - long - short
        is_its_only_slot = idle == 1 and not self.handler(name).outstanding
        if ready >= SHARED_SLOTS_MIN and not is_its_only_slot and self._starves_another(name):
            # Leave one slot to the handler that has none. Otherwise the handler with the oldest tasks would take
            # each idle slot, until its whole backlog has run.
            return idle - 1
        return idle

    def _starves_another(self, name: str) -> bool:
        """Whether tasks of another handler wait, and that handler has none at the workers."""
        return any(other != name and not self.handler(other).outstanding for other in self.waiting.handlers())

    def _would_wait(self, name: str) -> bool:
        """Whether a task in a slot of ``_ahead`` may wait longer than AHEAD_US, because those before it are slow or
        not measured. Such a wait does harm, because a claimed task counts against a limit of ``concurrency`` while
        it only waits, and may keep another node from starting one."""
        running = (stats for other, stats in self._handlers.items() if stats.outstanding or other == name)
        return any(stats.run_us > AHEAD_US or stats.run_us == RUN_US_UNKNOWN for stats in running)

    def note_stuck(self, handlers: frozenset[str]) -> None:
        for name, stats in self._handlers.items():
            stats.stuck = name in handlers
            stats.length = None

    def look_at_lengths(self) -> None:
        """Forgets the cached lengths of the handlers, because they may have changed."""
        for stats in self._handlers.values():
            stats.length = None

    def chunk(self, name: str, work_ms: int, tasks_max: int, now_ms: int) -> int:
        """Returns how many tasks one Work holds: as many as run for about ``work_ms``, from 1 to ``tasks_max``.

        Tasks that wait for I/O run side by side. So a Work may also hold as many tasks as the pool finishes in this
        time, but no more than an eighth of the slots, so that all workers get some.
        """
        stats = self.handler(name)
        alone = int(work_ms * 1000.0 / stats.run_us)
        if stats.run_us == RUN_US_UNKNOWN and self.length(name) == LONG:
            alone = 1  # declared long, stuck, or measured as long by another node or before a restart
        beside = min(int(work_ms * stats.rate(now_ms)), self.slots // 8)
        return max(1, min(tasks_max, max(alone, beside)))

    def isolated_chunk(self, info: HandlerInfo) -> int:
        """How many isolated tasks one Work holds. A process runs them one after the other, so they must be known to
        be quick. If one is slow after all, the node takes the others back (node/pools/slot.py)."""
        # Each task gets a Work of its own if its handler has a bound of memory (``memory_bytes``), because that is
        # checked for a whole Work. The same holds for a worker in another language, which may report a task only
        # when the later ones have ended. Such a worker is known by an empty ``takes``, the digest of the handler's
        # parameter types.
        if info.memory_bytes or not info.takes or self.length(info.name) != SHORT:
            return 1
        return max(1, min(ISOLATED_TASKS_MAX, int(ISOLATED_WORK_US / self.handler(info.name).run_us)))

    def kept_for_others(self, reserved: Mapping[str, int], queue: str) -> int:
        """How many slots must stay free for queues other than ``queue``. ``reserved``: the slots that each queue
        has reserved."""
        others = (count - self.by_queue[name] for name, count in reserved.items() if name != queue)
        return sum(count for count in others if count > 0)

    def claimed(self, queue: str, handler: str, count: int) -> None:
        """Adds ``count`` tasks to ``outstanding``. ``count`` is negative if they have left the workers, or will not
        reach them, as after a refused claim."""
        stats = self.handler(handler)
        stats.outstanding += count
        for by_queue in (stats.by_queue, self.by_queue):
            by_queue[queue] += count
            if not by_queue[queue]:
                del by_queue[queue]

    def give(self, handler: str, other: Lane) -> None:
        """Moves what is known of a handler, with the counts of its claimed tasks, to another lane."""
        stats = other._handlers[handler] = self.handler(handler)
        del self._handlers[handler]
        self.by_queue -= stats.by_queue
        other.by_queue += stats.by_queue


def slots_for_short(slots: int) -> int:
    """How many slots a pool with ``Lane.keeps_spare`` keeps for short tasks. A pool of one slot has none to
    spare."""
    return max(1, slots // 10) if slots > 1 else 0
