"""Which values arrive, which are refused, and of which ``submit`` warns."""

from __future__ import annotations

import asyncio
import dataclasses
import math
import time
import warnings
from collections import deque
from datetime import UTC, datetime
from decimal import Decimal
from http import HTTPStatus
from typing import Annotated, Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pytest
from pydantic import BaseModel, PlainSerializer, SecretBytes, SecretStr, field_validator

from oncekeeper import App, InvalidTask, UnencodableResult
from oncekeeper.conversion.signature import Signature
from tests.support.drawn_calls import Event, Line, Paid, Price

WHEN = datetime(2026, 1, 2, tzinfo=UTC)
ROME = ZoneInfo("Europe/Rome")
IN_ROME = [
    datetime(2026, 10, 24, 9, tzinfo=ROME),
    datetime(2026, 10, 25, 2, 30, tzinfo=ROME),  # this hour happens twice
    datetime(2026, 10, 25, 2, 30, tzinfo=ROME, fold=1),
    datetime(2026, 3, 29, 2, 30, tzinfo=ROME),  # the clocks skip this hour
]


def signature_for(hint: Any, keep_types: bool = False) -> Signature:
    def take(value: Any) -> None: ...

    take.__annotations__ = {"value": hint, "return": hint}
    return App("shop", keep_types=keep_types).task(take).handler.signature


def sent(signature: Signature, value: Any) -> Any:
    return signature.decode(signature.encode({"value": value})).args[0]


def returned(signature: Signature, value: Any) -> Any:
    return signature.decode_result(msgspec.json.decode(signature.returns.encode(value)))


@dataclasses.dataclass
class Stamped:
    at_ns: int = 0

    def __post_init__(self) -> None:
        self.at_ns = time.perf_counter_ns()


@dataclasses.dataclass
class Positive:
    count: int

    def __post_init__(self) -> None:
        if self.count < 0:
            raise LookupError("no such count")


@dataclasses.dataclass(frozen=True)
class Refund(Event):
    pass


class Meeting(BaseModel):
    at: datetime


class Account(BaseModel):
    password: SecretStr = SecretStr("")
    key: SecretBytes = SecretBytes(b"")
    former: deque[SecretStr] = deque()


class OpenAccount(BaseModel):
    password: Annotated[SecretStr, PlainSerializer(SecretStr.get_secret_value)]


class Login(BaseModel):
    name: str

    @field_validator("name")
    @classmethod
    def lower(cls, name: str) -> str:
        return name.lower()


@pytest.mark.parametrize(
    ("hint", "value", "rule"),
    [
        (str, b"ana@example.org", "expected str, got bytes"),
        (set[str], {b"ana"}, "expected str, got bytes"),
        (Login, {"name": b"ana"}, "expected str, got bytes"),
        (bytes, "deadbeef", "expected bytes, got str"),
        (dict, {1: "a", "1": "b"}, "2 keys would arrive as 1"),
        (Any, {1: "a", "1": "b"}, "2 keys would arrive as 1"),
        (Price, Price(3), "its class changes it each time that it is built"),
        (Positive, {"count": -1}, "no such count"),
        (Event, Paid(1), "cents would be lost"),
        (Line, {"sku": "a", "gift": True}, "gift would be lost"),
    ],
)
def test_a_value_that_would_arrive_as_another_is_refused(hint: Any, value: Any, rule: str) -> None:
    with pytest.raises(InvalidTask, match=f"take: value: .*{rule}"):
        signature_for(hint).encode({"value": value})
    with pytest.raises(InvalidTask, match=f"take: task 3: value: .*{rule}"):
        signature_for(hint).encode_many([(value,)], 3)


@pytest.mark.parametrize(
    ("hint", "value", "arrived"),
    [
        (str, UUID(int=0), "00000000-0000-0000-0000-000000000000"),
        (datetime, "2026-01-02T00:00:00Z", WHEN),
        (list[float], (1, 2), [1.0, 2.0]),
        (set[int], [1, 1], {1}),
        (Event, {"order": 1}, Event(1)),
        (Price, {"cents": 3}, Price(3)),
        (Login, {"name": "Ana"}, Login(name="ana")),
        (datetime, WHEN.astimezone(ZoneInfo("UTC")), WHEN),
    ],
)
@pytest.mark.filterwarnings("error::UserWarning")
def test_a_value_is_converted_to_the_declared_type(hint: Any, value: Any, arrived: Any) -> None:
    assert sent(signature_for(hint), value) == arrived


@pytest.mark.parametrize(
    ("hint", "value", "rule"),
    [
        (Any, WHEN, "datetime arrives as a value of type str.*keep_types=True"),
        (Any, b"a", "bytes arrives as a value of type str"),
        (Any | None, b"a", "bytes arrives as a value of type str"),
        (Any, {1: 2}, "the key 1 arrives as a text"),
        (dict, {1: 2}, "the key 1 arrives as a text"),
        (dict[str, Any], {"by_status": {200: 2}}, "the key 200 arrives as a text.*keep_types=True"),
        (dict[str, int], {200: 2}, "the key 200 arrives as a text, as its type hint says"),
        (datetime, IN_ROME[0], "without its zone"),
        (datetime, IN_ROME[1], "without its zone"),
        (dict[str, list[datetime]], {"a": IN_ROME[:1]}, "without its zone"),
        (Meeting, Meeting(at=IN_ROME[0]), "without its zone"),
        (dict, {"sum": Decimal(1)}, "Decimal arrives as a value of type str"),
        (Event, Refund(1), "Refund arrives as a value of type Event"),
        (Stamped, Stamped(), "would arrive as another one"),
        (Login, Login.model_construct(name="Ana"), "would arrive as another one"),
    ],
)
def test_a_value_that_arrives_in_another_form_is_warned_of_once(hint: Any, value: Any, rule: str) -> None:
    signature = signature_for(hint)
    with pytest.warns(UserWarning, match=f"shop.take: value: .*{rule}") as warned:
        bodies = signature.encode_many([(value,), (value,)], 0)
    assert [each.filename for each in warned if issubclass(each.category, UserWarning)] == [__file__]
    with warnings.catch_warnings(action="error", category=UserWarning):
        assert bodies == [signature.encode({"value": value})] * 2


