"""The web application: takes orders."""

from fastapi import FastAPI, HTTPException
from pydantic import BaseModel
from sqlalchemy.orm import Session

from shop.database import Order, engine
from shop.tasks.payments import charge


class NewOrder(BaseModel):
    email: str
    cents: int


web = FastAPI()


@web.post("/orders")
def place(wanted: NewOrder) -> dict[str, int]:
    with Session(engine) as session:
        order = Order(email=wanted.email, cents=wanted.cents)
        session.add(order)
        session.flush()  # now it has an id
        charge.submit_in(session, order.id)
        session.commit()
        return {"id": order.id}


@web.get("/orders/{order_id}")
def show(order_id: int) -> dict[str, str]:
    with Session(engine) as session:
        order = session.get(Order, order_id)
        if order is None:
            raise HTTPException(404)
        return {"status": order.status}
