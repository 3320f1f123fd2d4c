"""The sink: a file outside of the system that records each effect.

Handlers append to this file, checks look into it, and it is read at the end. It is opened with O_APPEND, and each
record has a fixed size and is written in one write. So records of several processes never mix, and a record is
there completely or not at all. If a task takes effect twice, it has two records.
"""

from __future__ import annotations

import fcntl
import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from struct import Struct
from typing import NamedTuple

RECORD = Struct("<B39sQIQ")  # kind of event, id as text, fence, pid, CLOCK_BOOTTIME in ns
START = 1
EFFECT = 2
CLOSED = 3


class Moment(NamedTuple):
    what: int
    id_text: str
    fence: int
    pid: int
    t_ns: int


class Sink:
    def __init__(self, path: Path) -> None:
        self.path = path
        self._lock = threading.RLock()
        self._fd = -1
        self._read_to = 0
        self._seen: set[bytes] = set()
        self._closed: dict[bytes, int] = {}

    def append(self, what: int, id_text: str, fence: int) -> None:
        now_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
        os.write(self._open(), RECORD.pack(what, id_text.encode(), fence, os.getpid(), now_ns))

    def has_effect(self, id_text: str) -> bool:
        """Returns whether the effect was recorded. Remembers the records that it has read, because records are only
        added."""
        with self._lock:
            self._catch_up()
            return id_text.encode() in self._seen

    def _catch_up(self) -> None:
        fd = self._open()
        whole = (os.fstat(fd).st_size // RECORD.size) * RECORD.size
        data = os.pread(fd, whole - self._read_to, self._read_to)
        for what, padded, fence, _, _ in RECORD.iter_unpack(data):
            name = padded.rstrip(b"\0")
            if what == EFFECT:
                self._seen.add(name)
            elif what == CLOSED:
                self._closed[name] = max(fence, self._closed.get(name, 0))
        self._read_to += len(data)  # last, because TimeIsUp may end a check at any line

    # --- a sink that fences ---------------------------------------------------------------------------------

    def append_fenced(self, id_text: str, fence: int) -> bool:
        """Records the effect, unless this fence was closed. Returns whether it did. Only one process at a time can
        do this."""
        with self._alone():
            if fence <= self._closed.get(id_text.encode(), 0):
                return False
            self.append(EFFECT, id_text, fence)
            return True

    def close_fence(self, id_text: str, fence: int) -> bool:
        """Returns whether the effect is there. If not, closes the fence, so that the effect cannot come later under
        this fence or an older one."""
        with self._alone():
            if id_text.encode() in self._seen:
                return True
            self.append(CLOSED, id_text, fence)
            return False

    @contextmanager
    def _alone(self) -> Iterator[None]:
        """Holds a lock against all other threads and processes, and reads all new records."""
        fd = self._open()
        with self._lock:
            # The kernel releases this lock if the process is killed.
            fcntl.flock(fd, fcntl.LOCK_EX)
            try:
                self._catch_up()
                yield
            finally:
                fcntl.flock(fd, fcntl.LOCK_UN)

    def read(self, skip: int = 0) -> Iterator[Moment]:
        """Yields every record but the first ``skip``, in order."""
        if not self.path.exists():
            return
        data = self.path.read_bytes()
        data = data[skip * RECORD.size : len(data) // RECORD.size * RECORD.size]
        for what, name, fence, pid, t_ns in RECORD.iter_unpack(data):
            yield Moment(what, name.rstrip(b"\0").decode(), fence, pid, t_ns)

    def size(self) -> int:
        """Returns the size of all whole records, in bytes."""
        try:
            whole = self.path.stat().st_size
        except FileNotFoundError:
            return 0
        return whole // RECORD.size * RECORD.size

    def _open(self) -> int:
        with self._lock:
            if self._fd < 0:
                self._fd = os.open(self.path, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
            return self._fd
