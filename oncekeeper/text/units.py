"""Reads durations, sizes and truth values as people type them. Flags, settings, the environment and Python's
options all use these functions, so a value means the same everywhere. Each raises ValueError with the rule.
"""

from __future__ import annotations

import re
from datetime import timedelta

from oncekeeper.text.cutting import quoted

Duration = str | float | timedelta
DURATION_RULE = "must be a duration such as 200ms, 10s, 5m, 1h30m or 2d"
NO_LIMIT = "none"  # in place of a handler's time limit
SIZE_RULE = "must be a size such as 500MB or 2GB, or a number of bytes"

UNIT_MS = {
    name: ms
    for ms, names in {
        1: "ms msec millisecond milliseconds",
        1000: "s sec secs second seconds",
        60_000: "m min mins minute minutes",
        3_600_000: "h hr hrs hour hours",
        86_400_000: "d day days",
        604_800_000: "w week weeks",
    }.items()
    for name in names.split()
}
_UNIT_BYTES: dict[str, int] = {"": 1, "b": 1} | {
    f"{letter}{ending}": base**power
    for power, letter in enumerate("kmgt", 1)
    for ending, base in (("", 1000), ("b", 1000), ("i", 1024), ("ib", 1024))
}
_TRUTHS = dict.fromkeys(("true", "yes", "on", "1"), True) | dict.fromkeys(("false", "no", "off", "0"), False)
_NUMBER = r"(?:[0-9]{1,15}(?:\.[0-9]{1,9})?|\.[0-9]{1,9})"
_PART = re.compile(rf"({_NUMBER})\s*([A-Za-z]*)\s*")
_SHOWN_CHARS = 40


def duration_ms(given: Duration) -> int:
    """Returns whole milliseconds, rounded. A number without a unit is in seconds."""
    if isinstance(given, timedelta):
        return given // timedelta(milliseconds=1)
    if isinstance(given, (int, float)) and not isinstance(given, bool) and abs(given) < 1e12:
        return round(given * 1000)
    if not isinstance(given, str):
        raise ValueError(f"{DURATION_RULE}, not {given!r}")
    wrong = f"{DURATION_RULE}, not {quoted(given, _SHOWN_CHARS)}"
    parts = _parts(given)
    if len(parts) == 1 and not parts[0][1]:
        return round(parts[0][0] * 1000)
    if any(not unit for _, unit in parts):
        raise ValueError(f"{wrong}: each number needs its unit")
    if not parts or any(unit.lower() not in UNIT_MS for _, unit in parts):
        raise ValueError(wrong)
    units_ms = [UNIT_MS[unit.lower()] for _, unit in parts]
    # M is a month in some programs, and a minute in others. Next to hours or seconds, as in 1H30M, it is a minute.
    for at, (_, unit) in enumerate(parts):
        if unit == "M" and units_ms[:at][-1:] != [UNIT_MS["h"]] and units_ms[at + 1 :][:1] != [UNIT_MS["s"]]:
            raise ValueError(f"{wrong}: M may be a month; write a small m for minutes")
    return round(sum(number * UNIT_MS[unit.lower()] for number, unit in parts))


def size_bytes(given: str | int) -> int:
    """Returns bytes. As in Kubernetes, MB and M count in powers of 1000, and MiB and Mi in powers of 1024."""
    if isinstance(given, int) and not isinstance(given, bool):
        return given
    parts = _parts(given) if isinstance(given, str) else []
    if len(parts) != 1 or parts[0][1].lower() not in _UNIT_BYTES:
        raise ValueError(SIZE_RULE)
    return round(parts[0][0] * _UNIT_BYTES[parts[0][1].lower()])


def truth(given: object) -> bool:
    """Returns what true, yes, on, 1 and their opposites say, in any case."""
    found = _TRUTHS.get(str(given).strip().lower())
    if found is None:
        raise ValueError("must be true or false")
    return found


def _parts(text: str) -> list[tuple[float, str]]:
    """Returns each number of the text with the letters after it; nothing if the text has anything else."""
    parts = []
    text = text.strip()
    at = 0
    while found := _PART.match(text, at):
        parts.append((float(found[1]), found[2]))
        at = found.end()
    return parts if at == len(text) else []
