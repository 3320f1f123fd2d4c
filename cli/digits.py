"""Keeps all digits of the numbers in users' bodies and results, from a node's answer to what a command prints."""

from __future__ import annotations

import msgspec


class _Written(float):
    """A number that a float would write with other digits, such as 19.90."""

    text: str


def read_number(text: str) -> float:
    """A ``float_hook`` for msgspec."""
    if msgspec.json.encode(number := float(text)) == text.encode():
        return number
    written = _Written(number)
    written.text = text
    return written


def _as_written(value: object) -> msgspec.Raw:
    if not isinstance(value, _Written):
        raise TypeError(f"JSON has no {type(value).__name__}")
    return msgspec.Raw(value.text)


encode = msgspec.json.Encoder(enc_hook=_as_written).encode
