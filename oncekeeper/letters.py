# A private module that defines public names. Programs import those from `oncekeeper`.
"""The ``Letter`` that tells an application about a dead letter, a cancelled task, or a task in doubt."""

from __future__ import annotations

from typing import Any

import msgspec

# The names of the handlers that get the letters, in each application.
ON_DEAD = "on_dead"
ON_HELD = "on_held"

# No function has such a name. Programs of earlier releases may have an ordinary task ``on_cancelled``.
ON_CANCELLED = "oncekeeper:on_cancelled"
ON_RULED = "oncekeeper:on_ruled"


class Letter(msgspec.Struct, frozen=True):
    """A task that became a dead letter, that was cancelled, or that may have run and waits for a person.

    ``arguments`` is empty if the letter would otherwise be larger than a task's body may be.

    If a person resolves a task in doubt as executed, the handler with the name "oncekeeper:on_ruled" gets a letter
    after the task's end. It also gets one if the resolution came too late, so it must check how the task has ended.
    """

    id: str
    handler: str
    arguments: dict[str, Any]
    reason: str
