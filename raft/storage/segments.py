"""The journal's files: the newest segment, which grows, the older ones, and the sync point.

The *journal* is a Raft replica's log, term and vote. Each of its files is a *segment*, and each sync appends one
*batch* of records. The *sync point* is a small file that says how far the segments are synced. It has two slots,
which are written alternately, so that an interrupted write leaves the other one whole.

Every method may raise OSError. After that the object must not be used any more: the kernel may have dropped what it
could not write, so a later sync would prove nothing.
"""

from __future__ import annotations

from oncekeeper.raft.storage.files import File, Files
from oncekeeper.raft.storage.format import (
    BATCH_HEADER_BYTES,
    SYNC_POINT_SLOT_BYTES,
    SegmentHeader,
    SyncPoint,
    encode_batch_header,
)
from oncekeeper.raft.storage.recovery import SYNC_POINT_NAME, Recovered, segment_name


class Segments:
    """The files of one journal.

    ``number`` is that of the newest segment; ``sizes`` are the synced bytes of each, by its number. Only one thread
    at a time may use it, but another may call ``persist_sync_point`` meanwhile."""

    def __init__(self, files: Files, directory: str, cluster: bytes) -> None:
        self._files = files
        self._directory = directory
        self._cluster = cluster
        """The cluster's id, for the header of each segment."""
        self._file: File | None = None
        """The newest segment, open for writing."""
        self._point_file: File | None = None
        """The file of the sync point."""
        self._point_serial = 0
        """The serial of the last sync point that was written. It also selects the slot."""
        self._is_point_durable = True
        """Whether the sync point's file was synced since it was last written."""
        self.number = 0
        self.path = directory
        """The newest segment's path, for error messages."""
        self.sizes: dict[int, int] = {}

    def create(self) -> None:
        """Creates the directory and the sync point, but no segment yet."""
        files = self._files
        path = f"{self._directory}/{SYNC_POINT_NAME}"
        files.make_directory(self._directory)
        for name in files.list(self._directory):
            if name.endswith(".new"):
                files.unlink(f"{self._directory}/{name}")
        self._point_file = files.open(path, create=not files.exists(path))
        self._point_file.pwrite(bytes(2 * SYNC_POINT_SLOT_BYTES), 0)
        self._point_file.fsync()
        # The sync point must be durable before any segment, because segments without it count as damaged.
        files.sync_directory(self._directory)

    def resume(self, found: Recovered) -> None:
        """Continues with a journal that was read. Removes old files and a last batch that a crash has left
        unfinished (the *torn* bytes), and syncs the rest."""
        files = self._files
        self.number = found.segment
        self.sizes = found.segment_sizes
        self._point_serial = found.sync_point.serial
        self.path = f"{self._directory}/{segment_name(found.segment)}"
        self._file = files.open(self.path)
        self._point_file = files.open(f"{self._directory}/{SYNC_POINT_NAME}")
        if found.torn_bytes:
            self._file.truncate(found.end)
        if found.doubtful:
            # These bytes are whole batches, but nothing proves that they were synced. The last process may have
            # died between write and sync, or its sync may have failed. Then the kernel may have marked the pages as
            # written although they are not. Writing them again makes our sync cover them.
            self._file.pwrite(found.doubtful, found.proven_end)
        self._file.fsync()
        for name in found.obsolete:
            files.unlink(f"{self._directory}/{name}")
        files.sync_directory(self._directory)
        self._write_point(found.sync_point.commit_index)
        self.persist_sync_point()

    def append(self, body: list[bytes], body_bytes: int, records: int, commit_index: int) -> None:
        """Writes one batch. It is durable when this returns."""
        assert self._file is not None
        end = self.sizes[self.number]
        header = encode_batch_header(self.number, end, body_bytes, records)
        self._file.pwrite(b"".join((header, *body)), end)
        self._file.fdatasync()
        self.sizes[self.number] = end + BATCH_HEADER_BYTES + body_bytes
        self._write_point(commit_index)

    def begin_next(
        self, next_index: int, oldest: int, term: int, vote: str | None, commit_index: int
    ) -> None:
        """Closes the newest segment and creates the next one. It is durable when this returns.

        Its header gets the journal's present state: the index of the next entry, the oldest segment that is still
        needed, the term and the vote."""
        number = self.number + 1
        length_before = self.sizes.get(self.number, 0)
        header = SegmentHeader(number, self._cluster, next_index, oldest, length_before, term, vote).encode()
        path = f"{self._directory}/{segment_name(number)}"
        # Create it under a temporary name first. So after a crash, a segment with an unfinished header is not taken
        # for a damaged one.
        file = self._files.open(f"{path}.new", create=True)
        file.pwrite(header, 0)
        file.fsync()
        self._files.rename(f"{path}.new", path)
        self._files.sync_directory(self._directory)
        if self._file is not None:
            self._file.close()
        self._file = file
        self.path = path
        self.number = number
        self.sizes[number] = len(header)
        self._write_point(commit_index)

    def drop_below(self, oldest: int) -> None:
        """Deletes the segments with a number below ``oldest``.

        It does not sync that: if some come back after a power loss, the next start deletes them."""
        for number in [number for number in self.sizes if number < oldest]:
            self._files.unlink(f"{self._directory}/{segment_name(number)}")
            del self.sizes[number]

    def _write_point(self, commit_index: int) -> None:
        """Records how far the journal is synced, and Raft's commit index as a hint for the next start. That record
        itself is not durable yet."""
        assert self._point_file is not None
        self._point_serial += 1
        point = SyncPoint(self._point_serial, self.number, self.sizes[self.number], commit_index)
        self._point_file.pwrite(point.encode(), self._point_serial % 2 * SYNC_POINT_SLOT_BYTES)
        self._is_point_durable = False

    def persist_sync_point(self) -> None:
        if self._point_file is not None and not self._is_point_durable:
            # Set this before the sync. Another thread may write the file meanwhile, and its False must stay.
            self._is_point_durable = True
            self._point_file.fdatasync()

    def close(self) -> None:
        for file in (self._file, self._point_file):
            if file is not None:
                file.close()
        self._file = self._point_file = None
