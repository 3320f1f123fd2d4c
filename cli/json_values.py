"""Reads a JSON value from the command line. Not in cli/options.py, because `--help` must not load msgspec."""

from __future__ import annotations

import msgspec

from oncekeeper.cli.output import BadUsage
from oncekeeper.text.cutting import QUOTED_CHARS, cut


def json_in(field: str, text: str) -> msgspec.Raw:
    try:
        return msgspec.json.decode(text.removeprefix("\ufeff"), type=msgspec.Raw)
    except msgspec.DecodeError, UnicodeError, RecursionError:
        raise BadUsage(
            f"{field}: {cut(text, QUOTED_CHARS)} is no JSON; a text needs quotes, as in '\"yes\"'"
        ) from None
