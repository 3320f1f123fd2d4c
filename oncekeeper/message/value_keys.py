"""Finds a task's value (``per``) in its body, and makes a key of it (pure).

Submitters choose the partition by the key, and nodes the line. Both must get the same key in every release, so
this calculation never changes.

Values are compared as people would: 7 and "7" are the same customer, and so are the spellings of a UUID. A field
that is missing counts as null.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from functools import lru_cache
from hashlib import blake2b
from typing import Any

import msgspec

from oncekeeper.dedup.value_rules import ALL_ARGUMENTS, ValueRule
from oncekeeper.message.envelope import UNDECODABLE

_UUID = re.compile(r"[0-9a-fA-F]{8}(?:-?[0-9a-fA-F]{4}){3}-?[0-9a-fA-F]{12}")
_sorted_json = msgspec.json.Encoder(order="sorted").encode


def values_of(rule: ValueRule, body: bytes) -> tuple[object, ...]:
    """Returns what the body has for each name in ``rule.per``."""
    try:
        return _reader(rule.per)(body)
    except UNDECODABLE:  # a number that is too large for a float, for example
        return (body.decode(errors="replace"),)


def value_keys(rule: ValueRule, handler: str, bodies: Iterable[bytes]) -> list[bytes]:
    """Returns 16 bytes for each task. They are equal for tasks that have the same value, and the same handler or
    order. The first byte depends only on the handler or order."""
    first, begun = _group(f"order {rule.ordered}" if rule.ordered else f"handler {handler}")
    keys = []
    for body in bodies:
        digest = begun.copy()
        for value in values_of(rule, body):
            text = _text(value)
            digest.update(b"%d:%b" % (len(text), text))
        keys.append(first + digest.digest())
    return keys


def partition_of_value(key: bytes, partitions: int) -> int:
    return int.from_bytes(key[8:], "big") % partitions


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
    return b"j" + _sorted_json(value)


@lru_cache(maxsize=4096)
def _reader(per: str) -> Callable[[bytes], tuple[object, ...]]:
    """Returns a function that decodes only the named fields of a body."""
    if per == ALL_ARGUMENTS:
        return lambda body: (msgspec.json.decode(body),)
    paths = [name.split(".") for name in per.split(",")]
    tops = {top: f"f{at}" for at, top in enumerate(dict.fromkeys(path[0] for path in paths))}
    fields = [(field, Any, None) for field in tops.values()]
    named = msgspec.defstruct("Named", fields, rename={field: top for top, field in tops.items()}, gc=False)
    decode = msgspec.json.Decoder(named).decode
    if len(tops) == len(paths) and "." not in per:
        return lambda body: msgspec.structs.astuple(decode(body))

    def read(body: bytes) -> tuple[object, ...]:
        found = decode(body)
        return tuple([_inside(getattr(found, tops[top]), steps) for top, *steps in paths])

    return read


def _inside(value: object, steps: list[str]) -> object:
    for step in steps:
        if isinstance(value, list) and step.isdecimal() and int(step) < len(value):
            value = value[int(step)]
        else:
            value = value.get(step) if isinstance(value, dict) else None
    return value
