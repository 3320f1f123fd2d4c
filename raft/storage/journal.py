"""The journal: a replica's log entries, its term and its vote, durable in append-only files.

The journal is a sequence of files (segments). Every change is a record that is appended to the newest one: an
entry, a new term and vote, or the deletion of entries (because they conflict with the leader's, or because a
snapshot covers them). Nothing is overwritten, and nothing is copied to shrink the journal: segments without needed
entries are deleted. ``sync`` *seals* all new records as one batch, writes that batch, and waits for the disk once.
After ``sync`` has returned, they survive a power loss. Without it they may survive, but a batch only as a whole.

Raft must store term and vote before it answers (figure 2). They are in the same files as the entries, so that a
crash cannot leave them at different states. The header of each segment repeats them, so that deleting old segments
never loses a vote.

After a failed write or sync, the journal refuses everything. The kernel may have dropped the pages that it could
not write, so a later sync could succeed although data is missing. The node must stop, and open the store again.

The interface is that of the journal in the Raft library PySyncObj, with ``sync`` added. Its positions are list
positions, not Raft indices. Only one thread may use a journal, but others may wait for the disk in its place: see
``write_sealed`` and ``persist_sync_point``. Byte format: raft/storage/format.py; opening: raft/storage/recovery.py.
"""

from __future__ import annotations

import os
import threading
from collections import deque
from struct import Struct
from typing import NamedTuple, NoReturn, overload

from google_crc32c import extend as crc32c_extend
from google_crc32c import value as crc32c

from oncekeeper.raft.storage.files import OS_FILES, Files
from oncekeeper.raft.storage.format import (
    BATCH_BODY_BYTES_MAX,
    BATCH_HEADER_BYTES,
    RECORD_HEADER_BYTES,
    VOTE_BYTES_MAX,
    RecordKind,
    encode_record,
)
from oncekeeper.raft.storage.recovery import (
    REJOINING_NAME,
    Entry,
    JournalDamaged,
    JournalError,
    JournalFailed,
    JournalRefused,
    Recovered,
    quarantine,
    recover,
    runs_from,
    write_durably,
)
from oncekeeper.raft.storage.segments import Segments

__all__ = [
    "Entry",
    "JournalDamaged",
    "JournalError",
    "JournalFailed",
    "JournalRefused",
    "RaftJournal",
    "quarantine",
]

_TAIL = Struct("<IBQQ").pack
"""Packs a record's header behind its checksum: payload length, kind, index, term."""
_U32 = Struct("<I").pack
SEGMENT_BYTES = 64 << 20
"""A new segment is begun when the newest has reached this size."""


class _Refusing(list[Entry]):
    """Replaces the list of entries after a failed ``sync`` or after ``close``, and raises on every use.

    So normal reads need no check whether the journal has failed."""

    def __init__(self, why: str) -> None:
        super().__init__()
        self._why = why

    def _refuse(self, *_: object) -> NoReturn:
        raise JournalFailed(self._why)

    __getitem__ = __len__ = __iter__ = __bool__ = _refuse


class _Sealed(NamedTuple):
    """A batch that waits to be written, and the journal's state at its end."""

    body: list[bytes]
    """The encoded records, in pieces."""
    body_bytes: int
    records: int
    """How many records these are."""
    commit_index: int  # a hint for the next start
    oldest: int
    """The oldest segment that is still needed after this batch."""
    next_segment: tuple[int, int, int, str | None] | None
    """If the batch fills its segment: the next index, oldest segment, term and vote, for the next one's header."""


