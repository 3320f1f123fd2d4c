"""Finds an object in JSON that says two things: it has one name twice, with different values.

Decoders keep the last value in silence, though other programs keep the first, and a person who adds a field at the
top expects that one to count. All readers of the JSON that people give us refuse such an object.
"""

from __future__ import annotations

import json
import re

from oncekeeper.text.cutting import quoted

_TOKEN = re.compile(r'"[^"]*+"(\s*+:\s*+)?|[{}]')  # in a text without escaped quotes
_SHORT_BYTES = 1 << 16


def _number(text: str) -> tuple[str]:
    return (text,)  # as Python's numbers, true would equal 1, and long amounts would lose digits


_value_at = json.JSONDecoder(parse_int=_number, parse_float=_number).raw_decode


def contradiction_in(content: bytes | str) -> str:
    """Returns which field of a valid JSON text stands twice with different values; "" if none does.

    It builds no values, so a large text needs little memory, and other threads can run meanwhile."""
    if isinstance(content, bytes):
        if _has_only_different_names(content):
            return ""
        content = content.decode(errors="replace")
    objects: list[dict[str, int]] = []  # for each object that is open: where the value of each name begins
    for found in _TOKEN.finditer(content.replace("\\\\", "__").replace('\\"', "__")):
        if found[1]:
            name = content[found.start() + 1 : found.start(1) - 1]
            at = found.end()
            if "\\" in name:
                name = json.loads(f'"{name}"')
            before = objects[-1].get(name)
            objects[-1][name] = at
            if before is not None and not _are_equal(content, before, at):
                return f"the field {quoted(name)} stands twice, with different values"
        elif found[0] == "{":
            objects.append({})
        elif found[0] == "}":
            objects.pop()
    return ""


def _has_only_different_names(content: bytes) -> bool:
    """A quick answer for most tasks. Without backslashes, every second piece between quotes is a string."""
    if len(content) > _SHORT_BYTES or b"\\" in content:
        return False
    strings = content.split(b'"')[1::2]
    return len(set(strings)) == len(strings)


def _are_equal(content: str, one: int, other: int) -> bool:
    try:
        return bool(_value_at(content, one)[0] == _value_at(content, other)[0])
    except RecursionError:
        return False
