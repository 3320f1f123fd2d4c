"""Reads cron lines as people type them, and finds steps that do not do what they seem to say.

oncekeeper/schedules.py computes when a line fires.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import NamedTuple

_SHORTHANDS = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_MONTHS = "january february march april may june july august september october november december"
_WEEKDAYS = "sunday monday tuesday wednesday thursday friday saturday"


class Field(NamedTuple):
    name: str  # as in the errors of cronsim
    low: int
    high: int
    unit: str  # follows a number
    whole: str  # in which cron begins to count again
    words: str = ""  # the names of its values, from ``low`` on

    def number(self, text: str) -> int:
        short = [word[:3] for word in self.words.split()]
        return self.low + short.index(text) if text in short else int(text)


FIELDS = (
    Field("minute", 0, 59, "m", "hour"),
    Field("hour", 0, 23, "h", "day"),
    Field("day-of-month", 1, 31, "d", "month"),
    Field("month", 1, 12, " months", "year", _MONTHS),
    Field("day-of-week", 0, 6, "d", "week", _WEEKDAYS),
)


def plain_line(typed: str) -> str:
    """Returns the line as cronsim reads it. The ledger stores this form, so nodes of every release can read it.

    Raises ValueError with the rule if there are not five fields."""
    line = _SHORTHANDS.get(typed.strip().lower(), typed)
    # Word processors make a long dash of a hyphen. No field begins or ends with a comma or a hyphen.
    fields = re.sub(r"(?<=\w)\s*([,-])\s*(?=\w)", r"\1", line.replace("\u2013", "-")).split()
    if fields and fields[0].upper().startswith(("CRON_TZ=", "TZ=")):
        raise ValueError("must be a cron line of five fields: give the time zone with --tz, or as tz")
    if any(field.strip(",-/") != field for field in fields[: len(FIELDS)]):
        raise ValueError(
            "must be a cron line of five fields: one begins or ends with a comma, hyphen or slash"
        )
    if len(fields) > len(FIELDS):
        raise ValueError(
            "must be a cron line of five fields: leave out seconds at its beginning, and a year or a command at "
            "its end. For seconds, use an interval such as every 10s"
        )
    if len(fields) != len(FIELDS):
        raise ValueError(
            "must be a cron line of five fields (minute, hour, day of month, month, day of week), or an interval "
            "such as every 10s"
        )
    minute, hour, day, month, weekday = fields
    day, weekday = ("*" if field == "?" else field for field in (day, weekday))
    month = _shortened(month, _MONTHS)
    weekday = _shortened(weekday, _WEEKDAYS)
    # Sunday is 0 and 7. At the end of a range it must be 7.
    weekday = re.sub(r"(?i)\b(mon|tue|wed|thu|fri|sat|[1-6])-(sun|0)\b", r"\1-7", weekday)
    return " ".join((minute, hour, day, month, weekday))


def _shortened(field: str, words: str) -> str:
    """Cuts monday, thurs and sept to the three letters that cron knows."""

    def short(found: re.Match[str]) -> str:
        return found[0][:3] if any(word.startswith(found[0].lower()) for word in words.split()) else found[0]

    return re.sub(r"[A-Za-z]{4,}", short, field)


class StepMistake(NamedTuple):
    text: str
    is_impossible: bool
    """True: no two firings are that far apart. False: most are, but not the last and the first of an hour, say."""


def step_mistake(line: str) -> StepMistake | None:
    """Returns the worst step of a plain line that cronsim accepts; None if all steps do what they say."""
    texts = line.upper().lower().split()
    # In Debian's cron, both day fields must fit if one begins with a star. People write */32,1-7 to get that.
    if texts[4] != "*":
        texts[2] = re.sub(r"^\*/(3[2-9]|[4-9]\d|\d{3,}),", "", texts[2])
    found = (
        mistake
        for field, text in zip(FIELDS, texts, strict=True)
        for term in text.split(",")
        for mistake in _mistakes(field, term)
    )
    return max(found, key=lambda each: each.is_impossible, default=None)


def _mistakes(field: Field, term: str) -> Iterator[StepMistake]:
    span, _, digits = term.partition("/")
    if not digits:
        return
    if span in ("l", "lw"):
        yield StepMistake(
            f"{term} has a step that belongs to no range: write one, as in */5 or 10-30/5", True
        )
        return
    step = int(digits)
    count = field.high - field.low + 1
    begin, is_closed, end = span.partition("-")
    first = field.low if span == "*" else field.number(begin)
    # cronsim counts weekdays up to 7, which is Sunday again.
    last = field.number(end) if is_closed else field.high + (field.whole == "week")
    values = range(first, last + 1, step)
    if field.whole == "month":  # months differ in length; */2 is the usual way to write "on odd days"
        is_even = step <= 2
    else:
        is_even = len({value % count for value in values}) * step == count
    if is_even and (len(values) > 1 or step == count):
        return
    if len(values) == 1 or not is_closed:
        listed = ",".join(map(str, values))
        interval = "" if field.whole == "year" else f', or for an interval every("{step}{field.unit}")'
        text = (
            f"does not fire every {step}{field.unit}: cron counts anew in each {field.whole}, so {term} means "
            f"{listed}. Write that{interval}{interval and f' or --every {step}{field.unit}'}"
        )
        yield StepMistake(text, len(values) == 1 and step > 1)
