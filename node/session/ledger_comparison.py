"""Compares this node's ledger with those of the other nodes, and stops the node if its ledger differs.

Replicas that applied the same entries must hold the same state. If they do not (a fault of the program or of the
machine's memory), each believes its own ledger, and two nodes may start one task.

Every ``EVERY_MS`` of ledger time each node takes a checksum of its ledger, all after the same entry, and sends it
with the heartbeats of its session. Heartbeats are entries of the ledger, so each node sees those of all others.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection

from oncekeeper.raft.ledger.commands import Heartbeat
from oncekeeper.raft.ledger.ledger import Ledger

EVERY_MS = 10_000


class LedgersDiffer(Exception):
    """This node's ledger is not that of the others."""


class LedgerComparison:
    def __init__(self, ledger: Ledger, node: str, nodes: Collection[str]) -> None:
        """``nodes``: all nodes of the cluster. They may change."""
        self._ledger = ledger
        self._node = node
        self._nodes = nodes
        self._index = 0
        """The entry after which we took our last checksum; 0: we have none."""
        self._ours = b""
        """Our checksum after the entry ``_index``."""
        self._said: dict[str, bytes] = {}
        """The checksums of all nodes after this entry, as far as they are known, by node. Ours is among them."""
        self.due_ms = 0
        """When the ledger's clock has reached this time, ``take`` must be called after the next entry."""

    @property
    def _majority(self) -> int:
        return len(self._nodes) // 2 + 1

    def take(self, is_member: bool) -> None:
        """Takes a checksum now. Raises LedgersDiffer if the last comparison showed a difference,
        and no majority agreed with this node.

        ``is_member``: whether this node has a session. Without one it sends no heartbeats, and so no checksum.
        """
        ledger = self._ledger
        is_first = not self.due_ms
        self.due_ms = (ledger.now_ms // EVERY_MS + 1) * EVERY_MS
        if is_first or not is_member:
            # The other nodes may have taken their first checksum after another entry.
            # Without a session we could not send ours.
            return
        agreeing = sum(checksum == self._ours for checksum in self._said.values())
        if self._differing() and agreeing < self._majority:
            # The others had enough time to answer. Nobody can know which ledger is right, so no node may go on.
            self._stop()
        self._ours = ledger.checksum()
        self._index = ledger.applied_index if self._ours else 0
        self._said = {self._node: self._ours}

    def restored(self) -> None:
        """The ledger was replaced by a snapshot. Comparing goes on with the next checksum that all nodes take."""
        self.due_ms = 0

    def heartbeat(self, session: int) -> Heartbeat:
        return Heartbeat(session, self._ledger.speaks, self._index, self._ours)

    def compare(self) -> str:
        """Compares the checksums that have arrived. Returns the names of the nodes whose ledger differs, or "".

        Raises LedgersDiffer if a majority has another ledger than this node.
        """
        for number, session in self._ledger.sessions.items():
            heard = self._ledger.heard.get(number)
            if self._index and heard is not None and heard.checked == self._index:
                self._said[session.node] = heard.checksum
        differing = self._differing()
        if differing:
            checksum, count = Counter(self._said.values()).most_common(1)[0]
            if count >= self._majority and checksum != self._ours:
                self._stop()
        return " and ".join(differing)

    def _differing(self) -> list[str]:
        return sorted(node for node, checksum in self._said.items() if checksum != self._ours)

    def _stop(self) -> None:
        raise LedgersDiffer(
            f"this node's ledger differs from that of {' and '.join(self._differing())} after entry {self._index}, "
            "although all applied the same entries. See whether all nodes run the same release of Oncekeeper. Then "
            "move this node's raft directory away and start the node: it learns the ledger anew from the others"
        )
