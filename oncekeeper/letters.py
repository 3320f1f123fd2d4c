"""The ``Letter`` that tells an application about a dead letter, a cancelled task, or a task in doubt."""

from __future__ import annotations

from typing import Any

import msgspec

ON_DEAD, ON_HELD, ON_CANCELLED = "on_dead", "on_held", "on_cancelled"
"""The names of the handlers that get the letters, in each application."""


class Letter(msgspec.Struct, frozen=True):
    """A task that became a dead letter, that was cancelled, or that may have run and waits for a person.

    ``arguments`` is empty if the letter would otherwise be larger than a task's body may be.
    """

    id: str
    handler: str
    arguments: dict[str, Any]
    reason: str
