"""The worker pools of a node, on its event loop. This is their interface to the node.

node/pools/supervisor.py keeps the processes running, node/pools/work_dispatcher.py hands work to them, and
node/pools/report_receiver.py takes their reports.

A record in the journal is freed only by ``release``, after the ledger has confirmed the settlement. If the
settlement says "in doubt", the record is first copied to the journal of doubts (node/pools/kept_doubts.py).
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection
from pathlib import Path

import msgspec

from oncekeeper.context import TaskProgress
from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.host.systems import BOOT_CLOCK, rss_bytes
from oncekeeper.node.pools.adopted_tasks import AdoptedTasks
from oncekeeper.node.pools.events import (
    AtWork,
    AwaitedItems,
    HandlersChanged,
    PoolEvent,
    PoolSettings,
    PoolStats,
    WorkerStartError,
    WorkerStats,
)
from oncekeeper.node.pools.handed import UNTOLD
from oncekeeper.node.pools.outbox_questions import OutboxQuestions
from oncekeeper.node.pools.process import WorkerProcess
from oncekeeper.node.pools.pulled import PULLED, PulledTasks
from oncekeeper.node.pools.questions import Questions
from oncekeeper.node.pools.report_receiver import ReportReceiver
from oncekeeper.node.pools.run_times import RunTimes
from oncekeeper.node.pools.slot import Slot
from oncekeeper.node.pools.supervisor import WARM, WorkerSupervisor
from oncekeeper.node.pools.work_dispatcher import WorkDispatcher
from oncekeeper.worker.frames import (
    WORK_BYTES_MAX,
    WORK_COUNT_MAX,
    LookAtOutbox,
    Spec,
)
from oncekeeper.worker.held_up import BEHIND_SLOW
from oncekeeper.worker.messages import (
    WITHHELD,
    Ended,
    HandlerInfo,
    Mode,
    Part,
    Report,
    Work,
)

CHECK_MS = 300_000  # the time limit of a check whose handler has no limit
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
        """What the application registers, by name. Empty until the first worker has started."""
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
            knows_handler_ended=True,
        )
        self._supervisor = WorkerSupervisor(
            spec,
            settings,
            work_dir,
            incarnation,
            self._take_hello,
            lambda slot, message: self._receiver.take_reports(slot, message),
            lambda slot, reports: self._receiver.take_dead(slot, reports),
            on_event,
        )
        self._stopping = False
        """Whether ``stop`` was called. Further work is reported as not started."""
        self.questions = Questions(self.submit)
        """What the node itself asks its workers: validations and checks."""
        self.outbox = OutboxQuestions(
            self._outbox_process,
            lambda process: process.send(LookAtOutbox()),
            lambda: any(info.has_outbox for info in self.handlers.values()),
        )
        """Asks a worker what waits in the application's outbox."""
        self._run_times = RunTimes()
        """Finds handlers whose time limit does not fit."""
        self._dispatcher = dispatcher = WorkDispatcher(
            self._supervisor,
            settings,
            on_event,
            lambda work: self._return(work, Ended.NOT_STARTED, BEHIND_SLOW),
        )
        self.handler_stats = dispatcher.handler_stats
        self.slots = dispatcher.slots
        """Returns how many tasks can run at once in the ready processes of a kind."""
        self._adopted = AdoptedTasks(settings.is_remote, self._supervisor.doubts, self._tell)
        """Stores the results of finished tasks whose process has died."""
        self._receiver: ReportReceiver = ReportReceiver(
            self._supervisor,
            dispatcher,
            settings,
            self._run_times,
            self.outbox,
            self._adopted,
            self._tell,
            on_event,
        )
        self.pulled = PulledTasks(
            dispatcher.hand_to_programs, self._receiver.take_pulled, dispatcher.has_lease, on_event
        )
        """The tasks that programs elsewhere fetch over HTTP."""

    # --- start and stop ----------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Makes the journals and starts the workers. Returns when the handlers are known. Raises WorkerStartError.

        Without an application it starts no worker, and can only give tasks to programs that pull them.

        Call it on the main thread, because workers die with the thread that has started them.
        """
        try:
            await self._supervisor.start(self._dispatcher.lease_ns)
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
        until_s = asyncio.get_running_loop().time() + grace_s
        self.return_waiting(self._settings.why_stopped)
        await asyncio.gather(
            self._supervisor.stop(grace_s), self.pulled.stop(grace_s, self._settings.why_stopped)
        )
        await self._adopted.stop(until_s, self._settings.why_stopped)
        await asyncio.sleep(0)  # so that the reports of ``return_waiting`` are delivered

    def kill_all(self, why: str = LEASE_OVER, spares_ended: bool = False) -> None:
        """Kills all running tasks at once, usually because the ledger has closed their claims.
        They are reported when the processes are gone.

        ``spares_ended``: tasks whose handlers have ended go on waiting for the task log."""
        # Kill first, and then clear the lease. With a cleared lease the reapers do not kill, so the workers would
        # run on if this process were paused between the two steps.
        self._supervisor.kill(why, "fenced", spares_ended)
        if not spares_ended:
            asyncio.get_running_loop().call_soon(self._adopted.give_up, why)
        self.set_lease(0)
        self.return_waiting(why)
        self.pulled.lose_all(why)

    def set_lease(self, until_ns: int) -> None:
        """Lets tasks start until ``until_ns`` (CLOCK_BOOTTIME), and run for their grace after that. With 0, no task
        may start, but the reapers kill no worker."""
        self._dispatcher.lease_ns = until_ns
        self._supervisor.set_lease(until_ns)
        self._dispatcher.wake()

    def resume_suspended(self, is_claimed: Callable[[TaskId, int], bool]) -> None:
        """Call it after each new lease. Lets the suspended handlers go on (worker/suspension.py), and kills those
        whose claims are closed. ``is_claimed`` gets a task's id and fence."""
        for slot in self._supervisor.all:
            slot.resume_suspended(is_claimed)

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
                self._dispatcher.put(work, info)

    def release(self, number: int, at: int, count: int) -> None:
        """Frees the state bytes of these positions, because the ledger has confirmed their settlement.

        Positions that ended NOT_STARTED, and checks, are released without this call. A second release does no harm.
        """
        self._dispatcher.release(number, at, count)

    def forget_doubts(self, open_fences: Callable[[], set[int]]) -> None:
        """Deletes evidence that is not needed any more. Call it at intervals."""
        self._supervisor.doubts.forget(open_fences)

    @property
    def source(self) -> str:
        """In a remote worker: a digest of the application's source."""
        return self._supervisor.source

    @property
    def application(self) -> str:
        return self._supervisor.application

    def rooms(self) -> dict[str, int]:
        """Returns how many tasks of each lane can run at once, also in processes that are started on demand."""
        return self._dispatcher.rooms()

    def ready_rooms(self) -> dict[str, int]:
        """Returns the same for the processes that are ready now."""
        return self._dispatcher.ready_rooms()

    def add_worker(self, lane: str) -> None:
        if lane in WARM:  # the others are not started on demand
            self._supervisor.add(lane)

    def stats(self) -> PoolStats:
        workers = tuple(
            WorkerStats(slot.process.pid, slot.kind, slot.ready, slot.tasks, rss_bytes(slot.process.pid))
            for slot in self._supervisor.all
            if slot.process is not None
        )
        queued = {name: lane.tasks for name, lane in self._dispatcher.lanes.items()} | {
            PULLED: self.pulled.waiting
        }
        return PoolStats(
            dict(self.handler_stats),
            workers,
            queued,
            self._supervisor.restarts,
            self._supervisor.doubts.dropped,
        )

    def at_work(self) -> AtWork:
        """Returns what the workers, and the programs that fetch tasks, have got."""
        in_time = self.pulled.fetched_handlers()
        busy_kinds = set()
        overdue: dict[str, list[TaskId]] = {}
        awaited: list[AwaitedItems] = []
        for slot in self._supervisor.all:
            for handed in slot.handed.values() if slot.kind != PULLED else ():
                awaited += handed.awaited_items.values()
                hung = [at for at in sorted(handed.timed_out) if handed.told[at] == UNTOLD]
                if hung:
                    ids = list(handed.work.ids)
                    overdue.setdefault(handed.work.handler, []).extend(ids[at] for at in hung)
                if handed.untold > len(hung):
                    in_time.add(handed.work.handler)
                    busy_kinds.add(slot.kind)
        behind = (lane.handlers() for lane in self._dispatcher.lanes.values() if lane.kind in busy_kinds)
        now_ns = time.clock_gettime_ns(BOOT_CLOCK)
        lengthy = tuple(self._run_times.lengthy(self._supervisor.all, now_ns))
        stopped = tuple(self._run_times.often_stopped(now_ns))
        frozen = tuple(filter(None, map(Slot.frozen, self._supervisor.all)))
        return AtWork(frozenset(in_time.union(*behind)), overdue, lengthy, stopped, frozen, tuple(awaited))

    @property
    def may_take_effect(self) -> bool:
        """Whether a handler runs, or may start."""
        return any(slot.may_take_effect for slot in self._supervisor.all)

    @property
    def storing(self) -> int:
        """How many tasks have ended, and wait for the task log to store their results or submits."""
        in_workers = (len(handed.storing) for slot in self._supervisor.all for handed in slot.handed.values())
        return sum(in_workers) + len(self._adopted)

    @property
    def is_foreign(self) -> bool:
        """Whether the workers are a program in another language, which has no outbox."""
        return bool(self._settings.program)

    def _outbox_process(self) -> WorkerProcess | None:
        ready = (slot.process for slot in self._supervisor.slots["io"] if slot.ready)
        return None if self._settings.program else next(ready, None)

    def _take_hello(self, handlers: dict[str, HandlerInfo], is_changed: bool) -> None:
        # The handlers of the first process stay valid until the application is changed on purpose. A later process
        # may have loaded newer files.
        if is_changed or not self.handlers:
            self.handlers = handlers
        if is_changed:
            self.return_waiting(CHANGED)
            self._run_times.forget_stops()
            self._on_event(HandlersChanged())
        self._dispatcher.worker_is_ready(is_changed)

    def stop_task(self, task_id: TaskId) -> None:
        """Stops a task in the way in which it would be stopped at its time limit. If it still waits for a worker,
        it is reported as not started."""
        self.pulled.stop_task(task_id)
        self._return_work_of(task_id)
        for slot in self._supervisor.all:
            for handed in slot.handed.values():
                ids = handed.work.ids
                if handed.work.mode is Mode.RUN and task_id in ids:
                    handed.stopped.add(list(ids).index(task_id))
                    self._supervisor.watchdog.scan_soon()

    def withhold(self, task_ids: Collection[TaskId]) -> None:
        """Lets none of these tasks start, and interrupts none. Each that has not started is reported so, together
        with the rest of its Work."""
        for task_id in task_ids:
            self.pulled.withhold(task_id)
            self._return_work_of(task_id)
        for slot in self._supervisor.all:
            for handed in slot.handed.values():
                if handed.work.mode is Mode.RUN and any(each in handed.work.ids for each in task_ids):
                    handed.journal.withhold(handed.record)

    def _return_work_of(self, task_id: TaskId) -> None:
        for lane in self._dispatcher.lanes.values():
            if (work := lane.remove(task_id)) is not None:
                self._return(work, Ended.NOT_STARTED, WITHHELD)

    def progress(self, task_id: TaskId) -> TaskProgress | None:
        """Returns the progress that a running task has reported, if any."""
        text = id_text(task_id)
        told = (handed.progress.get(text) for slot in self._supervisor.all for handed in slot.handed.values())
        return next((progress for progress in told if progress is not None), None)

    def _tell(self, reports: list[Report]) -> None:
        if others := self.questions.answered(reports):
            self._on_reports(others)
        self._dispatcher.wake()

    def _return(self, work: Work, ended: Ended, error: str) -> None:
        """Reports a whole Work that no worker has got. The report comes after the caller has returned."""
        now_ms = time.time_ns() // 1_000_000
        report = Report(work.number, (Part(0, len(work.bodies), ended, None, error),), 0, now_ms, 0, 0)
        asyncio.get_running_loop().call_soon(self._tell, [report])

    def return_waiting(self, why: str) -> None:
        """Reports the work that no worker has got as not started."""
        self.pulled.return_waiting(why)
        for lane in self._dispatcher.lanes.values():
            while lane:
                self._return(lane.pop(), Ended.NOT_STARTED, why)
