"""The threads of an I/O worker, without a process: who runs what, and who waits for whom."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable
from contextvars import Context
from pathlib import Path
from threading import Event, local
from unittest import mock

import pytest
from msgspec.structs import replace

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.context import CurrentTask
from oncekeeper.dedup.ids import Ids, TaskId
from oncekeeper.errors import TimeIsUp
from oncekeeper.raised.error_rule import ErrorOutcome
from oncekeeper.worker.ends import Batch, End
from oncekeeper.worker.frames import Job
from oncekeeper.worker.handlers import Calls
from oncekeeper.worker.io import IoRunner
from oncekeeper.worker.messages import Ended, HandlerInfo, Mode, Work
from oncekeeper.worker.room import Room
from oncekeeper.worker.threads import HandlerThreads
from oncekeeper.worker.work_journal import DATA_AT, Journal, WorkerJournal

INFO = HandlerInfo("t.act", "io", "short", False, 60_000, 0, 0, 0, "hold", "default")
DEADLINE_S = 60


def retry(error: BaseException) -> ErrorOutcome:
    return ErrorOutcome.RETRY


class Threads:
    """A handler that waits for ``opened`` if its body is "wait"."""

    def __init__(self, directory: Path) -> None:
        self.journal = Journal(directory / "one", 1, "boot", DATA_AT + 64 * 1024)
        self.journal.set_lease(2**62)
        self.worker = WorkerJournal(str(directory / "one"))
        self.opened = Event()
        self.is_spinning = False
        self.caught: list[TaskId] = []
        self.ended: deque[End] = deque()
        self.calls = Calls(INFO, bytes, self.act, lambda task, arguments: None, lambda value: b"", retry)
        self.threads = HandlerThreads(
            Context(),
            self.worker,
            Room(16, 0),
            lambda coroutine: None,
            self.ended,
            lambda: None,
            lambda *_: None,
            lambda: None,
        )
        pace = self.threads.pace("t.act", Mode.RUN)
        # One thread is enough for this handler.
        pace.threads = 1
        pace.next_ns = 2**62
        self.entry = 0  # of the newest record
        self._fence = 0

    def act(self, task: CurrentTask, body: bytes) -> None:
        if body == b"wait":
            self.opened.wait(DEADLINE_S)
        if body == b"spin":
            try:
                self.is_spinning = True
                while not self.opened.is_set():
                    time.sleep(0.001)
            except TimeIsUp:
                self.caught.append(task.id)

    def job(self, *bodies: bytes) -> Job:
        self._fence += 1
        ids = Ids(((1, len(bodies)),))
        record = self.journal.put(Mode.RUN, self._fence, ids, len(bodies))
        assert record is not None
        self.entry = record.entry
        work = Work(self._fence, Mode.RUN, "t.act", ids, self._fence, 1, 0, bodies)
        return Job(record.entry, record.states_at, work)

    def submit(self, *bodies: bytes) -> bool:
        job = self.job(*bodies)
        return self.threads.submit(Batch(job, self.calls, self.worker.states(job.states_at, len(bodies))))

    def running(self, entry: int) -> int:
        """Waits until a thread runs the first task of a record, and returns its number."""
        cells = self.worker.cells
        deadline = time.monotonic() + DEADLINE_S
        while True:
            for thread in range(16):
                if cells[2 * thread] and cells[2 * thread + 1] == entry << 32:
                    return thread
            assert time.monotonic() < deadline
            time.sleep(0)

    def until(self, condition: Callable[[], object]) -> None:
        """Looks after the threads, as the event loop does, until the condition holds."""
        deadline = time.monotonic() + DEADLINE_S
        while not condition():
            assert time.monotonic() < deadline, f"{list(self.ended)} ended"
            time.sleep(0.001)
            self.threads.wake_for_waiting()


def test_each_of_two_checks_of_one_task_gets_the_time_that_it_asks_for(tmp_path: Path) -> None:
    it = Threads(tmp_path)
    it.threads.pace("t.act", Mode.CHECK).threads = 2
    asking: list[CurrentTask] = []

    def check(task: CurrentTask, body: bytes, **options: object) -> None:
        asking.append(task)
        it.opened.wait(DEADLINE_S)

    calls = Calls(INFO, bytes, it.act, check, lambda value: b"", retry)
    for _ in range(2):
        job = it.job(b"")
        job = Job(job.entry, job.states_at, replace(job.work, mode=Mode.CHECK, fence=1, ttr_ms=1_000))
        it.threads.submit(Batch(job, calls, it.worker.states(job.states_at, 1)))
    it.until(lambda: len(asking) == 2)
    threads = [it.running(it.entry - 1), it.running(it.entry)]
    until_ns = 2**60
    assert it.threads.extend(asking[1], until_ns)
    ends_ns = [it.worker.cells[2 * thread] + 10**9 for thread in threads]
    it.opened.set()
    it.until(lambda: len(it.ended) == 2)
    assert ends_ns == [until_ns] * 2


def test_a_single_task_behind_a_slow_one_is_looked_after_and_gets_a_thread(tmp_path: Path) -> None:
    it = Threads(tmp_path)
    assert not it.submit(b"wait"), "it has a thread of its own, so nobody need look"
    it.running(it.entry)
    assert it.submit(b""), "it waits for the only thread, so somebody must look"
    it.until(lambda: len(it.ended) == 1)
    assert it.ended[0].batch.work.number == 2
    it.opened.set()
    it.until(lambda: len(it.ended) == 2)


@pytest.mark.parametrize("lowered", ["the handler's pace", "the throttle's limit"])
async def test_a_task_is_not_forgotten_if_its_thread_finds_that_it_is_one_too_many(
    tmp_path: Path, lowered: str
) -> None:
    """The task got a thread of its own, so the event loop did not look after it. No other task comes or ends."""
    it = Threads(tmp_path)
    reports: asyncio.Queue[int] = asyncio.Queue()
    loop = asyncio.get_running_loop()

    def send(some, room):
        for report in some:
            loop.call_soon_threadsafe(reports.put_nowait, report.number)

    handlers = {"t.act": it.calls}
    runner = IoRunner(loop, handlers, Context(), it.worker, send, 16, 16, 0, 16, lambda: None, mock.Mock())
    threads = runner._threads
    pace = threads.pace("t.act", Mode.RUN)
    pace.next_ns = 2**62
    runner.submit(it.job(b"wait"))
    it.running(it.entry)

    def start_and_lower() -> bool:
        del threads._start
        if lowered == "the handler's pace":
            pace.threads = 1
        else:
            runner._room.most = 1  # until the next measurement
        return threads._start()

    threads._start = start_and_lower
    runner.submit(it.job(b""))
    eventually("the new thread sleeps", lambda: threads._asleep)
    try:
        assert await asyncio.wait_for(reports.get(), DEADLINE_S / 2) == 2
    finally:
        it.opened.set()
    assert await reports.get() == 1


def test_an_interruption_hits_no_other_task_of_its_thread(tmp_path: Path) -> None:
    it = Threads(tmp_path)
    for number in range(1, 51):
        it.is_spinning = False
        it.submit(b"spin", *[b""] * 50)
        while not it.is_spinning:  # the journal shows the task a moment before it can be interrupted
            time.sleep(0)
        thread = it.running(it.entry)
        it.threads.interrupt(thread, it.worker.cells[2 * thread])
        it.until(lambda ends=51 * number: len(it.ended) == ends)
    assert {end.ended for end in it.ended} == {Ended.DONE}
    assert it.caught == [1] * 50


@pytest.mark.parametrize("then", ["lets it pass", "returns", "raises"])
@pytest.mark.parametrize("later", ["in the same batch", "in another batch"])
def test_no_task_gets_the_connection_of_a_thread_that_was_interrupted(
    tmp_path: Path, then: str, later: str
) -> None:
    """The lease stays, as in a process that cannot be replaced yet."""
    it = Threads(tmp_path)
    connection = local()
    answers = []

    def ask(task: CurrentTask, body: bytes) -> None:
        unread = vars(connection).setdefault("unread", deque())
        unread.append(body)
        try:
            while body == b"slow":
                it.is_spinning = True
                time.sleep(0.001)
        except TimeIsUp:
            if then == "lets it pass":
                raise
            if then == "raises":
                raise RuntimeError("nothing was sent") from None
            return
        answers.append(unread.popleft())

    it.calls = replace(it.calls, run=ask)
    others = b"first", b"second"
    it.submit(b"slow", *(others if later == "in the same batch" else ()))
    eventually("it waits for its answer", lambda: it.is_spinning)
    thread = it.running(it.entry)
    if later == "in another batch":
        it.submit(*others)
    it.threads.interrupt(thread, it.worker.cells[2 * thread])
    eventually("all have ended", lambda: len(answers) == 2 and not it.threads.running)
    assert answers == [b"first", b"second"]
    assert (it.threads._threads, it.threads._awake) == (1, 0)


def test_the_only_thread_is_replaced_although_its_thread_stop_hook_hangs(tmp_path: Path) -> None:
    """The hook may wait for an answer on the connection that TimeIsUp has damaged."""
    it = Threads(tmp_path)
    it.threads._room.allowed = 1
    is_in_hook = Event()
    it.threads._on_stop = lambda: (is_in_hook.set(), it.opened.wait(DEADLINE_S))
    it.submit(b"spin", b"", b"")
    eventually("it spins", lambda: it.is_spinning)
    thread = it.running(it.entry)
    it.threads.interrupt(thread, it.worker.cells[2 * thread])
    eventually("all have ended", lambda: len(it.ended) == 3 and is_in_hook.is_set(), DEADLINE_S / 2)
    it.opened.set()
    assert [(end.position, end.ended) for end in it.ended] == [(at, Ended.DONE) for at in range(3)]


def test_the_first_task_of_a_process_may_import_modules_and_does_not_say_how_much_others_compute(
    tmp_path: Path,
) -> None:
    it = Threads(tmp_path)
    it.threads.pace("t.act", Mode.RUN).next_ns = 0
    it.submit(b"")
    it.until(lambda: it.threads.running == 0)
    assert not it.threads.samples
    it.threads.pace("t.act", Mode.RUN).next_ns = 1
    it.submit(b"")
    it.until(lambda: "t.act" in it.threads.samples)


def test_tasks_that_come_one_by_one_share_one_thread(tmp_path: Path) -> None:
    it = Threads(tmp_path)
    it.threads.pace("t.act", Mode.RUN).threads = 16
    for number in range(1, 6):
        it.submit(b"")
        deadline = time.monotonic() + DEADLINE_S
        while len(it.ended) < number or it.threads.running:
            assert time.monotonic() < deadline
            time.sleep(0.001)
    assert it.threads._started == 1
