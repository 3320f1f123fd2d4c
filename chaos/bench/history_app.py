"""The application of the group ``history``."""

from __future__ import annotations

from oncekeeper import App, current_task

app = App("history", absent_after=0)


@app.task(kind="io", on_doubt="rerun", keep_result=True)
def give(number: int) -> int:
    return number


@app.task(kind="io", on_doubt="rerun")
def take() -> list[int]:
    return current_task().after.results(give)


@app.task(kind="io", on_doubt="rerun")
def nothing() -> None:
    """Shows that the node takes tasks."""


@app.workflow
def one_step(number: int) -> int:
    return give(number)
