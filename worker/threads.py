"""The threads of an I/O worker, which run its synchronous handlers and checks (worker/batch_runner.py).

A thread does not get single tasks. It takes position after position of the first batch in the queue, and all other
threads that are awake do the same. So neighbours end in their order and are reported together. And nothing waits
for the thread in which a task blocks, because the next thread continues with the batch.

How many threads are awake depends on how much of its time the handler waits (``Pace``). One thread is enough for
handlers that only compute, because only one thread at a time can hold Python's interpreter lock. More threads would
only take the lock from each other. A task that is suddenly slow is noticed after a millisecond, and then another
thread is woken (``wake_for_waiting``).

Each thread has a *cell* in the work journal: two numbers that show the node since when it runs which task. A *held*
result must be stored before its task counts as finished, and waits a moment to share that write with others.
"""

from __future__ import annotations

import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Coroutine, Sequence
from contextvars import Context
from queue import Empty, SimpleQueue
from typing import Any

from oncekeeper.context import CurrentTask
from oncekeeper.host.systems import BOOT_CLOCK
from oncekeeper.worker.batch_runner import SLOW_NS, BatchRunner
from oncekeeper.worker.ends import Batch, End
from oncekeeper.worker.failures import leave
from oncekeeper.worker.held_results import HeldResult, HeldResults
from oncekeeper.worker.held_up import BEHIND_SLOW, BEHIND_SLOW_MS, GROWING_MS
from oncekeeper.worker.messages import Ended, Mode
from oncekeeper.worker.pace import MEASURE_NS_MIN, Pace, thread_times
from oncekeeper.worker.room import Room
from oncekeeper.worker.work_journal import THREAD_CELLS, WorkerJournal, extend_cell

STORING_NS = 20_000_000  # after so long, other threads go on in place of one that stores results
IDLE_S = 10.0  # a thread that was not needed for so long ends
MEASURE_NS = 5_000_000  # how often to measure how much of its time a handler waits
MEASURE_LONE_NS = 100_000_000  # the same for quick, single tasks: measuring costs more than they do


