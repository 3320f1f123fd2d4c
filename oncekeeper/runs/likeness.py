"""Tells whether a recorded value reaches the function as it did the first time (no I/O).

A history has JSON, and today's classes make a value of it. A *likeness* describes such a value: for each place in
it, such as ``.lines[].cents``, the types that are there and a checksum of their contents. All items of a container
share one place, so a likeness is about as long as the type's declaration. That of a plain JSON value is empty.

A class may gain a field with a default, lose a field, or get another name. Everything else is a difference.
"""

from __future__ import annotations

import enum
import sys
import zlib
from collections import deque
from collections.abc import Iterator, Mapping
from datetime import date, time, timedelta
from decimal import Decimal
from pathlib import PurePath
from typing import Any
from uuid import UUID

import msgspec

from oncekeeper.conversion.pydantic_models import is_model, without_root
from oncekeeper.conversion.values import ATOMS, UNENCODABLE, fields_by_name, is_plain, json_form
from oncekeeper.runs.notes import Likeness

_DEPTH_MAX = 12  # of places; a class may refer to itself
_PLACES_MAX = 1_000
_VISITS_MAX = 2_000_000  # more than the largest JSON has; only an object that contains itself gets there
_PRINTED = (*ATOMS, bytes, bytearray, Decimal, UUID, timedelta, PurePath)


class GivenArguments(dict[str, Any]):
    """Arguments by name. They may come and go as the fields of a class do."""


def likeness_of(value: object, plain: object) -> Likeness:
    """``plain``: the JSON value of which ``value`` was made."""
    return {} if _is_unchanged(value, plain) else _described(value)


def difference(first: Likeness, value: object, plain: object) -> str:
    """Returns how ``value`` differs from the one that had the likeness ``first``; "" if it does not."""
    if not first and _is_unchanged(value, plain):
        return ""
    before = first or _described(plain)
    now = _described(value)
    for place in (each for each in before if each in now):
        *old_types, old_sum = before[place].split()
        *new_types, new_sum = now[place].split()
        where = place.lstrip(".") or "it"
        if not _are_same_types(old_types, new_types):
            return f"{where} was {_shown(old_types)}, and would now be {_shown(new_types)}"
        if old_sum != new_sum:
            return f"{where} would now have another value"
    gained = {each.rpartition(".")[0]: each for each in now if each not in before}
    for place in (each for each in before if each not in now):
        if other := gained.get(place.rpartition(".")[0]):
            return _replaced(place, other)
    return ""


def renamed_field(value: object, plain: object) -> str:
    """For a value without a likeness: says if a field of its JSON is dropped, and another gets its default."""
    try:
        left = [("", plain, json_form(value))]
    except UNENCODABLE:
        return ""
    for place, stored, made in left:
        if isinstance(stored, dict) and isinstance(made, dict):
            lost = [name for name in stored if name not in made]
            gained = [name for name in made if name not in stored]
            # A name may only be spelled in another way, as an alias is. Then the values are the same.
            if lost and gained and any(stored[name] not in made.values() for name in lost):
                return _replaced(f"{place}.{lost[0]}", f"{place}.{gained[0]}")
            left += [(f"{place}.{name}", stored[name], made[name]) for name in stored if name in made]
        elif isinstance(stored, list) and isinstance(made, list | tuple):
            left += [(f"{place}[]", *pair) for pair in zip(stored, made, strict=False)]
    return ""


def _replaced(lost: str, gained: str) -> str:
    return f"{lost.lstrip('.')} would be lost, and {gained.lstrip('.')} would get its default"


def _is_unchanged(value: object, plain: object) -> bool:
    """Compares the texts, because 1, 1.0 and True are equal."""
    return is_plain([value]) and msgspec.json.encode(value) == msgspec.json.encode(plain)


def _described(value: object) -> Likeness:
    types: dict[str, set[str]] = {}
    sums: dict[str, int] = {}
    left = deque([("", value, 0)])
    for _ in range(_VISITS_MAX):
        if not left:
            break
        place, each, position = left.popleft()
        if place not in types and len(types) >= _PLACES_MAX:
            place = "*"
        types.setdefault(place, set()).add(_name_of(type(each)))
        content = zlib.crc32(_content(each).encode(errors="backslashreplace"), position)
        # A sum, because a set has no order. The checksum of each item begins with that of its position.
        sums[place] = (sums.get(place, 0) + content * (content | 1)) % 2**32
        for step, name, part in _parts(each):
            inner = place + step if place.count(".") + place.count("[") < _DEPTH_MAX else place
            left.append((inner, part, zlib.crc32(name.encode(), position)))
    return {place: " ".join([*sorted(names), f"{sums[place]:x}"]) for place, names in types.items()}


def _parts(value: Any) -> Iterator[tuple[str, str, object]]:
    """Yields what is inside: the step to its place, its position there, and the part itself."""
    if (fields := _fields(value)) is not None:
        yield from ((f".{name}", "", part) for name, part in fields.items())
    elif isinstance(value, dict):
        for at, (key, part) in enumerate(value.items()):
            yield "[key]", str(at), key
            yield "[]", str(at), part
    elif isinstance(value, list | tuple | deque):
        yield from (("[]", str(at), part) for at, part in enumerate(value))
    elif isinstance(value, set | frozenset):
        yield from (("[]", "", part) for part in value)
    elif (root := without_root(value)) is not value:
        yield "[]", "", root


def _fields(value: Any) -> Mapping[str, object] | None:
    """Returns the fields of an object by their names in Python."""
    if type(value) in ATOMS or isinstance(value, type | enum.Enum) or without_root(value) is not value:
        return None
    if isinstance(value, dict):
        return value if isinstance(value, GivenArguments) else None
    if is_model(type(value)):
        return {name: getattr(value, name, None) for name in type(value).model_fields}
    if names := getattr(type(value), "__struct_fields__", None) or getattr(type(value), "_fields", None):
        return {name: getattr(value, name) for name in names}
    return fields_by_name(value)


def _content(value: object) -> str:
    """Of an unknown object only the type counts, because its text may have its address."""
    if isinstance(value, enum.Enum):
        return str(value.name)
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, _PRINTED):
        return repr(value)
    if isinstance(value, list | tuple | deque | set | frozenset | dict) and _fields(value) is None:
        return str(len(value))
    return ""


def _name_of(kind: type) -> str:
    if kind is GivenArguments:
        return "arguments"
    name = kind.__qualname__ if kind.__module__ == "builtins" else f"{kind.__module__}:{kind.__qualname__}"
    return name.replace(" ", "")


def _shown(names: list[str]) -> str:
    return " or ".join(name.rpartition(":")[2].rpartition(".")[2] for name in names)


def _are_same_types(old: list[str], new: list[str]) -> bool:
    """A class was renamed or moved if its former name is gone, or now stands for one of the new classes."""
    gone = [name for name in old if name not in new]
    added = [name for name in new if name not in old]
    if len(gone) != len(added) or not all(":" in name for name in (*gone, *added)):
        return False
    return all("<locals>" not in name and _name_today(name) in ("", *added) for name in gone)


def _name_today(name: str) -> str:
    module, _, qualified = name.partition(":")
    found: object = sys.modules.get(module)
    for part in qualified.split("."):
        found = getattr(found, part, None)
    return _name_of(found) if isinstance(found, type) else ""
