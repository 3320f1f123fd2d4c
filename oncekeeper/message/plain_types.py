"""Describes the types of a handler's arguments as a text, with which a node can check bodies by itself.

Only workers import the application, and a question to one costs more than the rest of a submit. So each worker
describes the parameters whose types need no code of the application, and have no constraints. A body that fits the
description also fits the handler. About any other body the node must ask a worker.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from datetime import date, datetime
from decimal import Decimal
from functools import lru_cache, reduce
from operator import or_
from types import GenericAlias, NoneType
from typing import Any
from uuid import UUID

import msgspec
from msgspec import inspect

from oncekeeper.message.decoding_errors import UNDECODABLE

_ATOMS: dict[str, Any] = {
    each.__name__: each for each in (Any, NoneType, bool, int, float, str, date, datetime, Decimal, UUID)
}
_KINDS = [(name, inspect.type_info(each)) for name, each in _ATOMS.items()]


def describe(arguments: type[msgspec.Struct]) -> str:
    """Returns "" if every body needs a worker."""
    kind = inspect.type_info(arguments)
    assert isinstance(kind, inspect.StructType)
    fields = []
    for field in kind.fields:
        if (form := _form(field.type)) is not None:
            fields.append((field.name, form, field.required))
        elif field.required:
            return ""
    return msgspec.json.encode(fields).decode()


def surely_fit(description: str, bodies: Iterable[bytes]) -> bool:
    """False means that only a worker can tell."""
    if not description:
        return False
    decode = _decoder(description)
    try:
        for body in bodies:
            decode(body)
    except UNDECODABLE:
        return False
    return True


def _form(kind: inspect.Type) -> object:
    """Returns the name of an atom, or a list of a container's name and the forms of its parts; else None."""
    match kind:
        case inspect.ListType(min_length=None, max_length=None):
            form = ["list", _form(kind.item_type)]
        case inspect.DictType(min_length=None, max_length=None):
            form = ["dict", _form(kind.key_type), _form(kind.value_type)]
        case inspect.UnionType():
            form = ["union", *map(_form, kind.types)]
        case _:
            return next((name for name, atom in _KINDS if atom == kind), None)
    return None if None in form else form


def _hint(form: Any) -> Any:
    if isinstance(form, str):
        return _ATOMS[form]
    parts = tuple(map(_hint, form[1:]))
    return (
        reduce(or_, parts) if form[0] == "union" else GenericAlias(list if form[0] == "list" else dict, parts)
    )


@lru_cache(maxsize=1024)
def _decoder(description: str) -> Callable[[bytes], object]:
    fields = [
        (name, _hint(form), msgspec.NODEFAULT if is_required else None)
        for name, form, is_required in msgspec.json.decode(description)
    ]
    struct = msgspec.defstruct("Arguments", fields, kw_only=True, forbid_unknown_fields=True)
    return msgspec.json.Decoder(struct).decode
