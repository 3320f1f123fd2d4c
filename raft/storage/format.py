"""The journal's byte format: segments, batches, records, and the sync point.

The *journal* is a Raft replica's log, term and vote. Each change of these is a *record*, and each of its files is a
*segment*. All functions here are pure. A segment is a header and then batches, each of which is written once and
never changed:

    segment  magic 8 | version u32 | header length u32 | number u64 | cluster 16 | next index u64 | oldest u64
             | length of the segment before u64 | term u64 | vote length u16 (0xFFFF: none) | vote | CRC32C u32
    batch    magic 4 | CRC32C u32 | segment number u64 | own offset u64 | body length u32 | records u32 | records
    record   CRC32C u32 | payload length u32 | kind u8 | index u64 | term u64 | payload

The *sync point* is a small file of its own, which says how far the journal is synced. It has two *slots*:

    slot     magic 4 | CRC32C u32 | serial u64 | segment number u64 | offset u64 | commit index u64

A batch holds all that one ``sync`` made durable. A batch that is not whole counts as never written. Its header
contains the number of its segment and its own offset. So bytes that came here from another place are not taken for
a batch, and we can find a batch behind damaged bytes, where no length can be trusted. All integers are
little-endian.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum
from struct import Struct
from typing import NamedTuple

from google_crc32c import extend as crc32c_extend
from google_crc32c import value as crc32c

FORMAT_VERSION = 1
SEGMENT_MAGIC = b"OKJSEG\r\n"
BATCH_MAGIC = b"OKB\x97"
SYNC_POINT_MAGIC = b"OKM\x97"
NO_VOTE = 0xFFFF
VOTE_BYTES_MAX = 1024

_SEGMENT = Struct("<8sIIQ16sQQQQH")
_BATCH = Struct("<4sIQQII")
_RECORD = Struct("<IIBQQ")
_TAIL = Struct("<IBQQ")  # a record's header behind its checksum
_SYNC_POINT = Struct("<4sIQQQQ")
_U32 = Struct("<I")

BATCH_HEADER_BYTES = _BATCH.size
RECORD_HEADER_BYTES = _RECORD.size
BATCH_BODY_BYTES_MAX = 0xFFFF_FFFF


class RecordKind(IntEnum):
    """What a record does to the journal. The numbers are part of the stored format: never change them."""

    ENTRY = 1
    """Appends the entry with this index and term. The payload is its command."""
    TERM = 2
    """Sets the term. With the index 1, the payload is the name of the node that has our vote; with 0 there is no
    vote."""
    CUT = 3  # entries from index on are deleted, because they conflicted with the leader's
    HEAD = 4
    """Deletes the entries below the index, because a snapshot holds them. The field ``term`` is no term here, but
    the number of the oldest segment that is still needed."""
    RESET = 5
    """Deletes all entries, and the next may have any index. ``term`` is as in HEAD."""


class JournalRecord(NamedTuple):
    """One change of the journal. RecordKind says what ``at``, ``term`` and ``payload`` mean for each ``kind``."""

    kind: int
    at: int  # the record's index. A tuple has a method ``index``, so the field cannot have that name
    term: int
    payload: bytes


@dataclass(frozen=True, slots=True)
class SegmentHeader:
    """The journal's state when the segment was begun.

    It repeats term and vote, so that older segments can be deleted."""

    number: int
    """The segment's position in the sequence, from 1."""
    cluster: bytes
    """The id of the cluster to which the journal belongs."""
    next_index: int  # index of the next entry; 0: it may have any
    oldest: int  # the oldest segment that was still needed when this one was made
    length_before: int  # length of the segment before when it was closed; 0 for the first
    term: int
    vote: str | None
    """The node that has our vote in ``term``, if any."""

    def encode(self) -> bytes:
        vote = b"" if self.vote is None else self.vote.encode()
        head = _SEGMENT.pack(
            SEGMENT_MAGIC,
            FORMAT_VERSION,
            _SEGMENT.size + len(vote) + 4,
            self.number,
            self.cluster,
            self.next_index,
            self.oldest,
            self.length_before,
            self.term,
            NO_VOTE if self.vote is None else len(vote),
        )
        return head + vote + _U32.pack(crc32c(head + vote))


def segment_version(data: bytes) -> int | None:
    """Returns the format version in which the file was written, or None if it is no segment at all."""
    if len(data) < 12 or data[:8] != SEGMENT_MAGIC:
        return None
    # Another version may be another format, or a damaged number. If the header's checksum is right with our version
    # in its place, the number is damaged. Report our version then, so that the caller finds the damage.
    as_ours = SEGMENT_MAGIC + _U32.pack(FORMAT_VERSION) + data[12 : _SEGMENT.size + VOTE_BYTES_MAX + 4]
    return FORMAT_VERSION if decode_segment_header(as_ours) else int(_U32.unpack_from(data, 8)[0])


