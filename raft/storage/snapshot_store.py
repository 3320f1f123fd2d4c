"""The snapshot file: the ledger's state and the cluster's members at one index, with checksums.

The *ledger* is the state machine that Raft replicates. A snapshot replaces all log entries up to its index, so the
*journal* (the Raft log on disk) may delete those only when the file is durable. Another thread writes and syncs the
file under a temporary name. Then the event loop calls the function that ``write`` returned, which renames the file
and syncs the directory. The Raft library PySyncObj leaves the renaming to a forked child, which could finish after
a restart and replace a newer file. Here only the running process renames, and temporary files of earlier processes
are deleted when the store is opened. No snapshot is used before its checksum was checked.

    file     magic 8 | version u32 | header length u32 | cluster 16 | last index u64 | last term u64
             | body length u64 | body CRC32C u32 | header CRC32C u32 | body

The body may have gigabytes, and there is no limit on its size. So it is written, checked, read and sent in
pieces: no step takes long, and the body never has to be in memory as a whole.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass
from struct import Struct
from typing import NamedTuple

from google_crc32c import extend as crc32c_extend
from google_crc32c import value as crc32c

from oncekeeper.dedup.byte_reader import ByteReader
from oncekeeper.raft.storage.files import OS_FILES, File, Files
from oncekeeper.raft.storage.journal import RaftJournal

FORMAT_VERSION = 1
MAGIC = b"OKSNAP\r\n"
NAME = "snapshot"
_TEMPORARY = ".new"
_HEADER = Struct("<8sII16sQQQII")
_HEADER_CHECKED_BYTES = _HEADER.size - 4
_PIECE_BYTES = 1 << 20
_PAUSED_FROM = 10
"""With ``_PAUSE_S``: see ``_with_pauses``. A small snapshot has fewer pieces, and needs no pauses."""
_PAUSE_S = 0.002
_SYNC_BYTES = 16 << 20
"""A snapshot is synced after each so many bytes. The journal's syncs have to wait for all that the disk still has
to write, so that must never be much."""


def _with_pauses(pieces: Iterable[bytes | memoryview]) -> Iterator[bytes | memoryview]:
    """Yields the pieces, and makes a short pause after each but the first ten.

    A thread that computes without a pause has the interpreter's lock whenever the event loop comes back from a
    system call. With dozens of calls in a row, the loop would stand still for a tenth of a second.
    """
    for number, piece in enumerate(pieces):
        yield piece
        if number >= _PAUSED_FROM:
            time.sleep(_PAUSE_S)


class SnapshotError(Exception):
    """The snapshot cannot be used. The message says why, and what to do."""


class SnapshotDamaged(SnapshotError):
    """Bytes are wrong or missing, so the node must get the state from a peer."""

    def __init__(self, path: str, what: str) -> None:
        super().__init__(
            f"{path}: {what}. Entries that only this snapshot held are lost on this node, so it must not vote: "
            "move its store aside and let it rejoin from its peers"
        )
        self.path = path
        self.what = what


class SnapshotRefused(SnapshotError):
    """The snapshot is sound, but this node must not use it: it has a newer format, or is of another cluster."""


class SnapshotGap(SnapshotError):
    """Entries are missing between snapshot and journal.

    This node has lost entries or votes, so it must not vote."""

    def __init__(self, what: str) -> None:
        super().__init__(
            f"{what}. Entries or votes are lost on this node, so it must not vote: move its store aside "
            "(oncekeeper.raft.storage.journal.quarantine) and let it rejoin from its peers"
        )


class SnapshotHeader(NamedTuple):
    """The start of the file. ``last_index`` and ``last_term`` are those of the last entry that the snapshot
    covers."""

    cluster: bytes  # the cluster's id, in 16 bytes
    last_index: int
    last_term: int
    body_bytes: int
    body_crc32c: int

    @property
    def file_bytes(self) -> int:
        return _HEADER.size + self.body_bytes

    def encode(self) -> bytes:
        head = _HEADER.pack(MAGIC, FORMAT_VERSION, _HEADER.size, *self, 0)[:_HEADER_CHECKED_BYTES]
        return bytes(head + crc32c(head).to_bytes(4, "little"))


@dataclass(frozen=True, slots=True)
class Snapshot:
    """``state`` is the file's body: the list of members if that was ever changed, and the ledger's state, after all
    entries up to ``index``. ``term`` is the term of that last entry."""

    index: int
    term: int
    state: ByteReader


class SnapshotStore:
    """The file in ``directory`` with the node's only snapshot. Threads may run ``write`` and ``reader`` while the
    event loop uses the rest."""

    def __init__(
        self, directory: str | os.PathLike[str], *, files: Files = OS_FILES, cluster_id: str = ""
    ) -> None:
        self._directory = os.fspath(directory)
        self._files = files
        self._cluster = bytes.fromhex(cluster_id).rjust(16, b"\0")
        """The cluster's id as 16 bytes. A snapshot with another one is refused."""
        if len(self._cluster) != 16:
            raise ValueError(f"cluster_id has {len(self._cluster)} bytes; it must have 16 (32 hex digits)")
        self.path = f"{self._directory}/{NAME}"
        files.make_directory(self._directory)
        for name in files.list(self._directory):
            if name.startswith(NAME) and name.endswith(_TEMPORARY):
                files.unlink(f"{self._directory}/{name}")

    # --- writing

    def write(
        self, index: int, term: int, pieces: Iterable[bytes | memoryview]
    ) -> Callable[[], Callable[[], None] | None]:
        """Writes and syncs a new snapshot with the state in ``pieces``. Another thread may do this, one at a time.

        Returns a function that durably replaces the present snapshot by the new one. The event loop must call it.
        Until then, and after any failure (OSError), the old snapshot stays. That function raises ValueError if a
        later snapshot was installed meanwhile. Its own result is a function that closes the old file, or None if
        there was none. A thread should do the closing, because the file system takes a while to free a gigabyte.
        """
        path = f"{self.path}.written{_TEMPORARY}"
        if self._files.exists(path):
            self._files.unlink(path)
        file = self._files.open(path, create=True)
        size = checksum = unsynced = 0
        try:
            for piece in _with_pauses(pieces):
                file.pwrite(piece, _HEADER.size + size)
                checksum = crc32c_extend(checksum, piece)
                size += len(piece)
                unsynced += len(piece)
                if unsynced >= _SYNC_BYTES:
                    file.fdatasync()
                    unsynced = 0
            header = SnapshotHeader(self._cluster, index, term, size, checksum)
            file.pwrite(header.encode(), 0)
            file.fsync()
        except OSError:
            # The disk may be full. Delete this file at once, because the Raft log and the workers' files need the
            # space.
            self._files.unlink(path)
            raise
        finally:
            file.close()
        return lambda: self._install(path, header)

    def _install(self, path: str, header: SnapshotHeader) -> Callable[[], None] | None:
        old = self._files.open(self.path) if self._files.exists(self.path) else None
        try:
            if old is not None:
                present = self._header_of(old)
                if header.last_index < present.last_index:
                    raise ValueError(
                        f"snapshot {header.last_index} would replace the later {present.last_index}"
                    )
            self._files.rename(path, self.path)
            self._files.sync_directory(self._directory)
        except BaseException:
            if old is not None:
                old.close()
            raise
        return None if old is None else old.close

    # --- reading

    def header(self) -> SnapshotHeader | None:
        """Returns the header after checking it, or None if there is no snapshot. Does not read the body."""
        if not self._files.exists(self.path):
            return None
        with closing(self._files.open(self.path)) as file:
            return self._header_of(file)

    def load(self) -> Snapshot | None:
        """Returns the snapshot after checking every byte, or None if there is none.

        The caller must read its state before another snapshot is installed. Raises SnapshotDamaged,
        SnapshotRefused."""
        header = self.header()
        if header is None:
            return None
        state = ByteReader(self._read_body, header.body_bytes)
        self._check(header, state.peek_pieces(len(state)))
        return Snapshot(header.last_index, header.last_term, state)

    def _read_body(self, offset: int, size: int) -> bytes:
        with closing(self._files.open(self.path)) as file:
            return file.pread(size, _HEADER.size + offset)

    def reader(self) -> SnapshotReader | None:
        """Checks every byte of the present snapshot, and returns a reader for it. None if there is no snapshot.

        The reader keeps working after a newer snapshot was installed. Raises like ``load``."""
        if not self._files.exists(self.path):
            return None
        file = self._files.open(self.path)  # only once: the name may soon be that of a newer snapshot
        try:
            header = self._header_of(file)
            reader = SnapshotReader(file, header)
            pieces = (reader.read(at, _PIECE_BYTES) for at in range(0, reader.size, _PIECE_BYTES))
            self._check(header, _with_pauses(pieces))
        except BaseException:
            file.close()
            raise
        return reader

    def _check(self, header: SnapshotHeader, pieces: Iterable[bytes | memoryview]) -> None:
        checksum = 0
        for piece in pieces:
            checksum = crc32c_extend(checksum, piece)
        if checksum != header.body_crc32c:
            raise SnapshotDamaged(self.path, "the body fails its check")

    def _header_of(self, file: File) -> SnapshotHeader:
        path = self.path
        data = file.pread(_HEADER.size, 0)
        file_bytes = file.size()
        if len(data) < _HEADER.size or data[:8] != MAGIC:
            raise SnapshotDamaged(path, "this is no whole snapshot header")
        _, version, _, *fields, crc = _HEADER.unpack(data)
        header = SnapshotHeader(*fields)
        # A higher version may be a newer format, or a damaged number. If the header's checksum is right with our
        # version in its place, the number is damaged, and the next check says so.
        if (
            version > FORMAT_VERSION
            and header.encode()[_HEADER_CHECKED_BYTES:] != data[_HEADER_CHECKED_BYTES:]
        ):
            raise SnapshotRefused(
                f"{path} has snapshot format {version}, and this program knows formats up to {FORMAT_VERSION}: "
                "start it with the version that wrote it, or a later one"
            )
        if crc32c(data[:_HEADER_CHECKED_BYTES]) != crc:
            raise SnapshotDamaged(path, "the header fails its check")
        if header.cluster != self._cluster:
            raise SnapshotRefused(
                f"{path} belongs to cluster {header.cluster.hex()}, and this node to {self._cluster.hex()}"
            )
        if file_bytes != header.file_bytes:
            raise SnapshotDamaged(path, f"the file has {file_bytes} bytes instead of {header.file_bytes}")
        return header


