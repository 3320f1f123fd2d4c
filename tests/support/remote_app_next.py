"""A later version of the application in remote_app.py, with handlers that the first one lacks."""

import asyncio

from oncekeeper import App, current_task
from tests.support.recorder import home, wait_for_file

app = App("remote")


@app.task(queue="fresh")
def fresh(number: int) -> int:
    return number + 1


@app.task(queue="fresh", length="long", ttr="none", on_doubt="skip")
def talks(number: int) -> None:
    print(f"at gate {number}", flush=True)
    current_task().progress(1, 2)
    wait_for_file(f"open-{number}")


@app.task(queue="fresh", length="long", ttr="none", on_doubt="skip")
async def blocks(number: int) -> None:
    """Blocks the event loop, once the gate before its own is open."""
    while not (home() / f"open-{number - 1}").exists():
        current_task().progress(1, 2)
        await asyncio.sleep(0.02)
    wait_for_file(f"open-{number}")


@app.task(queue="fresh", ttr="100ms", on_doubt="skip")
async def late(number: int) -> None:
    await asyncio.Event().wait()
