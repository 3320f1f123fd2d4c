"""Which queues the application names, and which of them the live nodes serve."""

from __future__ import annotations

from collections.abc import Mapping, Set

from oncekeeper.node.api import NodeApi
from oncekeeper.worker.messages import HandlerInfo

CELERYS_QUEUE = "celery.oncekeeper"
"""The queue of the Celery adapter's own handlers (oncekeeper/celery/names.py)."""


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


def unserved_queues(node: NodeApi, found: Set[str]) -> list[str]:
    """Returns the queues from which neither a live node nor a remote worker takes tasks.

    ``found``: the queues of tasks that wait, as far as nodes have read them. The application need not name them.
    """
    served = node.ledger.served_queues().values()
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