class HandlerThreads:
    """Runs batches, each task in a copy of ``context``. Appends the ends of tasks to ``ended``, and calls ``tell``,
    from any thread, when they should be reported. ``on_doubt`` gets a task that was interrupted and has ended, and
    its end, also from any thread. A thread calls ``on_waiting`` if it falls asleep although tasks wait; then
    ``wake_for_waiting`` must be called soon. It calls ``on_stop`` before it ends."""

    def __init__(
        self,
        context: Context,
        journal: WorkerJournal,
        room: Room,
        wait: Callable[[Coroutine[Any, Any, Any]], Any],
        ended: deque[End],
        tell: Callable[[], None],
        on_doubt: Callable[[CurrentTask, End], None],
        on_waiting: Callable[[], None],
        on_stop: Callable[[], None] = lambda: None,
    ) -> None:
        self._runner = BatchRunner(context, journal, wait, ended, on_doubt)
        self._journal = journal
        self._room = room
        self._ended = ended
        self._tell = tell
        self._on_waiting = on_waiting
        self._on_stop = on_stop
        self._paces: dict[tuple[str, Mode], Pace] = {}
        """By handler and mode, because a handler's check may wait longer than the handler."""
        self.samples: dict[str, tuple[int, int]] = {}
        """For some handlers, how many tasks were measured last, and their processor time in µs. The event loop
        takes them out. It does not matter if a sample is lost."""
        # The lock guards the rest.
        self._lock = threading.Lock()
        self._queue: deque[tuple[Batch, Pace]] = deque()
        """The batches in the order in which threads take tasks from them, each with its handler's pace."""
        self._free = list(range(THREAD_CELLS - 1, -1, -1))  # numbers for new threads
        self._threads = 0  # how many exist
        self._started = 0  # every thread's number is below this
        self._awake = 0  # threads that run tasks, without those in slow ones
        # Each sleeping thread waits for its own queue. The last one to fall asleep is woken first. If they took
        # turns, a few tasks a second would keep all threads, and their connections, alive.
        self._asleep: list[SimpleQueue[bool]] = []  # True wakes a thread, and False ends it
        self._peak = 0  # the most threads that ran tasks at once since ``load`` was called
        self._long = Counter[str]()  # threads in long tasks, by handler
        self._coming = 0  # threads that were woken or started, and have not looked at the queue yet
        self._batches: dict[int, Batch] = {}  # what each thread works on
        self._began: dict[int, int] = {}  # since when; its present task began at most TELL_NS later
        self._slow = bytearray(THREAD_CELLS)  # 1: this thread's task is slow, so it does not count as awake
        # Threads that store results, and since when. They are slow, but count as awake for tasks that keep results:
        # more threads would only wait for the same write, and slow it down by using the interpreter.
        self._storing: dict[int, int] = {}

    def pace(self, handler: str, mode: Mode) -> Pace:
        return self._paces.setdefault((handler, mode), Pace())

    def submit(self, batch: Batch) -> bool:
        """Queues a batch. Returns whether ``wake_for_waiting`` must be called soon."""
        pace = self.pace(batch.work.handler, batch.work.mode)
        with self._lock:
            at = len(self._queue)
            if not batch.work.is_long:  # short tasks go ahead of long ones
                while at and self._queue[at - 1][0].work.is_long:
                    at -= 1
            self._queue.insert(at, (batch, pace))
            # The end of a quick task may have to be reported before its thread comes back from the next one.
            return self._wake() or len(batch.work.bodies) > 1

    def interrupt(self, thread: int, started_ns: int) -> None:
        """Raises TimeIsUp in the task that this thread began at that time, if it still runs."""
        self._runner.interrupt(thread, started_ns)

    def extend(self, task: CurrentTask, until_ns: int) -> bool:
        """Lets a task run until ``until_ns``. Returns False if no thread runs it.

        Two checks of a task may run at once. Both get the time, because the cells do not tell which has asked."""
        cells = self._journal.cells
        is_running = False
        with self._lock:
            for thread, batch in list(self._batches.items()):
                position = cells[2 * thread + 1] & 0xFFFFFFFF
                if not cells[2 * thread] or batch.work.fence != task.fence:
                    continue
                if position < len(batch.ids) and batch.ids[position] == task.id:
                    if not self._slow[thread]:
                        self._slow[thread] = 1
                        self._awake -= 1
                    extend_cell(cells, thread, batch.work.ttr_ms, until_ns)
                    is_running = True
        return is_running

    def wake_for_waiting(self) -> bool:
        """Wakes threads for tasks that wait behind slow ones. Returns whether tasks wait."""
        now = time.clock_gettime_ns(BOOT_CLOCK)
        cells = self._journal.cells
        with self._lock:
            for thread, started in enumerate(cells[: 2 * self._started].tolist()[::2]):
                if started and now - started > SLOW_NS and not self._slow[thread]:
                    self._slow[thread] = 1
                    self._awake -= 1
            self._storing = {each: since for each, since in self._storing.items() if now - since < STORING_NS}
            self._wake()
            return bool(self._queue)

    def waiting(self) -> list[Batch]:
        """Returns the batches that may have tasks which no thread has taken."""
        with self._lock:
            return [batch for batch, _ in self._queue]

    def give_back_held_up(self) -> None:
        """Ends the waiting tasks as not started, if all threads are in slow ones.

        They were claimed ahead because their handler seemed quick, and another machine may have a free thread."""
        now = time.clock_gettime_ns(BOOT_CLOCK)
        patience_ms = GROWING_MS if self._room.most < self._room.allowed else BEHIND_SLOW_MS
        with self._lock:
            if self._coming or max([*self._began.values()], default=now) > now - patience_ms * 1_000_000:
                return
            for batch, _ in self._queue:
                may_leave = batch.work.mode is Mode.RUN and not batch.work.computes
                while may_leave and self.running >= self._most_for(batch):
                    try:
                        position = batch.positions.popleft()
                    except IndexError:  # a thread may take the last one at any moment
                        break
                    self._ended.append(End(batch, position, now, now, Ended.NOT_STARTED, None, BEHIND_SLOW))

    @property
    def running(self) -> int:
        """How many threads run tasks."""
        return self._threads - len(self._asleep)

    def load(self, slow_ns: int) -> tuple[int, int]:
        """Returns the most tasks that ran at once since the last call, and how many are older than this."""
        before = time.clock_gettime_ns(BOOT_CLOCK) - slow_ns
        with self._lock:
            peak = self._peak
            self._peak = self.running
            # Not by the cells of the journal, because a task that asks for more time moves its start there.
            return peak, sum(began < before for began in list(self._began.values()))

    def end_surplus(self) -> None:
        """Ends the sleeping threads that exceed the limit, so that their connections are free at once."""
        with self._lock:
            while self._asleep and self._threads > self._room.most:
                self._threads -= 1
                self._asleep.pop(0).put(False)

    def _wake(self, here: int = 0) -> bool:
        """Wakes or starts threads, as many as the first batch needs. Needs the lock. ``here``: 1 if the caller will
        take a task itself.

        Returns whether some tasks wait that got no thread of their own."""
        while self._queue and not self._queue[0][0].positions:
            self._queue.popleft()
        if not self._queue:
            return False
        batch, pace = self._queue[0]
        waiting = len(batch.positions) + len(self._queue) - 1
        room = self._most_for(batch)
        if batch.work.is_long:
            room = min(room, self._room.tasks)
        # Threads that are on their way will take tasks, too. Without them in the count, each would wake the next.
        needed = min(
            pace.threads - self._awake_for(batch), waiting - self._coming - here, room - self.running
        )
        for _ in range(needed):
            if self._asleep:
                self._asleep.pop().put(True)
            elif not self._start():
                return True
            self._awake += 1
            self._coming += 1
            self._peak = max(self._peak, self.running)
        return needed < waiting

    def _most_for(self, batch: Batch) -> int:
        """Returns how many threads may be running when one of them begins a task of this batch."""
        most = self._room.most
        if self._long and not batch.work.is_long:
            # The limit may have become smaller than the number of long tasks that run. Short tasks of other
            # handlers must not wait for those.
            most = max(most, self._long.total() - self._long[batch.work.handler] + max(2, most // 4))
        return min(most, self._room.allowed)

    def _awake_for(self, batch: Batch) -> int:
        return self._awake if batch.calls.writer is None else self._awake + len(self._storing)

    def _start(self) -> bool:
        if not self._free:
            return False  # threads that are ending still have their numbers
        thread = self._free.pop()
        try:
            threading.Thread(target=self._run_thread, args=(thread,), daemon=True).start()
        except RuntimeError:
            self._free.append(thread)
            if not self._threads:
                raise
            return False  # the machine lacks memory or processes: the threads that there are do all the work
        self._threads += 1
        self._started = max(self._started, thread + 1)
        return True

    # --- in the threads ----------------------------------------------------------------------------------------

    def _run_thread(self, thread: int) -> None:
        try:
            self._runner.thread_ids[thread] = threading.get_ident()
            with self._lock:
                self._coming -= 1
            wakes: SimpleQueue[bool] = SimpleQueue()
            while self._work(thread, wakes):
                pass
            self._on_stop()
        except BaseException as error:  # noqa: BLE001 - the end of a task would be lost
            leave(error)

    def _work(self, thread: int, wakes: SimpleQueue[bool]) -> bool:
        """Waits for a batch, and runs tasks of it. Returns False if this thread must end."""
        found = self._next(thread, wakes)
        if found is None:
            return False
        writer = found[0].calls.writer
        held = None if writer is None else HeldResults(writer, self._end_held)
        while found is not None:
            batch, pace = found
            now = time.clock_gettime_ns(BOOT_CLOCK)
            is_lone = now < pace.next_lone_ns and len(batch.ids) == 1 and len(self._queue) == 1
            if now < pace.next_ns or is_lone:
                self._run(batch, thread, held)
            else:
                self._run_measured(batch, pace, thread, held, now)
            goes_on = held is not None and held.may_go_on and thread not in self._runner.interrupted
            found = self._more_of(pace, thread) if goes_on else None
        if held is not None and held.last is not None:
            self._store_held(held, held.last, thread)
        if thread in self._runner.interrupted:
            self._hand_over(thread)
            return False
        return True

    def _hand_over(self, thread: int) -> None:
        """Takes an interrupted thread out of the counts, and lets other threads go on with the waiting tasks."""
        with self._lock:
            self._forget_slow(thread)
            self._awake -= 1
            self._threads -= 1
            self._runner.interrupted.discard(thread)
            self._free.append(thread)
            self._wake()
        self._on_waiting()

    def _more_of(self, pace: Pace, thread: int) -> tuple[Batch, Pace] | None:
        """Returns the next batch if it is of the same handler. Then its results share the write."""
        with self._lock:
            self._forget_slow(thread)
            self._wake(here=1)
            return self._queue[0] if self._queue and self._queue[0][1] is pace else None

    def _store_held(self, held: HeldResults, last: HeldResult, thread: int) -> None:
        # The cell tells the node that this process must not be ended yet.
        cells = self._journal.cells
        now = time.clock_gettime_ns(BOOT_CLOCK)
        with self._lock:
            cells[2 * thread] = now
            cells[2 * thread + 1] = last.job.entry << 32 | last.position
            if not self._slow[thread]:
                self._slow[thread] = 1
                self._awake -= 1
                self._storing[thread] = now
            self._wake()
        held.store()
        cells[2 * thread] = 0

    def _end_held(self, stored: Sequence[HeldResult]) -> None:
        end = self._ended.append
        done = Ended.DONE
        for each in stored:
            if each.note or each.error is not None:
                how, note, trace, cause, _ = each.failure()
                times = each.started_ns, each.ended_ns
                end(End(each.job, each.position, *times, how, each.reported, note, trace, cause))
            else:
                end(End(each.job, each.position, each.started_ns, each.ended_ns, done, each.reported))
        self._tell()

    def _run_measured(
        self, batch: Batch, pace: Pace, thread: int, held: HeldResults | None, now: int
    ) -> None:
        is_first = not pace.next_ns
        pace.next_ns = now + MEASURE_NS
        computed, queued = thread_times()
        ran = self._run(batch, thread, held)
        busy_ns = time.clock_gettime_ns(BOOT_CLOCK) - now
        computed_until, queued_until = thread_times()
        if ran:
            pace.measured(busy_ns - (queued_until - queued), computed_until - computed, self._awake)
        if ran and not is_first and busy_ns < MEASURE_NS_MIN:
            pace.next_lone_ns = now + MEASURE_LONE_NS
        if ran and not is_first and batch.work.mode is Mode.RUN:  # the first task may have imported modules
            self.samples[batch.work.handler] = ran, (computed_until - computed) // 1000

    def _next(self, thread: int, wakes: SimpleQueue[bool]) -> tuple[Batch, Pace] | None:
        """Returns the batch that this thread continues with. Sleeps while it is not needed. None: the thread ends,
        because it was not needed for long."""
        was_woken = False
        while True:
            with self._lock:
                self._coming -= was_woken
                self._forget_slow(thread)
                self._wake(here=1)
                if self._queue and self._may_take(*self._queue[0]):
                    return self._queue[0]
                self._awake -= 1
                self._asleep.append(wakes)
                leaves_tasks = bool(self._queue)
            if leaves_tasks:
                # ``submit`` may have counted on this thread, before the pace or the limit was lowered.
                self._on_waiting()
            if not self._sleep(wakes):
                with self._lock:
                    self._free.append(thread)
                return None
            was_woken = True

    def _sleep(self, wakes: SimpleQueue[bool]) -> bool:
        """Returns True when this thread is needed, or False when it must end."""
        try:
            return wakes.get(timeout=IDLE_S)
        except Empty:
            with self._lock:
                if wakes in self._asleep:
                    self._asleep.remove(wakes)
                    self._threads -= 1
                    return False
            return wakes.get()  # it was woken just now

    def _may_take(self, batch: Batch, pace: Pace) -> bool:
        return self._awake_for(batch) <= pace.threads and self.running <= self._most_for(batch)

    def _forget_slow(self, thread: int) -> None:
        self._journal.cells[2 * thread] = 0
        if self._slow[thread]:
            self._storing.pop(thread, None)
            self._slow[thread] = 0
            self._awake += 1

    def _run(self, batch: Batch, thread: int, held: HeldResults | None) -> int:
        """Runs some tasks of a batch, and has their ends reported. Returns how many."""
        work = batch.work
        self._batches[thread] = batch
        self._began[thread] = time.clock_gettime_ns(BOOT_CLOCK)
        if work.is_long:
            with self._lock:
                self._long[work.handler] += 1
        ran = self._runner.run(batch, thread, held)
        del self._batches[thread], self._began[thread]
        if work.is_long:
            with self._lock:
                self._long -= Counter((work.handler,))
        if self._ended:
            self._tell()
        return ran
