"""Keeps the items of a step until they are stored: the oldest in memory, and the others in a temporary file.

Only a coroutine gets that far, in an outage. Its ``emit`` cannot wait, because that would stop the event loop.
"""

from __future__ import annotations

import errno
import os
import tempfile
from collections import deque
from typing import Final

MEMORY_BYTES_MAX: Final = 64 << 20
"""If more than this is in memory, further items go to the file."""
_NONCE_BYTES: Final = 12
_LENGTH_BYTES: Final = 4


class UnsentItems:
    """A queue of texts, which is not safe for threads. If ``in_memory`` is empty, so is the whole queue."""

    def __init__(self) -> None:
        self.in_memory: deque[bytes] = deque()
        self.size = 0
        """In bytes, together with those in the file."""
        self._memory_bytes = 0
        self._file: _ItemFile | None = None

    def __bool__(self) -> bool:
        return bool(self.in_memory)

    @property
    def has_file(self) -> bool:
        return self._file is not None and not self._file.is_empty

    def append(self, text: bytes) -> None:
        """Raises OSError, and then keeps what it had."""
        if self.has_file or self._memory_bytes > MEMORY_BYTES_MAX:
            self._file = self._file or _ItemFile()
            self._file.append(text)
        else:
            self.in_memory.append(text)
            self._memory_bytes += len(text)
        self.size += len(text)

    def remove_first(self, count: int) -> None:
        """Fills the memory again from the file. Raises OSError if that cannot be read."""
        for _ in range(count):
            # The file is read first, because other threads look without a lock whether ``in_memory`` is empty.
            freed = len(self.in_memory[0])
            while self._file and self.has_file and self._memory_bytes - freed <= MEMORY_BYTES_MAX:
                self.in_memory.append(text := self._file.take())
                self._memory_bytes += len(text)
            self.in_memory.popleft()
            self._memory_bytes -= freed
            self.size -= freed
        if not self.has_file:
            self._close_file()

    def clear(self) -> None:
        self._close_file()
        self.in_memory.clear()
        self.size = 0
        self._memory_bytes = 0

    def _close_file(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None


class _ItemFile:
    """It has no name, so it ends with the process. The cluster may demand that items are encrypted on disk. So they
    always are, with a key that is only in memory."""

    def __init__(self) -> None:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM  # slow to import, and seldom needed

        self._cipher = AESGCM(os.urandom(32))
        self._file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115
        self._start = 0
        """Where the oldest item begins that is not taken."""
        self._end = 0
        """Where the newest item ends. A write that has failed may have left bytes behind it."""

    @property
    def is_empty(self) -> bool:
        return self._start == self._end

    def append(self, text: bytes) -> None:
        """Takes at most half of the free space, because the task log may need the same disk to end the outage."""
        nonce = os.urandom(_NONCE_BYTES)
        sealed = nonce + self._cipher.encrypt(nonce, text, None)
        record = len(sealed).to_bytes(_LENGTH_BYTES) + sealed
        disk = os.fstatvfs(self._file.fileno())
        has_room = self._end + 2 * len(record) <= disk.f_bavail * disk.f_frsize
        if not has_room or os.pwrite(self._file.fileno(), record, self._end) < len(record):
            raise OSError(errno.ENOSPC, f"{tempfile.gettempdir()} has too little free space")
        self._end += len(record)

    def take(self) -> bytes:
        from cryptography.exceptions import InvalidTag

        length = int.from_bytes(os.pread(self._file.fileno(), _LENGTH_BYTES, self._start))
        sealed = os.pread(self._file.fileno(), min(length, self._end), self._start + _LENGTH_BYTES)
        try:
            text = self._cipher.decrypt(sealed[:_NONCE_BYTES], sealed[_NONCE_BYTES:], None)
        except InvalidTag, ValueError:
            raise OSError(errno.EIO, "the file is damaged") from None
        self._start += _LENGTH_BYTES + length
        return text

    def close(self) -> None:
        self._file.close()
