"""Stores revokes, and looks them up.

Celery revokes an id, whose message may not exist yet: a retry, or a later step of a chain. So a revoke cannot
cancel a task. It is a task of its own, with the id in its key, and workers look for that key before they start a
task.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime
from hashlib import blake2b

from celery.platforms import signals

from oncekeeper import Client
from oncekeeper.celery.errors import NotSupported
from oncekeeper.celery.names import APP, OWN, OWN_QUEUE

HANDLER = f"{OWN}revoke"
REVOKE, TERMINATE, INTERRUPT = "revoke", "terminate", "interrupt"
OVERDUE = "overdue"
"""Revokes only the attempt after one that was killed at its hard time limit."""
_BY_SIGNAL = {"TERM": TERMINATE, "KILL": TERMINATE, "QUIT": TERMINATE, "INT": TERMINATE, "USR1": INTERRUPT}


def revoke(
    client: Client, task_ids: str | Iterable[str], terminate: bool, signal: str | int | None
) -> list[str]:
    """Stores the revoke durably, and returns the ids."""
    ids = [task_ids] if isinstance(task_ids, str) else [str(each) for each in task_ids or ()]
    kinds = [REVOKE]
    if terminate:
        number = signals.signum(signal or "TERM")
        kinds += [kind for name, kind in _BY_SIGNAL.items() if signals.signum(name) == number]
        if len(kinds) == 1:
            raise NotSupported(f"revoke with signal={signal!r}", f"use one of {', '.join(_BY_SIGNAL)}")
    store(client, kinds, ids)
    return ids


def store(client: Client, kinds: list[str], ids: list[str]) -> None:
    bodies = [{"id": each, "kind": kind} for each in ids for kind in kinds]
    keys = [_key(body["kind"], body["id"]) for body in bodies]
    client.submit_many(f"{APP}.{HANDLER}", bodies, keys=keys, queue=OWN_QUEUE, submit_now=True)


def exists(client: Client, kind: str, task_id: str, since: datetime | None) -> bool:
    return client.has_key(_key(kind, task_id), queue=OWN_QUEUE, since=since)


def _key(kind: str, task_id: str) -> str:
    return f"{kind}/{task_id if len(task_id) <= 100 else blake2b(task_id.encode()).hexdigest()}"
