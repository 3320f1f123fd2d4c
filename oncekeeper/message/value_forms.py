"""Gives arguments that are equal in Python the same JSON, for a rule whose value is all arguments (no I/O).

JSON does not show that a list is a set, or that a text is a time. Nodes know no types, so the rule has a *form* for
such arguments. Arguments with ``keep_types``, and those of Celery, name their types themselves.

    "t"             a time: its zone makes no difference
    "d"             a decimal number: 1.5 equals 1.50
    [form]          a set of such items
    {name: form}    an object or a list; the name "*" stands for all of its fields or items
"""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime
from decimal import MAX_EMAX, MAX_PREC, MIN_EMIN, Context, Decimal

import msgspec

TIME = "t"
DECIMAL = "d"
EACH = "*"
_OF_TAGS = {"datetime": TIME, "Decimal": DECIMAL, "decimal": DECIMAL, "set": [""], "frozenset": [""]}
_EXACT = Context(MAX_PREC, Emin=MIN_EMIN, Emax=MAX_EMAX)
sorted_json = msgspec.json.Encoder(order="sorted").encode


def usual(value: object, form: object) -> object:
    """Returns the one JSON value that stands for all that are equal to this one."""
    if type(value) is float:
        return int(value) if value.is_integer() else value
    if type(value) is str and form:
        with suppress(msgspec.ValidationError, ValueError, ArithmeticError):
            if form == TIME and (at := msgspec.convert(value, datetime)).tzinfo is not None:
                return at.astimezone(UTC).isoformat()
            if form == DECIMAL:
                return str(Decimal(value).normalize(_EXACT))
    elif type(value) is list:
        if isinstance(form, list) and form:
            return sorted((usual(item, form[0]) for item in value), key=sorted_json)
        return [usual(item, _of(form, str(at))) for at, item in enumerate(value)]
    elif type(value) is dict:
        for tag, name in (("$type", "value"), ("__type__", "__value__")):
            if value.keys() - {"zone"} == {tag, name} and type(value[tag]) is str and value[tag] in _OF_TAGS:
                return {
                    tag: value[tag].removeprefix("frozen"),
                    name: usual(value[name], _OF_TAGS[value[tag]]),
                }
        return {name: usual(item, _of(form, name)) for name, item in value.items()}
    return value


def _of(form: object, name: str) -> object:
    return form.get(name, form.get(EACH, "")) if isinstance(form, dict) else ""
