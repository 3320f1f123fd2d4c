"""One worker process, seen from the node: starts it, exchanges messages with it, kills it, and notices its end."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from typing import cast

import msgspec

import oncekeeper
from oncekeeper.host.pidfds import open_process
from oncekeeper.host.systems import IS_LINUX
from oncekeeper.message.decoding_errors import UNDECODABLE
from oncekeeper.text.cutting import cut_bytes
from oncekeeper.worker import reaper, strays
from oncekeeper.worker.frames import (
    BrokenFrame,
    Down,
    Frames,
    ReportFrame,
    Spec,
    Told,
    Up,
    WorkerHello,
    encode,
)
from oncekeeper.worker.output import PrintedLine, read_line
from oncekeeper.worker.start import START

LINE_BYTES_MAX = 16 * 1024
LINES_PER_S_MAX = 500
PIPE_BYTES = 1 << 18  # of one read
LAST_MESSAGES_S = 1.0  # how long to wait for the last messages in a dead process's socket


class Lines:
    """Splits a worker's output into lines. If there are too many in a second,
    the rest is counted and not logged."""

    def __init__(self, on_line: Callable[[PrintedLine], None]) -> None:
        self._on_line = on_line
        self._rest = b""
        """The start of a line whose end has not come yet."""
        self._second = 0
        """The second of the loop's clock in which the last line came."""
        self._left = LINES_PER_S_MAX
        """How many more lines may be logged in that second."""
        self._dropped = 0
        """How many lines were dropped since that was last logged."""

    def data_received(self, data: bytes) -> None:
        *lines, self._rest = (self._rest + data).split(b"\n")
        if len(self._rest) > LINE_BYTES_MAX:
            lines.append(self._rest)
            self._rest = b""
        for line in lines:
            self._take(line)

    def end(self) -> None:
        if self._rest:
            self._take(self._rest)
        self._say_dropped()

    def _take(self, line: bytes) -> None:
        loop = asyncio.get_running_loop()
        if int(loop.time()) != self._second:
            self._second = int(loop.time())
            self._left = LINES_PER_S_MAX
        if self._left <= 0:
            if not self._dropped:
                loop.call_later(1.0, self._say_dropped)
            self._dropped += 1
            return
        self._left -= 1
        self._on_line(read_line(cut_bytes(line, LINE_BYTES_MAX, "backslashreplace")))

    def _say_dropped(self) -> None:
        if self._dropped:
            self._on_line(PrintedLine(f"({self._dropped} lines were dropped)"))
            self._dropped = 0


