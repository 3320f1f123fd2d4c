"""The application of the bench's remote workers. The nodes' own workers have none of its handlers, so all of its
tasks go to remote ones."""

from __future__ import annotations

import time

from oncekeeper import App
from oncekeeper.chaos.bench.effect_files import EFFECTS, NUMBER, START, STARTS, append

WAIT_S = 1.0

app = App("bench")


@app.task(kind="io", on_doubt="rerun")
def remote_wait(number: int) -> None:
    began_ns = time.monotonic_ns()
    time.sleep(WAIT_S)
    note_wait(number, began_ns)


def note_wait(number: int, began_ns: int) -> None:
    """Writes when the task began and ended, in the places of the times of submit and start."""
    append(STARTS, START.pack(number, began_ns, time.monotonic_ns()))


@app.task(kind="io", on_doubt="rerun")
def remote_no_op(number: int) -> None:
    append(EFFECTS, NUMBER.pack(number))


@app.task(kind="io", on_doubt="rerun")
def remote_start(number: int, sent_ns: int) -> None:
    append(STARTS, START.pack(number, sent_ns, time.monotonic_ns()))
