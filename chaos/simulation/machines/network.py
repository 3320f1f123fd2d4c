"""The links between simulated nodes. They replace raft/transport/transport.py, and give the same guarantees.

A connection delivers messages in order, and each at most once. When a connection is lost, both ends notice it, but
not at the same time, and undelivered messages are dropped. Each pair of nodes has two *paths*, one for each
direction:

- A path that is *cut* delivers nothing. As with TCP, the messages wait until the path is healed.
- If a node gets nothing for ``IDLE_S``, it closes the connection. The other end notices it if the path to it works.
  So a short cut only delays messages, a long one breaks the connection, and after a cut in one direction one end
  notices it first.
- A path has a latency, which varies, and may be slow.

Some appends, answers and votes are delivered a second time later, although this must not happen on a single
connection. The nodes must be able to handle it, because a late answer from an earlier connection looks the same.
Proposals are never repeated.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from typing import Any

from oncekeeper.chaos.simulation.machines.loop import Actor, ProcessLoop, Scheduler
from oncekeeper.raft.messages import (
    FRAME_BYTES_MAX,
    ForwardedCommands,
    FrameReader,
    Message,
    SnapshotChunk,
    Vote,
    decode,
    encode,
)

IDLE_S = 1.6
LOOK_S = 0.2
WINDOW = 256  # with this many undelivered messages, a sender has no room for more
REPEATED_SNAPSHOTS = 0.3  # the share of snapshot chunks that are delivered twice
REPEATS = ((0.004, 0.03), (0.004, 0.03), (0.05, 0.03), (0.03, 0.4))
"""The share of messages that are delivered a second time, and how late at most. Each run uses one of these
pairs."""


class Path:
    """One direction between two nodes."""

    __slots__ = ("cut", "cut_at", "jitter_s", "latency_s")

    def __init__(self) -> None:
        self.reset_latency()
        self.cut = False
        self.cut_at = 0.0

    def reset_latency(self) -> None:
        self.latency_s = 0.0002
        self.jitter_s = 0.0006


class SimulatedPeer:
    def __init__(self, name: str) -> None:
        self.name = name
        self.connection: SimulatedConnection | None = None

    @property
    def connected(self) -> bool:
        return self.connection is not None


class SimulatedConnection:
    """A connection between two processes. It may be open at one end and closed at the other."""

    def __init__(self, network: Network, ends: tuple[SimulatedTransport, SimulatedTransport]) -> None:
        self.network = network
        self.is_open = {end.node_id: False for end in ends}
        self.queues: dict[str, deque[tuple[float, Message]]] = {end.node_id: deque() for end in ends}
        self.full: set[str] = set()
        self._pumping: set[str] = set()
        self._frames = {end.node_id: FrameReader(FRAME_BYTES_MAX) for end in ends}
        self.other = {end.node_id: far for end, far in (ends, ends[::-1])}

    def send(self, source: str, message: Message) -> None:
        network = self.network
        target = self.other[source]
        queue = self.queues[target.node_id]
        path = network.path(source, target.node_id)
        draw = network.scheduler.random.random()
        due = network.scheduler.now + path.latency_s + path.jitter_s * draw
        if queue and queue[-1][0] > due:
            due = queue[-1][0]
        queue.append((due, message))
        share = REPEATED_SNAPSHOTS if type(message) is SnapshotChunk else network.repeated
        if draw < share and not isinstance(message, ForwardedCommands):
            network.scheduler.after(
                network.repeat_s * draw / share, network.actor, self._repeat, target, message
            )
        if network.on_vote is not None and type(message) is Vote:
            network.on_vote(source, target.node_id)
        if network.on_snapshot is not None and type(message) is SnapshotChunk:
            network.on_snapshot(target.node_id)
        if len(queue) >= WINDOW:
            self.full.add(source)
        self.pump(target)

    def _repeat(self, target: SimulatedTransport, message: Message) -> None:
        name = target.node_id
        if self.is_open[name] and self.is_open[self.other[name].node_id]:
            queue = self.queues[name]
            queue.append((max(self.network.scheduler.now, queue[-1][0] if queue else 0.0), message))
            self.pump(target)

    def pump(self, target: SimulatedTransport) -> None:
        """Schedules the delivery of the messages for ``target``."""
        name = target.node_id
        queue = self.queues[name]
        source = self.other[name].node_id
        if name in self._pumping or not queue or self.network.path(source, name).cut:
            return
        self._pumping.add(name)
        # If the target's process is suspended, its kernel keeps the message until it runs again.
        self.network.scheduler.at(
            max(queue[0][0], self.network.scheduler.now), target.loop, self._deliver, target
        )

    def _deliver(self, target: SimulatedTransport) -> None:
        name = target.node_id
        self._pumping.discard(name)
        queue = self.queues[name]
        source = self.other[name]
        if self.network.path(source.node_id, name).cut:
            return
        if not self.is_open[name]:
            # An end that is not open yet calls pump() when it opens. A closed end drops the messages.
            return
        now = self.network.scheduler.now
        messages = []
        while queue and queue[0][0] <= now:
            messages.append(queue.popleft()[1])
        if source.node_id in self.full and len(queue) < WINDOW // 4:
            self.full.discard(source.node_id)
            if self.is_open[source.node_id] and not source.loop.dead:
                source.loop.call_soon(source.receiver.writable, name)
        if messages:
            target.loop.enter(self._receive, target, source.node_id, messages)
        if queue:
            self.pump(target)

    def _receive(self, target: SimulatedTransport, source: str, messages: list[Message]) -> None:
        for message in messages:
            if not self.is_open[target.node_id]:
                return
            if self.network.on_wire:
                message = self._over_the_wire(target.node_id, message)
            target.receiver.message(source, message)

    def _over_the_wire(self, name: str, message: Message) -> Message:
        frames = self._frames[name]
        frames.feed(encode(message))
        body = frames.next()
        assert body is not None
        decoded: Message = decode(body)
        return decoded

    def close(self, name: str, tell: bool = True) -> None:
        """Closes one end. ``tell``: the other end notices it, if there is a path."""
        if not self.is_open[name]:
            return
        other = self.other[name]
        end = self.other[other.node_id]
        self.is_open[name] = False
        self.queues[name].clear()
        peer = end.peers.get(other.node_id)
        if peer is not None and peer.connection is self:
            peer.connection = None
            if not end.closed and not end.loop.dead:
                end.loop.call_soon(end.receiver.link_down, other.node_id)
        network = self.network
        if tell and self.is_open[other.node_id] and not network.path(name, other.node_id).cut:
            delay = network.path(name, other.node_id).latency_s + 0.002 * network.scheduler.random.random()
            network.scheduler.after(delay, other.loop, self.close, other.node_id, False)


class SimulatedTransport:
    """Replaces the Transport of raft/replica.py."""

    def __init__(self, network: Network, loop: ProcessLoop, options: Mapping[str, Any]) -> None:
        self.network = network
        self.loop = loop
        self.node_id: str = options["node_id"]
        self.receiver: Any = options["receiver"]
        self.peers: dict[str, SimulatedPeer] = {}
        self.strangers = 0
        self.refused: dict[str, int] = {}
        self.closed = False

    def follow(self, links: Mapping[str, object]) -> None:
        for name in sorted(self.peers.keys() - links.keys()):
            connection = self.peers[name].connection
            if connection is not None:
                connection.close(self.node_id)
            del self.peers[name]
        for name in sorted(links.keys() - self.peers.keys()):
            self.peers[name] = SimulatedPeer(name)

    async def start(self) -> None:
        self.network.opened(self)

    async def stop(self) -> None:
        self.shut()

    def shut(self, tell: bool = True) -> None:
        """Closes all connections, as the kernel does when a process has ended. Without ``tell`` the other ends do
        not notice it, as after a power loss."""
        if self.closed:
            return
        self.closed = True
        for peer in self.peers.values():
            if peer.connection is not None:
                peer.connection.close(self.node_id, tell)
        self.network.gone(self)

    def send(self, name: str, message: Message) -> bool:
        peer = self.peers.get(name)
        if peer is None or peer.connection is None:
            return False
        peer.connection.send(self.node_id, message)
        return True

    def has_room(self, name: str) -> bool:
        peer = self.peers.get(name)
        return peer is not None and peer.connection is not None and self.node_id not in peer.connection.full


class Network:
    """All paths of a run. Faults cut and heal them."""

    def __init__(self, scheduler: Scheduler, names: list[str], on_wire: bool) -> None:
        self.scheduler = scheduler
        self.names = names
        self.on_wire = on_wire
        """Whether messages are encoded and decoded. This is slower, and not needed in every run."""
        self.repeated, self.repeat_s = scheduler.random.choice(REPEATS)
        self.actor = Actor(900)
        self.on_snapshot: Callable[[str], None] | None = None
        """Called for each chunk of a snapshot, with its receiver."""
        self.on_vote: Callable[[str, str], None] | None = None
        """Called for each vote, with voter and candidate."""
        self._paths = {(a, b): Path() for a in names for b in names if a != b}
        self._open: dict[str, SimulatedTransport] = {}
        for pair in [(a, b) for a in names for b in names if a < b]:
            scheduler.after(LOOK_S * scheduler.random.random(), self.actor, self._look, *pair)

    def path(self, source: str, target: str) -> Path:
        return self._paths[source, target]

    def opened(self, transport: SimulatedTransport) -> None:
        self._open[transport.node_id] = transport
        for name in self.names:
            if name != transport.node_id:
                self._dial_soon(*sorted((name, transport.node_id)))

    def gone(self, transport: SimulatedTransport) -> None:
        if self._open.get(transport.node_id) is transport:
            del self._open[transport.node_id]

    # --- faults -------------------------------------------------------------------------------------------------

    def cut(self, source: str, target: str) -> None:
        path = self._paths[source, target]
        if not path.cut:
            path.cut = True
            path.cut_at = self.scheduler.now

    def heal(self, source: str, target: str) -> None:
        path = self._paths[source, target]
        path.cut = False
        end = self._open.get(target)
        peer = end.peers.get(source) if end is not None else None
        if end is not None and peer is not None and peer.connection is not None:
            peer.connection.pump(end)

    def reset(self, a: str, b: str) -> None:
        """Breaks the connection between two nodes, although the paths work."""
        end = self._open.get(a)
        peer = end.peers.get(b) if end is not None else None
        if peer is not None and peer.connection is not None:
            peer.connection.close(a)

    def heal_all(self) -> None:
        for (source, target), path in self._paths.items():
            self.heal(source, target)
            path.reset_latency()

    # --- making and losing connections --------------------------------------------------------------------------

    def _look(self, a: str, b: str) -> None:
        """Closes a connection that is silent, and connects again, as both ends do from time to time."""
        for name, other in ((a, b), (b, a)):
            end = self._open.get(name)
            if end is None or end.loop.held_until > self.scheduler.now:
                continue
            peer = end.peers.get(other)
            connection = None if peer is None else peer.connection
            if connection is not None and self._silent_s(connection, other, name) > IDLE_S:
                connection.close(name)
        self._dial_soon(a, b)
        self.scheduler.after(LOOK_S, self.actor, self._look, a, b)

    def _silent_s(self, connection: SimulatedConnection, source: str, target: str) -> float:
        """Returns for how long nothing can have arrived from ``source``."""
        now = self.scheduler.now
        path = self._paths[source, target]
        since = path.cut_at if path.cut else now
        far = connection.other[target]
        if far.loop.dead or far.closed or not connection.is_open[source]:
            # Only one end is open; the other one notices it after a while.
            since = min(since, now - IDLE_S / 2)
            if not path.cut and self.scheduler.random.random() < 0.3:
                return IDLE_S + 1
        held = far.loop.held_until - now
        if held > 0:
            since = min(since, far.loop.held_since)
        return now - since

    def _dial_soon(self, a: str, b: str) -> None:
        # The node with the greater id connects, as in raft/transport/transport.py.
        dialler = self._open.get(b)
        if dialler is not None and a in dialler.peers and dialler.peers[a].connection is None:
            delay = 0.002 + 0.03 * self.scheduler.random.random()
            self.scheduler.after(delay, dialler.loop, self._dial, a, b)

    def _dial(self, a: str, b: str) -> None:
        acceptor = self._open.get(a)
        dialler = self._open.get(b)
        if acceptor is None or dialler is None or a not in dialler.peers or b not in acceptor.peers:
            return
        if dialler.peers[a].connection is not None:
            return
        if self._paths[a, b].cut or self._paths[b, a].cut or acceptor.loop.held_until > self.scheduler.now:
            return  # no answer; the next call of _look tries again
        connection = SimulatedConnection(self, (acceptor, dialler))
        self._open_end(connection, dialler, acceptor)
        delay = self._paths[b, a].latency_s
        self.scheduler.after(delay, acceptor.loop, self._open_end, connection, acceptor, dialler)

    def _open_end(
        self, connection: SimulatedConnection, end: SimulatedTransport, other: SimulatedTransport
    ) -> None:
        peer = end.peers.get(other.node_id)
        if end.closed or peer is None:
            return
        if peer.connection is not None:
            peer.connection.close(end.node_id)
        peer.connection = connection
        connection.is_open[end.node_id] = True
        end.loop.call_soon(end.receiver.link_up, other.node_id)
        connection.pump(end)
