"""The task of live traffic in Procrastinate. Run as a program, this is its worker."""

from __future__ import annotations

from collections.abc import Callable

import procrastinate
import tasks
import uvloop

app = procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo=tasks.SERVER))


@app.task(name="live")
async def live(number: int, sent_ns: int, note: str) -> None:
    tasks.live(number, sent_ns, note)


async def work() -> None:
    async with app.open_async():
        await app.schema_manager.apply_schema_async()
        tasks.READY.touch()
        await app.run_worker_async(concurrency=10)


def connect(way: str) -> Callable[..., object]:
    tasks.wait_for_tables()
    app.open()
    return lambda number, sent_ns, note: live.defer(number=number, sent_ns=sent_ns, note=note)


if __name__ == "__main__":
    uvloop.run(work())
