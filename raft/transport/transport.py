"""Links between replicas: one authenticated TCP connection for each pair, with limits on what may wait unsent.

Of two nodes, the one that was added to the cluster later *dials* (opens the connection), and the other accepts. If
both were there from the start, the one with the greater id dials (raft/members.py). A *frame* is one message.

Handshake (before it is complete, frames may have 1 KiB at most, and it must end within ``handshake_ms``):

  dialler  -> Hello(cluster, me, my role, you, nonce)
  acceptor -> Challenge(me, my role, nonce, HMAC(secret, "accept" | transcript))
  dialler  -> Proof(HMAC(secret, "dial" | transcript))

The transcript contains the format, the cluster, both node ids, both roles and both nonces, each with its length. So
a proof that was recorded earlier, or sent back to its author, is worthless. The acceptor does not answer a Hello
that names another cluster or an unknown peer. A connection that fails the handshake is closed, and counted by its
reason.

With ``ssl`` contexts all of this runs inside mutual TLS (raft/transport/tls.py), and each side checks the node id
in the other's certificate: the dialler before it sends its Hello, the acceptor when it receives the Hello. Without
TLS the handshake authenticates the connection, but anybody on the network path can read and change the later
frames.

A new authenticated connection of a peer replaces its old one, whose unread bytes are dropped. So messages arrive in
order and at most once. A connection that receives nothing for ``idle_ms`` is closed, and a quiet one sends a ping
every ``ping_ms``.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import logging
import random
import ssl
from collections import Counter
from collections.abc import Mapping
from typing import cast

from attrs import define, field

from oncekeeper.raft.messages import FORMAT, Hello, Message, Ping, encode
from oncekeeper.raft.transport.connection import (
    ROLE,
    UNPROVEN,
    Address,
    LinkTimings,
    PeerConnection,
    PeerLink,
    Receiver,
)
from oncekeeper.raft.transport.listener import TOO_SLOW, Listener, StrangerLimits

__all__ = ["Address", "LinkTimings", "PeerLink", "Receiver", "Transport"]

FAULT_PAUSE_S = 10.0
"""How long to wait before dialling again after an unexpected error, so that the log is not flooded."""

log = logging.getLogger(__name__)


@define(eq=False, slots=False, kw_only=True)
class Transport:
    """All links of one replica."""

    node_id: str
    cluster_id: str
    secret: bytes
    """Shared by all nodes. In the handshake, each side proves that it knows this secret."""
    listen: Address
    receiver: Receiver
    """Gets the messages, and hears when a link is made or lost."""
    timings: LinkTimings = field(factory=LinkTimings)
    server_ssl: ssl.SSLContext | None = None
    """With ``client_ssl``: TLS for the connections that others open, and for those that we open. None: no TLS."""
    client_ssl: ssl.SSLContext | None = None

    strangers = 0
    """How many connections to us were closed because the other end did not prove to be a peer."""
    refused: Counter[str] = field(factory=Counter, init=False)
    """How many connections were refused, by reason. Includes connections that we had dialled."""
    peers: dict[str, PeerLink] = field(factory=dict, init=False)
    """The nodes to which we keep links, by name."""
    closed = False
    """Whether ``stop`` was called."""
    _listener: Listener | None = field(default=None, init=False)
    """Accepts connections, and limits those that have not authenticated yet. None before the start."""
    _tasks: dict[str, asyncio.Task[None]] = field(factory=dict, init=False)
    """One for each peer that we dial, by its name. It dials again whenever the link is lost."""
    _open: set[PeerConnection] = field(factory=set, init=False)
    """All open connections, also those that are still in their handshake."""
    _pinger: asyncio.TimerHandle | None = field(default=None, init=False)
    """Fires when it is time to ping quiet links and close dead ones. None before the start."""
    _shared: tuple[Message, bytes] | None = field(default=None, init=False)
    """The last message that was sent, and its frame, in case the next peer gets the same message."""

    # --- start and stop ---------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Begins to listen and to dial. Raises OSError if the address is in use."""
        loop = asyncio.get_running_loop()
        # A connection is *unheard* until the listener lets its handshake begin, and *heard* from then on.
        limits = StrangerLimits(unheard_ms=self.timings.handshake_ms, heard_ms=2 * self.timings.handshake_ms)
        self._listener = Listener(lambda: PeerConnection(self, None), self._refuse, limits)
        await self._listener.start(*self.listen)
        for peer in self.peers.values():
            self._dial_if_ours(peer)
        self._pinger = loop.call_later(self.timings.ping_ms / 1000, self._check_links)

    def follow(self, links: Mapping[str, Address | None]) -> None:
        """Keeps links to exactly these nodes from now on. None in place of an address: that node dials us."""
        for name in self.peers.keys() - links.keys():
            peer = self.peers.pop(name)
            if dialling := self._tasks.pop(name, None):
                dialling.cancel()
            for connection in [each for each in self._open if each.peer is peer]:  # also in their handshake
                connection.close()
        for name, address in links.items():
            peer = self.peers.setdefault(name, PeerLink(name, address))
            peer.address = address
            if self._pinger is not None:
                self._dial_if_ours(peer)

    async def stop(self) -> None:
        self.closed = True
        if self._pinger:
            self._pinger.cancel()
        for task in self._tasks.values():
            task.cancel()
        if self._listener:
            self._listener.close()
        for connection in list(self._open):
            connection.close()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)

    # --- sending ----------------------------------------------------------------------------------------------

    def send(self, name: str, message: Message) -> bool:
        """Returns False if there is no link. After True, the message is still lost if the link breaks."""
        peer = self.peers.get(name)
        if peer is None or peer.connection is None:
            return False
        # Peers that need the same entries get the same message object, so encode it only once.
        if self._shared is not None and self._shared[0] is message:
            frame = self._shared[1]
        else:
            frame = encode(message)
            self._shared = (message, frame)
        peer.connection.write(frame)
        return True

    def has_room(self, name: str) -> bool:
        peer = self.peers.get(name)
        return peer is not None and peer.connection is not None and not peer.connection.full

    # --- dialling ---------------------------------------------------------------------------------------------

    def _dial_if_ours(self, peer: PeerLink) -> None:
        dialling = self._tasks.get(peer.name)
        if peer.address is not None and (dialling is None or dialling.done()):
            self._tasks[peer.name] = asyncio.get_running_loop().create_task(self._keep_dialling(peer))

    async def _keep_dialling(self, peer: PeerLink) -> None:
        timings = self.timings
        retry_ms = timings.retry_ms_min
        while not self.closed and peer.address is not None:
            if peer.connection is None:
                connection = await self._dial(peer)
                if connection is not None:
                    await connection.ended
                    # If the handshake had succeeded, dial again quickly. Otherwise wait longer and longer.
                    retry_ms = timings.retry_ms_min if connection.is_established else retry_ms
            await asyncio.sleep(retry_ms * random.uniform(0.5, 1.0) / 1000)
            retry_ms = min(2 * retry_ms, timings.retry_ms_max)

    async def _dial(self, peer: PeerLink) -> PeerConnection | None:
        loop = asyncio.get_running_loop()
        host, port = cast(Address, peer.address)
        try:
            # If nothing answers the first packet, the system itself would wait for minutes.
            async with asyncio.timeout(self.timings.connect_ms / 1000):
                _, protocol = await loop.create_connection(lambda: PeerConnection(self, peer), host, port)
        except OSError, TimeoutError:
            return None  # no node answers there: the caller tries again later
        except Exception:
            log.exception("dialling %s has failed", peer.name)
            await asyncio.sleep(FAULT_PAUSE_S)
            return None
        return protocol

    # --- authenticated links ----------------------------------------------------------------------------------

    def adopt(self, connection: PeerConnection, peer: PeerLink) -> None:
        """Makes this the peer's connection, in place of an older one. It has passed the handshake."""
        if self._listener is not None:
            self._listener.proven(connection.transport)
        old = peer.connection
        peer.connection = connection
        if old is not None:
            old.close()
            self.receiver.link_down(peer.name)
        self.receiver.link_up(peer.name)

    def lost(self, connection: PeerConnection) -> None:
        if connection not in self._open:
            return  # handled already, or never accepted
        self._open.remove(connection)
        peer = connection.peer
        if not connection.is_established:
            self._count_stranger(connection)
        elif peer is not None and peer.connection is connection:
            peer.connection = None
            self.receiver.link_down(peer.name)

    def _count_stranger(self, connection: PeerConnection) -> None:
        reason = connection.refused_for
        if self.closed or (connection.dialled and not reason):
            return  # the peer that we dialled is down or starting
        self._refuse(reason or UNPROVEN, connection.describe(), dialled_us=not connection.dialled)

    def _refuse(self, reason: str, who: str = "it was not heard", *, dialled_us: bool = True) -> None:
        self.strangers += dialled_us
        self.refused[reason] += 1
        if (times := self.refused[reason]) & (times - 1) == 0:
            # Log only the 1st, 2nd, 4th, 8th … refusal for each reason, so that a port scanner cannot fill the log.
            log.warning("link refused (%s, %d times): %s", reason, times, who)

    def opened(self, connection: PeerConnection) -> bool:
        if self.closed:
            return False
        self._open.add(connection)
        return True

    def _check_links(self) -> None:
        loop = asyncio.get_running_loop()
        now = loop.time()
        ping = encode(Ping())
        for connection in list(self._open):
            limit_ms = self.timings.idle_ms if connection.is_established else self.timings.handshake_ms
            since = connection.heard_at if connection.is_established else connection.opened_at
            if now - since > limit_ms / 1000:
                connection.close("" if connection.is_established else TOO_SLOW)
            elif connection.is_established and now - connection.wrote_at > self.timings.ping_ms / 2000:
                connection.write(ping)
        self._pinger = loop.call_later(self.timings.ping_ms / 1000, self._check_links)

    # --- handshake --------------------------------------------------------------------------------------------

    def proof(self, side: bytes, hello: Hello, answer_id: str, answer_nonce: bytes) -> bytes:
        """Returns the HMAC with which one side proves that it knows the secret. ``side`` is "accept" or "dial", and
        ``answer_id`` and ``answer_nonce`` are the acceptor's."""
        parts = (
            b"oncekeeper raft link",
            side,
            bytes([FORMAT]),
            hello.cluster_id.encode(),
            hello.node_id.encode(),
            hello.role.encode(),
            hello.nonce,
            answer_id.encode(),
            ROLE.encode(),
            answer_nonce,
        )
        text = b"".join(len(part).to_bytes(4, "big") + part for part in parts)
        return hmac.new(self.secret, text, hashlib.sha256).digest()
