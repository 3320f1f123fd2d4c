"""Decides which partitions are this node's, and from which offsets (*positions*) it reads them.

A log with a group of its own (Kafka) assigns the partitions. For all other logs each node computes them from the
live *sessions* (the nodes' registrations in the ledger), by rendezvous hashing with bounded loads. Every node
computes the same answer, so no message is needed. While one replica is behind another they may disagree for a
moment; then a claim is refused, and nothing else happens.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import TYPE_CHECKING

from attrs import define, field

from oncekeeper.errors import LogUnusable
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.effects.retrying_log import DISK_RETRY_MS
from oncekeeper.node.views.task.served_queues import possible_owners, possible_readers

# These imports load all of Raft. The in-memory cluster for users' tests needs only owned_by(), so they do not run.
if TYPE_CHECKING:
    from oncekeeper.node.cluster.config import NodeConfig
    from oncekeeper.node.ports import GroupPart, LogPart
    from oncekeeper.node.session.session import SessionKeeper
    from oncekeeper.raft.ledger.ledger import Ledger

_log = logging.getLogger("oncekeeper.node")

EVEN = 2
"""From this version of the ledger on, every node owns its full share of partitions. All nodes must change to this
at the same moment. Otherwise a partition could have no owner until the last node is upgraded."""


def _all_of(served: Iterable[Collection[str]]) -> frozenset[str]:
    """Joins sets of queues, of which an empty one means all. In the result, "*" means that."""
    return frozenset(queue for some in served for queue in some or ("*",))


def assignment_of(
    config: NodeConfig,
    log: LogPart,
    ledger: Ledger,
    session: SessionKeeper,
    notes: dict[str, str],
    feed: Callable[[m.Assigned], None],
) -> Assignment:
    """This is the only place that asks who assigns the partitions."""
    if (group := log.group) is None:
        return LedgerAssignment(config, log, ledger, session, notes, feed)
    return GroupAssignment(config, log, ledger, session, notes, feed, group)


@define(eq=False, slots=False)
class Assignment(ABC):
    """Tells the coordinator which partitions it owns, each time that this may have changed."""

    _config: NodeConfig
    _log: LogPart
    _ledger: Ledger
    _session: SessionKeeper
    _notes: dict[str, str]
    """What this node shows to people about its troubles, by topic."""
    _feed: Callable[[m.Assigned], None]
    """Gives an event to the coordinator."""

    @abstractmethod
    def start(self, on_more: Callable[[frozenset[int] | None], None]) -> None:
        """``on_more`` may be told of partitions that have grown."""

    @abstractmethod
    def assign(self) -> None:
        """Call it when sessions, or the partitions that the log assigns, may have changed."""

    @abstractmethod
    def refresh(self) -> None:
        """Follows the ledger's version, and the queues that nodes and remote workers serve.

        The ledger tells nobody of these changes, so call this at intervals."""

    @abstractmethod
    def leave(self) -> None:
        """Lets other nodes take over at once. Call it when this node has closed its session."""

    @abstractmethod
    def skip(self, partition: int) -> bool:
        """Passes over tasks that the log deleted before they were run.
        Returns False if the partition does not wait for that."""

    @abstractmethod
    def others(self) -> Mapping[int, str]:
        """Returns the partitions that the log may have left without a node, each with its queue
        (node/session/owner_watch.py)."""

    @abstractmethod
    def rejoin(self, why: str) -> None:
        """Gets this node's partitions anew."""

    @abstractmethod
    def readers(self) -> Mapping[str, frozenset[str]]:
        """Returns the live nodes that may get partitions, each with the queues that it serves."""

    @abstractmethod
    def error_of_log(self, ask_log: Callable[[], str]) -> str:
        """Returns why this node cannot get tasks from the log; "" if it can. ``ask_log`` finds that out by a
        request."""

    @abstractmethod
    def must_step_aside(self, lacks: str) -> bool:
        """Whether this node must give up its partitions itself, now that it ``lacks`` the "log" or "workers"
        (node/session/fitness.py)."""

    @property
    def _takes_part(self) -> bool:
        has_session = bool(self._session.session) and not self._session.fenced
        return has_session and not self._session.is_aside and self._config.takes_tasks


