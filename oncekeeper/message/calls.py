"""Reads the bodies of Celery's and Django's tasks, which are *calls* (no I/O).

    {"args": [7], "kwargs": {"amount": 5}, …}

Such a body also has ids and times, which are no arguments. ``ValueRule.call`` names the function's parameters, so
that an argument is the same whether it was passed by position or by name.
"""

from __future__ import annotations

from typing import Any

import msgspec

from oncekeeper.message.decoding_errors import UNDECODABLE


class _Call(msgspec.Struct, gc=False):
    args: list[msgspec.Raw] = []
    kwargs: dict[str, msgspec.Raw] | None = None


class _CeleryPart(msgspec.Struct, gc=False):
    may_merge: bool = False


class _Sent(msgspec.Struct, gc=False):
    id: str = ""
    celery: _CeleryPart | None = None


_decode_call = msgspec.json.Decoder(_Call).decode
_decode_sent = msgspec.json.Decoder(_Sent).decode
_encode = msgspec.json.Encoder().encode


def by_name(call: str, body: bytes) -> bytes:
    """Returns a body that has the arguments by name. Those that ``call`` does not name are under "*" and "**".
    Raises one of UNDECODABLE."""
    positional, by_name_only = (names.split(",") if names else [] for names in call.split(";"))
    found = _decode_call(body)
    arguments: dict[str, Any] = dict(zip(positional, found.args, strict=False))
    further = dict(found.kwargs or {})
    for name in (*positional[len(found.args) :], *by_name_only):
        if name in further:
            arguments[name] = further.pop(name)
    return _encode(arguments | {"*": found.args[len(positional) :] or None, "**": further or None})


def own_id(body: bytes) -> bytes:
    """Returns Celery's id if the message must not be merged, because something may wait for its end; otherwise
    b"". Only the sender knows that (oncekeeper/celery/values.py)."""
    try:
        sent = _decode_sent(body)
    except UNDECODABLE:
        return body
    return b"" if sent.celery is None or sent.celery.may_merge else b"id" + sent.id.encode()
