"""Encodes the values of frequent statements in PostgreSQL's binary format.

psycopg chooses the type of each number by its size, and the server prepares a statement for one list of types. So
a statement with ten checksums would be planned, and kept, a thousand times. Here each number is a bigint.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Any, Final

_ANY = 0
_BYTEA = 17
_BIGINT = 20
_TEXT = 25
_BYTEA_ARRAY = 1001
_BIGINT_ARRAY = 1016
_ARRAY: Final = struct.Struct(
    "!5i"
)  # dimensions, whether it has NULLs, type of the items, length, first index
_NUMBER_ITEM: Final = struct.Struct("!iq")


def encode_parameters(values: Sequence[Any]) -> tuple[list[bytes | None], tuple[int, ...]]:
    """Returns the encoded values and their types. Takes numbers, texts, bytes, None, and sequences of numbers or of
    bytes."""
    sent: list[bytes | None] = []
    types = []
    for value in values:
        if isinstance(value, int):
            kind = _BIGINT
            encoded = value.to_bytes(8, signed=True)
        elif isinstance(value, str):
            kind = _TEXT
            encoded = value.encode()
        elif isinstance(value, (tuple, list)):
            kind, encoded = _array(value)
        else:
            kind = _ANY if value is None else _BYTEA
            encoded = value
        sent.append(encoded)
        types.append(kind)
    return sent, tuple(types)


def _array(values: Sequence[Any]) -> tuple[int, bytes]:
    if not values or isinstance(values[0], int):
        kind = _BIGINT_ARRAY
        item = _BIGINT
        items = [_NUMBER_ITEM.pack(8, each) for each in values]
    else:
        kind = _BYTEA_ARRAY
        item = _BYTEA
        items = [len(each).to_bytes(4) + each for each in values]
    return kind, _ARRAY.pack(1, 0, item, len(values), 1) + b"".join(items)
