"""Arguments and results of tasks: which types a handler may have, and which values are refused."""

from __future__ import annotations

import dataclasses
import datetime
import re
from typing import Any, TypedDict

import msgspec
import pytest

from oncekeeper import App, ApplicationError, InvalidTask, UnencodableResult
from oncekeeper.conversion.signature import Arguments
from oncekeeper.handlers import RESULT_BYTES_MAX
from oncekeeper.message.envelope import BODY_BYTES_MAX
from oncekeeper.submits.options import checked


@pytest.fixture
def app() -> App:
    return App("shop")


class Line(TypedDict):
    sku: str
    count: int


@dataclasses.dataclass
class Address:
    city: str


class Opaque:
    pass


def test_star_arguments_have_their_types(app: App) -> None:
    @app.task
    def many(first: int, *orders: int, **places: Address) -> None: ...

    signature = many.handler.signature
    body = signature.encode(signature.bind((1, 2, 3), {"orders": Address("Rome")}))
    assert msgspec.json.decode(body) == {"first": 1, "*orders": [2, 3], "orders": {"city": "Rome"}}
    assert signature.decode(body) == Arguments((1, 2, 3), {"orders": Address("Rome")})
    with pytest.raises(InvalidTask, match=r"many: \*orders\[1\]: expected int, got str"):
        many.submit(1, 2, "3")  # type: ignore[arg-type]
    with pytest.raises(InvalidTask, match="many: home: city: missing"):
        many.submit(1, home={})  # type: ignore[arg-type]


def test_a_type_without_a_json_form_is_refused(app: App) -> None:
    @app.task
    def f(x: dict[str, list[Opaque]]) -> None: ...

    with pytest.raises(ApplicationError, match=r"shop\.f: x: .*Opaque has no JSON form"):
        app.verify()


def test_a_type_that_nobody_knows_is_refused(app: App) -> None:
    @app.task
    def f(x: "Unheard") -> None: ...  # type: ignore[name-defined]  # noqa: F821, UP037

    with pytest.raises(ApplicationError, match="'Unheard' is not defined"):
        app.verify()


def test_all_kinds_of_parameters_and_types_find_their_way_through_json(app: App) -> None:
    @app.task
    def f(  # type: ignore[no-untyped-def]
        a: int,
        /,
        b: Address,
        c: list[Line],
        when: datetime.datetime,
        *,
        d: float | None = None,
        e: set[str],
        tags: list[str] = ["x"],  # noqa: B006 - the point of the test
        anything: Any = None,
        plain="",
    ) -> None: ...

    when = datetime.datetime(2026, 1, 2, tzinfo=datetime.UTC)
    signature = f.handler.signature
    body = signature.encode(
        signature.bind((1, Address("Rome"), [{"sku": "s", "count": 2}], when), {"e": {"u"}})
    )
    decoded = f.handler.decode(body)
    assert decoded == Arguments(
        (1, Address("Rome"), [{"sku": "s", "count": 2}], when),
        {"d": None, "e": {"u"}, "tags": ["x"], "anything": None, "plain": ""},
    )
    f.handler.run(decoded)


def test_a_default_is_fresh_for_every_task(app: App) -> None:
    @app.task
    def f(tags: list[str] = ["x"]) -> None:  # noqa: B006
        tags.append("y")

    for _ in range(2):
        arguments = f.handler.decode(b"{}")
        assert arguments.args == (["x"],)
        f.handler.run(arguments)


