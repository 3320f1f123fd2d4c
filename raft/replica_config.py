"""The configuration of a Raft replica, and the status of any replica, also of a node without a disk.

The *ledger* is the replicated state machine, the *journal* is the Raft log on disk, and a *link* is the connection
to another replica. An *observer* is a member without a vote."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from ssl import SSLContext

import msgspec

from oncekeeper.raft.consensus.base import Limits, Timings
from oncekeeper.raft.members import Members
from oncekeeper.raft.transport.transport import Address, LinkTimings

PENDING_MAX = 100_000
PENDING_BYTES_MAX = 64 * 1024 * 1024


@dataclass(frozen=True)
class ReplicaConfig:
    node_id: str
    cluster_id: str
    secret: bytes
    """Shared by all nodes. In the handshake of a link, each side proves that it knows this secret."""
    listen: Address
    """Host and port for the other replicas."""
    members: Members
    """All nodes, including this one. This list is in force until the Raft log has another one (raft/members.py).
    Its addresses are used even after that, because they may be other routes to the nodes, such as a proxy."""
    data_dir: Path
    """The folder of the journal and the snapshot."""
    unborn: Path | None = None
    """A file outside of ``data_dir`` that exists until this replica has caught up with a leader for the first time.

    If ``data_dir`` is empty and this file is missing, the replica has lost its data, and must not vote
    (raft/storage/store.py). None: this replica does not use such a file."""
    timings: Timings = field(default_factory=Timings)
    """Those of heartbeats and elections."""
    links: LinkTimings = field(default_factory=LinkTimings)
    """The timeouts of connections."""
    limits: Limits = field(default_factory=Limits)
    """When snapshots are written, and how many entries may wait."""
    server_ssl: SSLContext | None = None
    """With ``client_ssl``: TLS for the links that others open, and for those that we open. None: no TLS."""
    client_ssl: SSLContext | None = None
    pending_max: int = PENDING_MAX
    """With ``pending_bytes_max``: further proposals are refused while so many have no outcome."""
    pending_bytes_max: int = PENDING_BYTES_MAX

    def __post_init__(self) -> None:
        if len(self.secret) < 16:
            raise ValueError(f"secret has {len(self.secret)} bytes; at least 16 are needed")
        if self.links.idle_ms < self.timings.election_ms_max:
            raise ValueError(
                f"links.idle_ms={self.links.idle_ms} must not be below election_ms_max="
                f"{self.timings.election_ms_max}: a slow leader is not a lost link"
            )


class ReplicaStatus(msgspec.Struct, frozen=True, kw_only=True):
    node_id: str
    role: str
    """leader, follower, candidate, observer, or stopped."""
    term: int = 0
    leader: str | None = None
    """The node that leads ``term``, if this replica knows it."""
    applied_index: int = 0
    """The last entry that was applied to this replica's ledger."""
    commit_index: int = 0
    """The last entry that this replica knows to be committed."""
    last_index: int = 0
    """The last entry in its log, committed or not."""
    snapshot_index: int = 0
    """The last entry that its snapshot covers. A Raft replica without a snapshot has 1."""
    has_quorum: bool = False
    """Whether it leads, or has heard from a leader within the longest election timeout. Without a disk: whether the
    database answers."""
    ready: bool = False
    """Whether this replica has caught up once since its start: it has applied all that a leader of its term had
    committed. Without a disk: it has applied all that the database had when it first wrote there."""
    pending: int
    """How many of its proposals have no outcome yet."""
    strangers: int = 0
    """How many connections to it were closed because the other end did not prove to be a peer."""
    fatal: str | None
    """The error that has stopped it, if any."""
    links: Mapping[str, bool] = {}
    """The other nodes, and whether there is a connection to each."""
    refused: Mapping[str, int] = {}
    """How many connections were refused, by reason (tls.py, connection.py and listener.py in raft/transport/).

    ``strangers`` counts only those that others had opened to us."""
