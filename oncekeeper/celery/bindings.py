"""Finds the queues of a message that is sent to an exchange. A broker would do that by its bindings."""

from __future__ import annotations

from celery import current_app
from kombu import Queue

from oncekeeper.celery.errors import NotSupported

PRIORITY_MAX = "x-max-priority"


class Bindings:
    """The exchanges and bindings that this channel has declared. Those of ``task_queues`` count, too, because
    Celery's worker would have declared them."""

    def __init__(self) -> None:
        self.types: dict[str, str] = {}
        self.bound: set[tuple[str, str, str]] = set()  # exchange, routing key, queue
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
        types, bound = dict(self.types), set(self.bound)
        queue: Queue
        for queue in current_app.amqp.queues.values():
            for each in queue.bindings or [queue]:
                if each.exchange is not None:
                    types.setdefault(each.exchange.name, each.exchange.type)
                    bound.add((each.exchange.name, each.routing_key or "", queue.name))
        kind = types.get(exchange, "direct")
        if kind not in ("direct", "topic"):
            raise NotSupported(f"the {kind} exchange {exchange!r}", "send the task to a queue")
        found = {
            name for to, pattern, name in bound if to == exchange and is_routed(kind, pattern, routing_key)
        }
        if not found:
            raise NotSupported(
                f"the routing key {routing_key!r}, which binds no queue to the exchange {exchange!r}",
                "name the queue in task_queues",
            )
        return sorted(found)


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
