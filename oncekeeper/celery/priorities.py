"""What Celery's priorities and its order of queues mean here.

Celery leaves both to the broker, and its brokers disagree. An application with one of Redis's options in
``broker_transport_options`` gets the rules of kombu's transport for Redis, and any other those of RabbitMQ.

                    RabbitMQ                          Redis
    first           the highest number                the lowest number
    equal           all from ``x-max-priority`` on    all from one of ``priority_steps`` up to the next
    compared        within a queue                    among all queues of a worker, before ``queue_order_strategy``
"""

from __future__ import annotations

import math
from bisect import bisect
from collections.abc import Mapping
from typing import Any

from celery import Celery

from oncekeeper.celery.names import fit

_OURS_MAX = 100
_STEP = 10  # of our priorities, for one of Celery's
_REDIS_MAX = 9
_REDIS_STEPS = (0, 3, 6, 9)
_REDIS_OPTIONS = frozenset({"priority_steps", "queue_order_strategy", "sep"})


def _is_like_redis(options: Mapping[str, Any]) -> bool:
    return not _REDIS_OPTIONS.isdisjoint(options)


def priority_of(priority: int | None, options: Mapping[str, Any], most: int | None = None) -> int | None:
    """Returns our priority for Celery's. ``most``: the ``x-max-priority`` of the queue, if it has one."""
    try:
        number = int(priority or 0)
    except TypeError, ValueError:  # kombu's transports for Redis and others ignore such a value
        number = 0
    if _is_like_redis(options):
        steps = options.get("priority_steps") or _REDIS_STEPS
        number = max(0, min(_REDIS_MAX, number))
        return max(-_OURS_MAX, -_STEP * steps[bisect(steps, number) - 1]) or None
    most = most or _OURS_MAX // _STEP
    number = max(-most, min(most, number))
    # We have only 100 steps. So if ``most`` is higher, neighbouring numbers count as equal.
    return math.ceil(number * _OURS_MAX / max(most, _OURS_MAX // _STEP)) or None


def queue_orders_of(celery: Celery) -> tuple[tuple[str, ...], ...]:
    """Returns ``HandlerInfo.queue_orders`` for a worker of this application."""
    options = celery.conf.broker_transport_options
    if not _is_like_redis(options):
        return ()
    names = list(celery.amqp.queues.consume_from)
    strategy = options.get("queue_order_strategy")
    if strategy == "sorted":
        names.sort()
    elif strategy != "priority":
        names.clear()
    return (tuple(map(fit, names)),)
