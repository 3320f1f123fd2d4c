"""What a node needs of the replica of its *ledger*, the replicated record of tasks. Raft implements this interface
(raft/replica.py), and so does a list of commands in a database (raft/stored/replica.py, and raft/stored/guest.py
for the command line). Use it only on the event loop that has called ``start``."""

from __future__ import annotations

from typing import Protocol

from oncekeeper.raft.members import Members
from oncekeeper.raft.messages import PAYLOAD
from oncekeeper.raft.proposals import Outcome
from oncekeeper.raft.replica_config import ReplicaStatus


class ReplicaPort(Protocol):
    async def start(self) -> None: ...

    async def stop(self) -> None:
        """Unsent proposals become ``ProposalRefused``, sent ones ``Unknown``."""

    # Proposes a command for the ledger. The outcome is ``Applied`` with the ledger's answer, ``ProposalRefused``
    # (it surely has no effect) or ``Unknown``. ``kind`` is the first byte of its entry (raft/messages.py).
    async def propose(self, payload: bytes, *, timeout_ms: int = 5000, kind: int = PAYLOAD) -> Outcome: ...

    async def barrier(self, timeout_ms: int = 5000) -> bool:
        """Waits until all entries that were committed before this call are applied here. Returns False if that
        takes too long."""

    def want_news(self) -> None:
        """Asks to learn of other nodes' entries at once, for the next second. A replica may otherwise get them a
        moment later, to save messages."""

    @property
    def saves(self) -> bool:
        """Whether the cluster holds back messages, because entries come steadily and no voter waits for those of
        other nodes (raft/consensus/economy.py). The node may then delay its own proposals, too."""

    @property
    def members(self) -> tuple[int, Members]:
        """The nodes of the cluster, and a number that grows when they change."""

    @property
    def is_leader(self) -> bool: ...

    def status(self) -> ReplicaStatus: ...
