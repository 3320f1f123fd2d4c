"""Handlers that submit tasks in every way, and write down which links they have made."""

from __future__ import annotations

import json
from typing import Any

import sqlalchemy as sa

from oncekeeper import App, checks, current_task
from tests.support.recorder import home, record

HOME = home()
engine = sa.create_engine(f"sqlite:///{HOME / 'shop.db'}")
app = App("linked", outbox=engine, on_doubt="rerun", retries=0)
HELD_UP = app.queue("held-up")


def note(name: str, tasks: Any, after: Any = ()) -> None:
    link = {"by": current_task().id_text, "handler": f"linked.{name}", "ids": [each.id for each in tasks]}
    record("links", json.dumps(link | {"after": [each.id for each in after]}))


@app.task
def album(photos: int) -> None:
    parts = resize.submit_many({"number": number} for number in range(photos))
    note("resize", parts)
    note("publish", [publish.options(after=parts).submit()], parts)
    note("tell", [tell.options(submit_now=True).submit("at once")])
    note("book", [book.submit()])
    with engine.begin() as transaction:
        note("tell", [tell.submit_in(transaction, "by the outbox")])


@app.task
def resize(number: int) -> None:
    if number == 3:
        note("reject", [reject.submit()])


@app.task
def reject() -> None:
    tell.submit("never, because this handler raises")
    raise ValueError("the photo is too dark")


@app.task(queue=HELD_UP)
def publish() -> None:
    note("tell", [tell.submit("published")])


@app.task(on_doubt=checks.sql(engine))
def book() -> None:
    with engine.begin() as transaction:
        transaction.execute(sa.text("INSERT INTO bookings VALUES (1)"))
        note("tell", [tell.submit("with the effect")])


@app.task
def tell(text: str) -> None:
    pass
