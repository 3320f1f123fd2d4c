"""Models of pydantic, as arguments and results of tasks.

In JSON the fields have their Python names, unless the model's configuration says ``serialize_by_alias``. The
reason: a model may write a field under one alias and read it under another, so the field would be lost.

This module does not import pydantic, because an application that has no models need not have it."""

from __future__ import annotations

import dataclasses
from typing import Any

import msgspec

from oncekeeper.conversion.hints import hints_in


def is_model(kind: type) -> bool:
    return hasattr(kind, "model_validate_json") and hasattr(kind, "model_dump")


def without_root(value: Any) -> Any:
    """Returns the content of a RootModel, and any other value as it is."""
    while getattr(type(value), "__pydantic_root_model__", False):
        value = value.root
    return value


def fields_of(model: Any) -> dict[str, Any]:
    """Returns the fields of a model under all names under which they can be given."""
    fields = dict(model.model_extra or {})
    for name, field in type(model).model_fields.items():
        aliases = getattr(field.validation_alias, "choices", [field.validation_alias])
        for alias in filter(None, (name, *aliases)):
            fields[getattr(alias, "path", [alias])[0]] = getattr(model, name, None)
    return fields


def is_excluded(model: Any, name: str) -> bool:
    """Whether the model may leave this field out of its JSON form."""
    field = type(model).model_fields.get(name)
    return bool(field and (field.exclude or getattr(field, "exclude_if", None)))


def unchecked(hint: Any) -> str:
    """Returns a rule of pydantic in a type hint outside of a model, because msgspec ignores it; "" if none."""
    return next(filter(None, map(_own_rule, hints_in(hint))), "")


def _own_rule(hint: Any) -> str:
    if dataclasses.is_dataclass(hint) and hasattr(hint, "__pydantic_validator__"):
        return f"the dataclass of pydantic {getattr(hint, '__name__', hint)}"
    for rule in getattr(hint, "__metadata__", ()):
        package = type(rule).__module__.partition(".")[0]
        # A Field has a list of rules. It is empty if the Field only describes something.
        if package in ("pydantic", "annotated_types") and getattr(rule, "metadata", True):
            return repr(rule)
    return ""


def encode_model(model: Any) -> Any:
    return model.model_dump(mode="json", round_trip=True)


def decode_model(kind: type, plain: Any) -> Any:
    """Is called for each type that msgspec does not know. Raises ValueError if the value does not fit the model."""
    if not is_model(kind):
        raise TypeError(f"decoding objects of type {kind.__name__} is unsupported")
    try:
        # Not model_validate: a strict model accepts a text for a time or a UUID only if it comes from JSON.
        return kind.model_validate_json(  # type: ignore[attr-defined]
            msgspec.json.encode(plain), by_alias=True, by_name=True
        )
    except ValueError as error:
        raise ValueError(_rules(error)) from None


def _rules(error: Any) -> str:
    """Returns an error of pydantic in one line."""
    if not hasattr(error, "errors"):
        return str(error)
    return "; ".join(
        f"{'.'.join(map(str, each['loc']))}: {each['msg']}".lstrip(": ") for each in error.errors()
    )