@pytest.mark.parametrize("keep_types", [False, True])
@pytest.mark.parametrize(("hint", "value"), [(Any, HTTPStatus.OK), (tuple[int, Any], (1, WHEN))])
def test_keep_types_is_not_advised_where_it_would_not_help(hint: Any, value: Any, keep_types: bool) -> None:
    with pytest.warns(UserWarning, match="Declare the type$"):
        sent(signature_for(hint, keep_types), value)


def test_a_keyword_may_have_the_name_self(oncekeeper_cluster: Any) -> None:
    def follow(**links: str) -> str:
        return links["self"]

    task = App("shop").task(follow)
    assert task(self="/1") == task.submit(self="/1").result() == "/1"
    assert asyncio.run(task.submit_async(self="/2")).result() == "/2"


@pytest.mark.parametrize("hint", [Any, dict, dict[str, Any] | None])
@pytest.mark.filterwarnings("error::UserWarning")
def test_types_are_kept_on_request(hint: Any) -> None:
    value = {"a": [WHEN, Decimal("1.10"), UUID(int=1), b"\xff", (1, {2}), -math.inf], "$type": {(1, 2): 3}}
    signature = signature_for(hint, keep_types=True)
    assert repr(sent(signature, value)) == repr(returned(signature, value)) == repr(value)


@pytest.mark.parametrize("at", IN_ROME, ids=str)
@pytest.mark.filterwarnings("error::UserWarning")
def test_a_zone_is_kept_on_request_in_a_field_that_earlier_releases_ignore(at: datetime) -> None:
    signature = signature_for(Any, keep_types=True)
    assert repr(sent(signature, at)) == repr(returned(signature, at)) == repr(at)
    written = {"$type": "datetime", "value": at.isoformat(), "zone": "Europe/Rome"}
    assert msgspec.json.decode(signature.encode({"value": at})) == {"value": written}


@pytest.mark.parametrize("keep_types", [False, True])
def test_a_zone_that_is_not_kept_is_told_of_and_the_instant_stays(keep_types: bool, caplog: Any) -> None:
    signature = signature_for(datetime, keep_types)
    with pytest.warns(UserWarning, match="without its zone"):
        arrived = [sent(signature, at).timestamp() for at in IN_ROME]
    assert (
        arrived
        == [returned(signature, at).timestamp() for at in IN_ROME]
        == [at.timestamp() for at in IN_ROME]
    )
    (line,) = caplog.messages
    assert "without its zone" in line


@pytest.mark.parametrize("hint", [Account, Any, dict])
@pytest.mark.parametrize("fields", [{"password": "hunter2"}, {"key": b"hunter2"}, {"former": ["hunter2"]}])
def test_a_secret_in_a_result_never_arrives_as_asterisks(hint: Any, fields: Any) -> None:
    with pytest.raises(UnencodableResult, match="a secret would arrive as asterisks"):
        returned(signature_for(hint), Account(**fields))


def test_a_secret_that_its_model_writes_out_arrives() -> None:
    account = OpenAccount(password="hunter2")
    assert returned(signature_for(OpenAccount), account) == account
    assert returned(signature_for(Any), account) == {"password": "hunter2"}
    assert returned(signature_for(Any), Account()) == {"password": "", "key": "", "former": []}


@pytest.mark.parametrize(
    "text",
    [
        b'{"$type":"datetime","value":"2026-01-02T00:00:00Z","zone":"../x"}',
        b'{"$type":"os.system","value":"ls"}',
        b'{"$type":[]}',
        b'{"$type":"set","value":[[]]}',
        b"7",
    ],
)
def test_a_body_with_a_wrong_tag_is_refused(text: bytes) -> None:
    with pytest.raises(InvalidTask, match="take: value: "):
        signature_for(dict, keep_types=True).decode(b'{"value":%b}' % text)


def test_a_result_that_is_no_finite_number_arrives_where_the_hint_says_float() -> None:
    assert math.isnan(returned(signature_for(float), math.nan))
    assert returned(signature_for(Event), Event(1, math.inf)) == Event(1, math.inf)


@pytest.mark.parametrize(("hint", "value"), [(Any, [math.nan]), (str, b"ana"), (bytes, "deadbeef")])
def test_a_result_that_would_arrive_as_another_is_dropped(hint: Any, value: Any) -> None:
    with pytest.raises(UnencodableResult, match=r"shop\.take: the result: "):
        returned(signature_for(hint), value)


def test_a_result_that_its_class_refuses_arrives_as_it_is_stored() -> None:
    assert returned(signature_for(Positive), {"count": -1}) == {"count": -1}


def test_a_result_with_more_than_its_type_has_is_kept_and_logged_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    signature = signature_for(Event)
    assert [returned(signature, Paid(1)), returned(signature, Paid(2))] == [Event(1), Event(2)]
    (line,) = caplog.messages
    assert line.startswith("shop.take: the result: cents would be lost")
