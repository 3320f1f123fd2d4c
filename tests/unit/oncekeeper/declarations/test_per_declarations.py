"""What ``per``, ``ordered``, ``unique`` and ``debounce`` declare, and what they refuse."""

from __future__ import annotations

import dataclasses
import enum
import re
from datetime import date, datetime
from typing import Any, NamedTuple
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest

from oncekeeper import App
from oncekeeper.dedup.value_rules import parse_rule
from oncekeeper.errors import ApplicationError, InvalidHandler, InvalidTask
from oncekeeper.message.value_keys import value_keys
from oncekeeper.worker.handlers import calls_of


class Plan(enum.Enum):
    FREE = "free plan"
    PAID = "paid"


@dataclasses.dataclass
class Order:
    customer_id: int
    total: float = 0
    region: str = "eu"
    id: UUID = dataclasses.field(default_factory=uuid4)


class Renamed(msgspec.Struct, rename="camel"):
    customer_id: int


class Pair(NamedTuple):
    first: float
    customer_id: int = 3


class Model(pydantic.BaseModel):
    customer_id: int = pydantic.Field(5, alias="customerId")
    deep: int = pydantic.Field(0, validation_alias=pydantic.AliasPath("a", 0))


def work(
    tenant: int,
    /,
    order: Order | None = None,
    renamed: Renamed | None = None,
    pair: Pair | None = None,
    model: Model | None = None,
    plan: Plan = Plan.FREE,
    day: date = date(2026, 1, 31),
    at: datetime | None = None,
    tags: list[str] | None = None,
    extra: dict[str, Any] | None = None,
    loose: Any = None,
) -> None: ...


def key_of(task: Any, body: bytes) -> bytes:
    return value_keys(parse_rule(task.handler.per), task.name, [body])[0]


@pytest.mark.parametrize(
    ("options", "text", "own_limits"),
    [
        ({"concurrency": 2}, "", (2, 0)),
        (
            {"per": "tenant", "concurrency": 2, "rate": "10/m"},
            "tenant concurrency=2 starts=10 window_ms=60000",
            (0, 0),
        ),
        ({"per": "tenant", "ordered": True}, "tenant ordered=tenant", (0, 0)),
        ({"per": "pair.customer_id", "ordered": "c", "if_dead": "run"},
         'pair.1 ordered=c if_dead=run defaults={"pair.1":3}', (0, 0)),
        ({"per": ("tenant", "renamed.customer_id"), "unique": "waiting"},
         "tenant,renamed.customerId unique=waiting", (0, 0)),
        ({"per": "tenant", "debounce": "30s"}, "tenant debounce_ms=30000 debounce_max_ms=300000", (0, 0)),
    ],
)  # fmt: skip
def test_nodes_learn_the_rule_and_the_handlers_own_limits(options, text, own_limits):
    info = calls_of(App("shop").task(**options)(work).handler).info
    assert (info.per, (info.concurrency, info.starts)) == (text, own_limits)


def test_without_per_all_arguments_are_the_value_and_limits_are_the_handlers():
    @App("shop").task(unique="unfinished", concurrency=2)
    def refresh(page: int, token: str = "secret") -> None: ...

    assert re.fullmatch(r'\* unique=unfinished defaults={"token":"[0-9a-f]{16}"}', refresh.handler.per)
    assert refresh.handler.concurrency == 2


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"per": "tenant_id", "concurrency": 1}, "has no parameter tenant_id: name one of tenant, order,"),
        (
            {"per": "order.customer", "concurrency": 1},
            "order has no field customer: name one of customer_id,",
        ),
        ({"per": "tenant.id", "concurrency": 1}, "tenant has no field id: name tenant itself"),
        ({"per": "order.total", "concurrency": 1}, "a float cannot be a value, because equal ones"),
        ({"per": "order.id", "concurrency": 1}, "id has a default_factory"),
        ({"per": "at", "concurrency": 1}, "a datetime cannot be a value"),
        ({"per": "tags", "concurrency": 1}, "a list cannot be a value: name a text,"),
        ({"per": "extra", "concurrency": 1}, "a dict cannot be a value"),
        ({"per": "order", "concurrency": 1}, "a whole Order cannot be a value: name one of its fields"),
        ({"per": "model", "concurrency": 1}, "a whole Model cannot be a value"),
        ({"per": "model.deep", "concurrency": 1}, "has an AliasPath"),
        ({"per": "tenant,plan", "concurrency": 1}, "or be a tuple of these"),
        ({"per": (), "concurrency": 1}, "must name a parameter"),
        ({"per": "tenant"}, "per needs one of concurrency, rate, ordered, unique and debounce"),
        ({"ordered": True}, "ordered needs per"),
        ({"per": "tenant", "ordered": 1}, "must be True, False, or the name of an order"),
        ({"per": "tenant", "ordered": "a b"}, "the name of an order may have only"),
        ({"per": "tenant", "ordered": True, "concurrency": 2}, "leave out unique, debounce and concurrency"),
        ({"per": "tenant", "ordered": True, "if_dead": "skip"}, "must be one of wait, run"),
        ({"per": "tenant", "concurrency": 1, "if_dead": "wait"}, "add ordered=True"),
        ({"unique": True}, "unique=True must be one of waiting, unfinished"),
        ({"unique": "waiting", "debounce": 1}, "choose one of them"),
        ({"debounce_max": 1}, "add debounce"),
        ({"debounce": 0}, "debounce=0 must be from"),
        ({"debounce": 2, "debounce_max": 1}, "must not be shorter than debounce"),
        ({"debounce": 2, "expires": 20}, "longer than debounce_max, which is 20 seconds"),
    ],
)
def test_a_wrong_declaration_is_refused_with_its_cause(options, error):
    with pytest.raises(InvalidHandler, match=f"^shop.work: .*{re.escape(error)}"):
        App("shop").task(**options)(work)


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"queue": "other"}, "the same queue, not other and default"),
        ({"per": ("tenant", "plan")}, "the same number of names in per, not 2 and 1"),
        ({"rate": "5/s"}, "the same rate, not 5/s and none"),
    ],
)
def test_handlers_of_one_order_must_agree(options, error):
    app = App("shop")
    first = app.task(per="tenant", ordered="account")(work)
    with pytest.raises(InvalidHandler, match=f"shares the order 'account' with shop.work, .*{error}"):
        app.task(**{"name": "alias", "per": "tenant", "ordered": "account"} | options)(first)


