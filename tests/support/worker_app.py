"""An application whose handlers misbehave in every way that a worker must survive."""

from __future__ import annotations

import asyncio
import ctypes
import logging
import os
import resource
import signal
import socket
import stat
import subprocess
import sys
import threading
import time
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext, suppress

import uvloop

from oncekeeper import App
from oncekeeper.context import CurrentTask, current_task
from oncekeeper.errors import AlreadyExecuted, CommitUnknown, SecondTransaction, TimeIsUp
from oncekeeper.raised.error_rule import no_effect
from oncekeeper.worker.frames import ReportFrame, encode
from oncekeeper.worker.messages import Ended, Part, Report
from tests.support.hostile_deeds import ASYNC_DEEDS
from tests.support.recorder import lines, record, wait_for_file

app = App("bad", absent_after=0)
if "ONCE_TEST_UVLOOP" in os.environ:
    asyncio.set_event_loop_policy(uvloop.EventLoopPolicy())
leaked: list[bytes] = []
sockets: list[socket.socket] = []


def descriptors() -> list[int]:
    """All but the standard three. Our socket's number is the one it had in the parent, who may have many open."""
    return [fd for fd in map(int, os.listdir("/proc/self/fd")) if fd > 2]


def write_to_sockets(data: bytes) -> None:
    for fd in descriptors():
        try:
            if stat.S_ISSOCK(os.fstat(fd).st_mode):
                os.write(fd, data)
        except OSError:
            continue  # it was the listing's own, and is closed


@app.task(kind="cpu", on_doubt="rerun")
def nothing() -> None:
    return None


@app.task(kind="cpu")
def double(n: int) -> int:
    return 2 * n


@app.task(kind="cpu")
def odd_raises(n: int) -> int | None:
    if n % 2:
        raise ValueError(f"{n} is odd")
    return None


@app.task(kind="cpu")
def leave(how: str) -> None:
    if how == "SystemExit":
        sys.exit(7)
    if how == "KeyboardInterrupt":
        raise KeyboardInterrupt
    if how == "_exit":
        os._exit(5)
    if how == "segfault":
        ctypes.string_at(0)
    if how == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    if how == "close":
        os.closerange(3, max(descriptors()) + 1)
    if how in ("scribble", "lie"):
        report = Report(999, (Part(0, 1, Ended.DONE),), 0, 0, 0, 0)
        write_to_sockets(b"\xff\xff\xff\xff" if how == "scribble" else encode(ReportFrame((report,))))
        time.sleep(600)
    if how == "done":
        raise AlreadyExecuted("it stands already")
    if how == "second":
        raise SecondTransaction("one mark cannot tell of two")
    if how == "unknown":
        raise CommitUnknown("the connection was lost")


@app.task(kind="io")
def leave_io(how: str) -> None:
    if how == "second":
        raise SecondTransaction("one mark cannot tell of two")
    if how == "unknown":
        raise CommitUnknown("the connection was lost")


@app.task(kind="cpu")
def effect(path: str, n: int, die_at: int = -1, pause_s: float = 0.0, until: str = "") -> None:
    record(path, str(n))
    if until:
        wait_for_file(until)
    if n == die_at:
        os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(pause_s)


@app.task(kind="cpu", ttr=0.3)
def hold_interpreter(path: str) -> None:
    record(path, str(os.getpid()))
    # One call into C that does not give the interpreter away.
    sum(range(10**13))


@app.task(kind="io", ttr=0.3)
def hold_interpreter_of_others() -> None:
    sum(range(10**13))


@app.task(ttr=0.3)
async def hold_event_loop(path: str) -> None:
    record(path, str(os.getpid()))
    time.sleep(600)


@app.task(kind="cpu", ttr=600)
def hold_interpreter_long(path: str) -> None:
    record(path, str(os.getpid()))
    sum(range(10**13))


@app.task(kind="cpu", ttr=2)
def leave_process_group(path: str) -> None:
    os.setsid()
    hold_interpreter_long(path)


@app.task(kind="cpu", ttr=60)
def hog(mebibytes: int) -> None:
    held = []
    for _ in range(mebibytes):
        held.append(bytearray(b"x") * (1 << 20))
        time.sleep(0.001)
    time.sleep(60)


@app.task(kind="io")
def stay(pause_s: float) -> int:
    """Returns how much memory this process may allocate."""
    time.sleep(pause_s)
    return resource.getrlimit(resource.RLIMIT_DATA)[0]


