from unittest import mock

import httpx
import pytest
from alembic import command
from fastapi.testclient import TestClient
from shop.database import Booking, Order, engine
from shop.tasks.books import book
from shop.web import web
from sqlalchemy import func, select
from sqlalchemy.orm import Session

client = TestClient(web)


@pytest.fixture
def mails(monkeypatch):
    """Replaces the mail server, and the bank by one that always pays."""
    paid = httpx.Response(200, json={"status": "paid"}, request=httpx.Request("POST", "/charges"))
    monkeypatch.setattr("httpx.post", mock.Mock(return_value=paid))
    monkeypatch.setattr("smtplib.SMTP", smtp := mock.MagicMock())
    return smtp.return_value.__enter__.return_value.send_message


def bookings(order_id, **_):
    with Session(engine) as session:
        return session.scalar(select(func.count()).where(Booking.order_id == order_id))


def test_an_order_is_booked_once_although_a_node_dies(oncekeeper_cluster, mails):
    oncekeeper_cluster.crash(book, at="end", node=True)
    order_id = client.post("/orders", json={"email": "ann@example.org", "cents": 999}).json()["id"]
    oncekeeper_cluster.run_until_idle()
    assert client.get(f"/orders/{order_id}").json() == {"status": "paid"}
    assert (bookings(order_id), mails.call_count) == (1, 1)


def test_a_payment_is_booked_once_wherever_its_worker_is_killed(oncekeeper_crash_points):
    def new_order(run):
        with Session(engine) as session:
            session.add(order := Order(email="ann@example.org", cents=999))
            session.commit()
            return {"order_id": order.id, "status": "paid"}

    report = oncekeeper_crash_points(book, new_order, effects=bookings)
    assert {each.answer for each in report.findings} == {False, True}  # no person was needed


def test_the_migrations_have_all_tables(alembic):
    command.check(alembic)
