"""Reads lists as people type or paste them. Flags, settings, variables and queries all use these functions."""

from __future__ import annotations

import re

_BETWEEN = re.compile(r"[\s,;\ufeff]+")
_WITH_THOUSANDS = re.compile(r"(?<![^\s;\ufeff])[1-9][0-9]{0,2}(?:,[0-9]{3})+(?![^\s;])")


def items_in(text: str) -> list[str]:
    """Returns the items of a list whose items have no spaces: names, addresses, keys. Commas, semicolons, spaces
    and line ends may stand between them."""
    return [item for item in _BETWEEN.split(text) if item]


def items_with_gaps(text: str) -> list[str]:
    """Like ``items_in``, but returns "" for each missing item, so that the caller can refuse it. ``mail,`` may come
    from ``mail,$OTHER`` with a variable that is not set."""
    return [item for part in re.split("[,;]", text) for item in items_in(part) or [""]]


def numbers_in(text: str) -> list[str]:
    """Like ``items_in``, for items that may be numbers, such as ids. Raises ValueError for ``1,115``."""
    if found := _WITH_THOUSANDS.search(text):
        shown = found[0][:40]
        raise ValueError(
            f"{shown} may be one number or several: write {shown.replace(',', '')} or {shown.replace(',', ' ')}"
        )
    return items_in(text)
