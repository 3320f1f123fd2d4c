"""Lets one part of the coordinator hand things to another, without calling it or importing it."""

from __future__ import annotations

from collections.abc import Sequence


class Mailbox[T](list[T]):
    """A list that one part of the coordinator fills, and another part empties with ``take``."""

    def take(self) -> Sequence[T]:
        if not self:
            return ()
        taken = self[:]
        self.clear()
        return taken