@app.task(kind="io")
def end_children() -> list[int]:
    """Returns the signals that ended a program and a forked child, when a task stops them in the usual way."""
    program = subprocess.Popen(["sleep", "600"])
    program.terminate()
    child = os.fork()
    if child == 0:
        time.sleep(600)
    os.kill(child, signal.SIGTERM)
    return [-program.wait(), os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) * -1]


@app.task
def logs(order: int) -> None:
    log = logging.getLogger("shop")
    log.info("order %d\nis charged", order)
    exec(compile("log.info('GET /?token=7')", "/lib/site-packages/http.py", "exec"), {"log": log})
    try:
        raise ValueError("half an emoji: \ud83d")
    except ValueError:
        log.exception("order %d has no receipt", order)
    logging.getLogger("django.request").warning("by a handler of its own")


# As Django does it at its start, and SQLAlchemy with echo=True.
logging.getLogger("django").addHandler(logging.StreamHandler())


@app.task(kind="io")
def leak(mebibytes: int) -> None:
    leaked.append(b"x" * (mebibytes << 20))


@app.task(kind="cpu", memory="200MB")
def need(mebibytes: int) -> None:
    bytes(b"x" * (mebibytes << 20))


@app.task(kind="cpu")
def chatter(lines: int) -> None:
    print("to standard output")
    print("to standard error", file=sys.stderr)
    os.write(1, b"raw \x00\xff bytes\n")
    for n in range(lines):
        print("flood", n)


@app.task(kind="cpu")
def giant(size: int) -> str:
    return "x" * size


@app.task(kind="cpu")
def no_json() -> object:
    return object()


@app.task(kind="cpu", ttr=600)
def spawn_child(path: str) -> None:
    """In three ways; the last one is a daemon with another environment, whose parent has ended."""
    pids = [subprocess.Popen(["sleep", "600"], start_new_session=own).pid for own in (False, True)]
    daemon = subprocess.check_output(["setsid", "env", "-i", "sh", "-c", "sleep 600 >&- 2>&- & echo $!"])
    record(path, "\n".join(map(str, [*pids, int(daemon)])))
    time.sleep(600)


@app.task(kind="cpu")
def which() -> tuple[str, int, int]:
    task = current_task()
    return task.id_text, task.fence, task.attempt


@app.task(kind="io", ttr=30)
def meet(path: str, others: int) -> int:
    """Returns only if ``others`` tasks run at the same time."""
    record(path, "here")
    while (seen := len(lines(path))) < others:
        time.sleep(0.005)
    return seen


@app.task(kind="io", ttr=60)
def wait_for(path: str) -> None:
    """Ends when the file exists; at once without a path."""
    while path and not os.path.exists(path):
        time.sleep(0.001)


@app.task(kind="io", ttr=0.4)
def tidy(path: str, then: str) -> None:
    try:
        while True:
            time.sleep(0.005)
    except TimeIsUp:
        record(path, "tidied up")
        if then == "raise":
            raise
        if then == "fail":
            raise RuntimeError("nothing was sent") from None
        if then == "break":
            raise RuntimeError("cannot roll back: a COMMIT is on its way")  # noqa: B904 - as libraries do


_connection = threading.local()


@app.task(kind="io", ttr=0.4)
def ask(question: str) -> str:
    """Uses its thread's own connection, on which answers come in order. "slow" is interrupted before its answer."""
    unread = vars(_connection).setdefault("unread", [])
    unread.append(question)
    with suppress(TimeIsUp):
        while question == "slow":
            time.sleep(0.005)
        return unread.pop(0)
    return "too late"


@app.task(kind="io", ttr=0.4)
def gather() -> None:
    """Runs an event loop of its own, whose task group wraps the interruption."""

    async def part() -> None:
        while True:
            time.sleep(0.005)

    async def parts() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(part())

    asyncio.run(parts())


@app.task(kind="io", ttr=0.4)
def time_out() -> None:
    """Waits in a call that is not written in Python, and raises from there, as a database client does."""
    sockets.extend(socket.socketpair())  # not in a ``with``, because its end is written in Python
    sockets[0].settimeout(0.7)
    sockets[0].recv(1)


def _ask_for_time() -> None:
    task = current_task()
    task.extend("1m")
    task.progress(1, 3, "longer than it may")


