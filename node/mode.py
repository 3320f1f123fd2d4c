"""What a Raft node and a container without a disk do differently. Both are a ``Node`` (node/node.py), which is
given its *mode*: RaftMode, or DisklessMode (node/diskless/mode.py)."""

from __future__ import annotations

import asyncio
import logging
from typing import Protocol

from oncekeeper.node.effects.proposer import Proposer
from oncekeeper.node.effects.retrying_log import RetryingLog
from oncekeeper.node.ports import Clock
from oncekeeper.node.session.generation import WAIT_S, GenerationGuard
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.port import ReplicaPort

_log = logging.getLogger("oncekeeper.node")

LEADERLESS_MS = 3_000


class NodeMode(Protocol):
    """The methods are in the order in which a node calls them."""

    keeps_journals: bool
    """Whether the workers' journals outlive the node's process. If not, nothing will show that a claimed task has
    not started. So the node claims only for workers that are ready, and stops only when its tasks are settled."""
    has_links: bool
    """Whether it reaches the remote workers of other nodes."""
    awaits_unknown_handlers: bool
    """Whether a task waits if no node has its handler, because a node with newer code may be about to start."""
    is_ledger_with_log: bool
    """Whether the ledger is in the database of the task log. Then the log cannot be ahead of the ledger, and a
    node that cannot reach the log loses its session."""
    guard_kind: type[GenerationGuard]
    """Decides whether the ledger belongs to the log."""

    async def until_ready(self, replica: ReplicaPort, clock: Clock) -> None:
        """Returns when the replica has caught up, and may propose."""

    async def skip_lost_ids(self, ledger: Ledger, log: RetryingLog, proposer: Proposer) -> None:
        """Makes the ledger pass over ids that it may have given out, and forgotten unnoticed."""

    async def until_recovery_may_begin(self) -> None: ...

    def recovery_note(self) -> str:
        """Says for how long a recovery keeps all tasks from starting; "" if it does not, or nobody knows."""

    def admitted(self, *, is_stopping: bool) -> None:
        """The ledger is now known to belong to the log."""

    def stopping(self) -> None: ...


class RaftMode:
    keeps_journals = True
    has_links = True
    awaits_unknown_handlers = False
    is_ledger_with_log = False
    guard_kind = GenerationGuard

    async def until_ready(self, replica: ReplicaPort, clock: Clock) -> None:
        # Until the replica is ready it is an observer: it learns from the others, and proposes nothing.
        tell_ms = clock.monotonic_ms() + LEADERLESS_MS
        while not (status := replica.status()).ready:
            await asyncio.sleep(WAIT_S)
            if clock.monotonic_ms() > tell_ms:
                tell_ms += 10 * LEADERLESS_MS
                if status.leader:
                    _log.warning(
                        "this node takes no part yet: it is catching up, and %s leads", status.leader
                    )
                    continue
                away = ", ".join(name for name, connected in status.links.items() if not connected)
                _log.warning(
                    "this node takes no part yet: it waits for a leader that it can follow. Nodes that it cannot "
                    "reach: %s. The first leader of a new cluster needs all nodes, later ones need a majority "
                    "whose disks are whole",
                    away or "none",
                )

    async def skip_lost_ids(self, ledger: Ledger, log: RetryingLog, proposer: Proposer) -> None:
        pass  # the guard notices a ledger that is behind its log

    async def until_recovery_may_begin(self) -> None:
        pass  # the recovery itself asks through the log whether former nodes still run

    def recovery_note(self) -> str:
        return ""

    def admitted(self, *, is_stopping: bool) -> None:
        pass  # Raft elects its leaders without asking the node

    def stopping(self) -> None:
        pass
