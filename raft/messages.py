"""The messages between replicas, and their bytes.

A frame is ``length (4 bytes, big endian) | format (1 byte) | body``, where length counts format and body. The body
is a MessagePack value, and must be one of the messages below: no received bytes can name a class or run code. A
length is checked against its limit before any of the body is stored. Bytes that cannot be decoded raise
``Malformed``, and the connection is closed. A message may get new fields at its end, with defaults: older programs
ignore them.

Terms and indices are those of Raft (Ongaro, dissertation, figure 3.1); ``PreVote`` is in its section 9.6. Unless a
message says otherwise, ``term`` is the sender's term, ``commit_index`` is the leader's, and ``last_index`` and
``last_term`` are those of the last entry in a candidate's log. A *token* is 16 bytes that identify a command: its
proposer's random number (*origin*), and a sequence number. So a refusal need not repeat the command.

In the handshake, ``node_id`` is the sender's name, and ``nonce`` its random bytes, which make each ``proof`` (an
HMAC with the cluster's secret) good for one connection only. ``role`` is always "voter", also for a member without
a vote; it only goes into the proofs.

The *journal* is a replica's Raft log on disk, and the *ledger* is the replicated state machine.
"""

from __future__ import annotations

import struct
from typing import Annotated, Final

import msgspec

FORMAT: Final = 1
FRAME_BYTES_MAX: Final = 4 * 1024 * 1024
HANDSHAKE_FRAME_BYTES_MAX: Final = 1024
ENTRY_BYTES_MAX: Final = 2 * 1024 * 1024
"""The largest command. Together with APPEND_BYTES of other commands it must fit into a frame."""
APPEND_BYTES: Final = 1024 * 1024
"""One message has about so many bytes of commands at most, unless a single command is larger."""
SNAPSHOT_CHUNK_BYTES: Final = 1024 * 1024

_HEAD: Final = struct.Struct(">IB")
INDEX_MAX: Final = 2**63 - 1
Index = Annotated[int, msgspec.Meta(ge=0, le=INDEX_MAX)]
"""A term, an index or another number in a message."""


class Malformed(Exception):
    """These bytes are no message of this format. The error text says what rule they break."""


class Hello(msgspec.Struct, frozen=True, array_like=True, tag="hello"):
    """The first message on a connection, from the node that dialled."""

    cluster_id: str
    node_id: str
    role: str
    to: str  # the node id that the dialler wants to reach: with a wrong address it would get another node
    nonce: bytes


class Challenge(msgspec.Struct, frozen=True, array_like=True, tag="challenge"):
    """The answer of the node that was dialled, with the proof that it knows the cluster's secret."""

    node_id: str
    role: str
    nonce: bytes
    proof: bytes


class Proof(msgspec.Struct, frozen=True, array_like=True, tag="proof"):
    """The dialler's proof that it knows the cluster's secret."""

    proof: bytes


class Ping(msgspec.Struct, frozen=True, array_like=True, tag="i"):
    """Sent on a quiet link, so that the other end knows that the link still works."""


class AppendEntries(msgspec.Struct, frozen=True, array_like=True, tag="a"):
    """The leader sends entries, or only a heartbeat or a new commit index."""

    term: Index
    commit_index: Index
    prev_index: Index
    """With ``prev_term``: the entry before the first one. The receiver's log must have it."""
    prev_term: Index
    entries: list[tuple[int, bytes]]  # (term, command), for prev_index + 1, prev_index + 2, ...
    beat: bool
    """Whether the receiver must answer, even if there are no entries, or if they are ``stored``. It is set in
    heartbeats, and when a leader in economy (see ``saves``) needs an acknowledgement."""
    saves: bool = False
    """The leader is in economy: it holds back messages that nobody waits for (raft/consensus/economy.py)."""
    stored: bool = False
    """The leader has synced these entries (without any: its log up to ``prev_index``), and is a majority together
    with the receiver. So the receiver may count them as committed once it has synced them, and need not answer."""
    storing: bool = False
    """The leader is syncing these entries, and will say ``stored`` next. So a voter need not answer."""