class OutputPipe:
    """Reads the pipe with a worker's output, until it ends or is closed.

    It does not use ``connect_read_pipe``, because uvloop closes such a pipe twice, and the second time its number
    may be that of a file which another thread has just opened.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, fd: int, lines: Lines) -> None:
        self._loop = loop
        self._fd = fd
        self._lines = lines
        os.set_blocking(fd, False)
        loop.add_reader(fd, self._read)

    def _read(self) -> None:
        with contextlib.suppress(BlockingIOError):
            if data := os.read(self._fd, PIPE_BYTES):
                self._lines.data_received(data)
            else:
                self.close()

    def close(self) -> None:
        if self._fd >= 0:
            self._loop.remove_reader(self._fd)
            os.close(self._fd)
            self._fd = -1
            self._lines.end()


class WorkerProcess(asyncio.Protocol):
    """``on_end`` is called once, after the last messages of the process were delivered.

    The node starts a *reaper*, whose child is the worker. The reaper kills the worker at its deadline, and then the
    programs that the worker has started. *Strays* are such programs that have outlived the reaper."""

    def __init__(
        self,
        on_hello: Callable[[WorkerHello], None],
        on_reports: Callable[[Told], None],
        on_line: Callable[[PrintedLine], None],
        on_end: Callable[[int], None],
    ) -> None:
        self.pid = 0  # the worker's pid; until it says hello, that of its reaper (worker/reaper.py)
        self._group = 0
        """The process group of the reaper, the worker and their programs."""
        self.killed_why = ""
        """Why the node has killed it, in words for people; "" if it has not."""
        self.killed_for = ""  # one of KILLED_FOR (node/pools/events.py)
        self._on_hello = on_hello
        self._on_reports = on_reports
        self._on_line = on_line
        self._on_end = on_end
        self._frames = Frames()
        """Divides the bytes from the socket into messages."""
        self._decode = msgspec.msgpack.Decoder(Up).decode
        self._out: list[bytearray] = []
        """The encoded messages for the next write."""
        self._transport: asyncio.Transport | None = None
        """The socket to the worker. None until it is connected."""
        self._output: OutputPipe | None = None
        """Reads what the worker prints."""
        self._process: subprocess.Popen[bytes] | None = None
        """The reaper. None before ``spawn``."""
        self._until_end = -1  # a descriptor that is readable when the reaper has ended
        self._stray_variable = ""
        """A value in the environment of all these processes, by which strays are found."""
        self._has_strays = False  # whether programs of the worker may have outlived the reaper
        self._hung_up = False
        """Whether the socket has ended, so that no more messages can come."""
        self._has_ended = False
        """Whether ``on_end`` was called."""
        self._loop = asyncio.get_running_loop()

    def spawn(self, spec: Spec) -> None:
        """Starts the process. Call it on the main thread: Linux kills the process when the *thread*
        that has started it ends."""
        if threading.current_thread() is not threading.main_thread():
            raise RuntimeError(
                "workers must be started by the main thread: they die with the thread that did"
            )
        if spec.program and not os.access(os.path.join(spec.app_dir, spec.program), os.X_OK):
            raise OSError(f"worker={spec.program} is no program in {spec.app_dir}")
        self._stray_variable = strays.variable_of(spec.journal)
        ours, theirs = socket.socketpair()
        read_end, write_end = os.pipe()
        until_end, while_alive = os.pipe()
        spec = msgspec.structs.replace(spec, fd=theirs.fileno())
        arguments = [oncekeeper.__file__, msgspec.json.encode(spec).decode()]
        arguments += [spec.program, spec.journal, *map(str, (os.getpid(), read_end, while_alive))]
        try:
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-c", START, *arguments],
                cwd=spec.app_dir or None,
                stdin=subprocess.DEVNULL,
                stdout=write_end,
                stderr=write_end,
                pass_fds=(theirs.fileno(), read_end, while_alive),
                env={**os.environ, strays.VARIABLE: self._stray_variable},
                umask=spec.umask,
                process_group=0,  # a group of its own: programs that a handler starts are killed with it
            )
        except BaseException:
            ours.close()
            os.close(read_end)
            os.close(until_end)
            raise
        finally:
            theirs.close()
            os.close(write_end)
            os.close(while_alive)
        self.pid = self._group = self._process.pid
        if IS_LINUX:  # the pipe ends a moment before the process does
            os.close(until_end)
            until_end = open_process(self.pid)
        self._until_end = until_end
        self._loop.add_reader(self._until_end, self._exited)
        self._output = OutputPipe(self._loop, read_end, Lines(self._on_line))
        ours.setblocking(False)
        self._connecting = self._loop.create_task(self._connect(ours))

    async def _connect(self, ours: socket.socket) -> None:
        await self._loop.create_unix_connection(lambda: self, sock=ours)

    # --- the socket --------------------------------------------------------------------------------------------

    def send(self, message: Down) -> None:
        """Sends a message. All messages that come before the event loop runs again are sent in one write."""
        if not self._out:
            self._loop.call_soon(self._write)
        self._out.append(encode(message))

    def _write(self) -> None:
        if self._transport is None:
            if not self._has_ended:
                self._loop.call_later(0.005, self._write)  # the connection will be there in a moment
            return
        if not self._transport.is_closing():
            self._transport.write(b"".join(self._out) if len(self._out) > 1 else self._out[0])
        self._out.clear()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport is no subclass of it

    def data_received(self, data: bytes) -> None:
        messages: list[Up] = []
        broken = ""
        try:
            for payload in self._frames.feed(data):
                message = self._decode(payload)
                last = messages[-1] if messages else None
                if isinstance(message, ReportFrame) and isinstance(last, ReportFrame):
                    # The coordinator looks only once for all reports of a frame.
                    messages[-1] = ReportFrame(last.reports + message.reports, message.room or last.room)
                else:
                    messages.append(message)
        except (BrokenFrame, *UNDECODABLE) as error:
            broken = f"it broke the frame format: {error}"
        for message in messages:
            if isinstance(message, WorkerHello):
                self.pid = message.pid
                self._on_hello(message)
            else:
                self._on_reports(message)
        if broken:
            self.kill(broken)

    def gather(self, wait_s: float) -> None:
        """Leaves the next messages in the socket for a moment, so that not each of them wakes the node."""
        if (transport := self._transport) is not None and transport.is_reading():
            transport.pause_reading()
            self._loop.call_later(wait_s, self._read_again)

    def _read_again(self) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        self._hung_up = True
        if self._process is not None and self._process.returncode is None:
            # The process is ending, or a handler has closed our socket.
            # In both cases we get no more messages from it.
            self._loop.call_later(LAST_MESSAGES_S, self.kill, "it closed its connection")
        else:
            self._end()

    # --- the end -----------------------------------------------------------------------------------------------

    def kill(self, why: str, killed_for: str = "") -> None:
        """Kills the worker and its process group. Of several reasons the first one is kept."""
        if self._process is None or self._process.returncode is not None:
            return
        if not self.killed_why:
            self.killed_why = why
            self.killed_for = killed_for
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self._group, signal.SIGKILL)
        # A task may have moved the worker to another group, or paused the reaper.
        for number in (reaper.KILL_WORKER, signal.SIGCONT):
            os.kill(self._process.pid, number)

    def _exited(self) -> None:
        self._loop.remove_reader(self._until_end)
        os.close(self._until_end)
        self._until_end = -1
        # Kill the rest of the group before wait() frees its number. Afterwards the number could belong to others.
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self._group, signal.SIGKILL)
        assert self._process is not None
        # The reaper ends with its worker's exit status. So SIGKILL may also mean that the reaper itself was killed,
        # before it could kill the programs that the worker had started.
        self._has_strays = self._process.wait() == -signal.SIGKILL
        if self._has_strays:
            threading.Thread(target=self._kill_strays, name="strays", daemon=True).start()
        else:
            self._await_last_messages()

    def _kill_strays(self) -> None:
        """Runs in a thread, because reading /proc may block."""
        while not strays.kill_strays(self._stray_variable, LAST_MESSAGES_S):
            pass  # one of them hangs in the kernel: wait, as the reaper would
        with contextlib.suppress(RuntimeError):  # the event loop is closed, because the node has ended
            self._loop.call_soon_threadsafe(self._await_last_messages)

    def _await_last_messages(self) -> None:
        self._has_strays = False
        if self._hung_up:
            self._end()
        else:
            # Its last messages may still be in the socket. Wait for the end of the stream, but not for ever.
            self._loop.call_later(LAST_MESSAGES_S, self._end)

    def _end(self) -> None:
        if self._has_ended or self._has_strays:
            return
        self._has_ended = True
        if self._transport is not None:
            self._transport.abort()
        if self._output is not None:
            self._loop.call_later(LAST_MESSAGES_S, self._output.close)
        assert self._process is not None
        self._on_end(self._process.returncode or 0)


def describe_end(status: int, killed_why: str) -> str:
    """Returns for people why a process has ended."""
    if killed_why:
        return f"the worker was killed: {killed_why}"
    if status < 0:
        try:
            name = signal.Signals(-status).name
        except ValueError:
            name = f"signal {-status}"
        return f"the worker died of {name}"
    return f"the worker exited with status {status}"
