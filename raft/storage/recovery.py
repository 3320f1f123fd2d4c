"""Reads a journal after a restart, decides whether it is sound, and moves a damaged store away.

The *journal* is a Raft replica's log, term and vote, in numbered files (*segments*). Each change is a *record*, and
the records of one sync are a *batch*. In this file the *store* is only the journal's folder, without the snapshot.

A journal may end in a batch that is not whole, for two reasons:

- *Torn tail*: a crash interrupted the last write before its sync had returned. Nothing in this batch was ever
  acknowledged, so we remove it.
- *Damage*: synced bytes have changed. Entries on which other nodes rely, or a vote, may be lost. So the whole store
  is refused, and the node must not vote with it.

The bytes look the same in both cases. It is damage if something proves that the batch had been synced:

- a later batch in the same file, because it was written only after the sync of the earlier one had returned;
- a later segment, because it was made only after the earlier one was closed. Its header says how long the earlier
  one must be;
- the file "synced" (``SyncPoint``), which records after each sync how far the journal is synced. It survives any
  crash of the process, and also a power loss once it is a second old (``RaftJournal.persist_sync_point``).

One case remains: if a bit of the very last batch is damaged, and the power fails within that second, we take the
damage for a torn tail.
"""

from __future__ import annotations

import os
import re
from bisect import bisect_left
from dataclasses import dataclass, field

from oncekeeper.raft.storage.files import OS_FILES, Files
from oncekeeper.raft.storage.format import (
    FORMAT_VERSION,
    JournalRecord,
    RecordKind,
    SegmentHeader,
    SyncPoint,
    batch_beyond,
    decode_batches,
    decode_segment_header,
    decode_sync_point,
    segment_version,
)

SYNC_POINT_NAME = "synced"
REJOINING_NAME = "rejoining"
"""The marker file of a node that has lost its journal, and is no full voter until it has caught up, and the others
have committed a new entry that it has proposed (raft/consensus/election.py). The file says "moving" while
``quarantine`` is at work, and "empty" after that."""
_SEGMENT_NAME = re.compile(r"[0-9]{16}\.segment")

Entry = tuple[bytes, int, int]
"""(command, index, term), as the engine reads it from the journal."""


class JournalError(Exception):
    """The journal cannot be used. The message says why, and what to do."""


class JournalDamaged(JournalError):
    """Synced data is damaged or missing. The node must not vote with this store."""

    def __init__(self, path: str, offset: int, what: str) -> None:
        super().__init__(
            f"{path}, offset {offset}: {what}. Synced entries or votes may be lost, so this node must not vote "
            "with this store: move it aside and let the node rejoin from its peers"
        )
        self.path = path
        self.offset = offset
        self.what = what


class JournalRefused(JournalError):
    """The store is sound, but this node must not open it: it has a newer format, or belongs to another cluster."""


class JournalFailed(JournalError):
    """The journal is closed, or a file operation has failed, so that nobody knows what reached the disk. The
    journal refuses everything from now on."""


def segment_name(number: int) -> str:
    return f"{number:016d}.segment"


@dataclass(slots=True)
class Contents:
    """The content of a journal, after all its records were applied.

    ``runs`` says what entries each segment holds: (first index still needed, segment number), ascending."""

    next_index: int  # index of the next entry; 0: it may have any
    term: int
    vote: str | None
    """The node that has our vote in ``term``, if any."""
    oldest: int
    """The oldest segment that is still needed."""
    entries: list[Entry] = field(default_factory=list)
    runs: list[tuple[int, int]] = field(default_factory=list)

    def apply(self, record: JournalRecord, segment: int) -> str | None:
        """Applies the next record.

        Returns an error text if it contradicts the records before it, otherwise None."""
        # Only an ENTRY uses these names literally. In a TERM, ``index`` says whether there is a vote. In a HEAD
        # (older entries are deleted) and a RESET (all are), ``term`` is the oldest segment that is still needed.
        kind, index, term, payload = record
        if kind == RecordKind.ENTRY:
            if self.next_index not in (0, index):
                return f"entry {index} where {self.next_index} must follow"
            if not self.runs or self.runs[-1][1] != segment:
                self.runs.append((index, segment))
            self.entries.append((payload, index, term))
            self.next_index = index + 1
        elif kind == RecordKind.TERM:
            try:
                self.term = term
                self.vote = payload.decode() if index else None
            except UnicodeDecodeError:
                return f"the vote of term {term} is no name"
        elif kind == RecordKind.CUT:
            self.cut(index)
        elif kind == RecordKind.HEAD:
            if index > self.next_index:
                return f"head {index} beyond the next entry {self.next_index}"
            self.drop(index)
            self.oldest = term
        elif kind == RecordKind.RESET:
            self.entries = []
            self.runs = []
            self.next_index = 0
            self.oldest = term
        else:
            return f"unknown record kind {kind}"
        return None

    def cut(self, index: int) -> None:
        """Removes the entries from ``index`` on."""
        if self.entries:
            del self.entries[max(0, index - self.entries[0][1]) :]
        while self.runs and self.runs[-1][0] >= index:
            self.runs.pop()
        self.next_index = index

    def drop(self, index: int) -> None:
        """Removes the entries below ``index``."""
        if self.entries:
            del self.entries[: max(0, index - self.entries[0][1])]
        self.runs = runs_from(self.runs, index) if self.entries else []


