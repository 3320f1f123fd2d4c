"""What differs between operating systems. It uses only the standard library, and all other modules may import it.

Clusters run on Linux. `oncekeeper dev` also runs on macOS. The client and the test kit also run on Windows, so they
must not use what Windows lacks when they are imported.

Where macOS lacks a call of Linux, we use calls and programs that both have. So the tests can run that code on Linux
(tests/cluster/test_other_systems.py).
"""

from __future__ import annotations

import errno
import os
import select
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import mmap

IS_POSIX = hasattr(os, "fork")
IS_LINUX = IS_POSIX and sys.platform == "linux" and hasattr(time, "CLOCK_BOOTTIME")
"""Whether there are /proc, prctl(2), and descriptors for processes and timers."""

NEEDS_LINUX = "a node needs Linux: " + (
    "on this system, use `oncekeeper dev` or a container"
    if IS_POSIX
    else "on this system, use WSL or a container"
)

BOOT_CLOCK: int = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", 0))
"""The clock of leases. All processes of a machine share it, and it goes on while the machine sleeps. On macOS,
CLOCK_MONOTONIC does that (clock_gettime(3))."""

USER_SIGNAL: int = getattr(signal, "SIGUSR1", 0)
UNKNOWN_BOOT = "unknown-"
LOOK_S = 0.02  # how often to look for something that only Linux can report


def boot_ns() -> int:
    """Returns the time of BOOT_CLOCK. Windows has no such clocks, and no workers that must share one."""
    return time.clock_gettime_ns(BOOT_CLOCK) if IS_POSIX else time.monotonic_ns()


@cache
def boot_id() -> str:
    """Returns a text that is different after each start of the machine.

    If the system has no such id, the text begins with UNKNOWN_BOOT, and is different in each process."""
    if IS_LINUX:
        with open("/proc/sys/kernel/random/boot_id") as file:
            return file.read().strip()
    said = _output("sysctl", "-n", "kern.bootsessionuuid", path=f"{os.environ.get('PATH', '')}:/usr/sbin")
    return said.strip() or UNKNOWN_BOOT + os.urandom(16).hex()


def cores() -> int:
    """Returns on how many cores this process may run."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


# --- files ----------------------------------------------------------------------------------------


def sync(fd: int) -> None:
    """Waits until a file or directory is on the disk. On macOS, fsync(2) leaves it in the disk's cache."""
    if not IS_LINUX and IS_POSIX:
        import fcntl

        if (full_sync := getattr(fcntl, "F_FULLFSYNC", None)) is not None:
            try:
                fcntl.fcntl(fd, full_sync)
                return
            except OSError as error:
                # Some file systems do not have it. After any other error, a second sync would prove nothing.
                if error.errno not in (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL):
                    raise
    os.fsync(fd)


def sync_data(fd: int) -> None:
    """Like ``sync``, but the file's times may be left out."""
    if hasattr(os, "fdatasync"):
        os.fdatasync(fd)
    else:
        sync(fd)


def reserve(fd: int, size: int) -> None:
    """Fills a new file with this many zeros. Raises OSError if the disk has no room for them."""
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(fd, 0, size)
        return
    while size:
        size -= os.write(fd, bytes(size))


def return_free_memory() -> None:
    """Gives the gaps in the heap back to the system. glibc would keep them; other C libraries lack the function."""
    import ctypes

    if trim := getattr(ctypes.CDLL(None), "malloc_trim", None):
        trim(0)


def file_in_memory(name: str) -> int:
    """Returns a descriptor of memfd_create(2), on Linux. It asks the C library, because conda-forge's Python lacks
    the function."""
    import ctypes

    fd: int = ctypes.CDLL(None, use_errno=True).memfd_create(os.fsencode(name), 1)  # MFD_CLOEXEC
    if fd < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return fd


