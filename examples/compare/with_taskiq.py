"""The tasks in taskiq. COMPARE_OWN=1: urgent tasks have a stream, and so a worker, of their own."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable

import tasks
import uvloop
from taskiq_redis import RedisStreamBroker

soon = {"idle_timeout": 1000 * tasks.REDELIVER_S, "unacknowledged_lock_timeout": 5.0}
# consumer_id="0": the worker also gets the tasks that were submitted before it started for the first time.
broker = RedisStreamBroker(url=tasks.SERVER, consumer_id="0", **(soon if tasks.DIES else {}))
own = RedisStreamBroker(url=tasks.SERVER, consumer_id="0", queue_name="urgent")
urgent = own if os.environ.get("COMPARE_OWN") else broker


async def noop(number: int, sent_ns: int) -> None:
    """Like the others, but a coroutine: taskiq runs these without a thread."""
    tasks.noop(number, sent_ns)


async def live(number: int, sent_ns: int, note: str) -> None:
    tasks.live(number, sent_ns, note)


declared = {
    each.__name__: (urgent if each is tasks.urgent else broker).register_task(each, task_name=each.__name__)
    for each in (noop, live, tasks.blocking, tasks.slow, tasks.urgent, tasks.charge)
}
new_event_loop = uvloop.new_event_loop


async def connect_async(way: str) -> Callable[..., object]:
    await broker.startup()
    return declared["live"].kiq


def submit(name: str, rows: list[tuple[float, ...]]) -> None:
    async def send() -> None:
        for at in range(0, len(rows), 100):
            await asyncio.gather(*(declared[name].kiq(*row) for row in rows[at : at + 100]))

    loop.run_until_complete(send())


if __name__ == "__main__":
    loop = new_event_loop()
    loop.run_until_complete(broker.startup())
    loop.run_until_complete(own.startup())
    tasks.submit_all(submit)
    loop.run_until_complete(broker.shutdown())
    loop.run_until_complete(own.shutdown())
