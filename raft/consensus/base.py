"""What the parts of the engine share: its interfaces to the outside, its timings, and the rules of a follower.

The engine (raft/consensus/engine.py) is one object. Its classes inherit from each other, one in each module:
LibraryCore (pysyncobj.py: PySyncObj and our access to it), EngineBase (this module), Durability (durability.py),
Memberships (membership.py), SnapshotTransfer (snapshot_transfer.py), Replication (replication.py), Elections
(election.py), and Engine (engine.py: proposals, applying entries, and ``step``).

The *journal* is the Raft log on disk. The *host* is the object that owns the engine and its event loop
(raft/replica.py), and "we" are this replica. An *observer* is a member without a vote. In a *pre-vote*, a node asks
whether it would be elected before it raises the term.
"""

from __future__ import annotations

import random as random_module
import zlib
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, Protocol

from pysyncobj.node import Node

from oncekeeper.dedup.byte_reader import ByteReader
from oncekeeper.raft.consensus.pysyncobj import FOLLOWER, EntryLog, LibraryCore
from oncekeeper.raft.members import Members
from oncekeeper.raft.messages import AppendReply, Message
from oncekeeper.raft.storage.snapshot_store import Snapshot as StoredSnapshot


class EngineCorrupt(Exception):
    """An invariant is broken. The replica must stop, because going on could lose acknowledged entries."""


class MachineFailed(EngineCorrupt):
    """The state machine raised on a committed entry. Its state may now differ from that of the other replicas."""


class StateMachine(Protocol):
    """The replicated state machine. ``apply`` must be deterministic, and must not raise."""

    def apply(self, index: int, payload: bytes) -> object: ...

    def freeze(self) -> Iterable[bytes]:
        """Returns the state as it is now, in pieces.

        A thread reads them while the loop goes on calling ``apply``."""

    def load(self, state: ByteReader) -> Callable[[], None]:
        """Reads a state in a thread, and changes nothing.

        Returns a function that the loop calls to use that state."""


class ReplicaLinks(Protocol):
    """Connections to peers. A connection delivers messages in order and at most once. Losing one is reported."""

    def send(self, peer: str, message: Message) -> bool:
        """Sends a message. Returns False if there is no connection: then it surely does not arrive."""

    def has_room(self, peer: str) -> bool:
        """Whether the peer may be sent more now.

        When that becomes possible again, the host calls ``Engine.step``."""


class Host(Protocol):
    """The engine's owner.

    The engine calls these methods in the middle of its work, so they must not call it back, except for
    ``Engine.want_news``."""

    def wake(self) -> None:
        """Asks the host to call ``Engine.step`` soon. Once is enough, even after several calls."""

    def take(self, term: int, bytes_max: int) -> list[bytes]:
        """Returns commands that the engine appends or forwards at once, in this term. They count as sent."""

    def refused(self, tokens: list[bytes]) -> None:
        """Reports commands that the engine had taken, and that were surely not appended. A command's *token* is the
        16 bytes that identify it."""

    def applied(self, index: int, term: int, command: bytes, result: object) -> None: ...

    def members_changed(self) -> None:
        """Reports that a list of members was applied, or a snapshot installed (``Engine.members_at``)."""

    def restored(self, index: int, term: int) -> None:
        """Reports that a leader's snapshot up to this index has replaced the state machine's state."""

    def background(self, work: Callable[[], Any], done: Callable[[Any, BaseException | None], None]) -> None:
        """Runs ``work`` in a thread, and then calls ``done(result, error)`` on the event loop."""


class SnapshotSource(Protocol):
    """An open snapshot file. ``index`` and ``term`` are those of the last entry that it covers, ``size`` is its
    number of bytes, and ``checksum`` their CRC32C."""

    index: int
    term: int
    size: int
    checksum: int

    def read(self, offset: int, size_max: int) -> bytes: ...
    def close(self) -> None: ...


Install = Callable[[], Callable[[], None] | None]
"""Durably makes a written snapshot the current one. It may return a function that closes the former file, which a
thread should call, because that takes a while."""


class SnapshotFiles(Protocol):
    def load(self) -> StoredSnapshot | None: ...

    def write(self, index: int, term: int, pieces: Iterable[bytes | memoryview]) -> Install:
        """Writes and syncs a snapshot, in a thread. The event loop must call the returned function."""

    def reader(self) -> SnapshotSource | None:
        """Opens and checks the current snapshot, in a thread; None if there is none. The event loop then reads it
        in pieces."""


