"""Finds the queues of a message that is sent to an exchange. A broker would do that by its bindings."""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Mapping
from copy import copy
from dataclasses import dataclass, field
from typing import Any

from celery import current_app
from kombu import Queue

from oncekeeper import ClusterUnreachable
from oncekeeper.celery.clients import client_of
from oncekeeper.celery.consumers import consumers_of
from oncekeeper.celery.errors import NotSupported

PRIORITY_MAX = "x-max-priority"
_KNOWN_S = 60.0
_ASK_S = 2.0

Binding = tuple[str, str, str]  # exchange, routing key, queue


class Bindings:
    """The exchanges and bindings that this channel has declared. Those of ``task_queues`` count, too, because
    Celery's worker would have declared them."""

    def __init__(self, url: str) -> None:
        self._url = url
        self.types: dict[str, str] = {}
        self.bound: set[Binding] = set()
        self.priorities_max: dict[str, int] = {}  # by queue

    def priority_max(self, name: str) -> int | None:
        """Returns the highest priority that the queue tells apart, if it declares one."""
        if name in self.priorities_max:
            return self.priorities_max[name]
        return priority_max_of(current_app.amqp.queues.get(name))

    def queues_of(self, exchange: str, routing_key: str) -> list[str]:
        """Raises NotSupported if the message would reach no queue, or every worker."""
        if not exchange:
            return [routing_key]
        if found := self._bound_here(exchange, routing_key):
            return found
        if found := _bound_by_workers(self._url, exchange, routing_key):
            return found
        raise NotSupported(
            f"the routing key {routing_key!r}, which binds no queue to the exchange {exchange!r}",
            "no running worker has such a binding either; name the queue in task_queues",
        )

    def _bound_here(self, exchange: str, routing_key: str) -> list[str]:
        types = dict(self.types)
        bound = set(self.bound)
        queue: Queue
        for queue in current_app.amqp.queues.values():
            for each in queue.bindings or [queue]:
                if each.exchange is not None:
                    types.setdefault(each.exchange.name, each.exchange.type)
                    bound.add((each.exchange.name, each.routing_key or "", queue.name))
        return _routed(types.get(exchange, "direct"), bound, exchange, routing_key)


def _routed(kind: str, bound: set[Binding], exchange: str, routing_key: str) -> list[str]:
    if kind not in ("direct", "topic"):
        raise NotSupported(f"the {kind} exchange {exchange!r}", "send the task to a queue")
    return sorted(
        {name for to, pattern, name in bound if to == exchange and is_routed(kind, pattern, routing_key)}
    )


@dataclass
class _OfWorkers:
    """What the workers of one broker have told this process. As on a broker, a binding outlives its worker."""

    types: dict[str, str] = field(default_factory=dict)
    bound: set[Binding] = field(default_factory=set)
    asked_s: float = -math.inf

    def queues_of(self, exchange: str, routing_key: str) -> list[str]:
        return _routed(self.types.get(exchange, "direct"), self.bound, exchange, routing_key)

    def learn(self, queue: Mapping[str, Any]) -> None:
        """``queue``: as in the reply to ``active_queues``."""
        for each in queue.get("bindings") or [queue]:
            if exchange := each.get("exchange"):
                self.types[exchange["name"]] = exchange["type"]
                # A new set, because other threads may be reading it.
                self.bound = self.bound | {(exchange["name"], each.get("routing_key") or "", queue["name"])}


_of_workers: defaultdict[str, _OfWorkers] = defaultdict(_OfWorkers)  # by the broker's URL


def _bound_by_workers(url: str, exchange: str, routing_key: str) -> list[str]:
    """The cluster stores no bindings, so the running workers are asked for theirs."""
    known = _of_workers[url]
    if time.monotonic() > known.asked_s + _KNOWN_S or not known.queues_of(exchange, routing_key):
        known.asked_s = time.monotonic()
        for queue in _active_queues(url):
            known.learn(queue)
    return known.queues_of(exchange, routing_key)


def _active_queues(url: str) -> list[dict[str, Any]]:
    try:
        consumers = consumers_of(client_of(url))
    except ClusterUnreachable:
        return []
    if not consumers.own:
        return []
    # A connection of its own, because the publish that asks may have the last one of the pool.
    with current_app.connection_for_write(url) as connection:
        mailbox = copy(current_app.control.mailbox)
        mailbox.producer_pool = None
        limit = len(consumers.own) + len(consumers.hosted)
        replies = mailbox(connection).multi_call("active_queues", timeout=_ASK_S, limit=limit)
    answers = (answer for reply in replies for answer in reply.values() if isinstance(answer, list))
    return [queue for answer in answers for queue in answer]


def priority_max_of(queue: Queue | None) -> int | None:
    most = queue and (queue.max_priority or (queue.queue_arguments or {}).get(PRIORITY_MAX))
    return int(most) if most else None


def is_routed(kind: str, pattern: str, routing_key: str) -> bool:
    """Whether an exchange of this kind gives a message to a queue that is bound with ``pattern``."""
    if kind == "topic":
        return _fits(pattern.split("."), routing_key.split("."))
    return kind == "fanout" or pattern == routing_key


def _fits(pattern: list[str], words: list[str]) -> bool:
    """As in AMQP: "*" stands for one word, and "#" for any number of words."""
    if not pattern:
        return not words
    if pattern[0] == "#":
        return any(_fits(pattern[1:], words[at:]) for at in range(len(words) + 1))
    return bool(words) and pattern[0] in ("*", words[0]) and _fits(pattern[1:], words[1:])
