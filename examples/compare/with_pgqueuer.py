"""The task of live traffic in PGQueuer, on asyncpg and uvloop. Run as a program, this is its worker."""

from __future__ import annotations

import json
from collections.abc import Callable

import asyncpg
import tasks
import uvloop
from pgqueuer import AsyncpgDriver, Job, PgQueuer, Queries

new_event_loop = uvloop.new_event_loop


async def driver() -> AsyncpgDriver:
    return AsyncpgDriver(await asyncpg.connect(tasks.SERVER))


async def work() -> None:
    connection = await driver()
    await Queries(connection).install()
    queuer = PgQueuer(connection)

    @queuer.entrypoint("live")
    async def live(job: Job) -> None:
        tasks.live(*json.loads(job.payload))

    tasks.READY.touch()
    await queuer.run()


async def connect_async(way: str) -> Callable[..., object]:
    tasks.wait_for_tables()
    queries = Queries(await driver())
    return lambda *arguments: queries.enqueue("live", json.dumps(arguments).encode())


if __name__ == "__main__":
    uvloop.run(work())
