"""One connection of a *link* between two Raft replicas: TLS (if configured), a handshake, and then *frames*, each
of which is one message.

The *dialler* opens the connection, and sends a Hello. The *acceptor* answers with a Challenge, and the dialler with
a Proof. With these two, each side proves that it knows the cluster's secret (raft/transport/transport.py)."""

from __future__ import annotations

import asyncio
import hmac
import logging
import os
import socket
import ssl
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol, cast

from oncekeeper.raft.messages import (
    FRAME_BYTES_MAX,
    HANDSHAKE_FRAME_BYTES_MAX,
    Challenge,
    FrameReader,
    Handshake,
    Hello,
    Malformed,
    Message,
    Ping,
    Proof,
    decode,
    decode_handshake,
    encode,
)
from oncekeeper.raft.transport.tls import WRONG_ID, Channel, TlsRefused, certified_node

log = logging.getLogger(__name__)

NONCE_BYTES: Final = 32
ROLE: Final = "voter"
"""The sender's role in a handshake. The format requires this field, but nobody reads it: the list of members says
who votes."""

Address = tuple[str, int]

# Reasons for refusing a connection, in addition to those in raft/transport/tls.py and raft/transport/listener.py.
BAD_HELLO: Final = "bad_hello"  # the handshake names a wrong node or cluster
BAD_SECRET: Final = "bad_secret"  # the other end does not know the cluster's secret
UNPROVEN: Final = "unproven"  # it was closed, or sent no valid message, before it had authenticated


class Stranger(Malformed):
    """The other end did not prove to be a peer. Refusals are counted by ``reason``."""

    def __init__(self, reason: str, text: str) -> None:
        super().__init__(text)
        self.reason = reason


@dataclass(frozen=True)
class LinkTimings:
    connect_ms: int = 1000
    """How long a dialler waits for the TCP connection."""
    handshake_ms: int = 2000
    """How long the handshake may take, including that of TLS."""
    ping_ms: int = 1000
    """How often links are checked, and quiet ones get a ping."""
    idle_ms: int = 4000
    """A link that has received nothing for so long is closed."""
    retry_ms_min: int = 30
    """With ``retry_ms_max``: the pause before dialling again doubles from the one to the other."""
    retry_ms_max: int = 1000
    window_bytes: int = 4 * 1024 * 1024
    """When this many bytes to a peer are unsent, the replica stops sending entries to it."""

    def __post_init__(self) -> None:
        if not self.ping_ms * 2 < self.idle_ms:
            raise ValueError(
                f"idle_ms={self.idle_ms} must be above 2 * ping_ms={self.ping_ms}: a lost ping is not a lost link"
            )


@dataclass
class PeerLink:
    """Another replica, and our present connection to it."""

    name: str
    address: Address | None  # None: the peer dials us
    connection: PeerConnection | None = None
    """The connection that has passed the handshake. None if there is none."""

    @property
    def connected(self) -> bool:
        return self.connection is not None


class Receiver(Protocol):
    """Gets the events on a replica's links. All methods are called on the event loop. ``writable``: a connection
    that was ``full`` has room again."""

    def link_up(self, peer: str) -> None: ...
    def link_down(self, peer: str) -> None: ...
    def message(self, peer: str, message: Message) -> None: ...
    def writable(self, peer: str) -> None: ...


class ConnectionOwner(Protocol):
    """What a connection needs from its transport (raft/transport/transport.py)."""

    node_id: str
    cluster_id: str
    timings: LinkTimings
    server_ssl: ssl.SSLContext | None
    client_ssl: ssl.SSLContext | None
    receiver: Receiver
    peers: dict[str, PeerLink]

    def opened(self, connection: PeerConnection) -> bool:
        """Returns False if the connection must be closed at once."""

    def proof(self, side: bytes, hello: Hello, answer_id: str, answer_nonce: bytes) -> bytes:
        """Returns the HMAC with which one side proves that it knows the cluster's secret."""

    def adopt(self, connection: PeerConnection, peer: PeerLink) -> None:
        """Called when the other end has proved to be this peer."""

    def lost(self, connection: PeerConnection) -> None:
        """Called when the connection is closed, maybe twice."""


