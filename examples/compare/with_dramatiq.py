"""The tasks in Dramatiq."""

from __future__ import annotations

from collections.abc import Callable

import dramatiq
import tasks
from dramatiq.brokers.redis import RedisBroker

soon = {"heartbeat_timeout": 1000 * tasks.REDELIVER_S, "maintenance_chance": 100_000}
broker = RedisBroker(url=tasks.SERVER, **(soon if tasks.DIES else {}))
dramatiq.set_broker(broker)
QUEUES = {"slow": "slow", "urgent": "urgent"}
actors = {
    each.__name__: dramatiq.actor(each, queue_name=QUEUES.get(each.__name__, "default"))
    for each in (tasks.noop, tasks.live, tasks.blocking, tasks.slow, tasks.urgent, tasks.charge)
}


def connect(way: str) -> Callable[..., object]:
    return actors["live"].send


def submit(name: str, rows: list[tuple[float, ...]]) -> None:
    for row in rows:
        actors[name].send(*row)


if __name__ == "__main__":
    tasks.submit_all(submit)
