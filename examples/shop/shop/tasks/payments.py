"""Charges customers at the bank."""

import os

import httpx
from sqlalchemy.orm import Session

from oncekeeper import current_task
from shop.app import app
from shop.database import Order, engine
from shop.tasks.books import book

BANK = os.environ.get("SHOP_BANK", "http://127.0.0.1:8002")


@app.task(time_limit="1m", retries=20, retry_on=httpx.HTTPError, retry_delay_max="30s")
def charge(order_id: int) -> str:
    with Session(engine) as session:
        cents = session.get_one(Order, order_id).cents
    # The bank charges once for each key, and the task's id is the same in every attempt. So it does no harm to ask
    # again after a crash.
    answer = httpx.post(f"{BANK}/charges", json={"key": current_task().id_text, "cents": cents})
    answer.raise_for_status()
    status: str = answer.json()["status"]
    book.submit(order_id, status)  # stored when this handler has returned, and only once
    return status
