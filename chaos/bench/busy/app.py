"""The tasks in Oncekeeper, with the default settings. Run as a program, this submits them."""

from __future__ import annotations

import os

from oncekeeper import App
from oncekeeper.chaos.bench.busy import notes

app = App("busy", threads=int(os.environ.get(notes.SLOTS, "1")))
sleep = app.task(name="sleep")(notes.sleep)
sleep_in_order = app.task(name="sleep_in_order", per="account", ordered=True)(notes.sleep)
app.worker_start(notes.note_ready)


def submit(way: str, tasks: list[notes.Sleep]) -> None:
    if way == notes.TOGETHER:
        sleep.submit_many([task._asdict() for task in tasks])
        return
    for task in tasks:
        if way == notes.KEYED:
            sleep.options(key=f"{task.case}-{task.number}").submit(*task)
        else:
            (sleep_in_order if way == notes.ORDERED else sleep).submit(*task)


if __name__ == "__main__":
    notes.serve_submits(submit)
