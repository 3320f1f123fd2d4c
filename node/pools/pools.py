"""The worker pools of a node, on its event loop. They queue work and hand it to workers.

Work waits here, in one queue for each lane. It is written to a worker's journal and pipe only when that worker
can start it soon. In a pipe it could wait behind a slow task while another worker is free. And work that waits
here has surely never started.

Workers are not trusted, because they run the user's code: their reports are checked. When a worker dies, its
marks in the journal say what became of its tasks.

A record in the journal is freed only by ``release``, after the ledger has confirmed the settlement. If the
settlement says "in doubt", the record is first copied to the journal of doubts (node/pools/kept_doubts.py).
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from pathlib import Path

import msgspec

from oncekeeper.context import TaskProgress
from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.host.systems import BOOT_CLOCK, rss_bytes
from oncekeeper.node.pools.events import (
    FAULTS,
    AtWork,
    HandlerMoved,
    HandlersChanged,
    HandlerStats,
    PoolEvent,
    PoolSettings,
    PoolStats,
    RoomChanged,
    WorkerStartError,
    WorkerStats,
)
from oncekeeper.node.pools.joined_reports import joined
from oncekeeper.node.pools.outbox_questions import OutboxQuestions
from oncekeeper.node.pools.process import WorkerProcess
from oncekeeper.node.pools.pulled import PULLED, PulledTasks
from oncekeeper.node.pools.questions import Questions
from oncekeeper.node.pools.run_times import RunTimes
from oncekeeper.node.pools.slot import ISOLATED, UNTOLD, Handed, Slot
from oncekeeper.node.pools.supervisor import WorkerSupervisor
from oncekeeper.node.pools.thread_shares import share_of, used
from oncekeeper.node.pools.waiting_work import WaitingWork
from oncekeeper.worker.frames import (
    WORK_BYTES_MAX,
    WORK_COUNT_MAX,
    Job,
    LookAtOutbox,
    OutboxSeen,
    Progressed,
    Spec,
    Told,
    UseThreads,
)
from oncekeeper.worker.messages import (
    APART,
    COMPUTING,
    COMPUTING_AHEAD,
    Ended,
    HandlerInfo,
    Mode,
    Part,
    Report,
    Work,
    readable,
)

PREFETCH_US = 20_000  # how much work may wait in a CPU worker's pipe
PREFETCH_WORKS = 16
GUESS_US = 1_000  # assumed run time of a task whose handler has not run here yet
GATHER_US_MAX = 10_000  # how long the reports of isolated tasks may wait for more
REFUSED_MAX = 100
CHECK_MS = 300_000  # the time to run of a check whose handler has no limit
LEASE_OVER = "the node's lease ran out"
NODE_FAILED = "the node has failed"
CHANGED = "the application was changed"


class WorkerPools:
    """``on_reports`` gets every position of every submitted Work exactly once, never from within ``submit``."""

    def __init__(
        self,
        app_ref: str,
        app_dir: str,
        settings: PoolSettings,
        work_dir: Path,
        incarnation: int,
        on_reports: Callable[[list[Report]], None],
        on_event: Callable[[PoolEvent], None],
    ) -> None:
        self.handlers: dict[str, HandlerInfo] = {}
        self._app_ref = app_ref
        self._settings = settings
        self._on_reports = on_reports
        self._on_event = on_event
        spec = Spec(
            app_ref=app_ref,
            app_dir=app_dir,
            threads=settings.io_threads,
            async_tasks_max=settings.async_tasks_max,
            memory_bytes_max=settings.memory_bytes_max,
            umask=settings.umask,
            program=settings.program,
            node=settings.node,
            is_remote=settings.is_remote,
        )
        self._supervisor = WorkerSupervisor(
            spec, settings, work_dir, incarnation, self._take_hello, self._take_reports, self._take_dead, on_event
        )  # fmt: skip
        # Validation has no effect, so a node without a lease may do it.
        self._lanes = {
            COMPUTING: WaitingWork(COMPUTING, True),  # before "io", because its work may move there
            "cpu": WaitingWork("cpu", True),
            "io": WaitingWork("io", True),
            "async": WaitingWork("io", True),
            ISOLATED: WaitingWork(ISOLATED, True),
            APART: WaitingWork(APART, True),
            "validate": WaitingWork("io", False),
        }
        self.pulled = PulledTasks(self._hand_to_programs, self._take_pulled, self._has_lease, on_event)
        self._of_programs: list[Report] = []  # not told yet
        self._handed: dict[int, Handed] = {}  # by Work number, until released
        self.handler_stats: dict[str, HandlerStats] = {}
        self._run_times = RunTimes()
        self._moved: set[str] = set()  # handlers whose last tasks were sent to the lane COMPUTING
        self._starved: WaitingWork | None = (
            None  # the lane that gets the next free thread of App(threads=...)
        )
        self._is_limited = False  # whether a process has ever told of such a limit
        self._lease_ns = 0
        self._dispatching = False
        self._stopping = False
        self.questions = Questions(self.submit)
        self.outbox = OutboxQuestions(self._outbox_process, lambda process: process.send(LookAtOutbox()))

    # --- start and stop ----------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Makes the journals and starts the workers. Returns when the handlers are known. Raises WorkerStartError.

        Without an application it starts no worker, and can only give tasks to programs that pull them.

        Call it on the main thread, because workers die with the thread that has started them.
        """
        try:
            await self._supervisor.start(self._lease_ns)
        except WorkerStartError:
            await self.stop()
            raise

    async def change(self, code_dir: str) -> None:
        """Lets new workers run the code in this directory. The old ones finish the tasks that they have.

        Raises WorkerStartError, and changes nothing, if no worker can start with this code. Before ``start``, it
        only says which code to start with."""
        await self._supervisor.change(code_dir)

    async def stop(self, grace_s: float = 5.0) -> None:
        """Lets workers finish their tasks, and kills them after ``grace_s``.
        When it returns, all work is reported."""
        self._stopping = True
        self.return_waiting(self._settings.why_stopped)
        await asyncio.gather(
            self._supervisor.stop(grace_s), self.pulled.stop(grace_s, self._settings.why_stopped)
        )
        await asyncio.sleep(0)  # so that the reports of ``return_waiting`` are delivered

    def kill_all(self, why: str = LEASE_OVER) -> None:
        """Kills all running tasks at once, usually because the ledger has closed their claims.
        They are reported when the processes are gone."""
        # Kill first, and then clear the lease. With a cleared lease the reapers do not kill, so the workers would
        # run on if this process were paused between the two steps.
        self._supervisor.kill(why, "fenced")
        self.set_lease(0)
        self.return_waiting(why)
        self.pulled.lose_all(why)

    def set_lease(self, until_ns: int) -> None:
        """Lets tasks start until ``until_ns`` (CLOCK_BOOTTIME), and run for their grace after that. With 0, no task
        may start, but the reapers kill no worker."""
        self._lease_ns = until_ns
        self._supervisor.set_lease(until_ns)
        self._wake()

    # --- work --------------------------------------------------------------------------------------------------

    def submit(self, work: Work) -> None:
        """Queues a Work. Raises ValueError if it does not fit a frame or the journal."""
        count = len(work.bodies)
        size = sum(map(len, work.bodies))
        if count != len(work.ids) or not 1 <= count <= WORK_COUNT_MAX:
            raise ValueError(
                f"{count} bodies for {len(work.ids)} ids: 1 to {WORK_COUNT_MAX} of both must match"
            )
        if size > WORK_BYTES_MAX:
            raise ValueError(f"bodies of {size} bytes exceed work_bytes_max={WORK_BYTES_MAX}: split the work")
        doubts = self._supervisor.doubts.journal
        if doubts.needs(work.ids, count) > doubts.data_bytes_max:
            raise ValueError("the work does not fit the journal: split it")
        info = self.handlers.get(work.handler)
        if info is None:
            self._return(work, Ended.INVALID, f"handler={work.handler!r} is unknown to {self._app_ref}")
        elif self._stopping:
            self._return(work, Ended.NOT_STARTED, self._settings.why_stopped)
        else:
            # Nobody can cancel a check, so one that hangs would keep its task in doubt for ever.
            if not work.ttr_ms and (ttr_ms := info.ttr_ms or (CHECK_MS if work.mode is Mode.CHECK else 0)):
                work = msgspec.structs.replace(work, ttr_ms=ttr_ms)
            if info.kind == PULLED and work.mode is not Mode.VALIDATE:
                self.pulled.put(work, info)
            else:
                self._lane(work, info).put(work, info)
                if work.mode is Mode.RUN and work.computes != (work.handler in self._moved):
                    self._moved ^= {work.handler}
                    self._on_event(HandlerMoved(work.handler, work.computes))
                self._wake()

    def release(self, number: int, at: int, count: int) -> None:
        """Frees the marks of these positions, because the ledger has confirmed their settlement.

        Positions that ended NOT_STARTED, and checks, are released without this call. A second release does no harm.
        """
        handed = self._handed.get(number)
        if handed is not None and handed.release(at, count):
            handed.journal.free(handed.record)
            del self._handed[number]
            self._wake()  # work may have waited for room in the journal

    def forget_doubts(self, open_fences: Callable[[], set[int]]) -> None:
        """Deletes evidence that is not needed any more. Call it at intervals."""
        self._supervisor.doubts.forget(open_fences)

    def slots(self, kind: str, is_async: bool = False) -> int:
        """Returns how many tasks can run at once."""
        return sum(self._capacity(slot, is_async) for slot in self._supervisor.slots[kind] if slot.ready)

    @property
    def source(self) -> str:
        """In a remote worker: a digest of the application's source."""
        return self._supervisor.source

    def rooms(self) -> dict[str, int]:
        """Returns how many tasks of each lane can run at once, also in processes that are started on demand."""
        settings, threads = self._settings, self._room("io")
        return {
            "io": threads,
            "async": self.slots("io", is_async=True),
            "cpu": settings.cpu_workers or threads,
            COMPUTING: self._room(COMPUTING) - COMPUTING_AHEAD if settings.cpu_workers else threads,
            ISOLATED: self._supervisor.processes or settings.isolated_workers,
            APART: settings.isolated_workers,
        }

    def stats(self) -> PoolStats:
        workers = tuple(
            WorkerStats(slot.process.pid, slot.kind, slot.ready, slot.tasks, rss_bytes(slot.process.pid))
            for slot in self._supervisor.all
            if slot.process is not None
        )
        queued = {name: lane.tasks for name, lane in self._lanes.items()} | {PULLED: self.pulled.waiting}
        return PoolStats(
            dict(self.handler_stats),
            workers,
            queued,
            self._supervisor.restarts,
            self._supervisor.doubts.dropped,
        )

    def at_work(self) -> AtWork:
        """Returns what the workers, and the programs that fetch tasks, have got."""
        in_time, busy_kinds = self.pulled.fetched_handlers(), set()
        overdue: dict[str, list[TaskId]] = {}
        for slot in self._supervisor.all:
            for handed in slot.handed.values() if slot.kind != PULLED else ():
                hung = [at for at in sorted(handed.timed_out) if handed.told[at] == UNTOLD]
                if hung:
                    ids = list(handed.work.ids)
                    overdue.setdefault(handed.work.handler, []).extend(ids[at] for at in hung)
                if handed.untold > len(hung):
                    in_time.add(handed.work.handler)
                    busy_kinds.add(slot.kind)
        behind = (lane.handlers() for lane in self._lanes.values() if lane.kind in busy_kinds)
        now_ns = time.clock_gettime_ns(BOOT_CLOCK)
        lengthy = tuple(self._run_times.lengthy(self._supervisor.all, now_ns))
        stopped = tuple(self._run_times.often_stopped(now_ns))
        frozen = tuple(filter(None, map(Slot.frozen, self._supervisor.all)))
        return AtWork(frozenset(in_time.union(*behind)), overdue, lengthy, stopped, frozen)

    @property
    def is_foreign(self) -> bool:
        """Whether the workers are a program in another language, which has no outbox."""
        return bool(self._settings.program)

    def _outbox_process(self) -> WorkerProcess | None:
        ready = (slot.process for slot in self._supervisor.slots["io"] if slot.ready)
        return None if self._settings.program else next(ready, None)

    # --- dispatch ----------------------------------------------------------------------------------------------

    def _lane(self, work: Work, info: HandlerInfo) -> WaitingWork:
        if work.mode is Mode.VALIDATE:
            return self._lanes["validate"]
        if work.runs_apart and not (work.mode is Mode.RUN and (info.memory_bytes or info.kind == ISOLATED)):
            return self._lanes[APART]
        if work.computes:
            if self._has_computing():
                return self._lanes[COMPUTING]
            self._supervisor.add(COMPUTING)  # until it is ready, the I/O workers run such tasks
        # Checks run on threads, because they mostly wait for databases.
        # CPU handlers do so if there are no CPU workers.
        is_on_threads = work.mode is not Mode.RUN or (info.kind == "cpu" and self._settings.cpu_workers == 0)
        if is_on_threads and work.mode is Mode.RUN and info.memory_bytes:
            return self._lanes[ISOLATED]  # on threads its bound of memory could not hold
        return self._lanes["io" if is_on_threads else info.lane]

    def _has_computing(self) -> bool:
        """Whether a process for handlers that compute is ready."""
        return any(slot.ready for slot in self._supervisor.slots[COMPUTING])

    def _wake(self) -> None:
        if not self._dispatching and (self._is_limited or any(self._lanes.values())):
            self._dispatching = True
            asyncio.get_running_loop().call_soon(self._dispatch)

    def _has_lease(self) -> bool:
        return time.clock_gettime_ns(BOOT_CLOCK) < self._lease_ns

    def _dispatch(self) -> None:
        self._dispatching = False
        has_lease = self._has_lease()
        lanes = self._lanes.values()
        for lane in (self._starved, *lanes) if self._starved else lanes:
            if lane.needs_lease and not has_lease:
                continue  # set_lease() wakes the dispatch again, or the node takes the work back
            if lane.kind == COMPUTING and not self._has_computing():
                # Its processes have ended, and perhaps no new one can start. The I/O processes can run such work.
                while lane:
                    work, info = lane.first()
                    self._lanes["io"].put(work, info)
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
                lane.pop(self._run_us(work.handler))
                self._supervisor.watchdog.watch(slot)
        if self._is_limited:
            self._raise_shares()

    def _share_threads(self, lane: WaitingWork, slot: Slot) -> bool:
        """Tells the slot's process its share of ``App(threads=...)``. Returns False if the work must wait."""
        if not slot.threads or not lane.needs_lease or lane is self._lanes["async"]:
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
        """Returns the worker with the least load, or None if none would start this work soon."""
        ready = [slot for slot in self._supervisor.slots[lane.kind] if slot.ready and not slot.is_recalling]
        if not ready:
            return None
        is_async = lane is self._lanes["async"]

        def load(slot: Slot) -> int:
            return slot.coroutines if is_async else slot.tasks - slot.coroutines

        slot = min(ready, key=load)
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
            waiting_us += handed.untold * self._run_us(handed.work.handler)
        return slot if waiting_us < PREFETCH_US else None

    def _hand_over(self, slot: Slot, work: Work, info: HandlerInfo) -> bool:
        if slot.process is None or (handed := self._note(slot, work, info)) is None:
            return False
        slot.coroutines += len(work.bodies) if handed.is_on_loop else 0
        slot.process.send(Job(handed.record.entry, handed.record.states_at, work))
        return True

    def _hand_to_programs(self, work: Work, info: HandlerInfo) -> Handed | None:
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

    def _capacity(self, slot: Slot, is_async: bool) -> int:
        if slot.is_single:
            return 1
        return self._settings.async_tasks_max if is_async else slot.room

    def _room(self, kind: str) -> int:
        """Returns how many tasks may be claimed for threads of this kind of process."""
        if kind != COMPUTING:
            limits = (slot.threads for slot in self._supervisor.slots[kind] if slot.ready and slot.threads)
            return min([self.slots(kind), *limits])
        # Also for processes that are started on demand.
        started = sum(slot.ready for slot in self._supervisor.slots[kind])
        return self.slots(kind) + max(0, self._settings.cpu_workers - started) + COMPUTING_AHEAD

    def _run_us(self, handler: str) -> float:
        stats = self.handler_stats.get(handler)
        return stats.run_us if stats is not None and stats.tasks else GUESS_US

    # --- what workers report -----------------------------------------------------------------------------------

    def _isolated_room(self) -> int:
        """Returns how many isolated tasks may be claimed. Long tasks leave a tenth of that to short ones
        (node/coordinator/scheduling/lane.py), but they may use all of ``App(processes=...)``."""
        processes = self._supervisor.processes
        return processes + max(1, processes // 9) if processes else self._settings.isolated_workers

    def _take_hello(self, handlers: dict[str, HandlerInfo], is_changed: bool) -> None:
        # The handlers of the first process stay valid until the application is changed on purpose. A later process
        # may have loaded newer files.
        if is_changed or not self.handlers:
            self.handlers = handlers
        if is_changed:
            self.return_waiting(CHANGED)
            self._run_times.forget_stops()
            self._on_event(HandlersChanged())
        if self._supervisor.processes or is_changed:
            self._on_event(RoomChanged(self._isolated_room(), ISOLATED))
        self._is_limited |= any(slot.threads for slot in self._supervisor.all)
        if self._is_limited and (room := self._room("io")):
            self._on_event(RoomChanged(room))
        self._wake()

    def stop_task(self, task_id: TaskId) -> None:
        """Stops a task in the way in which it would be stopped at its time-to-run. If it still waits for a worker,
        it is reported as not started."""
        self.pulled.stop_task(task_id)
        for lane in self._lanes.values():
            if (work := lane.remove(task_id)) is not None:
                self._return(work, Ended.NOT_STARTED, "a task in it was cancelled")
        for slot in self._supervisor.all:
            for handed in slot.handed.values():
                ids = handed.work.ids
                if handed.work.mode is Mode.RUN and task_id in ids:
                    handed.stopped.add(list(ids).index(task_id))
                    self._supervisor.watchdog.look_soon()

    def progress(self, task_id: TaskId) -> TaskProgress | None:
        """Returns the progress that a running task has reported, if any."""
        text = id_text(task_id)
        told = (handed.progress.get(text) for slot in self._supervisor.all for handed in slot.handed.values())
        return next((progress for progress in told if progress is not None), None)

    def _take_reports(self, slot: Slot, message: Told) -> None:
        if isinstance(message, OutboxSeen):
            self.outbox.answered(slot.process, message.found)
            return
        if isinstance(message, Progressed):
            for each in slot.handed.values():
                if each.work.fence == message.fence and len(each.progress) <= len(each.told):
                    each.progress[message.id] = message.progress
            return
        if message.room and slot.ready and slot.kind != APART:
            slot.room = min(message.room, slot.threads_most)
            self._on_event(RoomChanged(self._room(slot.kind), slot.kind))
        told: list[Report] = []
        wrong = ""
        for report in joined(message.reports) if slot.kind == ISOLATED else message.reports:
            if slot.recalled and report.parts and not (report := slot.without_recalled(report)).parts:
                continue
            handed = slot.handed.get(report.number)
            if handed is None:
                wrong = wrong or f"work {report.number} is not its own"
                continue
            if self._settings.program:
                report = readable(report)
                wrong = wrong or self._refusal(slot, handed, report)
            taken = self._take(slot, handed, report)
            if len(taken) < len(report.parts):
                wrong = wrong or f"work {report.number}: parts overlap or lie outside of it"
                report = msgspec.structs.replace(report, parts=taken)
            if taken:
                told.append(report)
        if slot.is_recalling and not (slot.handed or slot.recalled):
            self._supervisor.end_recall(slot)
        if slot.kind == ISOLATED and slot.tasks > 1 and slot.process is not None and told:
            # It reports each task. Read again when the rest of its Work has probably ended.
            rest_us = sum(each.untold * self._run_us(each.work.handler) for each in slot.handed.values())
            slot.process.gather(min(rest_us, GATHER_US_MAX) / 1e6)
        self._tell(told)
        if wrong and slot.process is not None:
            # Its valid reports are kept. Its marks in the journal tell the rest. A retiring worker may report tasks
            # that it had not started and that other workers have got since. That is no fault.
            slot.process.kill(slot.ailing if slot.retiring else f"it reported nonsense: {wrong}")

    def _refusal(self, slot: Slot, handed: Handed, report: Report) -> str:
        """Returns an error text if the worker keeps returning its tasks without starting them; else "". Such a
        worker must be replaced, or it would get the same tasks again and again."""
        has_run = any(part.ended is not Ended.NOT_STARTED for part in report.parts)
        if has_run or handed.work.start_by_ms or not slot.ready or not self._has_lease():
            slot.refused = 0
        slot.refused += not has_run
        return "no task starts, although the node's lease is valid" if slot.refused > REFUSED_MAX else ""

    def _take_pulled(self, handed: Handed | None, report: Report) -> None:
        if handed is not None:
            self._take(self._supervisor.slots[PULLED][0], handed, report)
        if not self._of_programs:  # a program answers for many tasks at once: tell of them together
            asyncio.get_running_loop().call_soon(self._tell_pulled)
        self._of_programs.append(report)

    def _tell_pulled(self) -> None:
        reports, self._of_programs = self._of_programs, []
        self._tell(reports)

    def _take_dead(self, slot: Slot, words: list[tuple[Handed, Report]]) -> None:
        for handed, report in words:
            self._take(slot, handed, report)
        if slot.kind == COMPUTING:  # the next process begins with less room
            self._on_event(RoomChanged(self._room(COMPUTING), COMPUTING))
        self._tell([report for _, report in words])

    def _take(self, slot: Slot, handed: Handed, report: Report) -> tuple[Part, ...]:
        """Records a report from a worker or about a dead worker. Returns the valid parts."""
        taken = []
        ran = errors = 0
        for part in report.parts:
            if not handed.take(part):
                break
            taken.append(part)
            slot.tasks -= part.count
            slot.coroutines -= part.count if handed.is_on_loop else 0
            if part.ended in FAULTS:
                errors += part.count
            if part.ended is not Ended.NOT_STARTED:
                ran += part.count
            if part.ended in (Ended.CRASHED, Ended.TIMED_OUT):
                self._supervisor.doubts.keep(handed, part)
                self._run_times.timed_out(handed, part, time.clock_gettime_ns(BOOT_CLOCK))
            if part.ended is Ended.NOT_STARTED or handed.work.mode is not Mode.RUN:
                # Without a record the evidence is "never handed over". That is as good as "not started".
                self.release(report.number, part.at, part.count)
        if ran:
            slot.has_run = True
            slot.failures = 0
        if handed.work.mode is Mode.RUN and ran:
            self.handler_stats.setdefault(handed.work.handler, HandlerStats()).add_parts(
                taken, report.busy_us
            )
            if report.busy_us and not errors:
                self._run_times.succeeded(handed.work.handler, report.busy_us // ran)
        if handed.untold == 0:
            del slot.handed[report.number]
        return tuple(taken)

    def _tell(self, reports: list[Report]) -> None:
        if others := self.questions.answered(reports):
            self._on_reports(others)
        self._wake()

    def _return(self, work: Work, ended: Ended, error: str) -> None:
        """Reports a whole Work that no worker has got, in a later turn of the event loop."""
        now_ms = time.time_ns() // 1_000_000
        report = Report(work.number, (Part(0, len(work.bodies), ended, None, error),), 0, now_ms, 0, 0)
        asyncio.get_running_loop().call_soon(self._tell, [report])

    def return_waiting(self, why: str) -> None:
        """Reports the work that no worker has got as not started."""
        self.pulled.return_waiting(why)
        for lane in self._lanes.values():
            while lane:
                self._return(lane.pop(), Ended.NOT_STARTED, why)