@define(eq=False, slots=False)
class GroupAssignment(Assignment):
    """The log's group assigns the partitions. Without a session this node leaves that group, too."""

    _group: GroupPart

    def start(self, on_more: Callable[[frozenset[int] | None], None]) -> None:
        self._group.listen(self.assign, on_more)

    def assign(self) -> None:
        self._group.want(self._takes_part)
        self._feed(m.Assigned(dict(self._group.positions), self._group.queues, costs=self._log.costs))

    def refresh(self) -> None:
        if self._config.served_queues:
            # Some node must read the queues that only remote workers serve. But only those: such a log moves no
            # tasks, so a node that serves the queue itself would not get the ones that are read here.
            wanted = _all_of(lease.queues for lease in self._ledger.leases.values())
            self._group.serve_also(wanted, _all_of(self._ledger.served_queues().values()))

    def leave(self) -> None:
        self._group.want(False)

    def skip(self, partition: int) -> bool:
        return self._group.skip(partition)

    def others(self) -> Mapping[int, str]:
        return self._group.others

    def rejoin(self, why: str) -> None:
        self._group.rejoin(why)

    def readers(self) -> Mapping[str, frozenset[str]]:
        return self._ledger.served_queues()

    def error_of_log(self, ask_log: Callable[[], str]) -> str:
        return self._group.outside

    def must_step_aside(self, lacks: str) -> bool:
        return lacks == "workers"  # the group itself moves the partitions of a node that cannot reach it


@define(eq=False, slots=False)
class LedgerAssignment(Assignment):
    """Each node computes the owners from the ledger's sessions."""

    _seen: object = field(default=None, init=False)
    """The ledger's version and the nodes' queues for which the owners were last computed."""
    _assignments = 0
    """How often they were computed. An answer of the log counts only for the latest time."""

    def start(self, on_more: Callable[[frozenset[int] | None], None]) -> None:
        """Does nothing, because the first session leads to the first assignment."""

    def refresh(self) -> None:
        if self._seen != (self._ledger.version, self._ledger.served_queues()):
            self.assign()

    def leave(self) -> None:
        """Does nothing, because the other nodes see that the session has ended."""

    def skip(self, partition: int) -> bool:
        return False

    def others(self) -> Mapping[int, str]:
        return {}

    def rejoin(self, why: str) -> None:
        self.assign()

    def readers(self) -> Mapping[str, frozenset[str]]:
        return possible_readers(self._log.partitions, self._ledger)

    def error_of_log(self, ask_log: Callable[[], str]) -> str:
        return ask_log()

    def must_step_aside(self, lacks: str) -> bool:
        return bool(lacks)

    def assign(self) -> None:
        nodes = self._ledger.served_queues()
        self._seen = self._ledger.version, nodes
        self._assignments += 1
        own_number = self._assignments
        self._notes.pop("queues", None)
        if not self._takes_part:
            self._feed(m.Assigned({}, costs=self._log.costs))
            return
        chosen = possible_owners(self._log.partitions, nodes, self._ledger.version)
        owner_of = owners(self._log.partitions, chosen, even=self._ledger.version >= EVEN)
        owned = frozenset(number for number, node in owner_of.items() if node == self._config.node_id)
        served = {number: nodes[node] for number, node in owner_of.items()}
        if self._config.served_queues:
            self._note_stranded(_all_of(served.values()))

        def answer(committed: Mapping[int, int]) -> None:
            if own_number == self._assignments:  # else the owners have changed while we waited for the log
                positions = {number: committed.get(number, 0) for number in owned}
                self._feed(m.Assigned(positions, served=served, costs=self._log.costs))

        def failed(error: LogUnusable) -> None:
            if own_number == self._assignments:
                self._notes["read"] = f"the task log cannot be read: {error}"
                _log.error("%s; trying again", self._notes["read"])
                asyncio.get_running_loop().call_later(DISK_RETRY_MS / 1000, self.assign)

        self._log.ask(lambda log: log.committed(), answer, failed)

    def _note_stranded(self, of_owners: frozenset[str]) -> None:
        """Tells people if no owner of a partition serves one of our queues. Its tasks then wait, because they are
        forwarded only to such owners."""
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
