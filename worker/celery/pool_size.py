"""Tells how many tasks Celery's pool can run at once."""

from __future__ import annotations

from typing import Any


def slots_of(worker: Any) -> int:
    """``worker``: Celery's ``WorkController``. The number follows ``pool_grow``, ``pool_shrink`` and
    ``autoscale``."""
    autoscaler = getattr(worker, "autoscaler", None)
    if autoscaler is not None and autoscaler.max_concurrency:
        return int(autoscaler.max_concurrency)
    return _size_of(worker.pool) or 1


def wake_pool(worker: Any) -> None:
    """Gives the pool a slot if its autoscaler has taken the last one. It grows the pool only for messages."""
    autoscaler = getattr(worker, "autoscaler", None)
    if autoscaler is not None and not _size_of(worker.pool):
        autoscaler.scale_up(1)


def _size_of(pool: Any) -> int:
    if not pool.active:
        return int(pool.limit or 0)
    # Before Celery 5.7, gevent's ``num_processes`` counts only busy greenlets, and its ``limit`` never changes.
    return int((pool._pool.size if pool.is_green else pool.num_processes) or 0)
