"""A digest of the arguments that a handler takes. Nodes compare it to find out whether another node's application
may accept a task that their own refuses (node/coordinator/other_apps.py).

The same code must give the same digest in every process, or a task that no application accepts would wait for ever.
So the digest covers only names, literal values and rules, and no text that may contain a memory address.
"""

from __future__ import annotations

import hashlib
import typing
from annotationlib import Format, get_annotations
from collections.abc import Callable
from enum import Enum
from typing import Any

import msgspec

from oncekeeper.conversion.hints import is_name, meaning_of
from oncekeeper.conversion.parameters import hints_of, signature_of


def digest_of(function: Callable[..., Any]) -> str:
    hints = hints_of("", function)
    seen: set[object] = set()
    parameters = [
        (name, each.default is each.empty, _shape(hints.get(name, Any), seen))
        for name, each in sorted(signature_of(function).parameters.items())
    ]
    return hashlib.blake2b(repr(parameters).encode(errors="replace"), digest_size=8).hexdigest()


def _hints(owner: object) -> dict[str, Any]:
    try:
        return typing.get_type_hints(owner, include_extras=True)
    except NameError, TypeError:  # a hint cannot be resolved, so only the names count
        return dict.fromkeys(get_annotations(owner, format=Format.FORWARDREF), Any)


def _shape(hint: Any, seen: set[object]) -> object:
    """``seen``: the classes and aliases that were described already. Each may contain itself."""
    if is_name(hint) and hint not in seen:
        seen.add(hint)
        return _shape(meaning_of(hint), seen)
    if origin := typing.get_origin(hint):
        arguments = [_shape(each, seen) for each in typing.get_args(hint)]
        return "or" if origin is typing.Union else _shape(origin, seen), arguments
    if isinstance(hint, msgspec.Meta):
        return hint.gt, hint.ge, hint.lt, hint.le, hint.pattern, hint.min_length, hint.max_length
    if isinstance(hint, Enum):
        return _shape(hint.value, seen)
    if isinstance(hint, str | int):  # in a Literal, or the value of an Enum
        return hint
    if not isinstance(hint, type) or hint in seen:
        return getattr(hint, "__name__", "")
    seen.add(hint)
    if issubclass(hint, Enum):
        return sorted(repr(_shape(member, seen)) for member in hint)
    fields = getattr(hint, "model_fields", None)  # pydantic's models have many other annotations
    hints = {name: each.annotation for name, each in fields.items()} if fields else _hints(hint)
    return hint.__name__, [(name, _shape(hints[name], seen)) for name in sorted(hints)]