def _take_longer(path: str, until: str) -> None:
    _ask_for_time()
    time.sleep(2.5)
    wait_for(until)
    record(path, "ended")


@app.task(ttr=2)
async def take_longer_async(path: str, until: str) -> None:
    _ask_for_time()
    await asyncio.sleep(2.5)
    await asyncio.to_thread(wait_for, until)
    record(path, "ended")


@app.task(kind="io", ttr=2)
def take_longer_io(path: str, until: str) -> None:
    _take_longer(path, until)


@app.task(kind="cpu", ttr=2)
def take_longer_cpu(path: str, until: str) -> None:
    _take_longer(path, until)


@app.task(kind="io", ttr=0.4)
def hang() -> None:
    time.sleep(600)


@app.task(kind="io")
def nap(path: str, pause_s: float) -> str:
    record(path, "asleep")
    time.sleep(pause_s)
    return os.getcwd()


@app.task(kind="io")
async def meet_async(path: str, others: int) -> int:
    record(path, "here")
    while (seen := len(lines(path))) < others:
        await asyncio.sleep(0.005)
    return seen


@app.task(kind="io", ttr=0.3)
async def hang_async(path: str, wait_s: float) -> None:
    def act() -> None:
        time.sleep(wait_s)
        record(path, "an effect of a thread that nobody can cancel")

    try:
        await asyncio.to_thread(act)
    except asyncio.CancelledError:
        record(path, "cancelled")
        raise


@app.task(kind="io", ttr=0.5)
async def nap_in_subtask(path: str) -> None:
    record(path, "here")
    await asyncio.create_task(asyncio.sleep(600))


@app.task(kind="io")
async def cancel_all() -> None:
    for task in asyncio.all_tasks():
        if task is not asyncio.current_task():
            task.cancel()


@app.task(kind="io")
async def misbehave(path: str, do: str) -> str:
    """Does one of ASYNC_DEEDS, and returns whose event loop it was."""
    await ASYNC_DEEDS[do]()
    record(path, do)
    return type(asyncio.get_running_loop()).__module__


@app.task(kind="io")
async def nap_async(pause_s: float) -> None:
    await asyncio.sleep(pause_s)


@app.task(kind="io")
async def giant_async(size: int) -> str:
    return "x" * size


@app.task(kind="io")
async def async_which() -> str:
    await asyncio.sleep(0)
    return current_task().id_text


def _times() -> str:
    return f"{current_task().scheduled_at} {current_task().claimed_ms}"


async def _async_times() -> str:
    return _times()


app.task(kind="cpu", name="cpu_times")(_times)
app.task(kind="io", name="io_times")(_times)
app.task(kind="io", name="async_times")(_async_times)


@app.task(kind="io", on_doubt="check")
def checked(answer: str) -> None:
    return None


@checked.check
def was_checked(answer: str) -> bool | None:
    if answer == "raise":
        raise RuntimeError("the database is away")
    if answer == "die":
        os._exit(9)
    if answer == "id":
        return current_task().id == 77 and current_task().fence == 5
    return {"yes": True, "no": False}.get(answer)


@app.task(kind="io", on_doubt="check", ttr=60)
def fails_later(path: str, found: bool) -> None:
    wait_for_lines(path)
    raise RuntimeError("no answer")


@app.task(kind="io", on_doubt="check", ttr=60)
def is_refused_later(path: str, found: bool) -> None:
    wait_for_lines(path)
    raise no_effect(RuntimeError("refused"))


@is_refused_later.check
@fails_later.check
def answers_later(path: str, found: bool) -> bool:
    wait_for_lines(path)
    return found


def wait_for_lines(path: str) -> None:
    record(f"{path}.begun", "here")
    while not lines(path):
        time.sleep(0.005)


loops: list[asyncio.AbstractEventLoop] = []


@app.task(on_doubt="check")
async def uses_loop() -> None:
    loops.append(asyncio.get_running_loop())


@uses_loop.check
async def is_same_loop() -> bool:
    return loops == [asyncio.get_running_loop()]


class RowCount:
    """A check strategy that answers with the number of rows."""

    def recording(self, task: CurrentTask) -> AbstractContextManager[None]:
        return nullcontext()

    def took_effect(self, task: CurrentTask, arguments: Mapping[str, object]) -> bool | None:
        return 2  # type: ignore[return-value]


@app.task(on_doubt=RowCount())
def counted() -> None:
    return None