def test_a_class_that_is_defined_after_the_handler_is_checked_when_the_application_is_complete(monkeypatch):
    app = App("shop")

    @app.task(per="later.total", ordered=True)
    def book(later: Later) -> None: ...  # noqa: F821

    monkeypatch.setitem(globals(), "Later", Order)
    with pytest.raises(ApplicationError, match="a float cannot be a value"):
        app.verify()


def test_an_ordered_task_cannot_change_its_queue():
    task = App("shop").task(per="tenant", ordered=True)(work)
    task.options(queue="default")
    with pytest.raises(InvalidTask, match="queue: must be 'default', because ordered"):
        task.options(queue="fast")


@pytest.mark.parametrize(
    ("per", "same", "others"),
    [
        ("plan", ["", '"plan":"free plan"'], ['"plan":"paid"', '"plan":null']),
        ("day", ["", '"day":"2026-01-31"'], ['"day":"2026-02-01"']),
        ("order.region", ['"order":{}', '"order":{"region":"eu"}'], ["", '"order":{"region":"us"}']),
        ("pair.customer_id", ['"pair":[1]', '"pair":[2,3]'], ['"pair":[1,4]']),
        (
            "model.customer_id",
            ['"model":{}', '"model":{"customerId":5}', '"model":{"customer_id":5}'],
            ['"model":{"customerId":6}', '"model":{"customer_id":7}'],
        ),
        (None, ["", '"plan":"free plan","at":null', '"day":"2026-01-31"'], ['"plan":"paid"', '"plan":null']),
    ],
)
def test_a_default_is_the_same_value_whether_or_not_the_body_has_it(per, same, others):
    task = App("shop").task(per=per, unique="waiting")(work)
    keys = [key_of(task, b"{%b}" % fields.encode()) for fields in same + others]
    assert len(set(keys[: len(same)])) == 1
    assert len(set(keys)) == 1 + len(others)


def test_keep_types_does_not_change_a_value():
    task = App("shop").task(per=("tenant", "loose"), ordered=True, keep_types=True)(work)
    signature = task.handler.signature
    customer = UUID(int=7)
    body = signature.encode(signature.bind((1,), {"loose": customer}))
    assert b"$type" in body
    assert key_of(task, body) == key_of(task, b'{"tenant":1,"loose":"%b"}' % customer.hex.encode())


@pytest.mark.parametrize("keep_types", [False, True])
def test_a_field_is_found_in_an_object_that_has_a_type_of_its_own(keep_types):
    task = App("shop").task(per="extra.id", unique="waiting", keep_types=keep_types)(work)
    body = task.handler.signature.encode({"tenant": 1, "extra": {"$type": "Order", "id": 7}})
    assert key_of(task, body) == key_of(task, b'{"extra":{"id":7}}') != key_of(task, b"{}")


def test_none_differs_from_an_omitted_argument_if_the_handler_can_tell_them_apart():
    app = App("shop")
    missing = object()

    @app.task(unique="waiting")
    def rename(name=missing) -> None: ...

    @app.task(unique="waiting")
    def update(note: str | None = None, **fields: str | None) -> None: ...

    assert key_of(rename, b'{"name":null}') != key_of(rename, b"{}")
    assert key_of(update, b'{"name":null}') != key_of(update, b"{}") == key_of(update, b'{"note":null}')
