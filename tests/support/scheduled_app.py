"""An application with a schedule in its code, or without: ONCE_TEST_SCHEDULE says which version of it this is."""

from __future__ import annotations

import os

from oncekeeper import App, current_task
from oncekeeper.chaos.workload.sink import EFFECT, Sink
from tests.support.recorder import home

app = App("timed")
sink = Sink(home() / "effects")


@app.task(schedule=os.environ.get("ONCE_TEST_SCHEDULE") or None, on_doubt="check")
def tick(note: str = "") -> None:
    task = current_task()
    sink.append(EFFECT, task.id_text, task.fence)


@tick.check
def was_ticked(note: str = "") -> bool:
    return sink.has_effect(current_task().id_text)
