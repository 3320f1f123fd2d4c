"""The ledger's byte formats: proposals, as they are sent and stored in Raft's log, and the header of a snapshot.

The *ledger* is the cluster's replicated state machine, and a *proposal* is a batch of commands for it: one Raft
entry. A proposal is one version byte and then MessagePack, which is decoded straight into the types of
raft/ledger/commands.py. Bytes that are no well-typed ``Proposal`` raise ``CodecError``, which says why. Nothing is
unpickled, the bytes contain no class names, and their size is checked against a limit before they are decoded.

A snapshot is ``magic, version, length, CRC32C, body``, and its body is the ledger's whole state. The version is
that of the rules which this ledger follows (raft/ledger/versions.py), and the caller of ``open_snapshot`` checks
it. So an older program refuses the whole snapshot instead of misreading a part of it.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator

import google_crc32c
import msgspec

from oncekeeper.dedup.byte_reader import ByteReader
from oncekeeper.raft.ledger.commands import Proposal

PROPOSAL_VERSION = 1  # of a proposal's byte format, not of the ledger's rules
PROPOSAL_BYTES_MAX = 32 * 1024 * 1024
"""One command may name 1,048,576 tasks by default. Their ids take 18 MiB if each has 16 bytes, plus 2 bytes of
MessagePack's framing. This limit leaves room for such a command. Its other fields, such as a checksum for each
task, and the proposal's other commands must fit into the rest."""

_SNAPSHOT_MAGIC = b"OKsnap"
_SNAPSHOT_HEAD = struct.Struct(">6sBQI")  # magic, version, the body's length in bytes, CRC32C

_VERSION_BYTE = bytes((PROPOSAL_VERSION,))
_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Proposal] = msgspec.msgpack.Decoder(Proposal)


class CodecError(ValueError):
    """These bytes cannot be decoded, or this value cannot be encoded. The message says why."""


def encode_proposal(proposal: Proposal) -> bytes:
    """Returns the bytes of ``proposal``.

    Raises CodecError if it is too large, or has what cannot be encoded, such as a number beyond 64 bits."""
    try:
        data = _VERSION_BYTE + _encoder.encode(proposal)
    except (OverflowError, UnicodeEncodeError, TypeError) as error:
        raise CodecError(f"the proposal cannot be encoded: {error}") from None
    if len(data) > PROPOSAL_BYTES_MAX:
        raise CodecError(f"the proposal has {len(data)} bytes; at most {PROPOSAL_BYTES_MAX} are allowed")
    return data


def decode_proposal(data: bytes) -> Proposal:
    """Returns the proposal in these bytes. Raises CodecError if they hold none."""
    if not data:
        raise CodecError("the proposal is empty: its first byte must be the format version")
    if len(data) > PROPOSAL_BYTES_MAX:
        raise CodecError(f"the proposal has {len(data)} bytes; at most {PROPOSAL_BYTES_MAX} are allowed")
    if data[0] != PROPOSAL_VERSION:
        raise CodecError(f"proposal format {data[0]} is unknown: this program reads {PROPOSAL_VERSION}")
    try:
        return _decoder.decode(memoryview(data)[1:])
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        # Too deeply nested input raises RecursionError, and bad UTF-8 UnicodeDecodeError.
        raise CodecError(f"not a proposal: {_short(error)}") from None


def seal_pieces(version: int, pieces: Callable[[], Iterator[bytes]]) -> Iterator[bytes]:
    """Yields a *sealed* snapshot: a header, by which ``open_snapshot`` notices damage, and then the body. The body
    comes in pieces, because it may not fit into memory.

    The header contains the checksum, so ``pieces`` is called twice, and must return equal bytes each time.
    """
    yield _SNAPSHOT_HEAD.pack(_SNAPSHOT_MAGIC, version, *_size_and_checksum(version, pieces()))
    yield from pieces()


def open_snapshot(stored: bytes | memoryview | ByteReader) -> tuple[int, ByteReader]:
    """Returns (version, body) of a sealed snapshot. Raises CodecError if it is *torn* (its length is wrong),
    damaged or no snapshot."""
    data = ByteReader.of(stored)
    if len(data) < _SNAPSHOT_HEAD.size:
        raise CodecError(f"a snapshot of {len(data)} bytes is torn: its head alone has {_SNAPSHOT_HEAD.size}")
    magic, version, length, crc = data.unpack(_SNAPSHOT_HEAD)
    if magic != _SNAPSHOT_MAGIC:
        raise CodecError("not a ledger snapshot: the magic bytes are missing")
    if length != len(data):
        raise CodecError(f"a torn snapshot: the head names {length} bytes of body, {len(data)} are here")
    if _size_and_checksum(version, data.peek_pieces(length)) != (length, crc):
        raise CodecError("a damaged snapshot: the checksum (CRC32C) does not match")
    return version, data


def _size_and_checksum(version: int, pieces: Iterable[bytes]) -> tuple[int, int]:
    """Returns the size and the CRC32C of the body. From version 2 of the ledger's rules on, the checksum also
    covers the header's version byte, so that damage to that byte is noticed."""
    size = checksum = 0
    for piece in pieces:  # one long call of ``extend`` would hold the GIL, and so block other threads
        size += len(piece)
        checksum = google_crc32c.extend(checksum, piece)
    return size, checksum if version == 1 else google_crc32c.extend(checksum, bytes((version,)))


def _short(error: Exception) -> str:
    text = str(error)
    return text if len(text) <= 200 else text[:200] + "…"
