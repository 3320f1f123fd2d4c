"""Models of pydantic, as web applications have them, are arguments and results of tasks."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Annotated, Any

import pytest
from pydantic import AliasChoices, BaseModel, ConfigDict, Field, PositiveInt, SecretStr
from pydantic.dataclasses import dataclass

from oncekeeper import App, InvalidHandler, InvalidTask
from oncekeeper.chaos.testing import InMemoryCluster
from oncekeeper.conversion.signature import Signature


class Line(BaseModel):
    product: str
    count: int = Field(1, ge=1)


class Order(BaseModel):
    model_config = ConfigDict(strict=True)

    number: int = Field(alias="orderNumber")
    lines: list[Line]
    at: datetime


class Receipt(BaseModel):
    order: Order
    cents: int


app = App("shop")


@app.task(on_doubt="rerun")
def charge(order: Order, *, rest: list[Line] | None = None) -> Receipt:
    return Receipt(order=order, cents=100 * sum(line.count for line in [*order.lines, *(rest or [])]))


ORDER = Order(orderNumber=7, lines=[Line(product="cat", count=2)], at=datetime(2026, 1, 2, tzinfo=UTC))


def test_a_model_goes_to_the_handler_and_comes_back(oncekeeper_cluster: InMemoryCluster) -> None:
    assert charge.submit(ORDER).result() == Receipt(order=ORDER, cents=200)
    assert charge.submit(ORDER, rest=[Line(product="dog")]).result().cents == 300


@pytest.mark.parametrize(
    ("order", "rule"),
    [
        ({"orderNumber": 7, "at": "2026-01-02T00:00:00Z"}, "lines: Field required"),
        ({"orderNumber": 7, "lines": [{"product": "cat", "count": 0}], "at": "2026-01-02T00:00:00Z"},
         "lines.0.count: Input should be greater than or equal to 1"),
        ({"orderNumber": 7, "lines": [], "at": "2026-01-02T00:00:00Z", "gift": True}, "gift would be lost"),
    ],
)  # fmt: skip
def test_what_does_not_fit_the_model_is_not_submitted(
    oncekeeper_cluster: InMemoryCluster, order: dict[str, object], rule: str
) -> None:
    with pytest.raises(InvalidTask, match=rule) as caught:
        charge.submit(order)  # type: ignore[arg-type]
    assert caught.value.field == "order"


class Pet(BaseModel):
    name: str


class Dog(Pet):
    bark: str = "wuff"


class Customer(BaseModel):
    """Each of its fields is written in another way than it is read."""

    nick: str = Field("", validation_alias=AliasChoices("nickName", "nick_name"))
    city: str = Field("", serialization_alias="cityName")
    card: str = Field("", exclude=True)
    password: SecretStr = SecretStr("")
    pets: list[Pet] = []


@app.task(on_doubt="rerun")
def greet(customer: Customer) -> str:
    return f"{customer.nick} from {customer.city}"


def test_a_field_arrives_whatever_its_aliases_are(oncekeeper_cluster: InMemoryCluster) -> None:
    assert greet.submit(Customer(nickName="ann", city="Rome")).result() == "ann from Rome"
    named = {"nick_name": "ann", "city": "Rome", "card": "4111"}
    assert greet.submit(named).result() == "ann from Rome"  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("customer", "rule"),
    [
        (Customer(card="4111"), "card would be lost: the model excludes it from its JSON form"),
        (Customer(password=SecretStr("geheim")), "password: a secret would arrive as asterisks"),
        (Customer(pets=[Dog(name="rex", bark="wow")]), "pets: bark would be lost: Pet has no such field"),
    ],
)
def test_a_model_that_would_not_arrive_whole_is_not_submitted(
    oncekeeper_cluster: InMemoryCluster, customer: Customer, rule: str
) -> None:
    with pytest.raises(InvalidTask, match=rule):
        greet.submit(customer)
    with pytest.raises(InvalidTask, match=rule):
        greet.submit_many([(customer,)])


@dataclass
class Box:
    cats: int = Field(gt=0)


@pytest.mark.parametrize("hint", [Box, PositiveInt, list[Annotated[str, Field(max_length=5)]] | None])
def test_rules_of_pydantic_outside_of_a_model_are_refused_because_nothing_would_check_them(hint: Any) -> None:
    def pack(what: Any) -> None: ...

    pack.__annotations__["what"] = hint
    with pytest.raises(InvalidHandler, match=r"what: .* would not be checked here: use a model of pydantic"):
        Signature("shop.pack", pack)
    pack.__annotations__["what"] = Annotated[str, Field(description="cats")]
    Signature("shop.pack", pack)
