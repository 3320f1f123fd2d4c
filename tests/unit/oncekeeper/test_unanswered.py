"""``doubt_on="no_answer"`` knows the errors of an SDK that nobody has told it about, and leaves other errors alone.

tests/contract/test_late_answers.py has the errors of real clients.
"""

from __future__ import annotations

import errno
import json
import socket
import sqlite3
import sys
import types

import pytest

from oncekeeper.raised.unanswered import is_unanswered

SDK = """
import socket

class Failed(Exception):
    pass

def fail():
    raise Failed

def wrap(error):
    try:
        raise error
    except OSError:
        fail()

def read(response):
    return {}["id"]
"""


@pytest.fixture
def sdk(monkeypatch):
    module = types.ModuleType("bank_sdk")
    monkeypatch.setitem(sys.modules, "bank_sdk", module)
    exec(compile(SDK, "/lib/site-packages/bank_sdk.py", "exec"), vars(module))
    return module


class OutOfStock(Exception):
    pass


class BankResponse:
    def __init__(self, status_code, **headers):
        self.status_code = status_code
        self.headers = headers


class Hostile(Exception):
    def __getattr__(self, name):
        raise SystemExit


def throw(error, **fields):
    vars(error).update(fields)
    raise error


def after(first, then):
    try:
        first()
    except Exception:  # noqa: BLE001 - a handler that tries something else
        then()


def having(response):
    raise OutOfStock


OPEN = {
    "the SDK's own error": lambda sdk: sdk.fail(),
    "a reset that it wraps": lambda sdk: sdk.wrap(ConnectionResetError()),
    "its error after another request was refused": lambda sdk: after(
        lambda: throw(ConnectionRefusedError()), sdk.fail
    ),
    "a refusal after a timeout": lambda sdk: after(
        lambda: throw(TimeoutError()), lambda: sdk.wrap(ConnectionRefusedError())
    ),
    "a success that it cannot read": lambda sdk: sdk.read(BankResponse(200)),
    "a status as an attribute": lambda _: throw(OutOfStock(), http_status=504),
    "a redirect after a POST": lambda _: throw(OutOfStock(), status_code=303),
    "a status in a dict": lambda _: throw(
        OutOfStock(), response={"ResponseMetadata": {"HTTPStatusCode": 500}}
    ),
    "a response of a gateway in the handler's hands": lambda _: having(BankResponse(524)),
    "a name that tells": lambda _: throw(type("GatewayError", (Exception,), {})()),
    "a route that is lost": lambda _: throw(OSError(errno.EHOSTUNREACH, "")),
    "an error that cannot be examined": lambda _: throw(Hostile()),
}
SAFE = {
    "a refused connection that the SDK wraps": lambda sdk: sdk.wrap(ConnectionRefusedError()),
    "an unknown host": lambda sdk: sdk.wrap(socket.gaierror()),
    "a declined card": lambda _: throw(OutOfStock(), http_status=402),
    "a server that asks to wait": lambda _: having(BankResponse(503, **{"Retry-After": "1"})),
    "the handler's own error": lambda _: throw(OutOfStock()),
    "its own error after a success": lambda _: having(BankResponse(200)),
    "a typo": lambda _: {}["id"],
    "a missing file": lambda _: throw(FileNotFoundError(errno.ENOENT, "")),
    "a library without a network": lambda _: json.loads("{"),
    "a statement that the database refuses": lambda _: throw(sqlite3.IntegrityError()),
}


@pytest.mark.parametrize("case", [*OPEN, *SAFE])
def test_an_error_of_a_request_is_unanswered_unless_it_is_known_to_be_safe(sdk, case):
    with pytest.raises(Exception) as raised:
        (OPEN | SAFE)[case](sdk)
    assert is_unanswered(raised.value) is (case in OPEN)
