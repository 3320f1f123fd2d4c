"""The worker's side of its socket to the node: takes jobs, and sends reports and the progress of tasks.

A CPU worker reads the socket between its tasks, and runs them by worker/cpu.py. An I/O worker reads it on the event
loop, and runs them by worker/io.py. Both serve until the node sends a Stop.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import threading
import time
from collections.abc import Callable, Mapping
from contextvars import Context
from functools import partial
from typing import cast

import msgspec

from oncekeeper.app import App
from oncekeeper.context import CurrentTask, TaskProgress
from oncekeeper.dedup.ids import TaskId
from oncekeeper.sql.outbox_look import OutboxLook
from oncekeeper.worker.attempts import hosts
from oncekeeper.worker.coroutines import HandlerTask
from oncekeeper.worker.cpu import CpuRunner
from oncekeeper.worker.ended_tasks import EndedTasks
from oncekeeper.worker.forks import Threads, end_child, end_children_of_steps, forked
from oncekeeper.worker.frames import (
    CancelTask,
    Down,
    Frames,
    ItemsTrouble,
    Job,
    OutboxSeen,
    Progressed,
    ReportFrame,
    Spec,
    Stop,
    Up,
    UseThreads,
    encode,
)
from oncekeeper.worker.handlers import Calls
from oncekeeper.worker.inline_steps import INLINE_THREADS, InlineSteps
from oncekeeper.worker.io import IoRunner
from oncekeeper.worker.messages import Report
from oncekeeper.worker.outlet import Outlet
from oncekeeper.worker.setup import call_thread_stop_hooks
from oncekeeper.worker.step_reports import StepReports
from oncekeeper.worker.work_journal import WorkerJournal

RECEIVE_BYTES = 256 * 1024
PROGRESS_PER_S = 20.0  # how many progress messages a worker may send per second
PROGRESS_SPARE = 100.0  # how many it may send in a burst


class Assistant:
    """Gives running tasks more time, and sends their progress to the node (``context.Steward``)."""

    def __init__(
        self, extend: Callable[[CurrentTask, int], None], send: Callable[[Progressed], object]
    ) -> None:
        self._extend = extend
        self._send = send
        self._spare = PROGRESS_SPARE
        """How many progress messages may be sent now. It grows back with time, as in a token bucket."""
        self._told_s = 0.0
        """When a task last told its progress."""

    def extend(self, task: CurrentTask, until_ns: int) -> None:
        if not forked:  # a forked child has no access to the work journal
            self._extend(task, until_ns)

    def progress(self, task: CurrentTask, progress: TaskProgress) -> None:
        now_s = time.monotonic()
        self._spare = min(PROGRESS_SPARE, self._spare + (now_s - self._told_s) * PROGRESS_PER_S)
        self._told_s = now_s
        # A task may tell its progress in a tight loop. Then most messages are dropped, but never the one that says
        # that all is done.
        if not forked and (self._spare >= 1 or 0 < progress.total == progress.done):
            self._spare -= 1
            # If the node is gone, the handler must not fail because of it: its effect may have happened.
            with contextlib.suppress(OSError):
                self._send(Progressed(task.fence, task.id_text, progress))


def _tell_items_trouble(send: Callable[[Up], None], step: TaskId, fence: int, trouble: str) -> None:
    with contextlib.suppress(OSError):  # the node is gone
        send(ItemsTrouble(step, fence, trouble))


class CpuWorker:
    """The CPU worker's side of the socket."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._lock = threading.Lock()  # a handler's threads may tell progress
        self._decode = msgspec.msgpack.Decoder(Down).decode

    def send(self, message: Up) -> None:
        with self._lock:
            self._sock.sendall(encode(message))

    def serve(
        self, handlers: Mapping[str, Calls], context: Context, journal: WorkerJournal, spec: Spec
    ) -> None:
        runner = CpuRunner(handlers, context, journal, lambda report: self.send(ReportFrame((report,))))
        hosts[-1].steward = Assistant(runner.extend, self.send)
        if spec.knows_handler_ended:
            hosts[-1].on_code_ended = EndedTasks(self.send).add
            hosts[-1].on_items_trouble = partial(_tell_items_trouble, self.send)
        frames = Frames()
        while data := self._sock.recv(RECEIVE_BYTES):
            for payload in frames.feed(data):
                message = self._decode(payload)
                if isinstance(message, Stop):
                    return
                if isinstance(message, Job):
                    runner.run(message)