class PeerConnection(asyncio.Protocol):
    """One socket: first a handshake, then frames."""

    def __init__(self, owner: ConnectionOwner, dialled: PeerLink | None) -> None:
        self.owner = owner
        self.dialled = dialled is not None
        """Whether we opened this connection."""
        self.peer = dialled
        """The other end. If it dialled us, this is None until its Hello, and unproven until ``is_established``."""
        self.is_established = False
        """Whether the handshake has succeeded."""
        self.full = False
        """Whether more than ``window_bytes`` are unsent, and have not shrunk to a quarter of that since."""
        self.opened_at = 0.0
        """When the socket was connected. This and the next two times are seconds by the loop's clock."""
        self.heard_at = 0.0
        """When bytes last arrived."""
        self.wrote_at = 0.0
        """When we last sent a frame."""
        loop = asyncio.get_running_loop()
        self.ended: asyncio.Future[None] = loop.create_future()
        """Done when the socket is closed."""
        self._time: Callable[[], float] = loop.time
        self._transport: asyncio.Transport | None = None
        self._frames = FrameReader(HANDSHAKE_FRAME_BYTES_MAX)
        """Collects the received bytes. It accepts only small frames until the handshake has succeeded."""
        self._hello: Hello | None = None
        """The first message of the handshake, once it was sent or accepted."""
        self._answer: Challenge | None = None
        """Our Challenge, if the other end dialled us."""
        self._tls: Channel | None = None
        """None if the cluster uses no TLS."""
        self._certified: str | None = None
        """The node id in the peer's certificate. None without TLS, or before its handshake has ended."""
        self.refused_for = ""
        """Why we have refused the other end, such as BAD_SECRET; empty if we have not."""
        self._from: object = None
        """The other end's address, for the log."""

    def describe(self) -> str:
        return f"{'dialled' if self.dialled else 'from'} {self.peer.name if self.peer else '?'} {self._from}"

    @property
    def transport(self) -> asyncio.Transport | None:
        """The socket's transport, or None if the connection is closed."""
        return self._transport

    # --- called by asyncio --------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self.opened_at = self.heard_at = self.wrote_at = self._time()
        if not self.owner.opened(self):
            self._transport.abort()
            return
        window = self.owner.timings.window_bytes
        self._transport.set_write_buffer_limits(high=window, low=window // 4)
        raw = self._transport.get_extra_info("socket")
        if raw is not None:
            raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            raw.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        self._from = self._transport.get_extra_info("peername")
        context = self.owner.client_ssl if self.dialled else self.owner.server_ssl
        if context is None:
            self._begin()
            return
        self._tls = Channel(context, server_side=not self.dialled)
        if self.dialled:
            self._tls.start()
            self._transport.write(self._tls.outgoing())

    def _begin(self) -> None:
        """Begins our own handshake, when TLS is established or not used. The dialler sends the first message."""
        if self.dialled and self.peer is not None:
            owner = self.owner
            self._hello = Hello(
                owner.cluster_id, owner.node_id, ROLE, self.peer.name, os.urandom(NONCE_BYTES)
            )
            self.write(encode(self._hello))

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self.owner.lost(self)
        if not self.ended.done():
            self.ended.set_result(None)

    def pause_writing(self) -> None:
        self.full = True

    def resume_writing(self) -> None:
        self.full = False
        if self.is_established and self.peer is not None and self.peer.connection is self:
            self.owner.receiver.writable(self.peer.name)

    def data_received(self, data: bytes) -> None:
        if self._transport is None:
            return
        self.heard_at = self._time()
        try:
            for part in (data,) if self._tls is None else self._decrypt(self._tls, data):
                self._frames.feed(part)
            while self._transport is not None:
                body = self._frames.next()
                if body is None:
                    return
                if self.is_established:
                    self._on_frame(body)
                else:
                    self._on_handshake(decode_handshake(body))
        except Malformed as error:
            # The peer has a bug or is an attacker. We cannot trust any bytes that follow.
            if self.is_established and self.peer is not None:
                log.warning("link to %s closed: %s", self.peer.name, error)
            self.close(error.reason if isinstance(error, Stranger) else "")

    def _decrypt(self, tls: Channel, data: bytes) -> list[bytes]:
        transport = cast(asyncio.Transport, self._transport)
        before = tls.established
        try:
            plain = tls.feed(data)
            if tls.established and not before:
                self._identify(tls)
        except TlsRefused as error:
            raise Stranger(error.reason, str(error)) from error
        finally:
            if out := tls.outgoing():
                transport.write(out)  # the next part of the TLS handshake, or an alert
        if tls.established and not before:
            self._begin()
        return plain

    def _identify(self, tls: Channel) -> None:
        """Reads the node id in the peer's certificate.

        The dialler checks it here, the acceptor when the Hello comes."""
        self._certified = certified_node(tls.certificate(), self.owner.cluster_id)
        if self.dialled and self.peer is not None and self._certified != self.peer.name:
            raise TlsRefused(WRONG_ID, f"dialled {self.peer.name}, answered by {self._certified}")

    # --- frames -------------------------------------------------------------------------------------------------

    def _on_frame(self, body: bytearray) -> None:
        peer = cast(PeerLink, self.peer)
        message = decode(body)
        if peer.connection is not self:
            return  # a newer connection has replaced this one
        if not isinstance(message, Ping):
            self.owner.receiver.message(peer.name, message)

    def write(self, frame: bytes) -> None:
        if self._transport is not None:
            self.wrote_at = self._time()
            try:
                self._transport.write(frame if self._tls is None else self._tls.seal(frame))
            except (ssl.SSLError, RuntimeError) as error:
                # TLS has failed, or uvloop has closed the socket and not told us yet. Close the connection later:
                # closing reports the lost link to the Raft engine, which may be in the middle of the call that sent
                # this frame.
                log.warning("link to %s closed: %s", self.peer.name if self.peer else "?", error)
                asyncio.get_running_loop().call_soon(self.close)

    def close(self, reason: str = "") -> None:
        """Closes the connection at once, and drops unsent and unread bytes.

        ``reason``: why we refuse the other end."""
        self.refused_for = self.refused_for or reason
        transport = self._transport
        self._transport = None
        if transport is not None:
            transport.abort()
            # Tell the owner now. asyncio calls ``connection_lost`` only later, and until then the owner would use
            # this link.
            self.owner.lost(self)

    # --- handshake ----------------------------------------------------------------------------------------------

    def _on_handshake(self, message: Handshake) -> None:
        match message:
            case Hello() if not self.dialled and self._hello is None:
                self._on_hello(message)
            case Challenge() if self.dialled and not self.is_established:
                self._on_challenge(message)
            case Proof() if not self.dialled and self._answer is not None:
                self._on_proof(message)
            case _:
                raise Malformed(f"{type(message).__name__} out of turn")

    def _on_hello(self, hello: Hello) -> None:
        owner = self.owner
        peer = owner.peers.get(hello.node_id)
        if (
            hello.cluster_id != owner.cluster_id
            or hello.to != owner.node_id
            or len(hello.nonce) != NONCE_BYTES
        ):
            raise Stranger(BAD_HELLO, "the hello is for another node or cluster")
        if peer is None or peer.address is not None:
            raise Stranger(BAD_HELLO, "the hello is not from a peer that dials this node")
        if self._tls is not None and self._certified != hello.node_id:
            raise Stranger(WRONG_ID, f"the certificate is {self._certified}'s, the hello {hello.node_id}'s")
        self._hello = hello
        self.peer = peer
        nonce = os.urandom(NONCE_BYTES)
        self._answer = Challenge(
            owner.node_id, ROLE, nonce, owner.proof(b"accept", hello, owner.node_id, nonce)
        )
        self.write(encode(self._answer))

    def _on_challenge(self, answer: Challenge) -> None:
        owner = self.owner
        hello = cast(Hello, self._hello)
        peer = cast(PeerLink, self.peer)
        if answer.node_id != peer.name or len(answer.nonce) != NONCE_BYTES:
            raise Stranger(BAD_HELLO, "another node has answered than the one that was dialled")
        expected = owner.proof(b"accept", hello, answer.node_id, answer.nonce)
        if not hmac.compare_digest(expected, answer.proof):
            raise Stranger(BAD_SECRET, "the acceptor does not know the secret")
        self.write(encode(Proof(owner.proof(b"dial", hello, answer.node_id, answer.nonce))))
        self._establish(peer)

    def _on_proof(self, message: Proof) -> None:
        owner = self.owner
        hello = cast(Hello, self._hello)
        answer = cast(Challenge, self._answer)
        expected = owner.proof(b"dial", hello, answer.node_id, answer.nonce)
        if not hmac.compare_digest(expected, message.proof):
            raise Stranger(BAD_SECRET, "the dialler does not know the secret")
        self._establish(cast(PeerLink, self.peer))

    def _establish(self, peer: PeerLink) -> None:
        self.is_established = True
        self._frames.frame_bytes_max = FRAME_BYTES_MAX
        self.owner.adopt(self, peer)
