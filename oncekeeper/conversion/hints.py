"""Looks into type hints, also through the names that ``type X = …`` and ``def f[T: X]`` give them."""

from __future__ import annotations

import typing
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

UNKNOWN_TO_MSGSPEC = (TypeError, NameError, RecursionError)
"""What ``msgspec.inspect.type_info`` raises for a hint that it does not support, that has an unknown name, or that
has an alias which contains itself."""


def is_name(hint: Any) -> bool:
    return isinstance(hint, typing.TypeAliasType | typing.TypeVar)


def meaning_of(name: typing.TypeAliasType | typing.TypeVar) -> Any:
    """Returns the value of an alias, or the bound of a type variable. Any if that cannot be resolved."""
    with suppress(NameError):
        return name.__value__ if isinstance(name, typing.TypeAliasType) else name.__bound__ or Any
    return Any


def hints_in(hint: Any) -> Iterator[Any]:
    """Yields the hint and all hints inside of it, but not the fields of classes."""
    left = [hint]
    seen = set()  # an alias may contain itself
    while left:
        yield (each := left.pop())
        left += reversed(typing.get_args(each))
        if is_name(name := typing.get_origin(each) or each) and name not in seen:
            seen.add(name)
            left.append(meaning_of(name))