class AppendReply(msgspec.Struct, frozen=True, array_like=True, tag="r"):
    """A follower's answer. ``match`` > 0: its log equals the leader's up to this index, and is synced up to there.

    ``next_index`` > 0: the leader must send entries from there on. ``learning``: the sender lost its journal, and
    has not proved yet that it has all entries again. See raft/consensus/election.py for when its answer counts.
    """

    term: Index
    match: Index
    next_index: Index
    learning: bool = False
    patient: bool = False
    """The sender need not learn of other nodes' entries at once. While all voters say so, the leader may hold back
    messages (``AppendEntries.saves``)."""


class SnapshotChunk(msgspec.Struct, frozen=True, array_like=True, tag="s"):
    """A part of a snapshot. It also serves as a heartbeat.

    ``data`` is empty if the receiver has all bytes, but has not said yet that it has installed them."""

    term: Index
    commit_index: Index
    index: Index
    """With ``index_term``: the last entry that the snapshot covers."""
    index_term: Index
    size: Index
    """With ``checksum``: the bytes and the CRC32C of the whole snapshot."""
    checksum: Index
    offset: Index
    """Where ``data`` begins in the snapshot."""
    data: bytes


class SnapshotReply(msgspec.Struct, frozen=True, array_like=True, tag="S"):
    term: Index
    index: Index
    """Names the snapshot, as in SnapshotChunk."""
    offset: Index  # where the next chunk must begin; equal to the snapshot's size: all bytes have arrived


class VoteRequest(msgspec.Struct, frozen=True, array_like=True, tag="v"):
    term: Index
    last_index: Index
    last_term: Index
    pair: bool = False
    """The cluster surely has two voters only. The receiver may then vote even if it has lost its journal, because
    the candidate has all committed entries."""


class Vote(msgspec.Struct, frozen=True, array_like=True, tag="V"):
    term: Index


class PreVoteRequest(msgspec.Struct, frozen=True, array_like=True, tag="p"):
    term: Index  # the term in which the sender wants to become a candidate
    last_index: Index
    last_term: Index
    pair: bool = False  # as in VoteRequest


class PreVote(msgspec.Struct, frozen=True, array_like=True, tag="P"):
    """Says that the sender has lost its leader, too, and would vote for the node that asked."""

    term: Index  # that of the request which this grants


class StaleTerm(msgspec.Struct, frozen=True, array_like=True, tag="o"):
    """Answer to a message of an old term, or to a PreVoteRequest for a term that has begun already. ``term`` is the
    present one."""

    term: Index


class TakeOver(msgspec.Struct, frozen=True, array_like=True, tag="t"):
    """The leader of this term asks the receiver to lead now (Ongaro, dissertation, section 3.10: TimeoutNow).

    Only sent in clusters whose ledger has version 3 or later, because older programs do not know it."""

    term: Index


class ForwardedCommands(msgspec.Struct, frozen=True, array_like=True, tag="c"):
    """Commands that a follower forwards to the leader of this term.

    A leader of another term refuses them, so they cannot get into the log in a later term."""

    term: Index
    commands: list[bytes]


class ProposeRefused(msgspec.Struct, frozen=True, array_like=True, tag="C"):
    """The commands with these tokens were surely not appended to the log."""

    term: Index
    tokens: list[bytes]


Handshake = Hello | Challenge | Proof
Message = (
    AppendEntries | AppendReply | SnapshotChunk | SnapshotReply | VoteRequest | Vote | PreVoteRequest
    | PreVote | StaleTerm | ForwardedCommands | ProposeRefused | Ping | TakeOver
)  # fmt: skip

_encoder = msgspec.msgpack.Encoder()
_messages: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)
_handshakes: msgspec.msgpack.Decoder[Handshake] = msgspec.msgpack.Decoder(Handshake)


def encode(message: Message | Handshake) -> bytes:
    """Returns the frame of a message. Raises ValueError if it is longer than a receiver accepts."""
    frame = bytearray(_HEAD.size)
    _encoder.encode_into(message, frame, _HEAD.size)
    length = len(frame) - 4
    if length > FRAME_BYTES_MAX:
        raise ValueError(f"frame of {length} bytes is above frame_bytes_max={FRAME_BYTES_MAX}")
    _HEAD.pack_into(frame, 0, length, FORMAT)
    return bytes(frame)


