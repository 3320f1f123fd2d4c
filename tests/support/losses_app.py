"""The application of tests/cluster/test_losses.py. Each start and each effect is a line in a file of its home."""

from __future__ import annotations

import asyncio
import os

from oncekeeper import App, GiveUp
from tests.support.recorder import record, wait_for_file

app = App("losses", absent_after=0, ttr=600, retry_delay=0.1)


def wait(name: str) -> None:
    record("starts", name)
    wait_for_file("go")
    record("done", name)


@app.task(on_doubt="rerun", retries=0)
def rerun(name: str) -> None:
    wait(name)


@app.task(on_doubt="hold")
async def hold(name: str) -> None:
    await asyncio.to_thread(wait, name)


@app.task(on_doubt="skip")
def skip(name: str) -> None:
    wait(name)


@app.task(on_doubt="check")
def poison(name: str) -> None:
    record("starts", name)
    os._exit(1)


@poison.check
def was_poisoned(name: str) -> bool:
    return False


@app.task
def give_up(name: str) -> None:
    record("starts", name)
    raise GiveUp("the card was declined")


@app.task(retries=0)
def fail(name: str) -> None:
    record("starts", name)
    raise ValueError("the last try")


@app.task(kind="pulled", on_doubt="rerun")
def pulled(name: str) -> None: ...


@app.task(kind="pulled", on_doubt="rerun", ttr=2)
def pulled_briefly(name: str) -> None: ...


if os.environ.get("LOSSES_NEW"):

    @app.task
    def mail(name: str, language: str = "en") -> None:
        record("done", name)

else:

    @app.task
    def mail(name: str) -> None:
        record("done", name)