@pytest.mark.parametrize(
    ("args", "kwargs", "text"),
    [
        ((1, "5"), {}, "shop.charge: amount_cents: expected int, got str"),
        ((1,), {}, "shop.charge: arguments: missing a required argument: 'amount_cents'"),
        ((), {"order_id": 1}, "shop.charge: amount_cents: missing"),
        ((1, 2, 3, 4), {}, "shop.charge: arguments: too many positional arguments"),
        ((1,), {"order_id": 1}, "multiple values for argument 'order_id'"),
        ((), {"order_id": 1, "amount_cents": 2, "colour": 3}, "shop.charge: colour: unknown field"),
        (
            (1, 2),
            {"lines": [{"sku": "a", "count": "b"}]},
            "shop.charge: lines[0].count: expected int, got str",
        ),
        ((1, 2), {"lines": Opaque()}, "shop.charge: lines: has no JSON form"),
        ((1, 2), {"lines": [{"sku": "x" * BODY_BYTES_MAX, "count": 1}]}, "shop.charge: body: has"),
        ((1, float("nan")), {}, "shop.charge: amount_cents: expected int, got null"),
        (("\ud800", 2), {}, "shop.charge: order_id: "),
    ],
)
def test_arguments_that_do_not_fit_are_named_at_submit(
    app: App, args: tuple[Any, ...], kwargs: dict[str, Any], text: str
) -> None:
    @app.task
    def charge(order_id: int, amount_cents: int, lines: list[Line] | None = None) -> None: ...

    with pytest.raises(InvalidTask) as caught:
        charge.submit(*args, **kwargs)
    assert text in str(caught.value)


@dataclasses.dataclass
class Event:
    order: int
    note: float | None = None


@dataclasses.dataclass
class Paid(Event):
    cents: int = 0


class Point(msgspec.Struct, omit_defaults=True, rename="camel"):
    x_mm: float = 0
    y_mm: float | None = None


@pytest.mark.parametrize(
    ("argument", "text"),
    [
        ({"ratio": float("nan")}, "ratio: nan has no JSON form: it would arrive as None"),
        ({"ratio": float("-inf")}, "ratio: -inf has no JSON form: it would arrive as None"),
        ({"anything": [1, {"a": float("inf")}]}, "anything: inf has no JSON form: it would arrive as None"),
        ({"event": Paid(1, cents=500)}, "event: cents would be lost: the type that the handler declares"),
        ({"event": {"order": 1, "cent": 5}}, "event: cent would be lost: the type that the handler declares"),
        (
            {"events": {3: [Event(1), Paid(1)]}},
            "events: cents would be lost: the type that the handler declares",
        ),
        ({"events": {3: [Event(1, float("nan"))]}}, "events: nan has no JSON form: it would arrive as None"),
        (
            {"line": {"sku": "a", "count": 1, "gift": True}},
            "line: gift would be lost: the type that the handler declares",
        ),
        ({"ratio": 1}, ""),
        ({"ratio": None, "anything": None}, ""),
        ({"anything": (1, {2: "b"})}, ""),
        ({"event": {"order": 1}, "events": {3: (Event(1, 0.5),)}}, ""),
        ({"line": {"sku": "a", "count": 1}}, ""),
        ({"days": {"2026-01-01T00:00:00+00:00": 0.5}}, ""),
        (
            {"days": {"2026-01-01T00:00:00+00:00": float("nan")}},
            "days: nan has no JSON form: it would arrive as",
        ),
        ({"point": Point(0, None)}, ""),
        ({"point": {"xMm": 0, "yMm": None}}, ""),
    ],
)
@pytest.mark.filterwarnings("ignore:.*no type hint names its type")
def test_what_would_arrive_with_less_in_it_is_refused(app: App, argument: dict[str, Any], text: str) -> None:
    @app.task
    def take(
        ratio: float | None = None,
        anything: Any = None,
        event: Event | None = None,
        events: dict[int, list[Event]] | None = None,
        line: Line | None = None,
        point: Point | None = None,
        days: dict[datetime.datetime, float | None] | None = None,
    ) -> None: ...

    signature = take.handler.signature
    if not text:
        assert signature.encode_many([argument], 0) == [signature.encode(argument)]
        return
    with pytest.raises(InvalidTask, match=re.escape(f"take: {text}")):
        signature.encode(argument)
    with pytest.raises(InvalidTask, match=re.escape(f"take: task 7: {text}")):
        signature.encode_many([{}, argument], 6)


