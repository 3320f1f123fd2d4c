"""Handlers that begin to wait for a task of their own while their node stops."""

from __future__ import annotations

import os
from pathlib import Path

from oncekeeper import App, InDoubt, Retry
from oncekeeper.chaos.harness.waiting import eventually

app = App("stopped", ttr="none")
home = Path(os.environ["ONCE_TEST_HOME"])


@app.task
def child(name: str) -> None:
    with (home / f"{name} effects").open("a") as file:
        file.write("child\n")


@app.task(kind="io", on_doubt="rerun")
def rerun(name: str) -> None:
    (home / f"{name} runs").touch()
    eventually("the node stops", (home / "stops").exists)
    child.submit(name).result()


@app.task(kind="io")
def retried(name: str) -> None:
    try:
        rerun(name)
    except InDoubt:
        raise Retry("the cluster stops") from None