class IoWorker(asyncio.Protocol):
    """The I/O worker's side of the socket, on the event loop."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        make_runner: Callable[[Callable[[tuple[Report, ...], int], None]], IoRunner],
        look_at_outbox: Callable[[], OutboxLook] | None = None,
    ) -> None:
        self._look_at_outbox = look_at_outbox
        self.runner = make_runner(self.send)
        self._closed = loop.create_future()
        """Done when the node has sent a Stop."""
        self._lost = loop.create_future()
        """Done when the socket is closed after that."""
        self._frames = Frames()
        self._decode = msgspec.msgpack.Decoder(Down).decode
        self._outlet: Outlet | None = None
        """Writes to the node. None until the connection is made."""

    async def serve(self, sock: socket.socket) -> None:
        """Runs the jobs that the node sends. After a Stop it finishes them,
        sends the last reports and closes the socket."""
        self._sock = sock
        await asyncio.get_running_loop().create_unix_connection(lambda: self, sock=sock)
        await self._closed
        await self.runner.drained()
        if self._outlet is not None:
            self._outlet.close()
            await self._lost

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        stream = cast(asyncio.Transport, transport)  # uvloop's transport is no subclass of it
        self._outlet = Outlet(self._closed.get_loop(), self._sock, stream)

    def send(self, reports: tuple[Report, ...], room: int) -> None:
        self.send_message(ReportFrame(reports, room))

    def send_message(self, message: Up) -> None:
        """May be called by any thread."""
        if self._outlet is not None:
            self._outlet.write(encode(message))

    def data_received(self, data: bytes) -> None:
        for payload in self._frames.feed(data):
            message = self._decode(payload)
            if isinstance(message, Job):
                self.runner.submit(message)
            elif isinstance(message, CancelTask):
                self.runner.cancel(message.cell, message.started_ns)
            elif isinstance(message, UseThreads):
                self.runner.use_threads(message.count)
            elif isinstance(message, Stop):
                self._close()
            elif self._look_at_outbox is None:
                self.send_message(OutboxSeen(None))
            else:
                threading.Thread(
                    target=self._tell_of_outbox, args=(self._look_at_outbox,), daemon=True
                ).start()

    def _tell_of_outbox(self, look: Callable[[], OutboxLook]) -> None:
        self._closed.get_loop().call_soon_threadsafe(self.send_message, OutboxSeen(look()))

    def connection_lost(self, exc: Exception | None) -> None:
        if not self._closed.done():
            os._exit(1)  # the node is gone, or has closed the connection: no more tasks may start
        if not self._lost.done():
            self._lost.set_result(None)

    def _close(self) -> None:
        if not self._closed.done():
            self._closed.set_result(None)


def serve_io(
    loop: asyncio.AbstractEventLoop,
    sock: socket.socket,
    handlers: Mapping[str, Calls],
    context: Context,
    journal: WorkerJournal,
    spec: Spec,
    app: App,
    look_at_outbox: Callable[[], OutboxLook] | None = None,
) -> None:
    """Runs the event loop until the node sends a Stop. It continues when a handler stops the loop, or raises out
    of it."""
    loop.set_default_executor(Threads())
    loop.call_soon(end_children_of_steps)
    step_reports = hosts[-1].step_reports = StepReports(hosts[-1])
    worker = IoWorker(
        loop,
        lambda send: IoRunner(
            loop,
            handlers,
            context,
            journal,
            send,
            spec.threads,
            spec.async_tasks_max,
            spec.memory_bytes_max,
            spec.room,
            partial(call_thread_stop_hooks, app.thread_stop_hooks),
            step_reports,
        ),
        look_at_outbox,
    )
    hosts[-1].steward = Assistant(
        worker.runner.extend, lambda message: loop.call_soon_threadsafe(worker.send_message, message)
    )
    if spec.knows_handler_ended:
        hosts[-1].on_code_ended = EndedTasks(worker.send_message).add
        hosts[-1].on_items_trouble = partial(_tell_items_trouble, worker.send_message)
    # Somebody who allows only a few threads may have only so many connections, or code that must run alone.
    has_threads = app.threads is None and spec.threads > INLINE_THREADS
    hosts[-1].inline = InlineSteps(hosts[-1], app, handlers, context, worker.runner.run_out, has_threads)
    serving = HandlerTask(worker.serve(sock), loop=loop)
    serving.add_done_callback(lambda _: loop.stop())
    while not serving.done():
        # A handler may call loop.stop(). And asyncio also raises a SystemExit or KeyboardInterrupt of a task out of
        # run_forever(). In both cases the loop continues where it was. Then it reports ended tasks again, because
        # a signal handler of the application may have raised while a report was being sent.
        try:
            loop.run_forever()
        except (SystemExit, KeyboardInterrupt) as error:
            if forked:
                end_child(error)
            loop.call_soon(worker.runner.flush)
    serving.result()
