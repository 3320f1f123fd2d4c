"""Handlers that need the task log, for a remote worker. Each effect is a line in the file ``effects``."""

from __future__ import annotations

import os
import signal
import time

from oncekeeper import App, current_task
from tests.support.recorder import lines, record

app = App("orders", absent_after=0)


@app.task(queue="orders", on_doubt="rerun", keep_result=True)
def pack(name: str, number: int, attempt: int) -> int:
    record("effects", f"pack {name} {number} of attempt {attempt}")
    return number * 10


@app.task(queue="orders", on_doubt="rerun")
def bill(name: str) -> None:
    record("effects", f"bill {name} {current_task().after.results(pack)}")


@app.task(queue="orders", on_doubt="check", retry_delay=0.01)
def order(name: str, ending: str) -> None:
    """``ending``: what the first attempt does after its submits."""
    attempt = current_task().attempt
    with app.together():
        bill.options(after=[pack.submit(name, number, attempt) for number in (1, 2)]).submit(name)
    if ending == "raises" and attempt == 1:
        raise ConnectionError
    if ending == "forks":
        if (child := os.fork()) == 0:
            try:
                pack.submit(name, 3, int(app.client.has_marks))
            finally:
                os._exit(0)
        os.waitpid(child, 0)
    record("effects", f"order {name}")
    if ending == "dies":
        os.kill(os.getpid(), signal.SIGKILL)
    if ending == "hangs":
        time.sleep(600)


@order.check
def was_ordered(name: str, ending: str) -> bool:
    return f"order {name}" in lines("effects")
