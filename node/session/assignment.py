"""Decides which partitions are this node's, and from which positions it reads them.

A log with a group of its own (Kafka) assigns the partitions. For all other logs each node computes them from the
live sessions of the ledger, by rendezvous hashing with bounded loads. Every node computes the same answer, so no
message is needed. While one replica is behind another they may disagree for a moment; then a claim is refused,
and nothing else happens.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import TYPE_CHECKING

from attrs import define, field

from oncekeeper.errors import LogUnusable
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.effects.retrying_log import DISK_RETRY_MS
from oncekeeper.node.views.task.served_queues import possible_owners

# These imports load all of Raft. The in-memory cluster for users' tests needs only owned_by(), so they do not run.
if TYPE_CHECKING:
    from oncekeeper.node.cluster.config import NodeConfig
    from oncekeeper.node.ports import LogPart
    from oncekeeper.node.session.session import SessionKeeper
    from oncekeeper.raft.ledger.ledger import Ledger

_log = logging.getLogger("oncekeeper.node")

EVEN = 2
"""From this version of the ledger on, every node owns its full share of partitions. All nodes must change to this
at the same moment. Otherwise a partition could have no owner until the last node is upgraded."""


def _all_of(served: Iterable[Collection[str]]) -> frozenset[str]:
    """Joins sets of queues, of which an empty one means all. In the result, "*" means that."""
    return frozenset(queue for some in served for queue in some or ("*",))


@define(eq=False, slots=False)
class Assignment:
    """Tells the coordinator which partitions it owns, each time that this may have changed."""

    _config: NodeConfig
    _log: LogPart
    _ledger: Ledger
    _session: SessionKeeper
    _notes: dict[str, str]
    """What this node shows to people about its troubles, by topic."""
    _feed: Callable[[m.Assigned], None]
    """Gives an event to the coordinator."""

    _seen: object = field(default=None, init=False)
    """The ledger's version and the nodes' queues for which the owners were last computed."""
    _assignments = 0
    """How often they were computed. An answer of the log counts only for the latest time."""

    def refresh(self) -> None:
        """Assigns again if the ledger's version changed, or a node said with a heartbeat which queues it serves.

        The ledger tells nobody of these changes, so call this at intervals."""
        if self._log.group is None and self._seen != (self._ledger.version, self._ledger.served_queues()):
            self.assign()
        if self._log.group is not None and self._config.served_queues:
            # Some node must read the queues that only remote workers serve. But only those: such a log moves no
            # tasks, so a node that serves the queue itself would not get the ones that are read here.
            wanted = _all_of(lease.queues for lease in self._ledger.leases.values())
            self._log.group.serve_also(wanted, _all_of(self._ledger.served_queues().values()))

    def assign(self) -> None:
        """Call it when sessions, or the partitions that the log assigns, may have changed."""
        takes_part = bool(self._session.session) and not self._session.fenced and not self._session.is_aside
        takes_part = takes_part and self._config.takes_tasks
        if self._log.group is not None:
            # The log assigns the partitions. Without a session this node leaves the log's group, too.
            self._log.group.want(takes_part)
            positions = dict(self._log.group.positions)
            self._feed(m.Assigned(positions, self._log.group.queues, has_all_submits=True))
            return
        nodes = self._ledger.served_queues()
        self._seen = self._ledger.version, nodes
        self._assignments += 1
        own_number = self._assignments
        self._notes.pop("queues", None)
        if not takes_part:
            self._feed(m.Assigned({}))
            return
        chosen = possible_owners(self._log.partitions, nodes, self._ledger.version)
        owner_of = owners(self._log.partitions, chosen, even=self._ledger.version >= EVEN)
        owned = frozenset(number for number, node in owner_of.items() if node == self._config.node_id)
        served: dict[int, frozenset[str]] = {}
        if self._config.served_queues:
            served = {number: nodes[node] for number, node in owner_of.items()}
            self._note_stranded(_all_of(served.values()))

        def answer(committed: Mapping[int, int]) -> None:
            if own_number == self._assignments:  # else the owners have changed while we waited for the log
                self._feed(m.Assigned({number: committed.get(number, 0) for number in owned}, served=served))

        def failed(error: LogUnusable) -> None:
            if own_number == self._assignments:
                self._notes["read"] = f"the task log cannot be read: {error}"
                _log.error("%s; trying again", self._notes["read"])
                asyncio.get_running_loop().call_later(DISK_RETRY_MS / 1000, self.assign)

        self._log.ask(lambda log: log.committed(), answer, failed)

    def _note_stranded(self, of_owners: frozenset[str]) -> None:
        """Tasks are forwarded only to the owners of partitions."""
        if "*" not in of_owners and (stranded := self._config.served_queues - of_owners):
            self._notes["queues"] = (
                f"it gets no partition, so the tasks of {', '.join(sorted(stranded))} wait. The task log has only "
                f"{self._log.partitions} partitions for the nodes' different sets of queues: give more nodes the "
                "same `queues`"
            )


def owners(partitions: int, nodes: Iterable[str], *, even: bool = True) -> dict[int, str]:
    """Returns the owner of each partition ``0 .. partitions - 1``; an empty dict if there is no node.

    Plain rendezvous hashing (Thaler and Ravishankar, 1998) gives twelve partitions to three nodes as 5, 2 and 5.
    A bound for each node (Mirrokni, Thorup and Zadimoghaddam, 2018) makes it 4, 4 and 4, and moves only slightly
    more partitions when a node comes or goes.

    If ``even``, no two nodes differ by more than one partition. Otherwise the bound is ceil(partitions / nodes) for
    all, so that one of eight nodes may own none of twelve partitions.
    """
    loads = dict.fromkeys(sorted(nodes), 0)
    if not loads:
        return {}
    share, larger = divmod(partitions, len(loads))  # ``larger`` nodes own one more than the share
    if not even:
        share = share + bool(larger)
        larger = 0
    chosen = {}
    for partition in range(partitions):
        free = (node for node, load in loads.items() if load < share + bool(larger))
        node = max(free, key=lambda name: _weight(partition, name))
        if loads[node] == share:
            larger -= 1
        loads[node] += 1
        chosen[partition] = node
    return chosen


def owned_by(node: str, partitions: int, nodes: Iterable[str]) -> frozenset[int]:
    """Returns the partitions that ``node`` owns among ``nodes``."""
    return frozenset(p for p, name in owners(partitions, nodes).items() if name == node)


def _weight(partition: int, node: str) -> bytes:
    text = f"{partition}/{node}".encode()
    return hashlib.blake2b(text, digest_size=8, person=b"oncekeeper-own").digest()
