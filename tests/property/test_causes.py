"""Failures with the same cause are one group, whatever differs from task to task, and other causes are others."""

from __future__ import annotations

import io
import json
import re
from types import SimpleNamespace
from typing import Any
from urllib.error import HTTPError
from uuid import uuid4

import aiohttp
import httpx
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from oncekeeper.worker.causes import Cause, cause_of, cause_of_text, masked

NUMBERS = st.integers() | st.floats(allow_nan=False, allow_infinity=False)
NAMES = st.from_regex(r"[a-zäöü]{3}[a-z äöü-]{0,30}[a-z]", fullmatch=True)
BODIES = st.binary(max_size=100) | st.dictionaries(st.text(), st.text()).map(json.dumps).map(str.encode)
VARIABLE = {
    "<n>": NUMBERS.map(str),
    "<id>": st.uuids().map(str) | st.binary(min_size=16, max_size=16).map(lambda raw: "k" + raw.hex()),
    "<address>": st.ip_addresses(v=4).map(str) | st.integers(1, 65535).map(lambda port: f"10.0.0.7:{port}"),
    "<time>": st.datetimes().map(lambda at: at.isoformat(timespec="milliseconds") + "Z"),
    "<text>": st.text().filter(lambda text: not re.search("(?i)http|status", text)).map(repr),
}


def refuse(text: str) -> None:
    raise ConnectionError(text)


def decline(text: str) -> None:
    raise ConnectionError(text)


def charge(act: object, text: str) -> None:
    act(text)  # type: ignore[operator]


def refund(act: object, text: str) -> None:
    act(text)  # type: ignore[operator]


def raised(handler: object, act: object, text: str, body: bytes = b"") -> Cause:
    try:
        handler(act, text)  # type: ignore[operator]
    except ConnectionError as error:
        ours = error.__traceback__
        error.__traceback__ = ours and ours.tb_next  # a worker's own frames do not count either
        return cause_of(error, f"ConnectionError: {text}", body)
    raise AssertionError("it did not raise")


@pytest.mark.parametrize("word", VARIABLE)
@given(data=st.data())
def test_what_differs_from_task_to_task_makes_no_other_cause(word: str, data: st.DataObject) -> None:
    text = data.draw(VARIABLE[word])
    cause = raised(charge, refuse, f"refused ({text}) by the bank")
    assert cause.title == f"ConnectionError: refused ({word}) by the bank"
    assert cause == raised(charge, refuse, f"refused ({data.draw(VARIABLE[word])}) by the bank")


@given(NAMES, NAMES)
def test_a_text_of_the_tasks_body_is_replaced_by_its_name(one: str, other: str) -> None:
    causes = {
        raised(charge, refuse, f"no address: {name}", json.dumps({"order": [{"customer": name}]}).encode())
        for name in (one, other)
    }
    assert [cause.title for cause in causes] == ["ConnectionError: no address: <customer>"]


def test_another_function_text_or_type_is_another_cause_and_another_handler_is_not() -> None:
    first = raised(charge, refuse, "closed")
    assert first.place == f"{__name__}.refuse"
    assert raised(refund, refuse, "closed") == first
    others = [raised(charge, decline, "closed"), raised(charge, refuse, "full"), cause_of_text("closed")]
    assert len({first.id, *(other.id for other in others)}) == 4


def address_of(customer: Any, field: str) -> object:
    return customer["email"].domain[field]


@pytest.mark.parametrize(
    ("customer", "title"),
    [
        ({}, "KeyError: 'email'"),
        ({"email": None}, "AttributeError: 'NoneType' object has no attribute 'domain'"),
        ({"email": SimpleNamespace(domain={})}, "KeyError: <text>"),
    ],
)
def test_a_quoted_name_stays_only_if_it_stands_in_the_code(customer: object, title: str) -> None:
    with pytest.raises((KeyError, AttributeError)) as caught:
        address_of(customer, str(uuid4()))
    assert cause_of(caught.value, f"{caught.typename}: {caught.value}").title == title


def of_httpx(url: str, status: int) -> None:
    httpx.Response(status, request=httpx.Request("POST", url)).raise_for_status()


def of_urllib(url: str, status: int) -> None:
    raise HTTPError(url, status, "No", {}, io.BytesIO())


def of_aiohttp(url: str, status: int) -> None:
    raise aiohttp.ClientResponseError(aiohttp.RequestInfo(url, "POST", {}, url), (), status=status)


def wrapped(url: str, status: int) -> None:
    try:
        of_httpx(url, status)
    except httpx.HTTPError as error:
        raise RuntimeError("the partner refuses") from error


def as_text(url: str, status: int) -> None:
    raise RuntimeError(f"{url!r} has answered with status {status}")


def failed_request(send: Any, url: str, status: int, body: bytes = b"{}") -> Cause:
    with pytest.raises((httpx.HTTPError, aiohttp.ClientError, OSError, RuntimeError)) as caught:
        send(url, status)
    return cause_of(caught.value, f"{caught.typename}: {caught.value}", body)


@pytest.mark.parametrize("send", [of_httpx, of_urllib, of_aiohttp, wrapped, as_text])
def test_the_status_and_host_of_a_request_belong_to_its_cause_and_the_rest_of_its_url_does_not(send) -> None:
    first = failed_request(send, "https://ann:secret@crm.example/contacts/ida?token=secret", 403)
    assert first.title.endswith(" (HTTP 403 from crm.example)")
    assert "secret" not in first.title
    assert failed_request(send, "https://crm.example/orders", 403) == first
    others = (
        failed_request(send, "https://crm.example", 429),
        failed_request(send, "https://mail.example", 403),
    )
    assert len({first.id, *(other.id for other in others)}) == 3


def test_a_host_that_each_task_names_makes_no_other_cause() -> None:
    urls = "https://ann.example/hook", "https://bob.example/hook"
    (cause,) = {failed_request(of_httpx, url, 404, json.dumps({"to": url}).encode()) for url in urls}
    assert cause.title.endswith(" (HTTP 404)")


def test_an_error_of_httpx_without_a_request_has_a_cause() -> None:
    assert cause_of(httpx.ConnectError("refused"), "ConnectError: refused").title == "ConnectError: refused"


def test_an_exception_may_name_its_cause() -> None:
    error = ValueError("card 1")
    other = KeyError("pin")
    error.oncekeeper_cause = other.oncekeeper_cause = "the bank is closed"  # type: ignore[attr-defined]
    assert cause_of(error, "ValueError: card 1") == cause_of(other, "KeyError: 'pin'")
    assert cause_of(error, "").title == "the bank is closed"


@given(st.text(max_size=500) | st.text("01af:.-@<>'` ", max_size=500), BODIES)
@example("0''", b"")
@example("2027-01-10abcdef12", b"")
@example("x" * 293 + " <line2>", b"")
def test_any_text_and_body_can_be_masked_and_masking_again_changes_nothing(line: str, body: bytes) -> None:
    once = masked(line, body)
    assert masked(once) == once
