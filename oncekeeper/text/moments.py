"""Reads a date and time as people and programs write it: ISO 8601, or as our commands print it.

``datetime.fromisoformat`` is no reader for typed text. It takes ``18.30`` for 18:00:00.3, ``09-15`` for 09:00 in a
zone 15 hours behind UTC, and ``2026-12-24+01:00`` for one o'clock. So we check the form first.
"""

from __future__ import annotations

import re
from datetime import datetime, timedelta

TIME_RULE = "must be an ISO 8601 time such as 2026-01-31T12:00:00Z"
_OFFSET_MAX = timedelta(hours=14)
_AS_STORED = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z", re.ASCII)
_FORM = re.compile(
    r"""
    (?P<date> \d{4}-\d\d-\d\d | \d{8} | \d{4}-W\d\d-\d | \d{4}W\d{3} )
    (?: (?P<between> [T_-] | ,?[ ] )
        (?P<time> \d\d (?: (?P<colon>:?) \d\d (?: (?P=colon) \d\d (?:[.,]\d+)? )? )? )
        (?: [ ]? (?: (?P<utc> Z | UTC | GMT ) | (?P<offset> [+-]\d\d (?: [0-5]\d | (?::[0-5]\d){1,2} )? ) ) )?
    )?
    """,
    re.ASCII | re.VERBOSE,
)
_MISTAKES = (
    (r"[T ]\d\d?[.,H-]\d\d|[T ]\d\d:\d\d[.,]\d", "write colons between hours, minutes and seconds"),
    (r"^[\d-]{10} ?([+-]\d\d:?\d\d|Z|UTC)$", "a zone needs a time of day before it"),
    (r"\d ?[AP]\.?M\b", "write the hour from 00 to 23, without AM or PM"),
    (r"^[\d-]{8,10},?[T _]\d:\d\d", "write the hour with two digits, as in 09:00"),
    (r":\d\d(\.\d+)? \d\d:?\d\d$", "the zone has no sign; in a URL, write + as %2B"),
    (r":\d\d(\.\d+)? ?[A-Z]{3}", "write the zone as Z, UTC, or an offset such as +01:00"),
    (r"^\d\d?[./-]\d\d?[./-]\d", "write the year first, then month and day"),
)


def read_moment(text: str) -> datetime:
    """Returns the time, which has no zone if the text names none. A date alone is its midnight. Raises ValueError,
    whose text is what to change, or "" if there is no better advice than TIME_RULE."""
    if _AS_STORED.fullmatch(text):  # the quick way: each stored task has two such times
        return datetime.fromisoformat(text)
    text = " ".join(text[:200].upper().split()) if len(text) <= 200 else ""
    found = _FORM.fullmatch(text)
    if found is None or _is_unclear(found):
        raise ValueError(next((advice for form, advice in _MISTAKES if re.search(form, text)), ""))
    zone = "Z" if found["utc"] else found["offset"] or ""
    moment = datetime.fromisoformat(f"{found['date']}T{found['time'] or '00'}{zone}")
    if abs(moment.utcoffset() or timedelta()) > _OFFSET_MAX:
        raise ValueError("no zone is more than 14 hours from UTC")
    return moment


def _is_unclear(found: re.Match[str]) -> bool:
    """A dash may begin a zone, too: 2026-12-24-05:00 may be a date in New York, and T09-05 five past nine."""
    if found["between"] == "-" and not (found["utc"] or found["offset"]):
        return True
    return len(found["time"] or "") == 2 and re.fullmatch(r"-\d\d", found["offset"] or "") is not None