class RaftJournal:
    """The journal of one replica. Use ``RaftJournal.open`` to get one."""

    def __init__(self, directory: str, files: Files, cluster: bytes, segment_bytes: int) -> None:
        self._directory = directory
        self._files = files
        self._segment_bytes = segment_bytes
        self._segments = Segments(files, directory, cluster)
        """The files. They may lag behind the fields here, by the batches that are not written yet."""
        self._segment = 0
        """The number of the segment that will get the next batch."""
        self._segment_size = 0
        """The bytes of that segment, including the sealed batches that are not written yet."""
        self._sealed: deque[_Sealed] = deque()
        """The batches that are complete and wait to be written, the oldest first."""
        self._writing = threading.Lock()
        """Held while a thread writes these batches."""
        self._persisting_point = threading.Lock()
        """Held while a thread syncs the sync point: the file that says how far the journal is synced."""
        self._oldest = 1
        """The oldest segment that is still needed."""
        self._entries: list[Entry] = []
        """All entries, durable or not."""
        self._runs: list[tuple[int, int]] = []
        """Which segment has which entries, so that we know when a segment can be deleted. For each segment with
        entries that are still needed: (index of the first of these, the segment's number), ascending."""
        self._next_index = 0
        """The index that the next entry must have; 0: it may have any."""
        self._term = 0
        self._vote: str | None = None
        """The node that has our vote in ``_term``, if any."""
        self._batch: list[bytes] = []
        """The encoded records that are not sealed yet, in pieces."""
        self.unsealed_bytes = 0
        """The size of ``_batch``."""
        self._batch_records = 0
        """How many records ``_batch`` has."""
        self._commit_index = 1
        """Raft's commit index. It is only a hint for the next start, which can then apply entries before it hears
        from a leader."""
        self._failed: str | None = None
        """Why the journal refuses everything: it has failed, or is closed. None while it works."""
        self._rejoining = files.exists(f"{directory}/{REJOINING_NAME}")
        """Whether this node has lost an earlier journal, and has not proved yet that this one is complete: the
        other nodes must first commit a new entry that this node has proposed. A marker file keeps this over a
        restart."""
        self.newborn = False
        """Whether the node found its whole directory empty, and has not learned yet whether it is new or its disk
        was replaced (raft/storage/store.py sets it). Such a node takes part only in a cluster's first election. If
        it finds that the cluster has run before, it is ``rejoining``."""
        self.torn_bytes = 0
        """How many bytes of an unfinished batch were removed when the journal was opened."""

    # --- opening and closing

    @classmethod
    def open(
        cls,
        directory: str | os.PathLike[str],
        *,
        files: Files = OS_FILES,
        cluster_id: str = "",
        segment_bytes: int = SEGMENT_BYTES,
    ) -> RaftJournal:
        """Opens the journal in ``directory``, or creates it.

        ``cluster_id`` is 32 hex digits, or empty if the journal belongs to no cluster. Raises JournalDamaged (the
        node must not vote with it; see ``quarantine``), JournalRefused (of another cluster, or a newer format) and
        JournalFailed.
        """
        path = os.fspath(directory)
        cluster = bytes.fromhex(cluster_id).rjust(16, b"\0")
        if len(cluster) != 16:
            raise ValueError(f"cluster_id has {len(cluster)} bytes; it must have 16 (32 hex digits)")
        journal = cls(path, files, cluster, segment_bytes)
        try:
            found = recover(files, path, cluster)
            if found is None:
                journal._segments.create()
                # A new journal: any next index, the oldest segment is 1, term 0, no vote, commit index 1.
                journal._segments.begin_next(0, 1, 0, None, 1)
            else:
                journal._resume(found)
        except OSError as error:
            journal._segments.close()
            journal._fail(f"opening {path}", error)
        journal._segment = journal._segments.number
        journal._segment_size = journal._segments.sizes[journal._segment]
        return journal

    def _resume(self, found: Recovered) -> None:
        contents = found.contents
        self._entries = contents.entries
        self._runs = contents.runs
        self._next_index = contents.next_index
        self._term = contents.term
        self._vote = contents.vote
        self._oldest = contents.oldest
        self._commit_index = found.sync_point.commit_index
        self.torn_bytes = found.torn_bytes
        self._segments.resume(found)

    def _destroy(self) -> None:
        """Syncs and closes the journal; after a failure it only closes it. It deletes nothing: the name is
        PySyncObj's."""
        try:
            if self._failed is None:
                self.sync()
                self.persist_sync_point()
        finally:
            with self._writing, self._persisting_point:
                self._segments.close()
            self._refuse_from_now_on(self._failed or f"the journal in {self._directory} is closed")

    close = _destroy

    # --- entries

    def add(self, command: bytes, idx: int, term: int) -> None:
        """Appends an entry in memory. It is durable after the next ``sync``."""
        if self._failed is not None:
            raise JournalFailed(self._failed)
        if idx != self._next_index and (self._next_index or idx < 1):
            raise ValueError(f"entry {idx} cannot be added: {self._next_index or 'one above 0'} must follow")
        if not self._runs or self._runs[-1][1] != self._segment:
            self._runs.append((idx, self._segment))
        size = len(command)
        # The same as ``encode_record`` for an entry (kind 1), written out here because it is faster.
        tail = _TAIL(size, 1, idx, term)
        self._batch += (_U32(crc32c_extend(crc32c(tail), command)), tail, command)
        self.unsealed_bytes += RECORD_HEADER_BYTES + size
        self._batch_records += 1
        self._entries.append((command, idx, term))
        self._next_index = idx + 1

    def sync(self) -> None:
        """Makes all changes so far durable, usually with one write and one fdatasync."""
        try:
            self.seal()
            self.write_sealed()
        except JournalFailed as error:
            self._refuse_from_now_on(str(error))
            raise

    def seal(self) -> None:
        """Ends the present batch, so that ``write_sealed`` writes it. Later changes belong to the next one."""
        self._refuse_if_failed()
        if not self._batch:
            return
        if self.unsealed_bytes > BATCH_BODY_BYTES_MAX:
            raise ValueError(
                f"{self.unsealed_bytes} bytes in one batch; sync before {BATCH_BODY_BYTES_MAX} are added"
            )
        size = self.unsealed_bytes
        next_segment = None
        self._segment_size += BATCH_HEADER_BYTES + size
        if self._segment_size >= self._segment_bytes:
            next_segment = (self._next_index, self._oldest, self._term, self._vote)
            self._segment += 1
            self._segment_size = 0
        self._sealed.append(
            _Sealed(self._batch, size, self._batch_records, self._commit_index, self._oldest, next_segment)
        )
        self._batch = []
        self.unsealed_bytes = 0
        self._batch_records = 0

    def write_sealed(self) -> None:
        """Makes all sealed batches durable, in their order. Any thread may call this."""
        segments = self._segments
        with self._writing:
            self._refuse_if_failed()
            try:
                while self._sealed:
                    batch = self._sealed.popleft()
                    segments.append(batch.body, batch.body_bytes, batch.records, batch.commit_index)
                    segments.drop_below(batch.oldest)
                    if batch.next_segment is not None:
                        segments.begin_next(*batch.next_segment, batch.commit_index)
            except OSError as error:
                self._fail(f"writing {segments.path}", error)

    def _append(self, kind: RecordKind, index: int, term: int, payload: bytes = b"") -> None:
        self._refuse_if_failed()
        record = encode_record(kind, index, term, payload)
        self._batch.append(record)
        self.unsealed_bytes += len(record)
        self._batch_records += 1

    def deleteEntriesFrom(self, entryFrom: int) -> None:
        """Deletes the entries from list position ``entryFrom`` on. Durable after the next ``sync``."""
        if entryFrom >= len(self._entries):
            return
        index = self._entries[entryFrom][1]
        self._append(RecordKind.CUT, index, 0)
        del self._entries[entryFrom:]
        while self._runs and self._runs[-1][0] >= index:
            self._runs.pop()
        self._next_index = index

    def deleteEntriesTo(self, entryTo: int) -> None:
        """Deletes the first ``entryTo`` entries.

        The next ``sync`` deletes the segments that are not needed any more. Call it only when a durable snapshot
        covers these entries.
        """
        entryTo = min(entryTo, len(self._entries))
        if entryTo <= 0:
            return
        index = self._entries[entryTo - 1][1] + 1
        runs = runs_from(self._runs, index) if entryTo < len(self._entries) else []
        oldest = runs[0][1] if runs else self._segment
        self._append(RecordKind.HEAD, index, oldest)
        del self._entries[:entryTo]
        self._runs = runs
        self._oldest = oldest

    def clear(self) -> None:
        """Deletes all entries. The next entry may have any index.

        This and all that is added before the next ``sync`` become durable together."""
        self._append(RecordKind.RESET, 0, self._segment)
        self._entries.clear()
        self._runs = []
        self._oldest = self._segment
        self._next_index = 0

    @overload
    def __getitem__(self, item: int) -> Entry: ...

    @overload
    def __getitem__(self, item: slice) -> list[Entry]: ...

    def __getitem__(self, item: int | slice) -> Entry | list[Entry]:
        return self._entries[item]

    def __len__(self) -> int:
        return len(self._entries)

    # --- term, vote, commit index

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        """Sets term and vote. Durable after the next ``sync``.

        The term must not fall, and a vote must not change within its term."""
        if term < self._term:
            raise ValueError(f"term {term} is below the current term {self._term}")
        if term == self._term and self._vote not in (None, votedForNodeId):
            raise ValueError(
                f"the vote of term {term} went to {self._vote!r} and cannot become {votedForNodeId!r}"
            )
        vote = b"" if votedForNodeId is None else votedForNodeId.encode()
        if len(vote) > VOTE_BYTES_MAX:
            raise ValueError(f"a node id of {len(vote)} bytes; at most {VOTE_BYTES_MAX} are kept")
        self._append(RecordKind.TERM, int(votedForNodeId is not None), term, vote)
        self._term = term
        self._vote = votedForNodeId

    def getCurrentTerm(self) -> int:
        self._refuse_if_failed()
        return self._term

    def getVotedForNodeId(self) -> str | None:
        self._refuse_if_failed()
        return self._vote

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        """Remembers the commit index.

        Raft does not need that, but a restarted replica can apply entries earlier."""
        self._commit_index = raftCommitIndex

    def getRaftCommitIndex(self) -> int:
        return max(1, min(self._commit_index, self.last_index))

    # --- facts

    @property
    def last_index(self) -> int:
        """Index of the last entry, synced or not; 0 if there is none."""
        return self._entries[-1][1] if self._entries else 0

    @property
    def rejoining(self) -> bool:
        """Whether this node has lost its journal. It has forgotten its votes, so it gets entries, but must not vote
        until ``finish_rejoining``. A cluster of two voters is the exception (raft/consensus/election.py)."""
        return self._rejoining

    def begin_rejoining(self) -> None:
        """Forbids voting from now on, because this node is ``newborn`` in a cluster that has run before. So it may
        have lost a journal."""
        self._refuse_if_failed()
        try:
            write_durably(self._files, f"{self._directory}/{REJOINING_NAME}", b"empty\n")
            self._files.sync_directory(self._directory)
        except OSError as error:
            self._fail("writing the rejoining marker", error)
        self._rejoining = True
        self.newborn = False

    def finish_rejoining(self) -> None:
        """Allows voting again.

        The node must have proved that its forgotten votes and entries cannot matter any more
        (raft/consensus/election.py)."""
        self._refuse_if_failed()
        if not self._rejoining:
            return
        try:
            self._files.unlink(f"{self._directory}/{REJOINING_NAME}")
            self._files.sync_directory(self._directory)
        except OSError as error:
            self._fail("removing the rejoining marker", error)
        self._rejoining = False

    def persist_sync_point(self) -> None:
        """Syncs the small file that says how far the journal is synced (the *sync point*). After a power loss,
        damage in the last batch can then be told from a write that was never finished.

        Any thread may call this."""
        with self._persisting_point:
            self._refuse_if_failed()
            try:
                self._segments.persist_sync_point()
            except OSError as error:
                self._fail("syncing the file 'synced'", error)

    # --- failure

    def _fail(self, doing: str, error: OSError) -> NoReturn:
        why = (
            f"{doing} failed: {error}. What reached the disk is unknown, so this journal takes and gives nothing "
            "more: stop the node, mend the disk (space, permissions, hardware) and start it again"
        )
        # This may run in a helper thread, while the journal's own thread reads entries. So leave them readable.
        # That thread learns of the failure from the exception, or from its next change.
        self._failed = why
        raise JournalFailed(why) from error

    def _refuse_if_failed(self) -> None:
        if self._failed is not None:
            raise JournalFailed(self._failed)

    def _refuse_from_now_on(self, why: str) -> None:
        self._failed = why
        self._entries = _Refusing(why)
