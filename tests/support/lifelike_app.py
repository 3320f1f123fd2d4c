"""A small shop whose tasks are in every state at once. ``lifelike.py`` runs it."""

from __future__ import annotations

import logging
import os
import signal
import time
from pathlib import Path
from typing import Any

from oncekeeper import App, InDoubt, current_task

app = App("shop", on_doubt="rerun", retries=0)
PAYMENTS = app.queue("payments")
MAIL = app.queue("mail")
REPORTS = app.queue("reports", concurrency=1)
WEBHOOKS = app.queue("webhooks", rate="2/h")
SHIPPING = app.queue("shipping")
CLOSING = Path(__file__).with_name("closing")  # when this file is there, long tasks end


@app.task(queue=PAYMENTS, on_doubt="hold")
def charge(order_id: int, amount: float, card: str = "visa") -> dict[str, Any]:
    if card == "old":
        raise ValueError(f"the card of order {order_id} has expired")
    if card == "slow":
        print("asking the bank about", order_id)
        raise InDoubt("the bank did not answer")
    return {"charged": amount, "receipt": 2**63 + order_id}


@app.task(queue=PAYMENTS, on_doubt="hold", isolate=True)
def refund(order_id: int) -> None:
    os.kill(os.getpid(), signal.SIGKILL)


@app.task(queue=MAIL)
def send_receipt(customer: dict[str, Any]) -> str:
    return f"sent to {customer['email']}"


@app.task(queue=MAIL, retries=5, retry_delay="30m", retry_delay_max="2h")
def send_newsletter(to: str) -> None:
    logging.getLogger("shop").warning("the mail server is slow")
    raise ConnectionError("refused by 10.0.0.25:587")


@app.task(queue=MAIL)
def remind(order_id: int, text: str = "") -> None:
    if text:
        raise RuntimeError(text)


@app.task(queue=REPORTS, ttr="1h")
def export(month: str) -> None:
    task = current_task()
    row = 152.0
    while not CLOSING.exists():
        print(f"{month}: row {row:.0f}")
        task.progress(row, 4000.0, "rows")
        row += 1
        time.sleep(0.5)


@app.task(queue=REPORTS, schedule="0 3 1 1 *", tz="Europe/Berlin")
def close_the_books() -> None:
    pass


@app.task(queue=WEBHOOKS)
def notify(url: str) -> int:
    return 200


@app.task(queue=SHIPPING)
def ship(order_id: int) -> None:
    pass