class SnapshotReader:
    """Reads the state in a checked snapshot, in pieces. ``index`` and ``term`` are those of the last entry that it
    covers; ``size`` and ``checksum`` are of the state's bytes.

    ``close`` may take a while if a newer snapshot was installed, because the file system then frees this file."""

    def __init__(self, file: File, header: SnapshotHeader) -> None:
        self._file = file
        self.index = header.last_index
        self.term = header.last_term
        self.size = header.body_bytes
        self.checksum = header.body_crc32c

    def read(self, offset: int, size_max: int) -> bytes:
        return self._file.pread(size_max, _HEADER.size + offset)

    def close(self) -> None:
        self._file.close()


def check_alignment(journal: RaftJournal, snapshot: SnapshotHeader | None) -> None:
    """Raises SnapshotGap unless snapshot and journal together hold every entry that this node ever synced.

    A journal that begins before the end of the snapshot is sound: entries that the snapshot covers are deleted
    later. A journal that was ever used holds at least one entry. So if it is empty beside a snapshot, its content
    was lost, and perhaps a vote too. A ``rejoining`` journal is known to have lost its content, so any snapshot may
    stand beside it.
    """
    first = journal[0][1] if len(journal) else 0
    if snapshot is None and first > 1:
        raise SnapshotGap(f"the journal begins at entry {first}, and there is no snapshot of those before")
    if snapshot is None or journal.rejoining:
        return
    if not first:
        raise SnapshotGap(f"there is a snapshot of entry {snapshot.last_index}, and the journal is empty")
    if first > snapshot.last_index + 1:
        raise SnapshotGap(
            f"the snapshot ends at entry {snapshot.last_index} and the journal begins at {first}"
        )
