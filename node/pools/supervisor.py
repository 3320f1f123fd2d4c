"""Keeps a worker process in every slot: starts, kills and replaces them. It knows nothing of queues.
node/pools/slot_maker.py makes the slots, and node/pools/watchdog.py finds the processes that must be replaced.

A *slot* is a work journal, with or without a process. Its *kind* is "io" or "cpu"; or, for processes that are
started on demand, ISOLATED (``isolate=True``), COMPUTING (I/O handlers that were found to compute) or APART (tasks
that may have crashed a shared process). A process says *hello* when it has loaded the application. A *retiring*
process finishes its tasks while its successor starts. A *spare* one was told to end, and gets no successor.

When a process has died, its slot's journal says what became of the tasks that it did not report. If a
process cannot start, it is tried again after longer and longer pauses, so that a broken application does
not keep the machine busy.
"""

from __future__ import annotations

import asyncio
import math
import os
import signal
import time
from collections.abc import Callable
from pathlib import Path

import msgspec
from attrs import define, field

from oncekeeper.host.systems import BOOT_CLOCK, rss_bytes
from oncekeeper.node.pools.events import (
    PoolEvent,
    PoolSettings,
    Printed,
    WorkerEnded,
    WorkerFailed,
    WorkerStarted,
    WorkerStartError,
)
from oncekeeper.node.pools.handed import Handed
from oncekeeper.node.pools.kept_doubts import KeptDoubts
from oncekeeper.node.pools.memory_bound import MemoryBound
from oncekeeper.node.pools.process import WorkerProcess, describe_end
from oncekeeper.node.pools.pulled import PULLED
from oncekeeper.node.pools.slot import GRACE_OVER, ISOLATED, Slot
from oncekeeper.node.pools.slot_maker import SlotMaker
from oncekeeper.node.pools.watchdog import WorkerWatchdog
from oncekeeper.worker.frames import Spec, Stop, Told, WorkerHello
from oncekeeper.worker.messages import APART, COMPUTING, Ended, HandlerInfo, Report

EXIT_S = 10.0  # how long a process may take to end after its last task
IDLE_S = 30.0  # how often to end a worker that was started on demand and has nothing to do
WARM = {ISOLATED: 1, COMPUTING: 1, APART: 0}  # how many of those stay