def decode_segment_header(data: bytes) -> tuple[SegmentHeader, int] | None:
    """Returns the header and its length, or None if the header is damaged."""
    if len(data) < _SEGMENT.size + 4 or data[:8] != SEGMENT_MAGIC:
        return None
    _, version, length, number, cluster, next_index, oldest, before, term, vote_length = _SEGMENT.unpack_from(
        data
    )
    vote_bytes = 0 if vote_length == NO_VOTE else vote_length
    if version != FORMAT_VERSION or length != _SEGMENT.size + vote_bytes + 4 or len(data) < length:
        return None
    if crc32c(data[: length - 4]) != _U32.unpack_from(data, length - 4)[0]:
        return None
    try:
        vote = None if vote_length == NO_VOTE else data[_SEGMENT.size : length - 4].decode()
    except UnicodeDecodeError:
        return None  # the checksum is right, but no program of ours writes a node id that is no text
    return SegmentHeader(number, cluster, next_index, oldest, before, term, vote), length


def encode_record(kind: int, index: int, term: int, payload: bytes = b"") -> bytes:
    tail = _TAIL.pack(len(payload), kind, index, term)
    return _U32.pack(crc32c_extend(crc32c(tail), payload)) + tail + payload


def encode_batch_header(segment: int, offset: int, body_bytes: int, records: int) -> bytes:
    head = _BATCH.pack(BATCH_MAGIC, 0, segment, offset, body_bytes, records)
    return BATCH_MAGIC + _U32.pack(crc32c(head[8:])) + head[8:]


def _batch_at(data: bytes, segment: int, offset: int) -> tuple[int, int] | None:
    """Returns (body length, number of records) of the batch header at ``offset``, or None if there is none."""
    if offset + _BATCH.size > len(data) or data[offset : offset + 4] != BATCH_MAGIC:
        return None
    _, crc, number, own_offset, body_bytes, records = _BATCH.unpack_from(data, offset)
    if crc != crc32c(data[offset + 8 : offset + _BATCH.size]) or (number, own_offset) != (segment, offset):
        return None
    return body_bytes, records


def decode_batch(data: bytes, segment: int, offset: int) -> tuple[list[JournalRecord], int] | None:
    """Returns the records of the batch at ``offset`` and the offset of its end, or None if any of it is damaged."""
    header = _batch_at(data, segment, offset)
    if header is None:
        return None
    at = offset + _BATCH.size
    end = at + header[0]
    if end > len(data):
        return None
    records = []
    while at < end:
        if at + _RECORD.size > end:
            return None
        crc, length, kind, index, term = _RECORD.unpack_from(data, at)
        stop = at + _RECORD.size + length
        if stop > end or crc32c(data[at + 4 : stop]) != crc:
            return None
        records.append(JournalRecord(kind, index, term, data[at + _RECORD.size : stop]))
        at = stop
    return (records, end) if len(records) == header[1] else None


def decode_batches(data: bytes, segment: int, offset: int) -> Iterator[tuple[list[JournalRecord], int]]:
    """Yields the batches from ``offset`` on, each with the offset of its end.

    Stops before one that is not whole."""
    while (batch := decode_batch(data, segment, offset)) is not None:
        yield batch
        offset = batch[1]


def batch_beyond(data: bytes, segment: int, offset: int) -> int | None:
    """Returns the offset of a batch header behind ``offset``, or None.

    If there is one, the bytes before it had been synced."""
    at = offset
    while (at := data.find(BATCH_MAGIC, at + 1)) >= 0:
        if _batch_at(data, segment, at) is not None:
            return at
    return None


class SyncPoint(NamedTuple):
    """Says that the segment with the number ``segment`` is synced up to ``offset``. ``commit_index`` is Raft's, and
    only a hint that lets the next start apply entries sooner.

    The file has two slots, which are written alternately. ``serial`` grows with each write, and tells which is
    newer."""

    serial: int
    segment: int
    offset: int
    commit_index: int

    def encode(self) -> bytes:
        tail = _SYNC_POINT.pack(SYNC_POINT_MAGIC, 0, *self)[8:]
        return SYNC_POINT_MAGIC + _U32.pack(crc32c(tail)) + tail


SYNC_POINT_SLOT_BYTES = 512  # one sector for each slot, so that an interrupted write damages only one of them


def decode_sync_point(data: bytes) -> SyncPoint:
    """Returns the newer sync point of the two slots. A slot with a wrong checksum is ignored. Without a good slot,
    all fields are 0."""
    best = SyncPoint(0, 0, 0, 0)
    for at in (0, SYNC_POINT_SLOT_BYTES):
        if at + _SYNC_POINT.size > len(data):
            continue
        magic, crc, *fields = _SYNC_POINT.unpack_from(data, at)
        if magic == SYNC_POINT_MAGIC and crc == crc32c(data[at + 8 : at + _SYNC_POINT.size]):
            best = max(best, SyncPoint(*fields))
    return best
