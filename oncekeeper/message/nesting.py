"""Measures how deeply a JSON text is nested, without recursion.

Decoders call themselves for each level, and Python allows a thousand calls. So without a limit, one program could
store a body that another program, with more calls on its stack, cannot read.
"""

from __future__ import annotations

import re
from array import array
from collections.abc import Iterator
from itertools import accumulate

DEPTH_MAX = 500
"""The most objects and arrays inside of each other. The body itself is the first."""
DEPTH_RULE = f"is nested more than {DEPTH_MAX} levels deep: make it flatter, or pass a reference instead"

_PIECE_BYTES = 1 << 16  # small, because other threads, such as a node's event loop, wait during each piece
_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")  # as signed bytes: 1 and -1
_OTHERS = bytes(set(range(256)) - set(b'[{]}"'))
_QUOTE_OR_BRACE = re.compile(rb'["{}]')


def is_too_deep(text: bytes) -> bool:
    if len(text) <= 2 * DEPTH_MAX:
        return False
    brackets = _without_escapes(text).translate(_STEPS, _OTHERS)
    if brackets.count(1) <= DEPTH_MAX:
        return False
    depth = quotes = 0
    for at in range(0, len(brackets), _PIECE_BYTES):
        parts = brackets[at : at + _PIECE_BYTES].split(b'"')
        outside_of_strings = b"".join(parts[quotes % 2 :: 2])
        if max(accumulate(array("b", outside_of_strings), initial=depth)) > DEPTH_MAX:
            return True
        depth += 2 * outside_of_strings.count(1) - len(outside_of_strings)
        quotes += len(parts) - 1
    return False


def split_objects(text: bytes) -> Iterator[bytes]:
    """Yields the JSON objects that stand one after the other in ``text``. Does not check them."""
    depth = start = 0
    is_in_string = False
    for found in _QUOTE_OR_BRACE.finditer(_without_escapes(text)):
        if found[0] == b'"':
            is_in_string = not is_in_string
        elif not is_in_string:
            if depth == 0:
                start = found.start()
            depth += 1 if found[0] == b"{" else -1
            if depth == 0:
                yield text[start : found.end()]


def _without_escapes(text: bytes) -> bytes:
    """Returns a text of the same length in which each quote begins or ends a JSON string."""
    return text.replace(b"\\\\", b"__").replace(b'\\"', b"__") if b"\\" in text else text