def test_bulk_errors_name_the_item(app: App) -> None:
    @app.task
    def charge(order_id: int, cents: int = 0) -> None: ...

    good: list[Any] = [{"order_id": n} for n in range(5000)]
    bads: list[tuple[Any, str]] = [
        ({"order_id": "x"}, "shop.charge: task 5000: order_id: expected int, got str"),
        ({"cents": 1}, "shop.charge: task 5000: order_id: missing"),
        ((1, 2, 3), "shop.charge: task 5000: arguments: too many positional"),
        (7, "shop.charge: task 5000: must be a mapping of arguments or a tuple"),
        ({"order_id": Opaque()}, "shop.charge: task 5000: order_id: has no JSON form"),
    ]
    for bad, text in bads:
        with pytest.raises(InvalidTask) as caught:
            charge.submit_many([*good, bad])
        assert text in str(caught.value)


@pytest.mark.parametrize(
    ("body", "text"),
    [
        (b'{"order_id": "1"}', "shop.charge: order_id: expected int, got str"),
        (b"{}", "shop.charge: order_id: missing"),
        (b'{"order_id": 1, "x": 2}', "shop.charge: x: unknown field"),
        (b"[1]", "shop.charge: body: expected object, got array"),
        (b"{", "shop.charge: body: "),
        (b"\xff", "shop.charge: body: "),
        (b'{"order_id": ' + b"[" * 50_000, "shop.charge: "),
    ],
)
def test_a_body_that_does_not_fit_is_refused_in_the_worker(app: App, body: bytes, text: str) -> None:
    @app.task
    def charge(order_id: int) -> None: ...

    with pytest.raises(InvalidTask) as caught:
        charge.handler.decode(body)
    assert text in str(caught.value)


@pytest.mark.parametrize(
    ("options", "field"),
    [
        ({"ttr": -1}, "ttr"),
        ({"ttr": 10**9}, "ttr_ms"),
        ({"key": ""}, "key"),
        ({"key": 7}, "key"),
        ({"queue": "a b"}, "queue"),
    ],
)
def test_a_bad_submit_option_is_named(app: App, options: dict[str, Any], field: str) -> None:
    @app.task
    def charge(order_id: int) -> None: ...

    with pytest.raises(InvalidTask, match=rf"shop\.charge: {field}: "):
        charge.options(**options)


def test_a_ttr_of_zero_is_the_handlers_own() -> None:
    assert [checked(object, ttr=ttr).ttr_ms for ttr in (0, 0.0, 0.0001, 2)] == [0, 0, 1, 2000]


def test_one_key_for_many_tasks_is_refused(app: App) -> None:
    @app.task
    def charge(order_id: int) -> None: ...

    with pytest.raises(InvalidTask, match="one key for many tasks"):
        charge.options(key="k").submit_many([{"order_id": 1}])


def test_what_is_encoded_is_plain_json(app: App) -> None:
    @app.task
    def charge(order_id: int, at: datetime.date) -> None: ...

    body = charge.handler.signature.encode({"order_id": 1, "at": datetime.date(2026, 1, 2)})
    assert msgspec.json.decode(body) == {"order_id": 1, "at": "2026-01-02"}


def test_results_become_json_or_say_why_not(app: App) -> None:
    @app.task
    def charge() -> Address:
        return Address("Rome")

    handler = charge.handler
    assert handler.encode_result(charge()) == b'{"city":"Rome"}'
    assert handler.encode_result(None) == b"null"
    assert handler.signature.decode_result({"city": "Rome"}) == Address("Rome")
    assert handler.signature.decode_result({"town": "Rome"}) == {"town": "Rome"}
    with pytest.raises(UnencodableResult, match=r"shop\.charge: the result has no JSON form: .*Opaque"):
        handler.encode_result([Opaque()])
    with pytest.raises(UnencodableResult, match=f"has {RESULT_BYTES_MAX + 1} bytes, the most is"):
        handler.encode_result("x" * (RESULT_BYTES_MAX - 1))
