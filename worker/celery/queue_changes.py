"""Lets ``add_consumer`` answer with an error if the cluster would refuse the queue. Celery answers "ok" first, and
adds the queue later."""

from __future__ import annotations

from collections.abc import Callable, Set
from functools import wraps
from typing import Any

from celery.worker import control

from oncekeeper.celery.names import OWN_QUEUE
from oncekeeper.connection.discovery import role_and_queues
from oncekeeper.raft.ledger.leases import QUEUES_MAX


def refusal_of(queues: Set[str], token: str) -> str:
    """Returns why no worker with this token may serve these queues; "" if no reason is known here."""
    allowed = role_and_queues(token.rpartition("/")[0])[1]
    if allowed and (beyond := queues - allowed):
        return f"the worker's token allows {', '.join(sorted(allowed))}, and not {min(beyond)}"
    if len(queues - {OWN_QUEUE}) >= QUEUES_MAX:
        return f"a worker serves at most {QUEUES_MAX - 1:,} queues: start another one for the rest"
    return ""


def guard_add_consumer() -> None:
    """The table of commands is for all workers of this process, also those with other brokers."""
    add_consumer: Callable[..., Any] = control.Panel.data["add_consumer"]
    if hasattr(add_consumer, "is_guarded"):
        return

    @wraps(add_consumer)
    def guarded(state: Any, queue: str, *args: Any, **options: Any) -> Any:
        feed = getattr(state.consumer.connection.transport, "feed", None)
        if feed is not None and (why := feed.reserve(queue)):
            return control.nok(f"cannot add consumer {queue}: {why}")
        return add_consumer(state, queue, *args, **options)

    guarded.is_guarded = True  # type: ignore[attr-defined]
    control.Panel.data["add_consumer"] = guarded
