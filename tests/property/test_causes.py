"""Failures with the same cause are one group, whatever differs from task to task, and other causes are others."""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

import pytest
from hypothesis import given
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
    "<text>": st.text().map(repr),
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


def test_an_exception_may_name_its_cause() -> None:
    error, other = ValueError("card 1"), KeyError("pin")
    error.oncekeeper_cause = other.oncekeeper_cause = "the bank is closed"  # type: ignore[attr-defined]
    assert cause_of(error, "ValueError: card 1") == cause_of(other, "KeyError: 'pin'")
    assert cause_of(error, "").title == "the bank is closed"


@given(st.text(max_size=500), BODIES)
def test_any_text_and_body_can_be_masked_and_masking_again_changes_nothing(line: str, body: bytes) -> None:
    once = masked(line, body)
    assert masked(once) == once
