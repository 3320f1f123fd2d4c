"""An application whose effects show in which order its tasks have started."""

from __future__ import annotations

import os
from pathlib import Path

from oncekeeper import App, current_task

app = App("urgent", retries=1, retry_delay=0.01)


class Refused(Exception):
    pass


def _note(name: str) -> None:
    with Path(os.environ["ONCE_TEST_HOME"], "order").open("a") as file:
        file.write(f"{name}\n")


@app.task(concurrency=1)
def note(name: str) -> None:
    _note(name)


@app.task
def refuse(name: str) -> None:
    raise Refused(f"{name}, attempt {current_task().attempt}")


@app.task
def parent() -> str:
    return note.options(priority=7).submit("child").id