def decode(body: bytes | bytearray) -> Message:
    """Returns the message in a frame's body. Raises Malformed if there is none."""
    try:
        message = _messages.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise Malformed(f"no message: {error}") from error
    _check(message)
    return message


def decode_handshake(body: bytes | bytearray) -> Handshake:
    try:
        return _handshakes.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise Malformed(f"no handshake: {error}") from error


def _check(message: Message) -> None:
    if isinstance(message, AppendEntries):
        previous = message.prev_term
        for term, command in message.entries:
            if not previous <= term <= message.term:
                raise Malformed(f"entry of term {term} after {previous} in an append of term {message.term}")
            if not command:
                raise Malformed("empty command")
            previous = term
    elif isinstance(message, SnapshotChunk):
        if message.offset + len(message.data) > message.size:
            raise Malformed(f"chunk ends behind the snapshot's size={message.size}")
    elif isinstance(message, ForwardedCommands):
        for command in message.commands:
            if not TOKEN_END <= len(command) <= ENTRY_BYTES_MAX:
                raise Malformed(f"command of {len(command)} bytes")


class FrameReader:
    """Divides a byte stream into the bodies of frames.

    Call ``next`` after each ``feed`` until it returns None. Then less than one frame is stored."""

    def __init__(self, frame_bytes_max: int) -> None:
        self.frame_bytes_max = frame_bytes_max
        self._buffer = bytearray()
        """The bytes that have arrived."""
        self._at = 0
        """Where the next frame begins in ``_buffer``."""

    def feed(self, data: bytes) -> None:
        if self._at:
            del self._buffer[: self._at]
            self._at = 0
        self._buffer += data

    def next(self) -> bytearray | None:
        """Returns the next whole body, or None if more bytes are needed.

        Raises Malformed on a bad length or format."""
        buffer = self._buffer
        at = self._at
        if len(buffer) - at < _HEAD.size:
            return None
        length, version = _HEAD.unpack_from(buffer, at)
        if not 1 <= length <= self.frame_bytes_max:
            raise Malformed(f"frame length {length} is not in 1..{self.frame_bytes_max}")
        if version != FORMAT:
            raise Malformed(f"frame format {version} is not {FORMAT}")
        end = at + 4 + length
        if len(buffer) < end:
            return None
        self._at = end
        return buffer[at + _HEAD.size : end]


# --- commands in the log ----------------------------------------------------------------------------------------

PAYLOAD: Final = 0
"""First byte of a command that the state machine applies. These numbers are those of PySyncObj, the Raft library on
which the engine builds."""
NO_OP: Final = 1
"""First byte of a command without effect, such as the first entry of a new leader."""
MEMBERS: Final = 2
"""First byte of a command with a new list of members (raft/members.py).

Programs that do not know this kind would ignore it, and count other majorities. So it is only proposed when the
ledger has version 3 or later, which stops these programs (raft/ledger/versions.py)."""
VERSION: Final = 3
"""First byte of a command that raises the state machine's version.

Older programs that know no versions stop when they meet this kind. That is intended: otherwise they would ignore
the command, and apply other rules than the rest of the cluster."""
KINDS: Final = frozenset((PAYLOAD, NO_OP, MEMBERS, VERSION))
FOR_THE_MACHINE: Final = frozenset((PAYLOAD, VERSION))
"""The kinds whose payload the ledger applies."""
TOKEN_END: Final = 17
"""Where the payload begins in a command: behind one byte of kind and 16 bytes of token."""

_COMMAND: Final = struct.Struct(">BQQ")


def command(kind: int, origin: int, sequence: int, payload: bytes = b"") -> bytes:
    """Returns the bytes of a log entry: kind, token (origin and sequence), payload."""
    return _COMMAND.pack(kind, origin, sequence) + payload


def token(command_bytes: bytes) -> bytes:
    return command_bytes[1:TOKEN_END]


def token_numbers(command_bytes: bytes) -> tuple[int, int]:
    """Returns (origin, sequence) of a command, or (0, 0) for a no-op without a token."""
    if len(command_bytes) < TOKEN_END:
        return 0, 0
    _, origin, sequence = _COMMAND.unpack_from(command_bytes)
    return origin, sequence
