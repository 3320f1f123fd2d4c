"""Checks the boolean options for which earlier releases took any value."""

from __future__ import annotations

import warnings

from oncekeeper.conversion.warning_level import users_level


def as_flag(field: str, given: object, *, strict: bool = False) -> bool:
    """Returns the option as a boolean; None means that it was not given. Any other value keeps its truth value and
    gets a warning, so that old programs still work. With ``strict`` it raises ValueError."""
    if given is not None and not isinstance(given, bool):
        rule = f"{field}={given!r} must be True or False"
        if strict:
            raise ValueError(rule)
        warnings.warn(f"{rule}; it counts as {bool(given)}", stacklevel=users_level())
    return bool(given)
