"""A table of errors, from their docstrings."""

from __future__ import annotations

import oncekeeper
from oncekeeper.errors import Interruption
from tests.support.reference.text import codes, line, table


def markdown(*names: str) -> str:
    rows = []
    for name in names:
        error = getattr(oncekeeper, name)
        shown = [BaseException if base is Interruption else base for base in error.__bases__]  # it is private
        bases = [base.__name__ for base in shown if base is not oncekeeper.OncekeeperError]
        rows.append((f"`{name}`", codes(bases), line(error.__doc__)))
    return table(("error", "subclass of", "meaning"), rows)
