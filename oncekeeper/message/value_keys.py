"""Finds a task's value (``per``) in its body, and makes a key of it (no I/O).

Submitters choose the partition by the key, and nodes the line. Both must get the same key in every release, so
this calculation never changes for a named value.

Values are compared as people would: 7 and "7" are the same customer, and so are the spellings of a UUID. A field
that is missing counts as its default (``ValueRule.defaults``), or else as null. If the value is all arguments, they
are compared as in Python (value_forms.py).
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from hashlib import blake2b
from itertools import chain
from typing import Any, cast

import msgspec

from oncekeeper.dedup.value_rules import ALL_ARGUMENTS, ValueRule
from oncekeeper.message import calls
from oncekeeper.message.decoding_errors import UNDECODABLE
from oncekeeper.message.value_forms import sorted_json, usual

_UUID = re.compile(r"[0-9a-fA-F]{8}(?:-?[0-9a-fA-F]{4}){3}-?[0-9a-fA-F]{12}")
_KEPT_TYPES = ("UUID", "date", "bytes", "tuple")  # those that can be a value, or lead to one
OTHER_NAMES = "**"
"""Stands among the digests of defaults if the handler takes any name. Then null differs from a missing argument."""
FORMS = "*"
"""Stands among the digests of defaults for the forms of the arguments."""
_decode_object = msgspec.json.Decoder(dict[str, Any]).decode


def values_of(rule: ValueRule, body: bytes) -> tuple[object, ...]:
    """Returns what the body has for each name in ``rule.per``."""
    try:
        (values,) = _reader(rule.per, rule.defaults)([calls.by_name(rule.call, body) if rule.call else body])
        return tuple(map(_untagged, values)) if rule.call else values
    except UNDECODABLE:  # a number that is too large for a float, for example
        return (body.decode(errors="replace"),)


def _values_of_all(rule: ValueRule, bodies: Sequence[bytes]) -> list[tuple[object, ...]]:
    if not rule.call:
        try:
            return [*_reader(rule.per, rule.defaults)(bodies)]
        except UNDECODABLE:
            pass
    return [values_of(rule, body) for body in bodies]


def value_keys(rule: ValueRule, handler: str, bodies: Sequence[bytes]) -> list[bytes]:
    """Returns 16 bytes for each task. They are equal for tasks that have the same value, and the same handler or
    order. The first byte depends only on the handler or order."""
    first, begun = _group(f"order {rule.ordered}" if rule.ordered else f"handler {handler}")

    def key_of(values: tuple[object, ...]) -> bytes:
        digest = begun.copy()
        for value in values:
            text = b"t%d" % value if type(value) is int else _text(value)
            digest.update(b"%d:%b" % (len(text), text))
        return first + digest.digest()

    found = _values_of_all(rule, bodies)
    if rule.call and rule.merges:
        owns = map(calls.own_id, bodies)
        found = [(*values, own.hex()) if own else values for values, own in zip(found, owns, strict=True)]
    # Only numbers and texts can be compared here, because True equals 1.
    if len(found) < 2 or not {int, str}.issuperset(map(type, chain.from_iterable(found))):
        return [*map(key_of, found)]
    if found[0] == found[-1] and found.count(found[0]) == len(found):
        return [key_of(found[0])] * len(found)
    return [*map({values: key_of(values) for values in set(found)}.__getitem__, found)]


def partition_of_value(key: bytes, partitions: int) -> int:
    return int.from_bytes(sort_key(key), "big") * partitions >> 64


def sort_key(key: bytes) -> bytes:
    """Sorted by this, the values of each partition stand together, however many partitions there are."""
    return key[8:]


def default_digest(value: object) -> str:
    return blake2b(sorted_json(value), digest_size=8).hexdigest()


@lru_cache(maxsize=4096)
def _group(name: str) -> tuple[bytes, blake2b]:
    begun = blake2b(name.encode() + b"\0", digest_size=15, person=b"oncekeeper-value")
    return begun.digest()[:1], begun


def _text(value: object) -> bytes:
    if type(value) is int or (type(value) is float and value.is_integer()):
        return b"t%d" % value
    if type(value) is str:
        is_uuid = 32 <= len(value) <= 36 and _UUID.fullmatch(value)
        return b"t" + (value.replace("-", "").lower() if is_uuid else value).encode()
    if (inner := _untagged(value)) is not value:
        return _text(inner)
    return b"j" + sorted_json(value)


def _untagged(value: object) -> object:
    """Removes what ``keep_types`` adds (oncekeeper/conversion/tagged.py). Other producers do not write it.
    Celery's JSON has such tags, too."""
    if isinstance(value, dict) and value.keys() == {"__type__", "__value__"}:
        inner = value["__value__"]
        return inner.get("hex") if value["__type__"] == "uuid" and isinstance(inner, dict) else inner
    if not isinstance(value, dict) or value.keys() != {"$type", "value"}:
        return value
    if value["$type"] != "dict":
        return value["value"] if value["$type"] in _KEPT_TYPES else value
    with suppress(TypeError, ValueError):
        return {str(key): each for key, each in value["value"]}
    return value


@lru_cache(maxsize=4096)
def _reader(per: str, defaults_text: str) -> Callable[[Sequence[bytes]], Iterable[tuple[object, ...]]]:
    """Returns a function that decodes only the named fields of each body."""
    defaults = _decode_object(defaults_text or "{}")
    if per == ALL_ARGUMENTS:
        forms = defaults.pop(FORMS, "")
        return lambda bodies: [
            (_without_defaults(cast(Any, usual(_decode_object(body), forms)), defaults),) for body in bodies
        ]
    names = per.split(",")
    paths = [name.split(".") for name in names]
    tops = {top: f"f{at}" for at, top in enumerate(dict.fromkeys(path[0] for path in paths))}
    fields = [
        (field, Any, msgspec.field(default_factory=partial(defaults.get, top))) for top, field in tops.items()
    ]
    named = msgspec.defstruct("Named", fields, rename={field: top for top, field in tops.items()}, gc=False)
    decode = msgspec.json.Decoder(named).decode
    if len(tops) == len(paths) and "." not in per:
        return lambda bodies: map(msgspec.structs.astuple, map(decode, bodies))
    ways = [
        (tops[top], [step.split("|") for step in steps], defaults.get(name))
        for name, (top, *steps) in zip(names, paths, strict=True)
    ]

    def read(body: bytes) -> tuple[object, ...]:
        found = decode(body)
        return tuple([_inside(getattr(found, field), steps, default) for field, steps, default in ways])

    return partial(map, read)


def _without_defaults(arguments: dict[str, object], digests: dict[str, object]) -> dict[str, object]:
    return {
        name: value
        for name, value in arguments.items()
        if (
            default_digest(value) != digests[name]
            if name in digests
            else value is not None or OTHER_NAMES in digests
        )
    }


def _inside(value: object, steps: list[list[str]], default: object) -> object:
    for names in steps:
        value = _untagged(value)
        missing = default if names is steps[-1] else None
        if isinstance(value, list) and names[0].isdecimal():
            value = value[int(names[0])] if int(names[0]) < len(value) else missing
        elif isinstance(value, dict):
            value = next((value[name] for name in names if name in value), missing)
        else:
            return None
    return value