def runs_from(runs: list[tuple[int, int]], index: int) -> list[tuple[int, int]]:
    """Returns the runs with entries from ``index`` on. The first of them is shortened to begin at ``index``."""
    at = bisect_left(runs, (index + 1,)) - 1
    return [(index, runs[at][1]), *runs[at + 1 :]] if at >= 0 else runs


@dataclass(slots=True)
class Recovered:
    """The result of reading a journal.

    The last segment is surely synced up to ``proven_end``. ``doubtful`` are the good bytes behind that, up to
    ``end``. They may be only in the kernel's cache, marked as written by a sync that failed. So they must be
    written once more before the next sync."""

    contents: Contents
    segment: int
    """The number of the last segment."""
    end: int  # where the last good batch of the last segment ends
    proven_end: int
    doubtful: bytes
    file_bytes: int  # size of the last segment's file, with the torn tail
    sync_point: SyncPoint
    """What the file "synced" says."""
    segment_sizes: dict[int, int]
    """The good bytes of each segment that is still needed, by its number."""
    obsolete: list[str]
    """The names of the files that can be deleted: segments that are no longer needed, and unfinished temporary
    files."""

    @property
    def torn_bytes(self) -> int:
        return self.file_bytes - self.end


@dataclass(slots=True)
class _Segment:
    """A segment's file as it was read. ``data`` are all its bytes, ``records`` those of its whole batches, and
    ``end`` is where the last of these ends."""

    path: str
    header: SegmentHeader
    header_bytes: int
    data: bytes
    end: int
    records: list[JournalRecord]


def recover(files: Files, directory: str, cluster: bytes) -> Recovered | None:
    """Reads the store, and changes nothing. Returns None if there is none.

    Raises JournalDamaged, JournalRefused, OSError."""
    names = files.list(directory)
    if REJOINING_NAME in names and files.read(f"{directory}/{REJOINING_NAME}") != b"empty\n":
        raise JournalDamaged(
            f"{directory}/{REJOINING_NAME}", 0, "moving the damaged store aside was interrupted; do it again"
        )
    numbers = [int(name[:16]) for name in names if _SEGMENT_NAME.fullmatch(name)]
    sync_point = (
        decode_sync_point(files.read(f"{directory}/{SYNC_POINT_NAME}")) if SYNC_POINT_NAME in names else None
    )
    if not numbers:
        if sync_point is not None and sync_point.segment:
            raise JournalDamaged(
                f"{directory}/{segment_name(sync_point.segment)}", 0, "the segment is missing"
            )
        return None
    if sync_point is None:
        raise JournalDamaged(
            f"{directory}/{SYNC_POINT_NAME}", 0, "the file is missing beside existing segments"
        )
    if sync_point.segment > numbers[-1]:
        raise JournalDamaged(
            f"{directory}/{segment_name(sync_point.segment)}", 0, "the newest segment is missing"
        )

    last = _load(files, directory, numbers[-1], cluster)
    proven_end = sync_point.offset if sync_point.segment == numbers[-1] else last.header_bytes
    _refuse_damaged_tail(last, proven_end)
    oldest = last.header.oldest
    for record in last.records:
        if record.kind in (RecordKind.HEAD, RecordKind.RESET):
            oldest = record.term
    chain = [last]
    for number in range(numbers[-1] - 1, oldest - 1, -1):
        segment = _load(files, directory, number, cluster)
        _refuse_unclosed(segment, chain[-1].header.length_before)
        chain.append(segment)
    chain.reverse()
    return Recovered(
        contents=_replay(chain),
        segment=numbers[-1],
        end=last.end,
        proven_end=proven_end,
        doubtful=last.data[proven_end : last.end],
        file_bytes=len(last.data),
        sync_point=sync_point,
        segment_sizes={segment.header.number: segment.end for segment in chain},
        obsolete=[segment_name(n) for n in numbers if n < oldest] + [n for n in names if n.endswith(".new")],
    )


