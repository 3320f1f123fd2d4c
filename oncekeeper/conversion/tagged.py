"""Keeps the types of values for which no hint names one (``keep_types=True``).

Such a value is written as ``{"$type": "datetime", "value": "2026-01-31T12:00:00Z"}``. Only the types in the tables
below are read back, so a body cannot make a worker import or build anything else.

A time in a zone whose clocks change also has ``"zone": "Europe/Berlin"``. Workers of earlier releases ignore that
field, and give the handler the fixed offset.
"""

from __future__ import annotations

import math
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Annotated, Any
from uuid import UUID
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import msgspec
from msgspec import inspect as kinds

from oncekeeper.conversion.values import kinds_in
from oncekeeper.conversion.zones import has_changing_offset
from oncekeeper.text.cutting import quoted

_TAG = "$type"
_TEXTS: dict[str, type] = {
    each.__name__: each for each in (datetime, date, time, timedelta, Decimal, UUID, bytes, bytearray)
}
_ARRAYS: dict[str, type] = {each.__name__: each for each in (tuple, set, frozenset)}
_WithOffset = Annotated[datetime, msgspec.Meta(tz=True)]


def is_loose(kind: kinds.Type) -> bool:
    """Whether a hint leaves the types of the values open: ``Any``, ``dict``, ``list[dict[str, Any]] | None``."""
    found = {type(each) for each in kinds_in(kind)}
    frames = {
        kinds.DictType,
        kinds.ListType,
        kinds.VarTupleType,
        kinds.UnionType,
        kinds.NoneType,
        kinds.StrType,
    }
    return found - frames == {kinds.AnyType}


def tag(value: Any) -> Any:
    kind = type(value)
    if kind is list:
        return list(map(tag, value))
    if isinstance(value, dict):
        if _TAG not in value and all(isinstance(key, str) for key in value):
            return {key: tag(each) for key, each in value.items()}
        return {_TAG: "dict", "value": [[tag(key), tag(each)] for key, each in value.items()]}
    if _ARRAYS.get(kind.__name__) is kind:
        return {_TAG: kind.__name__, "value": list(map(tag, value))}
    if (
        kind is datetime
        and isinstance(value.tzinfo, ZoneInfo)
        and value.tzinfo.key
        and has_changing_offset(value)
    ):
        return {_TAG: "datetime", "value": value, "zone": value.tzinfo.key}
    if _TEXTS.get(kind.__name__) is kind:
        return {_TAG: kind.__name__, "value": value}
    if isinstance(value, float) and not math.isfinite(value):
        return {_TAG: "float", "value": repr(float(value))}
    return value


def untag(plain: Any) -> Any:
    """The inverse of ``tag``, after JSON. Raises TypeError, ValueError or msgspec.ValidationError."""
    if type(plain) is list:
        return list(map(untag, plain))
    if type(plain) is not dict:
        return plain
    if _TAG not in plain:
        return {key: untag(each) for key, each in plain.items()}
    name = plain[_TAG]
    value = plain.get("value")
    if name == "dict":
        return {untag(key): untag(each) for key, each in msgspec.convert(value, list[tuple[Any, Any]])}
    if name == "float":
        return float(msgspec.convert(value, str))
    if name in _ARRAYS:
        return _ARRAYS[name](map(untag, msgspec.convert(value, list)))
    if name == "datetime" and "zone" in plain:
        return _in_zone(msgspec.convert(value, _WithOffset), msgspec.convert(plain["zone"], str))
    if name in _TEXTS:
        return msgspec.convert(value, _TEXTS[name])
    raise ValueError(f"{_TAG} must name a type that can be kept, not {quoted(name, 40)}")


def _in_zone(moment: datetime, name: str) -> datetime:
    try:
        zone = ZoneInfo(name)
    except ZoneInfoNotFoundError, ValueError, OSError:
        raise ValueError(
            f"this machine does not know the time zone {quoted(name, 40)}: update tzdata"
        ) from None
    # astimezone would change a time that the clocks skip. It is for a machine that has other rules for this zone.
    same = (moment.replace(tzinfo=zone, fold=fold) for fold in (0, 1))
    return next((each for each in same if each.utcoffset() == moment.utcoffset()), None) or moment.astimezone(
        zone
    )
