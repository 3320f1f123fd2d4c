"""Writes a remote worker's log on a thread of its own.

A write to standard error blocks if nobody reads it: a log collector hangs, or somebody has pressed Ctrl-S. On the
event loop that would stop the renewals of the lease.
"""

from __future__ import annotations

import logging
import os
import threading
from contextlib import suppress

WAITING_BYTES_MAX = 16 << 20
"""Further lines are dropped, and a later line says how many."""
FLUSH_S = 2.0


class LogWriter(logging.Handler):
    def __init__(self, descriptor: int) -> None:
        super().__init__()
        self._descriptor = descriptor
        self._waiting = bytearray()
        self._dropped = 0
        self._changed = threading.Condition()
        threading.Thread(target=self._write, name="log", daemon=True).start()

    def emit(self, record: logging.LogRecord) -> None:
        with self._changed:
            if self._dropped or len(self._waiting) > WAITING_BYTES_MAX:
                self._dropped += 1
            else:
                self._waiting += f"{self.format(record)}\n".encode(errors="backslashreplace")
                self._changed.notify_all()

    def flush(self) -> None:
        with self._changed:
            self._changed.wait_for(lambda: not self._waiting, FLUSH_S)

    def _write(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._waiting)
                some = bytes(self._waiting)
            written = len(some)
            with suppress(OSError):  # the terminal is gone, and the lines are lost
                written = os.write(self._descriptor, some)
            with self._changed:
                del self._waiting[:written]
                if self._dropped and not self._waiting:
                    text = f"{self._dropped} lines were dropped: the log was not read"
                    self._dropped = 0
                    self.emit(logging.LogRecord("oncekeeper.worker", logging.WARNING, "", 0, text, (), None))
                self._changed.notify_all()
