"""The coroutines of an I/O worker, which run its asynchronous handlers on the event loop.

Each running task has a *cell* in the work journal, which shows the node when it began. So the number of cells
limits how many run at once. The task's *state byte* in the journal says whether it has started, finished or
failed. The node reads it if this process dies.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Callable
from contextvars import Context
from typing import Any

from oncekeeper.context import CurrentTask, running_task
from oncekeeper.errors import InDoubt
from oncekeeper.host.systems import BOOT_CLOCK
from oncekeeper.raised.reading import one_line
from oncekeeper.worker.ends import Batch, End
from oncekeeper.worker.failures import STATE_BYTES, failure_of, leave
from oncekeeper.worker.forks import end_child, forked
from oncekeeper.worker.handlers import encode_result, task_fields
from oncekeeper.worker.messages import NO_LEASE, TOO_LATE, WITHHELD, Ended
from oncekeeper.worker.work_journal import CELL_COUNT, RUN_OUT, State, WorkerJournal, extend_cell


class HandlerTask(asyncio.Task[Any]):
    """An asyncio task that only its own handler can cancel. Other handlers may try to, for example by cancelling
    all tasks of the event loop."""

    its: CurrentTask | None = None
    """The task whose handler it runs; None if it runs none."""
    ttr_ms = 0
    """That task's time limit; 0: none."""
    is_disturbed = False  # another handler tried to cancel it, and may have cancelled what it waits for

    def cancel(self, msg: Any | None = None) -> bool:
        caller = running_task()
        if caller is None or caller is self.its:
            return super().cancel(msg)
        self.is_disturbed = True
        return False


