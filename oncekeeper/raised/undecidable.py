"""How a check says that it will never be able to tell (no I/O)."""

from __future__ import annotations

from oncekeeper.errors import OncekeeperError

COVERS_OLDER = "_covers_older"
"""A key in the ``__dict__`` of a check's CurrentTask: whether the doubt is about attempts that are older than the
task's fence. Then the evidence must reach further back."""


class Undecidable(OncekeeperError):
    """The evidence is gone, so the node asks a person at once."""


def is_undecidable(error: str) -> bool:
    """``error``: the line that a worker has reported for a check. It begins with the name of the error's class."""
    return error.startswith(f"{Undecidable.__name__}: ")
