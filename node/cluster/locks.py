"""Finds out which nodes and supervisors are running on this machine, and sends signals to them.

Each of them holds a ``flock`` on its lock file for as long as it lives. The kernel releases the lock when the
process ends, so the pid in the file is valid only while the lock is held.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from oncekeeper.host.pidfds import open_process, signal_process
from oncekeeper.host.systems import IS_LINUX, try_lock
from oncekeeper.host.systems import is_held as is_held
from oncekeeper.node.cluster.files import ClusterError

RESTART_LOCK = "restart.lock"
"""In a node's directory. A command holds it while it restarts the node (cli/turns.py)."""
POLL_S_MAX = 1.0
"""How long to try for a lock. ``is_held`` takes the lock for a moment, so one failed try proves nothing. A lock
that is still taken after this time has a real holder."""


class Locked(ClusterError):
    """Another live process holds the lock."""


@contextmanager
def hold_lock(path: Path, what: str) -> Iterator[None]:
    """Holds the lock until the end of the ``with`` block, or until the process ends. Raises Locked if another
    process holds it. ``what`` names the holder in the message."""
    file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        deadline = time.monotonic() + POLL_S_MAX
        while not try_lock(file):
            if is_held(path) or time.monotonic() > deadline:
                holder = _pid_in(path)
                raise Locked(f"{what} is running already as process {holder or '?'} (it holds {path})")
            time.sleep(0.001)
        # Write over the former pid, so that the file keeps its block: a full disk would not give it a new one.
        os.ftruncate(file, os.pwrite(file, f"{os.getpid():<10}\n".encode(), 0))
        yield
    finally:
        os.close(file)


def is_shared(path: Path) -> bool:
    """Whether any process holds a shared lock on the file. Two that ask at the same moment may see each other."""
    try:
        with path.open("rb") as file:
            return not try_lock(file.fileno())
    except FileNotFoundError:
        return False


def lock_holder(path: Path) -> int:
    """Returns the pid of the process that holds the lock, or 0 if there is none,
    or if it has not written its pid yet."""
    return _pid_in(path) if is_held(path) else 0


def live_holder(path: Path) -> int:
    """Like ``lock_holder``, but returns 0 while the file still has the pid of the last holder."""
    pid = lock_holder(path)
    return pid if pid and _has_open(pid, path) else 0


def _pid_in(path: Path) -> int:
    try:
        return int(path.read_text("ascii"))
    except OSError, ValueError:
        return 0


def signal_holder(path: Path, number: signal.Signals) -> bool:
    """Sends a signal to the process that holds the lock. Returns False if there is none.

    We first open a pidfd, which always refers to the same process, and only then do we check that this process
    has the lock file open. So the signal cannot reach another process that was given the same pid in between.
    """
    deadline = time.monotonic() + POLL_S_MAX
    while not (pid := live_holder(path)) and is_held(path) and time.monotonic() < deadline:
        time.sleep(0.001)  # the holder has just taken the lock, and not written its pid yet
    if not pid:
        return False
    try:
        if not IS_LINUX:
            os.kill(pid, number)  # other systems have no pidfd
            return True
        pinned = open_process(pid)
    except ProcessLookupError:
        return False
    try:
        if live_holder(path) != pid:
            return False
        signal_process(pinned, number)
    except ProcessLookupError:
        return False
    finally:
        os.close(pinned)
    return True


def _has_open(pid: int, path: Path) -> bool:
    wanted = str(path.resolve())
    try:
        if not IS_LINUX:
            os.kill(pid, 0)  # tells only that it lives
            return True
        descriptors = os.listdir(f"/proc/{pid}/fd")
    except OSError:
        return False  # it has ended
    for number in descriptors:
        with suppress(OSError):  # it has just closed this one
            if os.readlink(f"/proc/{pid}/fd/{number}") == wanted:
                return True
    return False
