"""How a check says that it will never be able to tell (pure)."""

from __future__ import annotations

from oncekeeper.errors import OncekeeperError


class Undecidable(OncekeeperError):
    """The evidence is gone, so the node asks a person at once."""


def is_undecidable(error: str) -> bool:
    """``error``: the line that a worker has reported for a check. It begins with the name of the error's class."""
    return error.startswith(f"{Undecidable.__name__}: ")