@dataclass(frozen=True)
class Timings:
    """Times are in milliseconds. A pre-vote comes before each election, so short timeouts do not raise the term.

    On a slow disk, the times for elections and for ``fallback_ms`` grow by a few syncs (``EngineBase.sync_s``)."""

    heartbeat_ms: int = 150
    """How often a leader sends to each peer at least."""
    election_ms_min: int = 500
    """With ``election_ms_max``: a follower that hears no leader asks for pre-votes after a random time between
    these."""
    election_ms_max: int = 900
    fallback_ms: int = 1000
    """A leader steps down when it had no answers from a majority for this long, or when its own sync hangs for
    longer while the others could go on without it."""
    hurry_ms_min: int = 30
    """The shortest wait for a pre-vote when the link to the leader breaks. That shows sooner than a timeout that
    the leader may be dead."""
    hurry_ms_max: int = 120
    """The longest such wait."""
    steady_entries: int = 8
    """With this many entries between two heartbeats, the leader may begin its *economy*: it holds back messages
    that nobody waits for (raft/consensus/economy.py)."""
    round_ms: int = 40
    """In economy, the leader holds messages back for this long at most."""
    late_ms: int = 4
    """In economy, an entry goes at first only to as many followers as a majority needs. If these have not
    acknowledged it after so long (longer on a slow disk), all followers get it."""
    impatient_ms: int = 1000
    """When some code on a node waits for the entries of other nodes (``Engine.want_news``), that node makes the
    leader end its economy, for this long."""

    def __post_init__(self) -> None:
        if not 0 < self.heartbeat_ms * 3 < self.election_ms_min:
            raise ValueError(
                f"election_ms_min={self.election_ms_min} must be above 3 * heartbeat_ms={self.heartbeat_ms}: "
                "one late heartbeat must not start an election"
            )
        if not self.election_ms_min < self.election_ms_max:
            raise ValueError(
                f"election_ms_max={self.election_ms_max} must be above election_ms_min={self.election_ms_min}: "
                "equal timeouts split votes"
            )
        if self.fallback_ms < self.election_ms_min:
            raise ValueError(
                f"fallback_ms={self.fallback_ms} must not be below election_ms_min={self.election_ms_min}"
            )
        if not 0 < self.hurry_ms_min < self.hurry_ms_max:
            raise ValueError(
                f"hurry_ms_max={self.hurry_ms_max} must be above hurry_ms_min={self.hurry_ms_min} > 0"
            )


@dataclass(frozen=True)
class Limits:
    """When the journal is shortened, and how much may wait."""

    compact_entries: int = 100_000
    """With ``compact_bytes``: a snapshot is written when so much of either was applied since the last one. After a
    large snapshot, both limits are multiplied (raft/consensus/snapshot_transfer.py)."""
    compact_bytes: int = 64 * 1024 * 1024
    kept_entries: int = 10_000
    """How many entries before a snapshot stay in the journal.

    So a follower that is a little behind needs no snapshot."""
    uncommitted_entries: int = 200_000
    """With ``uncommitted_bytes``: a leader appends no more while this much waits for a majority."""
    uncommitted_bytes: int = 128 * 1024 * 1024
    """It also bounds the bytes that wait for a sync: beyond it, a replica blocks until the disk has them."""
    transfer_compactions: int = 8
    """While we send a snapshot to a peer, the journal keeps the entries after it for so many further snapshots.

    Otherwise a peer whose transfer takes longer than the time between two snapshots would need the next one too,
    and so on for ever."""
    apply_ms: int = 10
    """Applying entries pauses after so long. Otherwise a replica that catches up would not answer meanwhile."""


@dataclass(frozen=True, kw_only=True)
class Ports:
    """What an engine gets from its replica."""

    node_id: str
    members: Members
    """The configured list of members. It is in force until the log has another list."""
    machine: StateMachine
    journal: EntryLog
    snapshots: SnapshotFiles
    links: ReplicaLinks
    host: Host
    clock: Callable[[], float]
    """Monotonic seconds. All times in the engine are by this clock."""
    random: random_module.Random
    timings: Timings = field(default_factory=Timings)
    limits: Limits = field(default_factory=Limits)
    least_index: int = 0
    """A committed entry that this replica has once stored. If the journal ends earlier, it was rolled back."""


