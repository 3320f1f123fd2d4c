"""An application whose effects show in which order its tasks have started."""

from __future__ import annotations

from oncekeeper import App, current_task
from tests.support.recorder import record, wait_for_file

app = App("urgent", retries=1, retry_delay=0.01)


class Refused(Exception):
    pass


@app.task(concurrency=1)
def note(name: str, waits_for: str = "") -> None:
    record("order", name)
    if waits_for:
        wait_for_file(waits_for)


@app.task
def refuse(name: str) -> None:
    raise Refused(f"{name}, attempt {current_task().attempt}")


@app.task
def parent() -> str:
    return note.options(priority=7).submit("child").id
