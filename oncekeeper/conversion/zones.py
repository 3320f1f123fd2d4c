"""Finds times that lose their zone on the way through JSON.

JSON has only the offset of a time. The instant that arrives is the same, and compares as equal. But in a zone whose
clocks change, ``time + timedelta(days=2)`` keeps the hour of the day, and with a fixed offset it may not.
"""

from __future__ import annotations

from collections import deque
from datetime import UTC, datetime, time
from typing import Any

from msgspec import inspect as kinds

from oncekeeper.conversion.pydantic_models import is_model
from oncekeeper.conversion.values import ATOMS, Change, Harm, fields_by_name, kinds_in

_LOST = Change(
    Harm.FORM,
    "a time arrives with a fixed offset and without its zone, so days that are added to it may be an hour off. "
    "Submit it in UTC, and call astimezone() with the zone in the handler; or use a ZoneInfo, keep_types=True "
    "and the hint Any",
)


def may_have_times(kind: kinds.Type) -> bool:
    """Whether a hint names a time, or a model, whose fields msgspec cannot see."""
    return any(
        isinstance(each, (kinds.DateTimeType, kinds.TimeType, kinds.CustomType)) for each in kinds_in(kind)
    )


def has_changing_offset(value: datetime | time) -> bool:
    """Only a zone with a fixed offset knows its offset without a date."""
    if value.tzinfo is None or value.tzinfo is UTC:
        return False
    try:
        return value.tzinfo.utcoffset(None) is None
    except AttributeError, TypeError:  # the application's own class of zones, which expects a date
        return True


def zones_in(value: Any) -> int:
    """Returns how many times in ``value`` have a zone whose offset changes."""
    count = 0
    left = [value]
    seen = set()
    for each in left:
        if type(each) in ATOMS:
            continue
        if isinstance(each, (datetime, time)):
            count += has_changing_offset(each)
        elif isinstance(each, dict):
            left += each.keys()
            left += each.values()
        elif isinstance(each, (list, tuple, set, frozenset, deque)):
            left += each
        elif id(each) not in seen:  # a field that a model excludes from its JSON may lead back to the model
            seen.add(id(each))
            left += (vars(each) if is_model(type(each)) else fields_by_name(each) or {}).values()
    return count


def lost_zone(given: Any, arrived: Any) -> Change | None:
    count = zones_in(given)
    return _LOST if count and zones_in(arrived) < count else None