def try_lock(fd: int, *, shared: bool = False) -> bool:
    """Takes the flock(2) of a file. Returns False if another holder prevents that."""
    import fcntl

    try:
        fcntl.flock(fd, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def is_held(path: str | os.PathLike[str]) -> bool:
    """Whether a live process holds the lock."""
    try:
        file = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError, NotADirectoryError:
        return False
    try:
        # A shared lock, so that two processes that ask at the same time do not take each other for the holder.
        return not try_lock(file, shared=True)
    finally:
        os.close(file)


def wait_for_lock(fd: int) -> None:
    import fcntl

    fcntl.flock(fd, fcntl.LOCK_EX)


def unlock(fd: int) -> None:
    import fcntl

    fcntl.flock(fd, fcntl.LOCK_UN)


def is_readable(fd: int) -> bool:
    """Whether a socket has data, or was closed by the other side."""
    if not hasattr(select, "poll"):
        return bool(select.select([fd], [], [], 0)[0])
    poll = select.poll()  # except on Windows, select() fails in programs with more than a thousand files
    poll.register(fd, select.POLLIN)
    return bool(poll.poll(0))


# --- processes ------------------------------------------------------------------------------------


def at_fork(**hooks: Callable[[], object]) -> None:
    """``os.register_at_fork``, on systems that can fork."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(**hooks)


def hide_from_forks(pages: mmap.mmap) -> None:
    """Leaves this memory out of the processes that this one forks. They die if they touch it."""
    import ctypes
    import mmap

    if IS_LINUX:
        pages.madvise(mmap.MADV_DONTFORK)
        return
    address = ctypes.c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(pages)))
    mapped = [(ctypes.CDLL(None).munmap, address, ctypes.c_size_t(len(pages)))]

    def unmap() -> None:
        while mapped:  # not again in a child's child, which may have other memory there
            munmap, *place = mapped.pop()
            munmap(*place)

    at_fork(after_in_child=unmap)


def signal_at_end_of(parent: int, number: int) -> None:
    """Lets this process get a signal when its parent ends. The caller must then check that the parent is still
    alive."""
    import ctypes
    import threading

    def watch() -> None:
        while os.getppid() == parent:
            time.sleep(5 * LOOK_S)
        os.kill(os.getpid(), number)

    if IS_LINUX:
        ctypes.CDLL(None).prctl(1, number, 0, 0, 0)  # PR_SET_PDEATHSIG of linux/prctl.h
    else:
        threading.Thread(target=watch, name="parent", daemon=True).start()


def kill_marked(mark: str, group: int = 0, wait_s: float = float("inf")) -> bool:
    """Kills the other processes that have ``mark`` (NAME=value) in their environment or are in the process group.
    Returns True when ps(1) shows that all have ended, and False if it does not within ``wait_s``.

    It is for systems without /proc. macOS may hide the environment of its own programs."""
    import re

    deadline = time.monotonic() + wait_s
    while True:
        listed = _output("ps", "axeww", "-o", "pid=", "-o", "pgid=", "-o", "stat=", "-o", "command=")
        rows = {
            int(row[0]): row[1:] for row in re.findall(r"^ *(\d+) +(\d+) +(\S+)(.*)", listed, re.MULTILINE)
        }
        has_worked = rows.pop(os.getpid(), None) is not None
        found = [
            pid
            for pid, (its_group, state, text) in rows.items()
            if not state.startswith("Z") and (0 < group == int(its_group) or f" {mark} " in f"{text} ")
        ]
        if has_worked and not found:
            return True
        for pid in found:
            with suppress(ProcessLookupError, PermissionError):
                os.kill(pid, signal.SIGKILL)
        if time.monotonic() > deadline:
            return False
        time.sleep(LOOK_S)


def _output(*command: str, path: str = os.defpath) -> str:
    """Returns what a program prints, or "" if it fails. It gets neither our environment nor our process group."""
    import subprocess

    try:
        ran = subprocess.run(command, capture_output=True, env={"PATH": path}, process_group=0, check=True)
    except OSError, subprocess.CalledProcessError:
        return ""
    return ran.stdout.decode(errors="replace")


def rss_bytes(pid: int) -> int:
    """Returns how much memory this process has."""
    try:
        with open(f"/proc/{pid}/statm", "rb") as file:
            return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except OSError, IndexError:
        return 0  # the process has ended, or this is not Linux
