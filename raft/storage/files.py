"""The file operations on which durability depends, as an interface, so that tests can simulate a disk.

Callers may rely on these promises only, because POSIX makes no others:

- written bytes are durable only after ``fdatasync`` or ``fsync`` of the file has returned;
- creating, renaming or removing a file is durable only after ``sync_directory`` of its directory has returned;
- without that, a power loss may keep any part of the changes, in any order, down to single sectors;
- after a failed sync, nobody knows what the disk holds of the bytes written since the last good sync. A second sync
  that succeeds proves nothing, because the kernel may have marked the pages as written.

Every method may raise ``OSError``; none tries again.
"""

from __future__ import annotations

import ctypes
import os
import struct
import time
from collections.abc import Callable
from typing import Protocol

from oncekeeper.host.systems import IS_LINUX, sync, sync_data


class File(Protocol):
    """One open file. Offsets and sizes are bytes."""

    def pwrite(self, data: bytes | bytearray | memoryview, offset: int) -> None:
        """Writes all of ``data``. If it raises, any part of the data may have been written."""

    def pread(self, size: int, offset: int) -> bytes:
        """Returns ``size`` bytes, or fewer if the file ends before."""

    def truncate(self, size: int) -> None: ...

    def size(self) -> int: ...

    def fdatasync(self) -> None: ...

    def fsync(self) -> None: ...

    def close(self) -> None: ...


class Files(Protocol):
    """A file system. Paths are plain strings; a directory's path has no trailing slash."""

    def open(self, path: str, *, create: bool = False) -> File:
        """Opens a file for reading and writing. With ``create`` the file must not exist; it gets the mode 0600."""

    def read(self, path: str) -> bytes:
        """Returns the content of the whole file."""

    def exists(self, path: str) -> bool: ...

    def list(self, directory: str) -> list[str]:
        """Returns the names in the directory, sorted, or ``[]`` if there is no such directory."""

    def make_directory(self, path: str) -> None:
        """Makes a directory and its missing parents, durably. Does nothing if it exists."""

    def rename(self, source: str, target: str) -> None:
        """Renames ``source`` to ``target``. An existing ``target`` is replaced in one step."""

    def unlink(self, path: str) -> None: ...

    def sync_directory(self, path: str) -> None: ...


class OsFile:
    """A ``File`` on a descriptor of the operating system."""

    __slots__ = ("_fd",)

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def pwrite(self, data: bytes | bytearray | memoryview, offset: int) -> None:
        written = os.pwrite(self._fd, data, offset)
        if written == len(data):
            return
        # The system wrote only a part, for example because the disk is full. Write the rest: that succeeds, or
        # raises the error that explains it.
        view = memoryview(data)
        while written < len(view):
            written += os.pwrite(self._fd, view[written:], offset + written)

    def pread(self, size: int, offset: int) -> bytes:
        parts = []
        while size > 0:
            part = os.pread(self._fd, size, offset)
            if not part:
                break
            parts.append(part)
            size -= len(part)
            offset += len(part)
        return b"".join(parts)

    def truncate(self, size: int) -> None:
        os.ftruncate(self._fd, size)

    def size(self) -> int:
        return os.fstat(self._fd).st_size

    def fdatasync(self) -> None:
        sync_data(self._fd)

    def fsync(self) -> None:
        sync(self._fd)

    def close(self) -> None:
        fd = self._fd
        self._fd = -1
        if fd >= 0:
            os.close(fd)


class OsFiles:
    """The real file system."""

    __slots__ = ()

    def open(self, path: str, *, create: bool = False) -> OsFile:
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT | os.O_EXCL if create else 0)
        return OsFile(os.open(path, flags, 0o600))

    def read(self, path: str) -> bytes:
        with open(path, "rb") as file:
            return file.read()

    def exists(self, path: str) -> bool:
        return os.path.exists(path)

    def list(self, directory: str) -> list[str]:
        try:
            return sorted(os.listdir(directory))
        except FileNotFoundError:
            return []

    def make_directory(self, path: str) -> None:
        if os.path.isdir(path):
            return
        parent = os.path.dirname(os.path.abspath(path))
        self.make_directory(parent)
        os.mkdir(path, 0o700)
        self.sync_directory(parent)

    def rename(self, source: str, target: str) -> None:
        os.replace(source, target)

    def unlink(self, path: str) -> None:
        os.unlink(path)

    def sync_directory(self, path: str) -> None:
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            sync(fd)
        finally:
            os.close(fd)


OS_FILES = OsFiles()
"""The only instance that is needed, because it has no state."""


class TimedFile(OsFile):
    __slots__ = ("_synced",)

    def __init__(self, file: OsFile, synced: Callable[[float], None]) -> None:
        super().__init__(file._fd)
        self._synced = synced
        """Gets the seconds that each ``fdatasync`` took, in the thread that has called it."""

    def fdatasync(self) -> None:
        began = time.perf_counter()
        super().fdatasync()
        self._synced(time.perf_counter() - began)


class TimedFiles(OsFiles):
    """The real file system. ``synced`` gets the seconds that each ``fdatasync`` of a file in ``directory`` took."""

    __slots__ = ("_directory", "_synced")

    def __init__(self, directory: str, synced: Callable[[float], None]) -> None:
        self._directory = directory
        self._synced = synced

    def open(self, path: str, *, create: bool = False) -> OsFile:
        file = super().open(path, create=create)
        return TimedFile(file, self._synced) if path.startswith(self._directory) else file


# For the system call statx, from linux/stat.h. The last is where its answer has the time of creation.
_AT_FDCWD = -100
_STATX_BTIME = 0x800
_STATX_BYTES = 256
_BTIME_AT = 80


def birth_ns(path: str | os.PathLike[str]) -> int:
    """Returns when the file was created (epoch time in ns), or 0 if the file system does not record that, or this
    is not Linux.

    Unlike a file's other times, this one cannot be set. So a copy of the file always has another one.
    """
    if not IS_LINUX:
        return 0  # on macOS, programs can set it
    answer = ctypes.create_string_buffer(_STATX_BYTES)
    try:
        statx = ctypes.CDLL(None, use_errno=True).statx
    except AttributeError:
        return 0  # a C library from before 2018
    if statx(_AT_FDCWD, os.fsencode(path), 0, _STATX_BTIME, answer):
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error), os.fspath(path))
    (mask,) = struct.unpack_from("=I", answer)
    seconds, nanoseconds = struct.unpack_from("=qI", answer, _BTIME_AT)
    return int(seconds * 1_000_000_000 + nanoseconds) if mask & _STATX_BTIME else 0
