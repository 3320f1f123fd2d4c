"""The reaper: the parent of one worker process. It ends only after every program that the worker started.

A program that a task started in a session of its own survives when the worker's process group is killed. It could
still take effect after a check had said "not yet". So the reaper becomes the parent of all orphans among the
worker's descendants. When the worker has ended, in whatever way, it kills them. Until then it holds the lock of the
worker's journal, and the node does not see the worker's end. So the node runs no check and gives no testimony too
early.

The reaper also kills the worker when a task has reached its deadline, some time after the node's lease has run out
(worker/deadlines.py). A node that is paused (SIGSTOP, a stalled disk, an endless callback) cannot do that. And a
worker cannot always stop itself: while a handler holds the interpreter lock, no other thread of its process runs.

On macOS no process can adopt orphans. There the reaper kills the worker's process group, and the programs that
have its variable (worker/strays.py). On macOS the worker also survives its reaper, so the worker holds the lock,
too.

The worker is forked off before most modules are imported, and before any thread is started.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import select
import signal
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial

from oncekeeper.host.systems import BOOT_CLOCK, IS_LINUX, LOOK_S, USER_SIGNAL, kill_marked, wait_for_lock
from oncekeeper.worker import strays
from oncekeeper.worker.deadlines import POLL_NS, RAN_ON_AT, REAPED_AT, is_overdue, time_left_ns

PR_SET_PDEATHSIG = 1  # linux/prctl.h
PR_SET_DUMPABLE = 4
PR_SET_CHILD_SUBREAPER = 36
TFD_TIMER_ABSTIME = 1  # linux/timerfd.h
KILL_WORKER = USER_SIGNAL
"""The node sends it to the reaper. The node itself knows only the process group in which the worker began."""


def prctl(option: int, value: int) -> None:
    if not IS_LINUX:
        return
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(option, value, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), f"prctl({option}, {value})")


def die_with(parent: int) -> None:
    """Lets the kernel kill this process when the thread that has started it ends. In the node this is the main
    thread (node/pools/process.py)."""
    prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(0)  # the parent had ended before the call


def fork_worker(journal: str, node: int, output: int, while_alive: int) -> None:
    """Forks. Returns only in the new process, which becomes the worker. The old process becomes its reaper.

    ``output``: the end of the worker's output pipe that the node reads. The reaper keeps it open. Otherwise, when
    the node has died, a handler's ``print`` would fail before the worker is killed, and the journal would say that
    the task had no effect. ``while_alive``: the end of another pipe. It closes when the reaper exits, which the
    node can notice."""
    die_with(node)
    lock = os.open(journal, os.O_RDWR | os.O_CLOEXEC)
    wait_for_lock(lock)  # waits until all of the slot's former process is gone
    prctl(PR_SET_CHILD_SUBREAPER, 1)
    reaper = os.getpid()
    worker = os.fork()
    if worker == 0:
        if IS_LINUX:
            strays.set_limit(strays.limit_of(strays.variable_of(lock)))  # in case the reaper is killed
            os.close(lock)
        else:
            os.set_inheritable(lock, True)  # the worker may be another program
        os.close(output)
        os.close(while_alive)
        die_with(reaper)
        return
    for fd in map(int, os.listdir("/proc/self/fd" if IS_LINUX else "/dev/fd")):
        if fd > 2 and fd not in (lock, output, while_alive):
            with suppress(OSError):  # listdir() has closed its own descriptor already
                os.close(fd)  # above all the worker's socket: the node notices the worker's end by it
    unreaped = [worker]
    kill = partial(_kill, reaper, unreaped)
    _outlive_all(node, kill)
    shared = memoryview(mmap.mmap(lock, 0))
    check_deadline = partial(_kill_at_deadline, shared, kill)
    if IS_LINUX:
        _guard(worker, check_deadline)
        if not shared[REAPED_AT]:  # after a freeze, the node may have killed the worker before we woke up
            _note_overdue(shared)
        unreaped.clear()  # once it is reaped, another process may get its pid
        status = _reap(worker)
    else:
        status = _guard_by_polling(worker, node, kill, check_deadline)
        unreaped.clear()
        kill_marked(f"{strays.VARIABLE}={strays.variable_of(lock)}", group=reaper)
    _end_as(status)


def _outlive_all(node: int, kill: Callable[[], None]) -> None:
    """Makes this process survive until all that the worker has started is gone.

    It leaves the process group that the node kills, so only the worker stays there. It ignores signals. If the node
    ends, it gets SIGTERM from the kernel, and kills the worker.
    """

    def check_the_node(*_: object) -> None:
        if os.getppid() != node:
            kill()

    for number in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP, signal.SIGCHLD, signal.SIGTERM}:
        signal.signal(number, signal.SIG_IGN)
    signal.signal(KILL_WORKER, lambda *_: kill())
    signal.signal(signal.SIGTERM, check_the_node)
    prctl(PR_SET_PDEATHSIG, signal.SIGTERM)
    _begin_group()
    check_the_node()


def _begin_group() -> None:
    """Moves this process to a group of its own. It must not be paused together with the node's group, as by Ctrl-Z
    in a terminal.

    Our pid is already the id of the worker's group. So a short-lived child creates the new group, and we join it.
    """
    until_closed, open_end = os.pipe()
    other = os.fork()
    if other == 0:
        os.close(open_end)
        os.read(until_closed, 1)
        os._exit(0)
    os.setpgid(other, other)
    os.setpgid(0, other)
    os.close(until_closed)
    os.close(open_end)
    os.waitpid(other, 0)


def _kill_at_deadline(journal: memoryview, kill: Callable[[], None]) -> int:
    """Kills the worker if one of its tasks has reached its deadline. Returns the time at which to look again."""
    now_ns = time.clock_gettime_ns(BOOT_CLOCK)
    if not (left_ns := time_left_ns(journal, now_ns)):
        kill()
        if not journal[
            REAPED_AT
        ]:  # the worker runs nothing after the first kill, however long it takes to end
            _note_overdue(journal)
        journal[REAPED_AT] = 1
    return now_ns + (left_ns or POLL_NS)


def _note_overdue(journal: memoryview) -> None:
    if is_overdue(journal, time.clock_gettime_ns(BOOT_CLOCK)):
        journal[RAN_ON_AT] = 1


def _guard(worker: int, check_deadline: Callable[[], int]) -> None:
    """Returns when the worker has ended. Until then it calls ``check_deadline`` at each time that the last call
    returned."""
    libc = ctypes.CDLL(None, use_errno=True)
    timer = libc.timerfd_create(BOOT_CLOCK, 0)  # it also goes on while the machine is suspended
    if timer < 0:
        raise OSError(ctypes.get_errno(), "timerfd_create(CLOCK_BOOTTIME)")
    ends, told_of_ends = os.pipe()
    os.set_blocking(told_of_ends, False)
    signal.signal(signal.SIGCHLD, lambda *_: None)  # without a handler, nothing is written to the pipe
    signal.set_wakeup_fd(told_of_ends, warn_on_full_buffer=False)
    poll = select.poll()
    for fd in (timer, ends):
        poll.register(fd, select.POLLIN)
    while True:
        while (ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)) is not None:
            if ended.si_pid == worker:
                return
            os.waitpid(ended.si_pid, 0)  # an orphan, which has become our child
        spec = struct.pack("=qqqq", 0, 0, *divmod(min(check_deadline(), 2**62), 10**9))
        libc.timerfd_settime(timer, TFD_TIMER_ABSTIME, spec, None)
        if (ends, select.POLLIN) in poll.poll():
            os.read(ends, 4096)


def _guard_by_polling(
    worker: int, node: int, kill: Callable[[], None], check_deadline: Callable[[], int]
) -> int:
    """Like ``_guard``, but by polling, for systems other than Linux. Returns the worker's wait status."""
    while not (ended := os.waitpid(worker, os.WNOHANG))[0]:
        check_deadline()
        if os.getppid() != node:
            kill()
        time.sleep(LOOK_S)
    return ended[1]