class PeerNode(Node):  # type: ignore[misc]  # the library has no types
    """A PySyncObj node whose hash is the same in every process.

    PySyncObj loops over sets of nodes. Python's string hashes differ from process to process, and so would the
    order of these loops: a simulation could not be repeated."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self._hash = zlib.crc32(name.encode())
        """The same number in every process."""

    def __hash__(self) -> int:
        return self._hash


class EngineBase(LibraryCore):
    """The engine's fields, and the rules by which it adopts a term and a leader."""

    def __init__(self, ports: Ports) -> None:
        self.node_id = ports.node_id
        voters = ports.members.voters
        self.observer = ports.node_id not in voters
        """Whether this node has no vote in the newest list of members."""
        self.timings = ports.timings
        self.clock = ports.clock
        self.limits = ports.limits
        self.machine = ports.machine
        self.snapshots = ports.snapshots
        self.links = ports.links
        self.host = ports.host
        self.random = ports.random
        self.stopped = False
        """Whether ``stop`` was called. The engine does nothing after that."""
        self.ready = False
        """Whether this replica has once applied all that a leader of its present term had committed. It stays True
        after that."""
        self.is_rolled_back = False
        """Whether our journal was an older copy of itself at the start, and we have not proved yet that it is
        complete again. That counts as a lost journal (``learns``)."""
        self.sync_s = 0.0
        """How long a sync takes at present (the median of the last three, but 2 s at most), if the disk is slow;
        otherwise 0."""
        self.election_deadline = float("inf")
        """When this replica asks for pre-votes, unless it hears from a leader before."""
        self._leader_heard_at = float("-inf")
        """When the leader's last message came. Minus infinity if none has, or its link broke since."""
        self._applied_term = 0
        """The term of the last entry that was applied."""
        self._prevote_term = 0
        """The term for which we are collecting pre-votes; 0 if we are not."""
        self._prevoted = False
        """Whether we may become a candidate in the next step: a majority has agreed, we are the only voter, or the
        leader has asked us to take over."""
        self._hurries = 0
        """How many more times we ask for pre-votes at short intervals, after the link to the leader broke."""
        self._beat_due = False
        """Whether a leader must send a heartbeat in the next step, before its usual time."""
        self._forwarding_paused = False
        """Whether the leader has refused our commands. We forward none until its next heartbeat, or a new
        leader."""
        self._impatient_until = float("-inf")
        """Until this time, some code on this node waits for the entries of other nodes. So our answers ask the
        leader not to hold back messages (no economy, see ``Timings``)."""
        others = {name: PeerNode(name) for name in sorted(voters) if name != ports.node_id}
        self._nodes: dict[str, Node] = dict(others)
        """The library's object for each peer, by name."""
        super().__init__(PeerNode(ports.node_id), list(others.values()), ports.journal)

    @property
    def votes(self) -> bool:
        """Whether this replica is a full voter, and so may become a candidate. Only such a follower may also count
        an entry as committed before the leader does, if the two have synced it and are a majority.

        An observer is not. Nor is a voter that ``learns``, because it has forgotten votes and entries on which
        others rely. Both may still give a vote in some cases (``Elections.gives_vote``)."""
        return not self.observer and not self.learns

    @property
    def learns(self) -> bool:
        """Whether we lost our journal or its end, and have not proved yet that it is complete again.

        The proof is that the others commit an entry that we have made up (raft/consensus/election.py). An observer
        needs it, too, before it gets a vote."""
        return self.is_rolled_back or bool(getattr(self.log, "rejoining", False))

    @property
    def is_patient(self) -> bool:
        """Whether this replica agrees that the leader holds back messages that nobody waits for (economy)."""
        return self.clock() >= self._impatient_until and not self.learns

    def reply(self, match: int, next_index: int = 0) -> AppendReply:
        """Returns our answer to the leader: our log equals its log up to ``match``, or it must send from
        ``next_index`` on. The one that does not apply is 0."""
        return AppendReply(self.term, match, next_index, self.learns, self.is_patient)

    def restart_election_timer(self) -> None:
        self.election_deadline = self._fresh_deadline()

    def _fresh_deadline(self) -> float:
        # An election needs two syncs, the candidate's and then the voter's. A shorter timeout would interrupt it.
        shortest_s = self.timings.election_ms_min / 1000 + 2 * self.sync_s
        longest_s = self.timings.election_ms_max / 1000 + 3 * self.sync_s
        return self.clock() + self.random.uniform(shortest_s, longest_s)

    def _hurried_deadline(self) -> float:
        return self.clock() + self.random.uniform(self.timings.hurry_ms_min, self.timings.hurry_ms_max) / 1000

    def _step_down(self, term: int) -> None:
        """Adopts a higher term at once. PySyncObj ignores a higher term in most messages."""
        if term <= self.term:
            return
        if self.log.newborn:
            # We found our directory empty (we are *newborn*), and now see that there were elections before. So our
            # disk may have been replaced, and we may have lost votes and entries. From now on we count as a voter
            # that ``learns``.
            self.log.begin_rejoining()
        if self.is_leader:
            self.restart_election_timer()
        self._SyncObj__setCurrentTerm(term, None)
        self._SyncObj__setState(FOLLOWER)
        self.leader = None
        self._give_up_standing()
        self._forget_leadership()

    def _follow(self, node: Node, term: int) -> None:
        """Accepts ``node`` as the leader of ``term``, because it sent a message that only the leader sends.

        ``term`` must not be older than ours."""
        if term == self.term and self.is_leader:
            raise EngineCorrupt(f"{node.id} leads term {term}, and so does {self.node_id}")
        self._step_down(term)
        if self.leader is not None and self.leader != node:
            raise EngineCorrupt(f"{node.id} leads term {term}, and so does {self.leader.id}")
        if self.leader is None:
            self._forwarding_paused = False
        self.leader = node
        self._SyncObj__setState(FOLLOWER)
        self._give_up_standing()
        self._hurries = 0
        self._leader_heard_at = self.clock()
        self.restart_election_timer()

    def _give_up_standing(self) -> None:
        """Ends our attempt to become a candidate."""
        self._prevote_term = 0
        self._prevoted = False

    def _forget_leadership(self) -> None:
        """Drops all that only a leader keeps. Each part of the engine adds its own fields."""
        raise NotImplementedError
