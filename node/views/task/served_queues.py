"""Which queues the application names, and which of them the live nodes serve."""

from __future__ import annotations

from collections.abc import Mapping, Set
from itertools import zip_longest

from oncekeeper.node.api import NodeApi
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.worker.messages import HandlerInfo

CELERYS_QUEUE = "celery.oncekeeper"
"""The queue of the Celery adapter's own handlers (oncekeeper/celery/names.py)."""
ALL_QUEUES = 7
WIDEST_FIRST = 8
"""From these versions of the ledger on, nodes use ``of_all_queues`` and ``_widest_first``. All nodes must change at
the same moment, or a partition could have no owner."""


def declared_queues(handlers: Mapping[str, HandlerInfo]) -> set[str]:
    infos = handlers.values()
    return {info.queue for info in infos} | {queue.name for info in infos for queue in info.queues}


def unknown_queue(served: Set[str], handlers: Mapping[str, HandlerInfo]) -> str:
    """Returns what is wrong with the queues that a node was told to serve; "" if the application names them all."""
    declared = declared_queues(handlers) | {"default"}
    unknown = sorted(served - declared)
    if not unknown or CELERYS_QUEUE in declared:  # in Celery, any call or router may name a new queue
        return ""
    return f"queues: the application names no queue {unknown[0]!r}, only {', '.join(sorted(declared))}"


def with_implied(served: frozenset[str], handlers: Mapping[str, HandlerInfo]) -> frozenset[str]:
    """Adds the queue that all workers of a Celery application serve. Empty ``served`` means all queues."""
    return served and served | declared_queues(handlers) & {CELERYS_QUEUE}


def possible_owners(partitions: int, nodes: Mapping[str, frozenset[str]], version: int) -> list[str]:
    """Returns the nodes that may own partitions. ``nodes`` has the queues of each."""
    if version >= WIDEST_FIRST and len({*nodes.values()}) > partitions:
        return _widest_first(partitions, nodes)
    return of_all_queues(partitions, nodes) if version >= ALL_QUEUES else [*nodes]


def possible_readers(partitions: int, ledger: Ledger) -> dict[str, frozenset[str]]:
    """Returns the ``possible_owners`` among the live nodes, each with its queues."""
    nodes = ledger.served_queues()
    return {name: nodes[name] for name in possible_owners(partitions, nodes, ledger.version)}


def of_all_queues(partitions: int, nodes: Mapping[str, frozenset[str]]) -> list[str]:
    """If there are too many nodes, each set of queues gives one in turn. Otherwise the only node for a queue could
    be left without a partition, and its tasks would wait."""
    alike: dict[frozenset[str], list[str]] = {}
    for node in sorted(nodes):
        alike.setdefault(nodes[node], []).append(node)
    in_turn = [node for row in zip_longest(*alike.values()) for node in row if node]
    return in_turn[:partitions] if len(alike) > 1 else in_turn


def _widest_first(partitions: int, nodes: Mapping[str, frozenset[str]]) -> list[str]:
    """Not every set of queues can have a partition. So each goes to the node that adds the most queues."""
    chosen: list[str] = []
    left = {node: nodes[node] for node in sorted(nodes)}  # with the queues that no chosen node names
    while len(chosen) < partitions:
        node = max(left, key=lambda name: (not nodes[name], len(left[name])))
        chosen.append(node)
        left = {name: queues - nodes[node] for name, queues in left.items() if nodes[name] != nodes[node]}
    return chosen


def unserved_queues(node: NodeApi, found: Set[str]) -> list[str]:
    """Returns the queues from which neither a live node nor a remote worker takes tasks.

    ``found``: the queues of tasks that wait, as far as nodes have read them. The application need not name them.
    """
    served = node.readers().values()
    remote = {lease.queues for lease in node.ledger.leases.values()}
    if not (served and all(served) and all(remote)):
        return []
    return sorted((declared_queues(node.handlers) | found).difference(*served, *remote))


def known_queues(node: NodeApi) -> set[str]:
    """Returns the queues that the application or a person has named. Tasks may be submitted to any other name,
    too."""
    return named_queues(node).union(node.ledger.queues)


def named_queues(node: NodeApi) -> set[str]:
    """Does ``known_queues`` without those that were only paused, because such a name may be a typing error."""
    limits = (scope.partition(":") for scope in node.ledger.limits.by_scope)
    return (
        {"default"} | declared_queues(node.handlers) | {name for kind, _, name in limits if kind == "queue"}
    )
