"""Lets numbers be the keys of a dict in the arguments of Django's tasks, where a hint says so: ``dict[int, str]``.

In JSON every key is a text. Django's tasks get plain JSON values, so the hints convert nothing but these keys.
"""

from __future__ import annotations

import inspect
from annotationlib import Format
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cache
from itertools import chain, repeat
from typing import Any, get_type_hints

import msgspec
from msgspec import inspect as kinds

_ANY = kinds.AnyType()
_STARS: dict[object, str] = {inspect.Parameter.VAR_POSITIONAL: "*", inspect.Parameter.VAR_KEYWORD: "**"}
_NUMBERS: dict[type, Callable[[str], object]] = {kinds.IntType: int, kinds.FloatType: float}


def as_sent(task: Any, args: list[Any], kwargs: dict[str, Any]) -> tuple[list[Any], dict[str, Any]]:
    """Returns the arguments with texts as keys, if ``as_declared`` turns them back. Otherwise returns them as they
    are, and the submit says what a hint must declare."""
    with suppress(TypeError, ValueError):  # the submit names the argument that has no JSON form
        sent: tuple[list[Any], dict[str, Any]] = msgspec.to_builtins((args, kwargs), str_keys=True)
        if as_declared(task, *sent) == (args, kwargs):
            return sent
    return args, kwargs


def as_declared(
    task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> tuple[list[Any], dict[str, Any]]:
    """Returns the arguments with the keys that the hints of the task's function declare."""
    positional, named = _parameters(task.func, task.takes_context)
    by_position = list(map(_keyed, args, chain(positional, repeat(named["*"])), strict=False))
    return by_position, {name: _keyed(each, named.get(name, named["**"])) for name, each in kwargs.items()}


@cache
def _parameters(
    function: Callable[..., Any], takes_context: bool
) -> tuple[list[kinds.Type], dict[str, kinds.Type]]:
    positional: list[kinds.Type] = []
    named: dict[str, kinds.Type] = {"*": _ANY, "**": _ANY}
    declared = inspect.signature(function, annotation_format=Format.FORWARDREF)
    for each in list(declared.parameters.values())[takes_context:]:
        kind = _kind_of(function, each)
        if each.kind in (each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD):
            positional.append(kind)
        named[_STARS.get(each.kind, each.name)] = kind
    return positional, named


def _kind_of(function: Callable[..., Any], parameter: inspect.Parameter) -> kinds.Type:
    """Reads one hint alone, because another may name what only type checkers import."""
    alone = type("Hint", (), {"__annotations__": {"hint": parameter.annotation}})
    try:
        return kinds.type_info(get_type_hints(alone, inspect.unwrap(function).__globals__, {})["hint"])
    except Exception:  # noqa: BLE001 - Django does not read hints, so a task may have any
        return _ANY


def _keyed(value: Any, kind: kinds.Type) -> Any:
    match kind, value:
        case kinds.UnionType(), _:
            for each in kind.types:
                value = _keyed(value, each)
        case kinds.DictType(), dict():
            return {_key(key, kind.key_type): _keyed(each, kind.value_type) for key, each in value.items()}
        case kinds.TypedDictType(), dict():
            fields = {field.name: field.type for field in kind.fields}
            return {name: _keyed(each, fields.get(name, _ANY)) for name, each in value.items()}
        case kinds.CollectionType(), list():
            return [_keyed(each, kind.item_type) for each in value]
        case kinds.TupleType(), list() if len(value) == len(kind.item_types):
            return list(map(_keyed, value, kind.item_types, strict=True))
    return value


def _key(key: Any, kind: kinds.Type) -> Any:
    """Leaves a text such as "007" as it is: as a number it could take the place of another key."""
    if (number := _NUMBERS.get(type(kind))) is not None:
        with suppress(ValueError):
            if str(found := number(key)) == key:
                return found
    return key