class HandlerCoroutines:
    """Runs batches, each task in a copy of ``context``, and at most ``tasks_max`` at once. Appends the ends of
    tasks to ``ended``, and calls ``tell`` when they should be reported. ``on_doubt`` gets a task that was cancelled
    and has ended, and its end. Only the event loop may call its methods, except ``extend``."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        context: Context,
        journal: WorkerJournal,
        tasks_max: int,
        ended: deque[End],
        tell: Callable[[], None],
        on_doubt: Callable[[CurrentTask, End], None],
    ) -> None:
        self._loop = loop
        self._context = context
        self._journal = journal
        self._ended = ended
        self._tell = tell
        self._on_doubt = on_doubt
        self._waiting: deque[Batch] = deque()
        """The batches that have tasks which have not started."""
        self._free_cells = list(range(CELL_COUNT - 1, CELL_COUNT - 1 - tasks_max, -1))
        """The journal's cells that no coroutine uses."""
        self._coroutines: dict[int, HandlerTask] = {}  # by cell
        self._cancelled: set[int] = set()  # cells of coroutines that have exceeded their time limit

    @property
    def running(self) -> int:
        return len(self._coroutines)

    def submit(self, batch: Batch) -> None:
        self._waiting.append(batch)
        self._start_coroutines()

    def take_waiting(self) -> list[Batch]:
        """Returns the batches that have tasks which have not started. The caller must end these tasks."""
        waiting = list(self._waiting)
        self._waiting.clear()
        return waiting

    def cancel(self, cell: int, started_ns: int) -> None:
        """Cancels the coroutine whose task began in this cell at that time, if it still runs."""
        if cell in self._coroutines and self._journal.cells[2 * cell] == started_ns:
            self._cancelled.add(cell)
            self._coroutines[cell].cancel()

    def extend(self, task: CurrentTask, until_ns: int) -> None:
        """Lets a running task run until ``until_ns``. May be called by any thread."""
        for cell, running in list(self._coroutines.items()):
            if running.its is task:
                extend_cell(self._journal.cells, cell, running.ttr_ms, until_ns)

    def run_out(self, task: CurrentTask) -> None:
        """Lets the node find that this task has exceeded its time limit."""
        for cell, running in self._coroutines.items():
            if running.its is task and cell not in self._cancelled:
                self._journal.cells[2 * cell] = RUN_OUT

    def _start_coroutines(self) -> None:
        while self._waiting and self._free_cells:
            batch = self._waiting[0]
            position = batch.positions.popleft()
            if not batch.positions:
                self._waiting.popleft()
            cell = self._free_cells.pop()
            coroutine = self._run_coroutine(batch, position, cell)
            self._coroutines[cell] = HandlerTask(coroutine, loop=self._loop, context=self._context.copy())

    async def _run_coroutine(self, batch: Batch, position: int, cell: int) -> None:
        try:
            end = await self._await(batch, position, cell)
            del self._coroutines[cell]
            self._free_cells.append(cell)
            if end is not None:
                self._ended.append(end)
            self._tell()
            if self._waiting:
                self._start_coroutines()
        except BaseException as error:  # noqa: BLE001 - the end of a task would be lost
            leave(error)

    async def _await(self, batch: Batch, position: int, cell: int) -> End | None:
        """Runs a task. Returns None if it was cancelled, and so is in doubt."""
        begun = self._begin(batch, position, cell)
        if isinstance(begun, End):
            return begun
        task, arguments, started_ns = begun
        mine = asyncio.current_task()
        assert isinstance(mine, HandlerTask)
        mine.its = task
        mine.ttr_ms = batch.work.ttr_ms
        try:
            value = await batch.calls.run(task, arguments)
        except BaseException as error:  # noqa: BLE001 - SystemExit too, and the handler's own CancelledError
            if forked:
                end_child(error)
            if mine.is_disturbed and issubclass(type(error), asyncio.CancelledError):
                # Another handler cancelled what this one waited for. So the error does not say that nothing took
                # effect. The task is in doubt at its time limit, or at once if it has none.
                if not task.ttr_ms and cell not in self._cancelled:
                    doubt = InDoubt("another handler cancelled what it waited for")
                    return self._raised(batch, position, cell, started_ns, doubt)
                while cell not in self._cancelled:
                    with contextlib.suppress(asyncio.CancelledError):
                        await self._loop.create_future()
            if cell not in self._cancelled:
                return self._raised(batch, position, cell, started_ns, error)
        if forked:
            end_child()
        if cell not in self._cancelled:
            return self._returned(batch, position, cell, started_ns, value)
        # Neither a return nor an error of this handler says whether it took effect. Its state byte stays "started".
        self._cancelled.discard(cell)
        self._journal.cells[2 * cell] = 0  # so the node kills the process without waiting for it
        now = time.clock_gettime_ns(BOOT_CLOCK)
        self._on_doubt(task, End(batch, position, started_ns, now, Ended.TIMED_OUT))
        return None

    def _begin(self, batch: Batch, position: int, cell: int) -> tuple[CurrentTask, object, int] | End:
        """Checks the lease, marks the start and decodes the body. Returns an End if the task may not start."""
        work = batch.work
        now = time.clock_gettime_ns(BOOT_CLOCK)
        if now >= self._journal.lease[0]:
            return End(batch, position, now, now, Ended.NOT_STARTED, None, NO_LEASE)
        if self._journal.withheld(batch.entry)[0]:
            return End(batch, position, now, now, Ended.NOT_STARTED, None, WITHHELD)
        if work.start_by_ms and now > work.start_by_ms * 1_000_000:
            return End(batch, position, now, now, Ended.NOT_STARTED, None, TOO_LATE)
        cells = self._journal.cells
        cells[2 * cell + 1] = batch.entry << 32 | position
        cells[2 * cell] = now
        batch.states[position] = State.STARTED
        try:
            arguments = batch.calls.decode(work.bodies[position])
        except BaseException as error:  # noqa: BLE001 - decoding runs the user's code; the task is invalid
            batch.states[position] = State.FAILED
            cells[2 * cell] = 0
            return End(batch, position, now, now, Ended.INVALID, None, one_line(error))
        return CurrentTask(batch.ids[position], *task_fields(work, position)), arguments, now

    def _returned(self, batch: Batch, position: int, cell: int, started_ns: int, value: Any) -> End:
        batch.states[position] = State.FINISHED
        self._journal.cells[2 * cell] = 0
        now = time.clock_gettime_ns(BOOT_CLOCK)
        text, dropped = encode_result(batch.calls, value)
        return End(batch, position, started_ns, now, Ended.DONE, text, dropped)

    def _raised(self, batch: Batch, position: int, cell: int, started_ns: int, error: BaseException) -> End:
        now = time.clock_gettime_ns(BOOT_CLOCK)
        ended, line, trace, cause, again_ms = failure_of(
            error, batch.calls.outcome_of, batch.work.bodies[position]
        )
        batch.states[position] = STATE_BYTES[ended]
        self._journal.cells[2 * cell] = 0
        return End(batch, position, started_ns, now, ended, None, line, trace, cause, again_ms)
