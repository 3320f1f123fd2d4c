"""Refuses stored data whose format is newer than this release. Data without a format number has format 1."""

from __future__ import annotations

import re

FORMATS_TABLE = "oncekeeper_formats"
"""This table has the columns ``name`` and ``format``, and is in the schema of the tables that it names. Nodes may
lack the right to create tables in a user's database. So this table is created only by a release that changes one of
our tables there."""
FORMAT_LINE = re.compile(r"format ([0-9]{1,4})")
"""From format 2 on, small files of text begin with this line. Format 1 lacks it, because release 0.1.0 reads
these files, too, and would not understand it."""


def too_new(found: int, newest: int) -> str:
    """Returns why something of this format cannot be read, or "" if it can."""
    if found <= newest:
        return ""
    return (
        f"format={found} is newer than format={newest}, the newest that this version reads: "
        "use the newer Oncekeeper that wrote it"
    )


def after_format_line(text: str, newest: int) -> str:
    """Returns a text without its FORMAT_LINE. Raises ValueError if that line names a newer format."""
    first, _, rest = text.partition("\n")
    if (named := FORMAT_LINE.fullmatch(first.strip())) is None:
        return text
    if why := too_new(int(named[1]), newest):
        raise ValueError(why)
    return rest
