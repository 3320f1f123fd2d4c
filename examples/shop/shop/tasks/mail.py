"""Sends mail to customers."""

import os
import smtplib
from email.message import EmailMessage

from sqlalchemy.orm import Session

from shop.app import app
from shop.database import Order, engine

SMTP_HOST, SMTP_PORT = os.environ.get("SHOP_SMTP", "127.0.0.1:8025").split(":")


@app.task(time_limit="1m", retries=20, retry_delay_max="30s")
def send_receipt(order_id: int) -> None:
    with Session(engine) as session:
        order = session.get_one(Order, order_id)
        mail = EmailMessage()
        mail["From"], mail["To"], mail["Subject"] = "shop@example.org", order.email, f"Receipt {order_id}"
        mail.set_content(f"You paid {order.cents / 100:.2f} €. Thank you!")
    # If a crash makes us send it again, it has the same id, by which mail programs recognise a copy.
    mail["Message-ID"] = f"<receipt-{order_id}@example.org>"
    with smtplib.SMTP(SMTP_HOST, int(SMTP_PORT), timeout=20) as server:
        server.send_message(mail)
