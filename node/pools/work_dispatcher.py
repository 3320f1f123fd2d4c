"""Queues the work of the pools, and hands it to workers.

Work waits here, in one queue for each lane. It is written to a worker's journal and pipe only when that worker
can start it soon. In a pipe it could wait behind a slow task while another worker is free. And work that waits
here has surely never started. If all workers are in slow tasks, it is given back, so that another node can run it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from oncekeeper.host.systems import BOOT_CLOCK
from oncekeeper.node.pools.events import (
    HandlerMoved,
    HandlerStats,
    PoolEvent,
    PoolSettings,
    RoomChanged,
)
from oncekeeper.node.pools.handed import Handed
from oncekeeper.node.pools.pulled import PULLED
from oncekeeper.node.pools.slot import ISOLATED, Slot
from oncekeeper.node.pools.supervisor import WorkerSupervisor
from oncekeeper.node.pools.thread_shares import share_of, used
from oncekeeper.node.pools.waiting_work import WaitingWork
from oncekeeper.worker.frames import (
    Job,
    UseThreads,
)
from oncekeeper.worker.held_up import BEHIND_SLOW_MS
from oncekeeper.worker.messages import (
    APART,
    COMPUTING,
    COMPUTING_AHEAD,
    HandlerInfo,
    Mode,
    Work,
)
from oncekeeper.worker.room import ROOM_MIN

PREFETCH_US = 20_000  # how much work may wait in a CPU worker's pipe
PREFETCH_WORKS = 16
GUESS_US = 1_000  # assumed run time of a task whose handler has not run here yet


class WorkDispatcher:
    def __init__(
        self,
        supervisor: WorkerSupervisor,
        settings: PoolSettings,
        on_event: Callable[[PoolEvent], None],
        on_held_up: Callable[[Work], None],
    ) -> None:
        """``on_held_up`` gets work that has waited behind slow tasks, and that no worker will get."""
        self._on_held_up = on_held_up
        self._is_watching = False  # whether ``_look_at_waiting`` will be called
        self._supervisor = supervisor
        self._settings = settings
        self._on_event = on_event
        # Validation has no effect, so a node without a lease may do it.
        self.lanes = {
            COMPUTING: WaitingWork(COMPUTING, True),  # before "io", because its work may move there
            "cpu": WaitingWork("cpu", True),
            "io": WaitingWork("io", True),
            "async": WaitingWork("io", True),
            ISOLATED: WaitingWork(ISOLATED, True),
            APART: WaitingWork(APART, True),
            "validate": WaitingWork("io", False),
        }
        self._handed: dict[int, Handed] = {}  # by Work number, until released
        self.handler_stats: dict[str, HandlerStats] = {}
        """How many tasks of each handler have run here, and for how long."""
        self._moved: set[str] = set()  # handlers whose last tasks were sent to the lane COMPUTING
        self._starved: WaitingWork | None = None  # gets the next free thread of App(threads=...)
        self._is_limited = False  # whether a process has ever told of such a limit
        self.lease_ns = 0
        """Until when tasks may start (CLOCK_BOOTTIME)."""
        self._dispatching = False
        """Whether a call of ``_dispatch`` is already scheduled on the loop."""

    def put(self, work: Work, info: HandlerInfo) -> None:
        self._lane(work, info).put(work, info)
        if work.mode is Mode.RUN and work.computes != (work.handler in self._moved):
            self._moved ^= {work.handler}
            self._on_event(HandlerMoved(work.handler, work.computes))
        self.wake()

    def release(self, number: int, at: int, count: int) -> None:
        handed = self._handed.get(number)
        if handed is not None and handed.release(at, count):
            handed.journal.free(handed.record)
            del self._handed[number]
            self.wake()  # work may have waited for room in the journal

    def worker_is_ready(self, is_changed: bool) -> None:
        """``is_changed``: it is the first one with another application."""
        if self._supervisor.processes or is_changed:
            processes = self._supervisor.processes
            self._on_event(RoomChanged(processes or self._settings.isolated_workers, ISOLATED, not processes))
        self._is_limited |= any(slot.threads for slot in self._supervisor.all)
        if self._is_limited and self.room("io"):
            self.tell_room("io")
        self.wake()

    def tell_room(self, kind: str) -> None:
        room = self.room(kind)
        limits = {slot.threads for slot in self._supervisor.slots[kind]} | {self._settings.threads}
        is_chosen = kind == "io" and room < ROOM_MIN and room in limits
        self._on_event(RoomChanged(room, kind, keeps_spare=not is_chosen))

    def _lane(self, work: Work, info: HandlerInfo) -> WaitingWork:
        if work.mode is Mode.VALIDATE:
            return self.lanes["validate"]
        if work.runs_apart and not (work.mode is Mode.RUN and (info.memory_bytes or info.kind == ISOLATED)):
            return self.lanes[APART]
        if work.computes:
            if self._has_computing():
                return self.lanes[COMPUTING]
            self._supervisor.add(COMPUTING)  # until it is ready, the I/O workers run such tasks
        # Checks run on threads, because they mostly wait for databases.
        # CPU handlers do so if there are no CPU workers.
        is_on_threads = work.mode is not Mode.RUN or (info.kind == "cpu" and self._settings.cpu_workers == 0)
        if is_on_threads and work.mode is Mode.RUN and info.memory_bytes:
            return self.lanes[ISOLATED]  # on threads its bound of memory could not hold
        return self.lanes["io" if is_on_threads else info.lane]

    def _has_computing(self) -> bool:
        """Whether a process for handlers that compute is ready."""
        return any(slot.ready for slot in self._supervisor.slots[COMPUTING])

    def wake(self) -> None:
        if not self._dispatching and (self._is_limited or any(self.lanes.values())):
            self._dispatching = True
            asyncio.get_running_loop().call_soon(self._dispatch)

    def has_lease(self) -> bool:
        return time.clock_gettime_ns(BOOT_CLOCK) < self.lease_ns

    def _dispatch(self) -> None:
        self._dispatching = False
        has_lease = self.has_lease()
        lanes = self.lanes.values()
        for lane in (self._starved, *lanes) if self._starved else lanes:
            if lane.needs_lease and not has_lease:
                continue  # set_lease() wakes the dispatch again, or the node takes the work back
            if lane.kind == COMPUTING and not self._has_computing():
                # Its processes have ended, and perhaps no new one can start. The I/O processes can run such work.
                while lane:
                    work, info = lane.first()
                    self.lanes["io"].put(work, info)
                    lane.pop()
            while lane:
                work, info = lane.first()
                slot = self._choose(lane, work, info)
                if slot is None:
                    self._supervisor.add(lane.kind)
                if (
                    slot is None
                    or not self._share_threads(lane, slot)
                    or not self._hand_over(slot, work, info)
                ):
                    break  # the next report, hello or release wakes the dispatch again
                lane.pop(self.run_us(work.handler))
                self._supervisor.watchdog.watch(slot)
        if self._is_limited:
            self._raise_shares()
        if not self._is_watching:
            self._watch_waiting()

    def _watch_waiting(self) -> None:
        # The lane COMPUTING claims ahead on purpose, and only while its tasks are not slow.
        popped = {lane: lane.popped for lane in self.lanes.values() if lane and lane.kind != COMPUTING}
        self._is_watching = bool(popped)
        if popped:
            asyncio.get_running_loop().call_later(BEHIND_SLOW_MS / 1000, self._look_at_waiting, popped)

    def _look_at_waiting(self, popped: dict[WaitingWork, int]) -> None:
        for lane, before in popped.items():
            started = [slot for slot in self._supervisor.slots[lane.kind] if slot.process is not None]
            if lane.popped == before and started and all(map(_is_full, started)):
                for work in lane.take_runs():
                    self._on_held_up(work)
        self._watch_waiting()

    def _share_threads(self, lane: WaitingWork, slot: Slot) -> bool:
        """Tells the slot's process its share of ``App(threads=...)``. Returns False if the work must wait."""
        if not slot.threads or not lane.needs_lease or lane is self.lanes["async"]:
            return True
        share = share_of(slot, self._supervisor.all)
        if not share:
            self._starved = self._starved or lane
            return False
        # A busy process never runs out of tasks by itself, so it gets none while another lane waits for a thread.
        if self._starved and self._starved is not lane and self._are_threads_used(slot.threads):
            return False
        if self._starved is lane:
            self._starved = None
        self._tell_share(slot, share)
        return True

    def _are_threads_used(self, threads: int) -> bool:
        return sum(map(used, self._supervisor.all)) >= threads

    def _raise_shares(self) -> None:
        """Gives free threads to processes whose tasks wait for one."""
        for slot in self._supervisor.all:
            if slot.threads and 0 < slot.share < slot.tasks - slot.coroutines:
                self._tell_share(slot, max(slot.share, share_of(slot, self._supervisor.all)))

    def _tell_share(self, slot: Slot, share: int) -> None:
        if share != slot.share and slot.process is not None:
            slot.share = share
            slot.process.send(UseThreads(share))

    def _choose(self, lane: WaitingWork, work: Work, info: HandlerInfo) -> Slot | None:
        """Returns the least busy worker, of those with room if any has; None if none would start this work soon."""
        ready = [slot for slot in self._supervisor.slots[lane.kind] if slot.ready and not slot.is_recalling]
        if not ready or (lane.kind == ISOLATED and self._supervisor.is_starting_together):
            return None
        is_async = lane is self.lanes["async"]

        def load(slot: Slot) -> int:
            return slot.coroutines if is_async else slot.tasks - slot.coroutines

        # The rooms of processes may differ, so the one with the least load may be the only one that is full.
        slot = min(ready, key=lambda each: (load(each) >= self._capacity(each, is_async), load(each)))
        if lane.kind == APART:
            return next((each for each in ready if not each.tasks), None)
        if load(slot) == 0 or not lane.needs_lease:
            return slot
        if not slot.is_single and load(slot) < self._capacity(slot, is_async):
            return slot
        if lane.kind == ISOLATED or work.is_long or info.length == "long":
            return None
        if not slot.is_single:
            # The room may have become smaller than the number of long tasks that run. Short ones do not wait for
            # them.
            long = sum(handed.untold for handed in slot.handed.values() if handed.work.is_long)
            room = self._capacity(slot, is_async)
            if load(slot) - long < room and load(slot) < max(room, self._settings.io_threads):
                return slot
        if len(slot.handed) >= PREFETCH_WORKS:
            return None
        waiting_us = 0.0
        for handed in slot.handed.values():
            if handed.work.is_long or handed.info.length == "long":
                return None
            waiting_us += handed.untold * self.run_us(handed.work.handler)
        return slot if waiting_us < PREFETCH_US else None

    def _hand_over(self, slot: Slot, work: Work, info: HandlerInfo) -> bool:
        if slot.process is None or (handed := self._note(slot, work, info)) is None:
            return False
        slot.coroutines += len(work.bodies) if handed.is_on_loop else 0
        slot.process.send(Job(handed.record.entry, handed.record.states_at, work))
        return True

    def hand_to_programs(self, work: Work, info: HandlerInfo) -> Handed | None:
        return self._note(self._supervisor.slots[PULLED][0], work, info)

    def _note(self, slot: Slot, work: Work, info: HandlerInfo) -> Handed | None:
        """Writes a Work to the slot's journal. Returns None if there is no room."""
        record = slot.journal.put(work.mode, work.fence, work.ids, len(work.bodies), grace_ms=work.grace_ms)
        if record is None:
            return None
        handed = Handed(work, info, record, slot.journal)
        self._handed[work.number] = slot.handed[work.number] = handed
        slot.tasks += len(work.bodies)
        return handed

    def run_us(self, handler: str) -> float:
        stats = self.handler_stats.get(handler)
        return stats.run_us if stats is not None and stats.tasks else GUESS_US

    # --- how many tasks can run at once ---------------------------------------------------------------------

    def rooms(self) -> dict[str, int]:
        settings = self._settings
        threads = self.room("io")
        return {
            "io": threads,
            "async": self.slots("io", is_async=True),
            "cpu": settings.cpu_workers or threads,
            COMPUTING: self.room(COMPUTING) - COMPUTING_AHEAD if settings.cpu_workers else threads,
            ISOLATED: self._supervisor.processes or settings.isolated_workers,
            APART: settings.isolated_workers,
        }

    def ready_rooms(self) -> dict[str, int]:
        rooms = self.rooms()
        if self._settings.cpu_workers:  # without a process that computes, a thread of the others steps in
            rooms |= {"cpu": self.slots("cpu"), COMPUTING: self.slots(COMPUTING) or min(1, rooms["io"])}
        return rooms | {
            ISOLATED: 0 if self._supervisor.is_starting_together else self.slots(ISOLATED),
            APART: sum(slot.ready for slot in self._supervisor.slots[APART]),
        }

    def slots(self, kind: str, is_async: bool = False) -> int:
        """Returns how many tasks can run at once."""
        return sum(self._capacity(slot, is_async) for slot in self._supervisor.slots[kind] if slot.ready)

    def _capacity(self, slot: Slot, is_async: bool) -> int:
        if slot.is_single:
            return 1
        return self._settings.async_tasks_max if is_async else slot.room

    def room(self, kind: str) -> int:
        """Returns how many tasks may be claimed for threads of this kind of process."""
        if kind != COMPUTING:
            limits = (slot.threads for slot in self._supervisor.slots[kind] if slot.ready and slot.threads)
            return min([self.slots(kind), *limits])
        # Also for processes that are started on demand.
        started = sum(slot.ready for slot in self._supervisor.slots[kind])
        return self.slots(kind) + max(0, self._settings.cpu_workers - started) + COMPUTING_AHEAD


def _is_full(slot: Slot) -> bool:
    """Whether the process has tasks, and will get no further threads."""
    return slot.ready and slot.tasks > 0 and (slot.is_single or slot.room >= slot.threads_most)