@define(eq=False, slots=False)
class WorkerSupervisor:
    """``on_reports`` gets the reports of live workers. ``on_dead`` gets those that are made from a dead worker's
    journal."""

    _spec: Spec
    """What each new process is told at its start."""
    _settings: PoolSettings
    _work_dir: Path
    _incarnation: int
    _on_hello: Callable[[dict[str, HandlerInfo], bool], None]
    """Gets the handlers of each new process, and whether the application was changed with it."""
    _on_reports: Callable[[Slot, Told], None]
    _on_dead: Callable[[Slot, list[tuple[Handed, Report]]], None]
    _on_event: Callable[[PoolEvent], None]

    slots: dict[str, list[Slot]] = field(init=False)
    """The slots of each kind. A slot is a work journal, with or without a process."""
    restarts = 0
    """How many processes have ended without being told to, or were replaced."""
    processes = 0  # App(processes=...); 0: isolated_workers counts
    doubts: KeptDoubts = field(factory=KeptDoubts, init=False)
    """Copies of the journals' records of tasks in doubt."""
    _is_started = False
    """Whether the journals were made."""
    _stopping = False
    """Whether ``stop`` was called. No further process is started."""
    _hello_came = False
    """Whether any process has ever started. Only then is a failed start tried again."""
    application = ""
    """The application's name, as the workers have last told it."""
    source = ""
    """A digest of its source, as the workers have last told it."""
    _handlers: frozenset[str] = field(default=frozenset(), init=False)
    """The names of the handlers that the first process with the present code has reported."""
    _changing: tuple[Slot, Spec, asyncio.Future[None]] | None = field(default=None, init=False)
    """The first process with changed code, before it has said hello."""
    _first: Slot | None = field(default=None, init=False)
    """The slot whose process does what the application wants once in each node (``CurrentWorker.is_first``)."""
    _shrinking: asyncio.TimerHandle | None = field(default=None, init=False)
    """Fires when it is time to end idle processes that were started on demand."""
    _lease_ns = 0
    """Until when tasks may start (CLOCK_BOOTTIME). Each new process gets it."""
    _warm: dict[str, int] = field(factory=WARM.copy, init=False)
    """For each kind that is started on demand: how many processes stay although they are idle."""
    _awaited: set[WorkerProcess] = field(factory=set, init=False)
    """The processes that must have started before any isolated task may (``ProcessRules.start_together``)."""

    def __attrs_post_init__(self) -> None:
        self.slots = {"io": [], "cpu": [], ISOLATED: [], COMPUTING: [], APART: [], PULLED: []}
        self.watchdog = WorkerWatchdog(
            lambda: self.all, self._settings.memory_bytes_max, self._retire, self._on_dead
        )
        self._maker = SlotMaker(self.slots, self._settings, self._work_dir, self._incarnation)
        self._app_dir = self._spec.app_dir
        self._spec = self._with_code(self._spec.code_dir)
        # How many processes there should be. CPU workers are started only if the application has a CPU handler.
        self._wanted = {"io": self._settings.io_workers, "cpu": 0, ISOLATED: 0, COMPUTING: 0, APART: 0}
        self._on_demand = {  # at most
            ISOLATED: self._settings.isolated_workers,
            COMPUTING: self._settings.cpu_workers,
            APART: self._settings.isolated_workers,
        }

    @property
    def all(self) -> list[Slot]:
        return [slot for slots in self.slots.values() for slot in slots]

    # --- start and stop ----------------------------------------------------------------------------------------

    async def start(self, lease_ns: int) -> None:
        self._loop = asyncio.get_running_loop()
        self._hello: asyncio.Future[None] = self._loop.create_future()
        self.doubts.journal = self._maker.make_all()
        self._is_started = True
        self.set_lease(lease_ns)
        if self._spec.app_ref:
            self._fill("io")
            await self._hello

    async def change(self, code_dir: str) -> None:
        """Lets new processes run the code in this directory, and the others finish their tasks and end.

        Raises WorkerStartError, and changes nothing, if no process can start with this code."""
        assert self._changing is None, "one change at a time"
        if self._stopping:
            raise WorkerStartError("the node stops")
        spec = self._with_code(code_dir)
        if not self._is_started:
            self._spec = spec
            return
        try:
            slot = self._free_slot()
        except OSError as error:
            raise WorkerStartError(f"there is no room for another work journal: {error}") from error
        done = self._loop.create_future()
        self._changing = slot, spec, done
        self._spawn(slot, spec)
        await done

    def _with_code(self, code_dir: str) -> Spec:
        """Follows links in the application's directory now. If a link is moved later, processes that replace others
        still run the same release as the rest."""
        app_dir = self._app_dir and os.path.realpath(self._app_dir)
        return msgspec.structs.replace(self._spec, app_dir=app_dir, code_dir=code_dir)

    def _free_slot(self) -> Slot:
        """Returns an I/O slot without a process. Adds a slot if processes with former code occupy all of them."""
        for slot in self.slots["io"]:
            if slot.process is None and slot.timer is None:
                return slot
        return self._maker.add_io()

    def _end_former(self, first: Slot) -> None:
        """Lets all processes but the first one with changed code finish their tasks and end."""
        for slot in self.all:
            if slot.process is None or slot is first:
                continue
            if slot.greeted:
                self._dismiss(slot, slot.process)
            else:
                slot.is_spare = True
                slot.process.kill("the application was changed while it started")
        # The changed application may have other kinds of handlers. Processes for them are started as at the start.
        self._wanted |= {"cpu": 0, ISOLATED: 0, COMPUTING: 0, APART: 0}
        self._fill("io")

    async def stop(self, grace_s: float) -> None:
        """Lets workers finish their tasks, and kills them after ``grace_s``.
        Returns when all processes have ended."""
        if not self._is_started:
            return
        self._stopping = True
        for slot in self.all:
            if slot.timer is not None:
                slot.timer.cancel()
            if slot.process is not None and slot.greeted:
                slot.process.send(Stop())
            elif slot.process is not None:
                slot.process.kill(self._settings.why_stopped)
        deadline = self._loop.time() + grace_s
        busy_at = dict.fromkeys(self.all, self._loop.time())
        while alive := [(slot, slot.process) for slot in self.all if slot.process is not None]:
            now = self._loop.time()
            for slot, process in alive:
                if slot.handed and not slot.is_unresponsive:
                    busy_at[slot] = now
                # ``grace_s`` is meant for running tasks. A process that hangs without one gets only EXIT_S.
                if now >= min(deadline, busy_at[slot] + EXIT_S):
                    process.kill(self._settings.why_stopped)
            await asyncio.sleep(0.01)
        self.watchdog.stop()
        if self._shrinking is not None:
            self._shrinking.cancel()

    def kill(self, why: str, killed_for: str, spares_ended: bool) -> None:
        """Sends SIGKILL to all workers that have tasks. These are reported later, when the loop learns of the ends.

        The other workers stay, because a start takes much processor time, which can cost a busy node its lease."""
        for slot in self.all:
            if slot.process is None or not slot.handed or (spares_ended and not slot.may_take_effect):
                continue
            slot.process.kill(why, killed_for)
            for handed in () if spares_ended else slot.handed.values():
                handed.storing.clear()

    def set_lease(self, until_ns: int) -> None:
        now_ns = time.clock_gettime_ns(BOOT_CLOCK)
        for slot in self.all:
            # A task that has passed its deadline may be in doubt by now, so a new lease must not save it.
            if slot.kill_at_deadline(now_ns):
                slot.journal.set_lease(until_ns, may_start=not (slot.retiring or slot.is_recalling))
        self._lease_ns = until_ns

    def end_recall(self, slot: Slot) -> None:
        """Lets tasks start again in a process that had to give back those which waited in it."""
        slot.is_recalling = False
        slot.journal.set_lease(self._lease_ns, may_start=not slot.retiring)

    # --- processes ---------------------------------------------------------------------------------------------

    def add(self, kind: str) -> None:
        """Starts one more process, if processes of this kind are started on demand, none is starting or waits
        for its next try, and there are not enough already."""
        is_starting = any(slot.timer is not None for slot in self.slots[kind])
        if self._stopping or is_starting or self._wanted[kind] >= self._on_demand.get(kind, 0):
            return
        self._wanted[kind] += 1
        self._fill(kind)
        if self._shrinking is None:
            self._shrinking = self._loop.call_later(IDLE_S, self._shrink)

    def _shrink(self) -> None:
        """Ends one process of each kind that has nothing to do."""
        self._shrinking = None
        if self._stopping or all(self._wanted[kind] <= count for kind, count in self._warm.items()):
            return
        for kind, count in self._warm.items():
            idle = [slot for slot in self.slots[kind] if slot.ready and not slot.handed]
            if len(idle) > count and idle[0].process is not None:
                self._wanted[kind] -= 1
                self._dismiss(idle[0], idle[0].process)
        self._shrinking = self._loop.call_later(IDLE_S, self._shrink)

    def _dismiss(self, slot: Slot, process: WorkerProcess) -> None:
        """Lets a process finish its tasks and end."""
        slot.ready = False
        slot.is_spare = True
        process.send(Stop())
        self._loop.call_later(EXIT_S, self._end_idle, slot, process)

    def _end_idle(self, slot: Slot, process: WorkerProcess, was_idle: bool = False) -> None:
        """Kills a process that does not end although it has nothing to do."""
        if was_idle:
            process.kill("it did not exit when it was told to stop")
        elif slot.process is process:
            self._loop.call_later(EXIT_S, self._end_idle, slot, process, not slot.handed)

    def _fill(self, kind: str) -> None:
        """Starts processes until there are as many as wanted, without those that are retiring."""
        slots = self.slots[kind]
        missing = self._wanted[kind] - sum(
            slot.timer is not None or (slot.process is not None and not slot.retiring and not slot.is_spare)
            for slot in slots
        )
        free = [slot for slot in slots if slot.process is None and slot.timer is None]
        for slot in free[: max(0, missing)]:
            self._spawn(slot)

    def _spawn(self, slot: Slot, changed: Spec | None = None) -> None:
        slot.timer = None
        slot.ailing = ""
        slot.is_spare = False
        slot.retiring = False
        slot.is_recalling = False
        slot.recalled = 0
        slot.quiet_scans = 0
        slot.was_held_up = False
        slot.held_up_by = ""
        slot.end_idleness()
        slot.room = min(slot.room_min, self._settings.io_threads)
        slot.greeted = False
        slot.memory = None
        slot.has_run = False
        slot.refused = 0
        slot.journal.reset()
        slot.journal.set_lease(self._lease_ns)
        process = WorkerProcess(
            lambda hello: self._take_hello(slot, process, hello),
            lambda message: self._on_reports(slot, message),
            lambda line: self._on_event(Printed(process.pid, slot.kind, line)),
            lambda status: self._take_end(slot, process, status),
        )
        kind = slot.kind if slot.is_single else "io"
        first = self._first
        has_first = first is not None and first.process is not None and not (first.retiring or first.is_spare)
        if slot.kind == "io" and (changed is not None or not has_first):
            self._first = slot
        spec = msgspec.structs.replace(
            changed or self._spec,
            kind=kind,
            is_first=self._first is slot,
            journal=str(slot.journal.path),
            room=slot.room_min,
            has_cpu_workers=self._settings.cpu_workers > 0,
            has_outbox=slot.kind not in (COMPUTING, APART),
        )
        try:
            process.spawn(spec)
        except OSError as error:
            # The machine lacks processes, descriptors or memory. Try again later,
            # as after a process that died at its start.
            self._take_failure(slot, f"the process cannot be started: {error}")
            return
        slot.process = process
        limit_ms = self._settings.worker_start_ms_max
        why = f"importing the application and worker_start took more than worker_start_ms_max={limit_ms}"
        slot.timer = self._loop.call_later(limit_ms / 1000, process.kill, why)

    def _take_hello(self, slot: Slot, process: WorkerProcess, hello: WorkerHello) -> None:
        if hello.error:
            process.killed_why = hello.error
            return  # the process ends by itself, and _take_end() handles that as a failed start
        if slot.greeted:
            process.kill("it said hello twice")
            return
        names = frozenset(info.name for info in hello.handlers)
        is_changed = self._changing is not None and slot is self._changing[0]
        if self._changing is not None and is_changed:
            _, self._spec, done = self._changing
            self._changing = None
            self._handlers = names
            self._end_former(slot)
            if not done.done():  # the node may have given up waiting
                done.set_result(None)
        if is_changed or not self._handlers:
            self._allow_isolated(hello.processes)
        self._handlers = self._handlers or names
        if slot.kind == COMPUTING and (lacks := self._handlers - names):
            # Its tasks would become dead letters. The I/O processes can run them.
            process.kill(f"the application's files have changed, and lack {min(lacks)}: restart the node")
            return
        if slot.timer is not None:
            slot.timer.cancel()
            slot.timer = None
        slot.ready = not self._stopping
        slot.greeted = True
        self._awaited.discard(process)  # ``_take_end`` does this for one that fails, and wakes the dispatch
        # Equal parts, because idle threads keep their connections for a while.
        part = math.ceil(hello.threads / self._settings.io_workers) or self._settings.io_threads
        slot.threads = hello.threads
        slot.threads_most = min(part, self._settings.io_threads)
        slot.share = 0
        slot.room = min(slot.room, slot.threads_most)
        if self._settings.memory_bytes_max:
            bound = self._settings.memory_bytes_max
            kills = not hello.rules.may_grow or bound != PoolSettings().memory_bytes_max
            slot.memory = MemoryBound(bound, rss_bytes(process.pid), kills)
        slot.rules = hello.rules
        self._on_event(WorkerStarted(process.pid, slot.kind))
        if any(info.kind == "cpu" for info in hello.handlers) and not self._stopping:
            self._wanted["cpu"] = self._settings.cpu_workers
            self._fill("cpu")
        if any(info.kind == ISOLATED for info in hello.handlers) and not self._wanted[ISOLATED]:
            self._start_isolated(hello.rules.start_together)
        self.source = hello.source or self.source
        self.application = hello.application or self.application
        self._on_hello({info.name: info for info in hello.handlers}, is_changed)
        if not self._hello.done():
            self._hello.set_result(None)
            self._hello_came = True

    def _start_isolated(self, together: bool) -> None:
        self._warm = WARM | ({ISOLATED: self._on_demand[ISOLATED]} if together else {})
        if together and not self._stopping:
            self._wanted[ISOLATED] = self._warm[ISOLATED]
            self._fill(ISOLATED)
            self._awaited = {slot.process for slot in self.all if slot.process and not slot.greeted}
        else:
            self.add(ISOLATED)

    @property
    def is_starting_together(self) -> bool:
        """Whether no task may start yet (``ProcessRules.start_together``)."""
        return bool(self._awaited)

    def _allow_isolated(self, processes: int) -> None:
        """Follows ``App(processes=...)``, and adds slots for it."""
        self._maker.add_isolated(processes)
        self.processes = min(processes, len(self.slots[ISOLATED]))
        self._on_demand[ISOLATED] = self.processes or self._settings.isolated_workers

    def _take_end(self, slot: Slot, process: WorkerProcess, status: int) -> None:
        if process in self._awaited:
            self._awaited.remove(process)
            self._on_dead(slot, [])  # so that the others get their tasks
        slot.process = None
        slot.ready = False
        if slot.timer is not None:
            slot.timer.cancel()
            slot.timer = None
        if slot.journal.was_reaped and status == -signal.SIGKILL and not process.killed_why:
            process.killed_why = GRACE_OVER
            process.killed_for = "fenced"
        why = describe_end(status, process.killed_why)
        if not slot.greeted and not slot.is_spare:
            self._take_failure(slot, process.killed_why or why)
            return
        is_by_node = self._is_by_node(process, status)
        reports = list(slot.last_words(process.pid, why, is_by_node))
        in_doubt = sum(
            part.count
            for _, report in reports
            for part in report.parts
            if part.ended in (Ended.CRASHED, Ended.TIMED_OUT)
        )
        if not slot.is_spare or in_doubt:
            killed_for = process.killed_for or ("crashed" if status and not process.killed_why else "")
            self._on_event(WorkerEnded(process.pid, slot.kind, why, in_doubt, killed_for))
        self._on_dead(slot, reports)
        if self._stopping:
            return
        self.restarts += not slot.is_spare
        is_needed = not (slot.is_spare or slot.retiring)
        if (reports or slot.refused) and not slot.has_run and is_needed and not is_by_node:
            # The next process gets the same tasks, and may end like this one.
            self._try_again(slot, f"no task could start in it: {why}")
        if is_by_node:
            self._do_without(slot)
        self._fill(slot.kind)

    def _do_without(self, slot: Slot) -> None:
        """Wants no successor for a process that was started on demand, and killed for the lease. Many are killed
        together, and ``add`` starts one at a time."""
        if not (slot.is_spare or slot.retiring) and self._wanted[slot.kind] > self._warm.get(
            slot.kind, math.inf
        ):
            self._wanted[slot.kind] -= 1

    def _is_by_node(self, process: WorkerProcess, status: int) -> bool:
        """Whether the process has ended because the node stops, or has lost its lease."""
        if status != -signal.SIGKILL:
            return False  # it may have crashed just before the node wanted to kill it
        return process.killed_for == "fenced" or (self._stopping and bool(process.killed_why))

    def _take_failure(self, slot: Slot, error: str) -> None:
        if self._changing is not None and slot is self._changing[0]:
            _, _, done = self._changing
            self._changing = None
            if not done.done():
                done.set_exception(WorkerStartError(error))
            self._fill(slot.kind)  # a process of the former code may have ended meanwhile
            return
        if not self._hello.done():
            self._hello.set_exception(WorkerStartError(error))
        if not self._stopping and self._hello_came:
            self._try_again(slot, error)

    def _try_again(self, slot: Slot, error: str) -> None:
        """Starts a process after a pause, which is longer after each failure."""
        settings = self._settings
        delay_s = min(settings.restart_delay_s_max, settings.restart_delay_s * 2**slot.failures)
        slot.failures = min(slot.failures + 1, 30)
        slot.timer = self._loop.call_later(delay_s, self._spawn, slot)
        self._on_event(WorkerFailed(slot.kind, error, delay_s))

    def _retire(self, slot: Slot, may_wait: bool) -> None:
        """Lets no more tasks start in a process, and starts another one in its place."""
        has_room = slot.is_single or any(other.process is None for other in self.slots[slot.kind])
        if may_wait and not has_room and not slot.is_spare:
            return  # all spare slots have retiring processes, so this one keeps working until one of them has ended
        if slot.process is not None and slot.process.killed_for == "fenced":
            self._do_without(slot)
        slot.retiring = True
        slot.ready = False
        # The worker returns the tasks that wait there as not started.
        slot.journal.set_lease(self._lease_ns, may_start=False)
        if not self._stopping:
            self._fill(slot.kind)
