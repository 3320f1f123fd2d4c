"""What a connection needs of the source of its tasks."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from kombu import Message


class Feed(Protocol):
    """The tasks of Celery's own worker."""

    def consume(self, queue: str, tag: str, callback: Callable[[Message], None]) -> None: ...

    def cancel(self, tag: str) -> None:
        """Ignores a tag that it does not know."""

    def qos(self, prefetch_count: int) -> None: ...

    def fileno(self) -> int:
        """Is readable when ``deliver`` may have something."""

    def deliver(self) -> bool:
        """Calls the callbacks, and returns whether there was a message. Never waits."""
