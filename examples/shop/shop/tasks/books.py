"""Writes the bank's answers into the shop's books."""

from sqlalchemy.orm import Session

from oncekeeper import checks
from shop.app import app
from shop.database import Booking, Order, engine
from shop.tasks.mail import send_receipt


@app.task(on_doubt=checks.sql(engine), retries=20, retry_delay_max="30s")
def book(order_id: int, status: str) -> None:
    with Session(engine) as session, session.begin():
        order = session.get_one(Order, order_id)
        order.status = status
        if status == "paid":
            session.add(Booking(order_id=order_id, cents=order.cents))
            send_receipt.submit(order_id)  # exists only if this transaction commits
