"""The names that Celery's tasks and queues have in Oncekeeper. A sender computes them without asking anybody."""

from __future__ import annotations

import re
from functools import lru_cache
from hashlib import blake2b

APP = "celery"
OWN = "oncekeeper:"
"""The names of the adapter's own handlers begin with this."""
OWN_QUEUE = "celery.oncekeeper"
"""The queue of these handlers."""
OWN_WORKER = "celery-"
"""In the list of remote workers, the ``code`` of Celery's own worker begins with this."""

_UNFIT = re.compile(r"[^A-Za-z0-9_.:-]|^[.:-]")
_RESERVED = re.compile(rf"^{OWN}|(^|\.)on_(dead|held)$")
_CHARS_MAX = 170


@lru_cache(maxsize=4096)
def fit(name: str) -> str:
    """Returns ``name`` if Oncekeeper allows it. Otherwise returns a similar name, which ends with a digest."""
    if 0 < len(name) <= _CHARS_MAX and not _UNFIT.search(name) and not _RESERVED.search(name):
        return name
    digest = blake2b(name.encode("utf-8", "backslashreplace"), digest_size=4).hexdigest()
    return f"{_UNFIT.sub('_', name)[:_CHARS_MAX]}_{digest}"


def handler_of(task_name: str) -> str:
    return f"{APP}.{fit(task_name)}"


def id_text_of(task_id: object) -> str:
    """Celery also takes UUIDs, numbers and bytes as the ids of tasks. Workers get their texts."""
    return task_id.decode("utf-8", "backslashreplace") if isinstance(task_id, bytes) else str(task_id)


def application_of(main: str | None) -> str:
    """Returns the name by which a cluster in PostgreSQL knows the Celery application with this ``main``."""
    return f"{APP}:{fit(main)}" if main and main != "__main__" else APP


def hostname_of(node: str) -> str:
    return f"celery@{node}"
