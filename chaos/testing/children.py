"""Runs a function in a forked child process, which may be killed. The test gets all notes that the child wrote
before it ended.

The child has the handler, the patches and the fixtures of the test. But it must not use connections that the test
has open, because two processes would then use the same connection. SQLAlchemy engines get new pools in the child.
The handler must open all other connections itself.

The child's parent is not the test but another process, the *guardian*. The guardian kills all processes that the
child started, and waits until they have ended. Otherwise they could take effect after the effects were counted, and
every check would seem to lie.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
import os
import select
import signal
import sys
import tempfile
import time
import traceback
import warnings
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from oncekeeper.host.pidfds import open_process
from oncekeeper.host.systems import IS_LINUX, kill_marked

PR_SET_CHILD_SUBREAPER = 36
MARK_VARIABLE = "OK_CRASH_POINT"
_engines: weakref.WeakSet[Any] = weakref.WeakSet()
_kept: list[Any] = []


class HungChild(Exception):
    """The child did not end in time, and was killed."""


class Notes:
    """Notes from the child to its parent. They remain when the child is killed."""

    def __init__(self) -> None:
        self._file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115 - two processes use it; close() closes it

    def add(self, note: object) -> None:
        self._file.write(msgspec.json.encode(note) + b"\n")

    def read(self) -> list[Any]:
        self._file.seek(0)
        return [msgspec.json.decode(line) for line in self._file.read().splitlines()]

    def close(self) -> None:
        self._file.close()


@dataclass(frozen=True)
class ChildEnd:
    notes: list[Any]
    error: str = ""
    """The traceback of the error that the work raised."""
    killed: bool = False


def run_in_child(work: Callable[[Notes], None], timeout_s: float) -> ChildEnd:
    """Runs ``work`` in a forked child, and waits until the child and all processes that it started have ended.
    Raises HungChild."""
    notes = Notes()
    try:
        sys.stdout.flush()
        sys.stderr.flush()
        with warnings.catch_warnings():
            # Python warns if a program with threads forks. The child does not need the test's threads.
            warnings.simplefilter("ignore", DeprecationWarning)
            pid = os.fork()
        if pid == 0:
            _be_guardian(work, notes, timeout_s)
        os.waitpid(pid, 0)
        *told, status = notes.read()
    finally:
        notes.close()
    if status is None:
        raise HungChild(f"it did not end within {timeout_s:g} s")
    errors = [note["raised"] for note in told if isinstance(note, dict) and "raised" in note]
    others = [note for note in told if not (isinstance(note, dict) and "raised" in note)]
    killed = os.WIFSIGNALED(status)
    error = errors[0] if errors else ""
    if not error and not killed and os.WEXITSTATUS(status) != 0:
        error = f"the process left with status {os.WEXITSTATUS(status)}"
    return ChildEnd(others, error, killed)


def die() -> None:
    """Kills this process at once. Nothing is flushed, closed or cleaned up."""
    os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(60)  # the signal may take a moment, in which the handler must not continue


def _be_guardian(work: Callable[[Notes], None], notes: Notes, timeout_s: float) -> None:
    """Runs ``work`` in a child of this process. The last note is the child's exit status, or None if it did not end
    in time."""
    try:
        gc.freeze()  # the garbage collector would touch, and so copy, all memory that the child inherits
        notes.add((_guard if IS_LINUX else _guard_by_looking)(work, notes, timeout_s))
    except BaseException:  # noqa: BLE001 - told to the parent, which raises it
        notes.add({"raised": traceback.format_exc()})
        notes.add(0)
    finally:
        os._exit(0)


def _guard(work: Callable[[Notes], None], notes: Notes, timeout_s: float) -> int | None:
    # orphans of the child become children of this process
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    pid = os.fork()
    if pid == 0:
        _be_child(work, notes)
    try:
        ended = select.poll()
        ended.register(open_process(pid), select.POLLIN)
        in_time = bool(ended.poll(timeout_s * 1000))
    finally:  # also after Ctrl-C
        status = _bury_all(pid)
    return status if in_time else None


def _guard_by_looking(work: Callable[[Notes], None], notes: Notes, timeout_s: float) -> int | None:
    """Does what ``_guard`` does, on systems where a process cannot adopt orphans. Finds the processes that the
    child started by their process group, or by a variable in their environment."""
    mark = os.urandom(8).hex()
    deadline = time.monotonic() + timeout_s
    pid = os.fork()
    if pid == 0:
        os.setpgid(0, 0)
        os.environ[MARK_VARIABLE] = mark
        _be_child(work, notes)
    ended = status = 0
    try:
        while not ended and time.monotonic() < deadline:
            time.sleep(0.001)
            ended, status = os.waitpid(pid, os.WNOHANG)
    finally:  # also after Ctrl-C
        if not ended:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(pid, signal.SIGKILL)  # at once, because the search takes a while
        are_gone = kill_marked(f"{MARK_VARIABLE}={mark}", group=pid, wait_s=timeout_s)
    return status if ended and are_gone else None


def _bury_all(child: int) -> int:
    """Kills the child and all processes that it started. When the child ends, these processes become our children.
    Returns the child's exit status."""
    os.kill(child, signal.SIGKILL)
    _, status = os.waitpid(child, 0)
    with contextlib.suppress(ChildProcessError):  # raised when no child is left
        while True:
            if os.waitpid(-1, os.WNOHANG)[0] == 0:
                for each in _children():
                    # safe: no other process can get this pid before we have waited for it
                    os.kill(each, signal.SIGKILL)
                os.waitpid(-1, 0)
    return status


def _children() -> list[int]:
    found = []
    for entry in os.scandir("/proc"):
        if entry.name.isdigit():
            with contextlib.suppress(OSError):  # the process has just ended
                stat = Path(entry.path, "stat").read_text()
                if int(stat.rpartition(")")[2].split()[1]) == os.getpid():
                    found.append(int(entry.name))
    return found


def _be_child(work: Callable[[Notes], None], notes: Notes) -> None:
    code = 1
    try:
        _leave_connections()
        work(notes)
        code = 0
    except BaseException:  # noqa: BLE001 - told to the parent, which raises or counts it
        notes.add({"raised": traceback.format_exc()})
        code = 0
    finally:
        os._exit(code)  # leave without returning to pytest, which would write its report a second time


def watch_engines() -> None:
    """Finds all SQLAlchemy engines, present and future ones, so that children can give them new pools."""
    engine = getattr(sys.modules.get("sqlalchemy.engine"), "Engine", None)
    if engine is None:
        return
    # Do this in the parent. A child that looks at every object would copy all memory.
    for each in gc.get_objects():
        if issubclass(type(each), engine):  # not isinstance: it would call code of proxy objects
            _engines.add(each)
    event: Any = sys.modules["sqlalchemy.event"]
    if not event.contains(engine, "engine_connect", _note_engine):
        event.listen(engine, "engine_connect", _note_engine)


def _note_engine(connection: Any, *_: object) -> None:  # SQLAlchemy 1 gives a second argument
    _engines.add(connection.engine)


def _leave_connections() -> None:
    for each in list(_engines):
        # Keep the pool; if it were collected, it would close the parent's connections.
        _kept.append(each.pool)
        each.pool = each.pool.recreate()  # as dispose(close=False), which SQLAlchemy 1.3 lacks
