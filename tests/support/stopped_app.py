"""Handlers that begin to wait for a task of their own while their node stops."""

from __future__ import annotations

from oncekeeper import App, InDoubt, Retry
from tests.support.recorder import record, wait_for_file

app = App("stopped", ttr="none")


@app.task
def child(name: str) -> None:
    record(f"{name} effects", "child")


@app.task(kind="io", on_doubt="rerun")
def rerun(name: str) -> None:
    record(f"{name} runs")
    wait_for_file("stops")
    child.submit(name).result()


@app.task(kind="io")
def retried(name: str) -> None:
    try:
        rerun(name)
    except InDoubt:
        raise Retry("the cluster stops") from None
