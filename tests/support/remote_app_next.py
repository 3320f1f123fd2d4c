"""A later version of the application in remote_app.py, with handlers that the first one lacks."""

import asyncio
import os
import time
from pathlib import Path

from oncekeeper import App, current_task

app = App("remote")


def _is_open(number):
    return Path(os.environ["REMOTE_APP_HOME"], f"open-{number}").exists()


def _wait_for_gate(number):
    while not _is_open(number):
        time.sleep(0.02)


@app.task(queue="fresh")
def fresh(number: int) -> int:
    return number + 1


@app.task(queue="fresh", length="long", ttr="none", on_doubt="skip")
def talks(number: int) -> None:
    print(f"at gate {number}", flush=True)
    current_task().progress(1, 2)
    _wait_for_gate(number)


@app.task(queue="fresh", length="long", ttr="none", on_doubt="skip")
async def blocks(number: int) -> None:
    """Blocks the event loop, once the gate before its own is open."""
    while not _is_open(number - 1):
        current_task().progress(1, 2)
        await asyncio.sleep(0.02)
    _wait_for_gate(number)


@app.task(queue="fresh", ttr="100ms", on_doubt="skip")
async def late(number: int) -> None:
    await asyncio.Event().wait()
