"""The I/O worker: runs synchronous handlers and checks on threads, and asynchronous handlers on the event loop.

This file hands each job to the threads (worker/threads.py) or the coroutines (worker/coroutines.py), adapts how
many tasks run at once, and reports their ends. The event loop sends the reports. But a thread that has run the
worker's only batch reports it itself, because waking the event loop would cost more than the report.

The node watches this process through the work journal. There each task has a *state byte*, and each running task a
*cell* with its start time. The *room* is how many tasks may run on threads at once.

Whatever a handler returns, raises or does to the event loop, the node learns correctly how its task ended. If a
report cannot be sent, the process exits at once (``leave``), and the node reads the state bytes in the journal
instead.

A coroutine is cancelled at its time limit, and a thread is interrupted, but this does not end its task. What the
handler has left behind could still take effect after a check had said "no effect". So the task ends with this
process, which the node kills when its other tasks have ended (node/pools/watchdog.py). Those other tasks may run
for hours. So the worker reports the interrupted task earlier if no check must wait for the end of the process, and
nothing that the task started is still running.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine, Mapping
from contextvars import Context
from typing import Any

from msgspec.structs import replace

from oncekeeper.context import CurrentTask
from oncekeeper.host.systems import BOOT_CLOCK, rss_bytes
from oncekeeper.raised.reading import one_line
from oncekeeper.text.cutting import cut
from oncekeeper.worker.coroutines import HandlerCoroutines
from oncekeeper.worker.ends import Batch, End, reports_of
from oncekeeper.worker.failures import leave
from oncekeeper.worker.frames import Job
from oncekeeper.worker.handlers import Calls
from oncekeeper.worker.left_behind import LeftBehind
from oncekeeper.worker.messages import ERROR_CHARS_MAX, NO_LEASE, PAIRED, Ended, Mode, Part, Report, ttr_text
from oncekeeper.worker.room import Room, SharedMemory
from oncekeeper.worker.step_reports import StepReports
from oncekeeper.worker.threads import HandlerThreads
from oncekeeper.worker.throttle import CROWD, SLOW_S, Throttle
from oncekeeper.worker.work_journal import THREAD_CELLS, State, WorkerJournal

MEASURE_S = 0.05
CALM_MEASURE_S = 0.25  # while a few threads only wait, measuring would cost more than they do
CALM_SHARE = 0.05
PULSE_S = 1.0  # how often a busy worker shows the node that it is alive
DOUBT_POLL_S = 2.0
"""How often to look whether an interrupted task can be reported. Usually the process ends first."""
COLLECT_S = 0.2  # how long after the end of a thread the garbage is collected
POLL_S = 0.001  # how soon the worker notices a task that keeps others waiting


class IoRunner:
    """Runs jobs, each task in a copy of ``context``. ``send`` is called with the reports, on any thread."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        handlers: Mapping[str, Calls],
        context: Context,
        journal: WorkerJournal,
        send: Callable[[tuple[Report, ...], int], None],
        threads_max: int,
        async_tasks_max: int,
        memory_bytes_max: int,
        room_min: int,
        at_thread_stop: Callable[[], None],
        step_reports: StepReports,
    ) -> None:
        self._handlers = handlers
        self._context = context
        self._journal = journal
        self._send = send
        self._loop = loop
        self._ended: deque[End] = deque()
        """The ends of tasks that are not reported yet. Any thread may append to it."""
        self._waking = False
        """Whether the event loop has been asked to call ``flush``, and has not yet."""
        self._reporting = threading.Lock()  # guards the batches and the throttle
        self._room = Room(threads_max, memory_bytes_max, room_min)
        self._has_fixed_room = threads_max <= room_min and threads_max < CROWD  # also for the throttle
        self._throttle = Throttle(threads_max)
        self._room.limit_to(self._throttle.limit)
        self._threads = HandlerThreads(
            context,
            journal,
            self._room,
            self._wait,
            self._ended,
            self._tell,
            self._on_doubt,
            self._on_waiting,
            self._on_thread_stop,
        )
        self._coroutines = HandlerCoroutines(
            loop, context, journal, async_tasks_max, self._ended, self._flush_soon, self._on_doubt
        )
        self._at_thread_stop = at_thread_stop
        self._step_reports = step_reports
        self._collecting = False
        """Whether a garbage collection is scheduled, because a thread has ended."""
        self._left_behind = LeftBehind()
        self._left_behind.watch(loop)
        self._is_polling = False
        """Whether ``_pass_slow_tasks`` is scheduled, because tasks wait for a thread."""
        self._measured_s = 0.0  # when the room was measured last; 0: it is not measured now
        self._measure_after_s = MEASURE_S
        """The pause between the last measurement and the next."""
        self._computed_s = 0.0  # processor time of this process until then
        self._memory = SharedMemory(rss_bytes(os.getpid()))
        self._doubts: list[tuple[CurrentTask, End]] = []  # interrupted, ended, and not reported
        self._batches: set[Batch] = set()
        """The jobs that have tasks which are not reported yet."""
        self._busy = threading.Event()  # set while there are batches, and until the next pulse
        threading.Thread(target=self._beat, name="pulse", daemon=True).start()
        self._drained: asyncio.Event | None = None
        """Set when no batch is left. None until the worker is told to stop."""

    async def drained(self) -> None:
        with self._reporting:
            if not self._batches:
                return
            self._drained = asyncio.Event()
        await self._drained.wait()

    def submit(self, job: Job) -> None:
        work = job.work
        count = len(work.bodies)
        states = self._journal.states(job.states_at, count)
        calls = self._handlers.get(work.handler)
        if calls is None:
            states[:] = bytes((State.FAILED,)) * count
            error = f"handler={work.handler!r} is unknown to this worker"
            now_ms = time.time_ns() // 1_000_000
            part = Part(0, count, Ended.INVALID, None, error)
            self._send((Report(work.number, (part,), now_ms, now_ms, 0, os.getpid()),), 0)
            return
        batch = Batch(job, calls, states, self._journal.lease[0])
        if work.run_keys:
            self._step_reports.begin(work)
        with self._reporting:
            if not self._batches:
                self._journal.beat()
                if not self._busy.is_set():
                    self._busy.set()
            self._batches.add(batch)
        if work.mode is Mode.VALIDATE:
            self._ended.extend(self._validated(batch, position) for position in range(count))
            self.flush()
            return
        self._memory.begins(work.handler if work.mode is Mode.RUN else "")
        if work.mode is Mode.RUN and calls.info.is_async:
            self._coroutines.submit(batch)
        elif self._threads.submit(batch):
            self._begin_polling()
        if not self._measured_s:
            self._measure()

    def use_threads(self, count: int) -> None:
        self._room.allowed = count
        self._threads.wake_for_waiting()

    def _on_thread_stop(self) -> None:
        """Runs on a thread that is about to end."""
        self._context.copy().run(self._at_thread_stop)
        if not self._collecting:
            self._collecting = True
            with contextlib.suppress(RuntimeError):  # the event loop is closed, because the process is ending
                self._loop.call_soon_threadsafe(self._loop.call_later, COLLECT_S, self._collect)

    def _collect(self) -> None:
        """Frees what ended threads had in thread-locals. A connection that is part of a reference cycle would stay
        open otherwise, because Python does not collect garbage in an idle process."""
        self._collecting = False
        # Not on the event loop, because closing a connection may block.
        with contextlib.suppress(RuntimeError):  # the machine lacks threads: a later collection frees them
            threading.Thread(target=gc.collect, name="collect", daemon=True).start()

    def _beat(self) -> None:
        """Tells the node that threads of this process can run Python code (node/pools/slot.py)."""
        while self._busy.wait():
            self._journal.beat()
            time.sleep(PULSE_S)
            with self._reporting:
                if not self._batches:
                    self._busy.clear()

    def _measure(self) -> None:
        """Adapts how many synchronous tasks may run at once (worker/room.py), and tells the node of a change."""
        self._journal.turn()
        before_s = self._measured_s
        computed_s = self._computed_s
        self._measured_s = time.monotonic()
        self._computed_s = time.process_time()
        due_after_s = self._measure_after_s
        self._measure_after_s = MEASURE_S
        room = self._room.tasks
        self._apply_throttle()
        if time.clock_gettime_ns(BOOT_CLOCK) >= self._journal.lease[0]:
            self._give_back_waiting()
        if self._is_polling:
            self._threads.give_back_held_up()  # ``_pass_slow_tasks`` reports them
        if before_s:
            took_s = self._measured_s - before_s
            # This call was due after that time. If it is late, the thread has waited for the interpreter or for a
            # processor. That delay counts as used time, because more tasks would only make it longer.
            share = (self._computed_s - computed_s + took_s - due_after_s) / took_s
            threads = self._threads.running
            running = threads + self._coroutines.running
            self._room.measured(threads, share, self._memory.measured(running, rss_bytes(os.getpid())))
            if not running and not self._batches and self._room.is_least:
                self._measured_s = 0.0
            elif share < CALM_SHARE and self._has_fixed_room and not self._is_polling:
                self._measure_after_s = CALM_MEASURE_S
        if self._room.tasks != room:
            self._send((), self._room.tasks)
        if self._measured_s:
            self._loop.call_later(self._measure_after_s, self._measure)

    def _give_back_waiting(self) -> None:
        """Ends all waiting tasks as not started, because the lease has ended. The running tasks may be waiting for
        the task log, and free no thread or cell. A task behind them would get this process killed at its deadline.
        """
        now = time.clock_gettime_ns(BOOT_CLOCK)
        for batch in (*self._threads.waiting(), *self._coroutines.take_waiting()):
            with contextlib.suppress(IndexError):  # a thread may take the last one at any moment
                while True:
                    position = batch.positions.popleft()
                    self._ended.append(End(batch, position, now, now, Ended.NOT_STARTED, None, NO_LEASE))
        self.flush()

    def _apply_throttle(self) -> None:
        now_s = time.clock_gettime_ns(BOOT_CLOCK) / 1e9
        load = self._threads.load(int(SLOW_S * 1e9))
        with self._reporting:
            self._throttle.adapt(now_s, *load)
        self._room.limit_to(self._throttle.limit)
        self._threads.end_surplus()

    def _tell_throttle(self, handler: str, report: Report) -> None:
        done = sum(part.count for part in report.parts if part.ended is Ended.DONE)
        failed = sum(part.count for part in report.parts if part.ended is Ended.RAISED)
        # The report has the time of day, which may jump.
        age_s = time.time() - report.started_ms / 1000
        began_s = time.clock_gettime_ns(BOOT_CLOCK) / 1e9 - max(0.0, age_s)
        self._throttle.ended(handler, began_s, done, failed, report.busy_us / 1e6)

    def _on_waiting(self) -> None:
        """Runs on a thread that leaves tasks waiting."""
        if not self._is_polling:
            with contextlib.suppress(RuntimeError):  # the event loop is closed, because the process is ending
                self._loop.call_soon_threadsafe(self._begin_polling)

    def _begin_polling(self) -> None:
        if not self._is_polling:
            self._is_polling = True
            self._loop.call_later(POLL_S, self._pass_slow_tasks)

    def _pass_slow_tasks(self) -> None:
        """Lets waiting tasks run beside slow ones, and reports tasks that ended before a slow one began."""
        self._is_polling = self._threads.wake_for_waiting()
        if self._is_polling:
            self._loop.call_later(POLL_S, self._pass_slow_tasks)
        self.flush()

    def _wait(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Runs an async check on the event loop of the handlers,
        because it may use the same client objects as they do."""
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    # --- time limits -------------------------------------------------------------------------------------------

    def cancel(self, cell: int, started_ns: int) -> None:
        """Cancels the coroutine, or interrupts the thread, whose task began in this cell at that time, if it still
        runs."""
        if cell < THREAD_CELLS:
            self._threads.interrupt(cell, started_ns)
        else:
            self._coroutines.cancel(cell, started_ns)

    def extend(self, task: CurrentTask, until_ns: int) -> None:
        """Lets a running task run until ``until_ns``. May be called by any thread."""
        if not self._threads.extend(task, until_ns):
            self._coroutines.extend(task, until_ns)

    def run_out(self, task: CurrentTask) -> None:
        """Lets the node find that this coroutine has exceeded its time limit."""
        self._coroutines.run_out(task)

    # --- tasks that were interrupted ---------------------------------------------------------------------------

    def _on_doubt(self, task: CurrentTask, end: End) -> None:
        """Takes a task whose handler has ended after it was interrupted. May be called by any thread."""
        if not end.batch.calls.check_waits:
            self._loop.call_soon_threadsafe(self._keep_doubt, task, end, context=Context())

    def _keep_doubt(self, task: CurrentTask, end: End) -> None:
        if not self._doubts:
            self._loop.call_later(DOUBT_POLL_S, self._tell_doubts)
        self._doubts.append((task, end))

    def _tell_doubts(self) -> None:
        try:
            is_at_work = self._left_behind.scan()
        except OSError:  # for example, no descriptor is free: look again later
            self._loop.call_later(DOUBT_POLL_S, self._tell_doubts)
            return
        doubts = self._doubts
        self._doubts = []
        for task, end in doubts:
            if is_at_work(task, end.started_ns):
                self._keep_doubt(task, end)
                continue
            is_late = 0 < task.ttr_ms * 1_000_000 <= end.ended_ns - end.started_ns
            error = f"stopped at {ttr_text(task.ttr_ms)}" if is_late else "stopped while it ran"
            self._ended.append(replace(end, error=error))
        self.flush()

    # --- jobs that only validate arguments or results ----------------------------------------------------------

    def _validated(self, batch: Batch, position: int) -> End:
        body = batch.work.bodies[position]
        try:
            if batch.work.of_results:
                if refusal := batch.calls.result_refusal(body):
                    return End(batch, position, 0, 0, Ended.FALSE, None, cut(refusal, ERROR_CHARS_MAX))
            elif not batch.work.compares:
                batch.calls.decode(body)
            elif not batch.calls.are_equal(*body.split(PAIRED)):
                return End(batch, position, 0, 0, Ended.INVALID, None, "the arguments differ")
        except BaseException as error:  # noqa: BLE001 - decoding runs the user's code; the task is invalid
            return End(batch, position, 0, 0, Ended.INVALID, None, one_line(error))
        return End(batch, position, 0, 0)

    # --- reports -----------------------------------------------------------------------------------------------

    def _tell(self) -> None:
        """Has the tasks that have ended reported. Runs on another thread than the event loop.

        ``_waking`` is read after the tasks were added to ``_ended``, and cleared
        before ``_flush`` empties it, so no end is missed.
        """
        if len(self._batches) == 1 and self._threads.running == 1:
            self.flush()
        elif not self._waking:
            self._waking = True
            with contextlib.suppress(RuntimeError):  # the event loop is closed, because the process is ending
                self._loop.call_soon_threadsafe(self.flush)

    def _flush_soon(self) -> None:
        """Like ``_tell``, on the event loop. Coroutines that end in the same round of the loop share a report."""
        if not self._waking:
            self._waking = True
            self._loop.call_soon(self.flush)

    @staticmethod
    def _is_still_ours(batch: Batch) -> bool:
        return time.clock_gettime_ns(BOOT_CLOCK) < batch.leased_until_ns

    def flush(self) -> None:
        """Reports the tasks that have ended. An extra call does no harm."""
        try:
            with self._reporting:
                self._flush()
        except BaseException as error:  # noqa: BLE001 - the ends of tasks would be lost
            leave(error)

    def _flush(self) -> None:
        self._waking = False
        if not self._ended:
            return
        ended: dict[Batch, list[End]] = {}
        for _ in range(len(self._ended)):
            end = self._ended.popleft()
            ended.setdefault(end.batch, []).append(end)
        on_threads = {batch.work.number: batch.work.handler for batch in ended if batch.runs_on_threads}
        for reports in reports_of(ended, self._threads.samples, self._memory.needed):
            self._send(reports, 0)
            for report in reports:
                if report.number in on_threads:
                    self._tell_throttle(on_threads[report.number], report)
        for batch, ends in ended.items():
            for end in ends if batch.work.run_keys else ():
                is_sure = end.ended is Ended.DONE and not end.error and self._is_still_ours(batch)
                result = (end.text or b"null") if is_sure else None
                self._step_reports.ended(batch.work, end.position, batch.ids[end.position], result)
            batch.left -= len(ends)
            if batch.left == 0:
                self._batches.discard(batch)
        if self._drained is not None and not self._batches:
            self._loop.call_soon_threadsafe(self._drained.set)
