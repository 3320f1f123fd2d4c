"""The journal's files: the newest segment, which grows, the older ones, and the mark.

Every method may raise OSError. After that the object must not be used any more; raft/storage/journal.py says why.
"""

from __future__ import annotations

from oncekeeper.raft.storage.files import File, Files
from oncekeeper.raft.storage.format import (
    BATCH_HEADER_BYTES,
    MARK_SLOT_BYTES,
    SegmentHeader,
    SyncMark,
    encode_batch_header,
)
from oncekeeper.raft.storage.recovery import MARK_NAME, Recovered, segment_name


class Segments:
    """The files of one journal.

    ``number`` is that of the newest segment; ``sizes`` are the synced bytes of each."""

    def __init__(self, files: Files, directory: str, cluster: bytes) -> None:
        self._files = files
        self._directory = directory
        self._cluster = cluster
        self._file: File | None = None
        self._mark: File | None = None
        self._mark_turn = 0
        self._mark_is_synced = True
        self.number = 0
        self.path = directory
        self.sizes: dict[int, int] = {}

    def create(self) -> None:
        """Creates the directory and the mark, but no segment yet."""
        files = self._files
        mark = f"{self._directory}/{MARK_NAME}"
        files.make_directory(self._directory)
        for name in files.list(self._directory):
            if name.endswith(".new"):
                files.unlink(f"{self._directory}/{name}")
        self._mark = files.open(mark, create=not files.exists(mark))
        self._mark.pwrite(bytes(2 * MARK_SLOT_BYTES), 0)
        self._mark.fsync()
        # The mark must be durable before any segment, because segments without a mark count as damaged.
        files.sync_directory(self._directory)

    def resume(self, found: Recovered) -> None:
        """Continues with a journal that was read: removes the torn tail and old files, and syncs the rest."""
        files = self._files
        self.number = found.segment
        self.sizes = found.segment_sizes
        self._mark_turn = found.mark.turn
        self.path = f"{self._directory}/{segment_name(found.segment)}"
        self._file = files.open(self.path)
        self._mark = files.open(f"{self._directory}/{MARK_NAME}")
        if found.torn_bytes:
            self._file.truncate(found.end)
        if found.doubtful:
            # The last process may have died between write and sync, or its sync may have failed. Then the kernel
            # may have marked the pages as written although they are not. Writing them again makes our sync cover
            # them.
            self._file.pwrite(found.doubtful, found.proven_end)
        self._file.fsync()
        for name in found.obsolete:
            files.unlink(f"{self._directory}/{name}")
        files.sync_directory(self._directory)
        self._write_mark(found.mark.commit_index)
        self.sync_mark()

    def append(self, body: list[bytes], body_bytes: int, records: int, commit_index: int) -> None:
        """Writes one batch. It is durable when this returns."""
        assert self._file is not None
        end = self.sizes[self.number]
        header = encode_batch_header(self.number, end, body_bytes, records)
        self._file.pwrite(b"".join((header, *body)), end)
        self._file.fdatasync()
        self.sizes[self.number] = end + BATCH_HEADER_BYTES + body_bytes
        self._write_mark(commit_index)

    def begin_next(
        self, next_index: int, oldest: int, term: int, vote: str | None, commit_index: int
    ) -> None:
        """Closes the newest segment and creates the next one. It is durable when this returns."""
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
        self._write_mark(commit_index)

    def drop_below(self, oldest: int) -> None:
        """Deletes older segments.

        It does not sync that: if some come back after a power loss, the next start deletes them."""
        for number in [number for number in self.sizes if number < oldest]:
            self._files.unlink(f"{self._directory}/{segment_name(number)}")
            del self.sizes[number]

    def _write_mark(self, commit_index: int) -> None:
        """Records in the mark how far the journal is synced."""
        assert self._mark is not None
        self._mark_turn += 1
        mark = SyncMark(self._mark_turn, self.number, self.sizes[self.number], commit_index)
        self._mark.pwrite(mark.encode(), self._mark_turn % 2 * MARK_SLOT_BYTES)
        self._mark_is_synced = False

    def sync_mark(self) -> None:
        if self._mark is not None and not self._mark_is_synced:
            self._mark_is_synced = True  # first, because another thread may write the mark during the sync
            self._mark.fdatasync()

    def close(self) -> None:
        for file in (self._file, self._mark):
            if file is not None:
                file.close()
        self._file = self._mark = None
