"""The nodes of the cluster and their addresses, as this node knows them now.

At the start they are those in ``cluster.json``. Then they follow the list that the nodes replicate
(raft/members.py), and each machine's ``cluster.json`` is rewritten, so that commands and clients find the new
nodes.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from oncekeeper.node.cluster.addresses import Address, PeerAddress
from oncekeeper.node.cluster.directory import keep_members
from oncekeeper.node.cluster.files import ClusterError
from oncekeeper.raft.members import LEAVE, STAY, Member, Members

_log = logging.getLogger("oncekeeper.node")

Keep = Callable[[int, Mapping[str, PeerAddress]], None]
"""(index, peers)"""


def members_of(peers: Mapping[str, PeerAddress]) -> Members:
    """Returns the list with which a cluster begins."""
    return Members(
        tuple(
            Member(
                name,
                joined=peer.joined,
                raft=(peer.raft.host, peer.raft.port),
                http=(peer.http.host, peer.http.port),
                wake=peer.wake,
                votes=not (peer.leaves or peer.observes),
                wish=LEAVE if peer.leaves else STAY,
            )
            for name, peer in sorted(peers.items())
        )
    )


def peers_of(members: Members) -> dict[str, PeerAddress]:
    return {
        member.name: PeerAddress(
            Address(*member.raft),
            Address(*member.http),
            member.wake,
            member.joined,
            leaves=member.wish == LEAVE and not member.votes,
            observes=member.observes,
        )
        for member in members.all
    }


class Roster(Mapping[str, PeerAddress]):
    def __init__(self, node: str, peers: Mapping[str, PeerAddress], index: int, keep: Keep) -> None:
        """``index``: the index of the Raft entry from which ``peers`` come. ``keep`` stores a new list for the next
        start."""
        self._node = node
        self._index = index
        self._keep = keep
        self._peers: dict[str, PeerAddress] = {}
        self.http: dict[str, str] = {}
        """The HTTP address of each other node. This dict and ``wake_ports`` are changed in place."""
        self.wake_ports: list[int] = []
        self.on_removed: Callable[[], None] = lambda: None
        """Called when this node has no place in the cluster any more. It may be called again."""
        self.is_kept: Callable[[], bool] = lambda: True
        """Whether a new list can be stored for the next start."""
        self._take(peers)

    def __getitem__(self, node: str) -> PeerAddress:
        return self._peers[node]

    def __iter__(self) -> Iterator[str]:
        return iter(self._peers)

    def __len__(self) -> int:
        return len(self._peers)

    def _take(self, peers: Mapping[str, PeerAddress]) -> None:
        self._peers = dict(peers)
        self.http.clear()
        self.http.update({name: str(peer.http) for name, peer in peers.items() if name != self._node})
        self.wake_ports[:] = [peer.wake for peer in peers.values()]

    def follow(self, index: int, members: Members) -> None:
        """Takes on a list that is committed, unless a newer one is known."""
        # Names are never used again. So a removal is final, even if the node reads it in an old list while it
        # replays its journal.
        me = members.get(self._node)
        if self._node in members.removed or (me is not None and me.wish == LEAVE and not me.votes):
            self.on_removed()
        if index <= self._index:
            return
        self._index = index
        self._take(peers_of(members))
        _log.info("the nodes of the cluster are now %s", ", ".join(members.names))
        self._keep(index, dict(self._peers))


def in_file(directory: Path) -> Keep:
    """Returns a function that writes lists into the ``cluster.json`` of this directory, in a thread."""

    def write(index: int, peers: Mapping[str, PeerAddress]) -> None:
        try:
            keep_members(directory, index, peers)
        except (OSError, ClusterError) as error:
            # The node itself goes on with the new list. The next start, or the next change, writes the file.
            _log.error("%s: the new list of nodes was not written: %s", directory / "cluster.json", error)

    def keep(index: int, peers: Mapping[str, PeerAddress]) -> None:
        asyncio.get_running_loop().run_in_executor(None, write, index, peers)

    return keep