def _kill(group: int, unreaped: list[int]) -> None:
    """Kills the worker, which a task may have moved to another group, and then its process group. In the
    reverse order, a handler could see its program fail, and say that the task had no effect.

    Signal handlers call this, and signals may come fast. So it must not take long."""
    for worker in unreaped:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(worker, signal.SIGKILL)
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(group, signal.SIGKILL)


def _reap(worker: int) -> int:
    """Waits for the worker, and then for all others, which are killed. Returns the worker's wait status."""
    found = None
    while True:
        try:
            ended, status = os.waitpid(-1, 0)
        except ChildProcessError:
            return found or 0
        if ended == worker:
            found = status
        if found is not None:
            # Look for children after each end, because the children of an ended process have become ours.
            for child in _children():
                # PermissionError: the process belongs to another user (sudo), so we can only wait for its end.
                with suppress(ProcessLookupError, PermissionError):
                    os.kill(child, signal.SIGKILL)


def _children() -> Iterator[int]:
    for name in filter(str.isdecimal, os.listdir("/proc")):
        with suppress(OSError), open(f"/proc/{name}/stat", "rb") as file:  # OSError: the process has ended
            _, parent, *_ = file.read().rpartition(b")")[2].split()
            if int(parent) == os.getpid():
                yield int(name)


def _end_as(status: int) -> None:
    """Ends this process in the same way as the worker ended, because the node sees only how this process ends."""
    if os.WIFSIGNALED(status):
        prctl(PR_SET_DUMPABLE, 0)  # no core dump of the reaper: the worker has left its own
        with suppress(OSError):  # SIGKILL has no handler
            signal.signal(os.WTERMSIG(status), signal.SIG_DFL)
        os.kill(os.getpid(), os.WTERMSIG(status))
    os._exit(os.waitstatus_to_exitcode(status))