def _load(files: Files, directory: str, number: int, cluster: bytes) -> _Segment:
    path = f"{directory}/{segment_name(number)}"
    if not files.exists(path):
        raise JournalDamaged(path, 0, "the segment is missing")
    data = files.read(path)
    version = segment_version(data)
    if version is not None and version > FORMAT_VERSION:
        raise JournalRefused(
            f"{path} has journal format {version}, and this program knows formats up to {FORMAT_VERSION}: "
            "start it with the version that wrote it, or a later one"
        )
    decoded = decode_segment_header(data)
    if decoded is None or decoded[0].number != number:
        raise JournalDamaged(path, 0, "the segment's header fails its check")
    header, header_bytes = decoded
    if header.cluster != cluster:
        raise JournalRefused(
            f"{path} belongs to cluster {header.cluster.hex()}, and this node to {cluster.hex()}: "
            "give the node its own data directory"
        )
    records: list[JournalRecord] = []
    end = header_bytes
    for batch, stop in decode_batches(data, number, header_bytes):
        records += batch
        end = stop
    return _Segment(path, header, header_bytes, data, end, records)


def _refuse_damaged_tail(last: _Segment, proven_end: int) -> None:
    if last.end < proven_end:
        raise JournalDamaged(
            last.path, last.end, f"a bad or missing batch below offset {proven_end}, synced before"
        )
    beyond = batch_beyond(last.data, last.header.number, last.end)
    if beyond is not None:
        raise JournalDamaged(last.path, last.end, f"a bad batch, and a good one at offset {beyond} beyond it")


def _refuse_unclosed(segment: _Segment, length: int) -> None:
    if segment.end < length:
        raise JournalDamaged(segment.path, segment.end, f"a bad batch in a segment closed at {length} bytes")
    if len(segment.data) != length:
        raise JournalDamaged(segment.path, length, f"the segment was closed at {length} bytes and is longer")


def _replay(chain: list[_Segment]) -> Contents:
    first = chain[0].header
    contents = Contents(first.next_index, first.term, first.vote, chain[-1].header.oldest)
    for segment in chain:
        number = segment.header.number
        for record in segment.records:
            complaint = contents.apply(record, number)
            if complaint is not None:
                raise JournalDamaged(segment.path, segment.header_bytes, f"records contradict: {complaint}")
    return contents


def quarantine(directory: str | os.PathLike[str], files: Files = OS_FILES) -> str:
    """Moves the files of a damaged, lost or outdated store into a new folder below ``directory``, and returns that
    folder's path.

    ``RaftJournal.open`` will then find an empty store and a marker, and set ``rejoining``: the node has forgotten
    its votes, so it is no full voter for now (see REJOINING_NAME). The marker is durable before the first file is
    moved. Otherwise a crash in between could leave a store that looks like that of a new node, which may vote.
    After a crash, call this again.
    """
    path = os.fspath(directory)
    marker = f"{path}/{REJOINING_NAME}"
    write_durably(files, marker, b"moving\n")
    files.sync_directory(path)
    number = 1
    while files.exists(f"{path}/damaged-{number}"):
        number += 1
    aside = f"{path}/damaged-{number}"
    files.make_directory(aside)
    for name in files.list(path):
        if name == SYNC_POINT_NAME or name.endswith((".segment", ".new")):
            files.rename(f"{path}/{name}", f"{aside}/{name}")
    files.sync_directory(aside)
    files.sync_directory(path)
    write_durably(files, marker, b"empty\n")
    return aside


def write_durably(files: Files, path: str, data: bytes) -> None:
    """Overwrites or creates the file, and syncs it. For a new file, the caller must sync the directory, too."""
    file = files.open(path, create=not files.exists(path))
    try:
        file.truncate(0)
        file.pwrite(data, 0)
        file.fsync()
    finally:
        file.close()
