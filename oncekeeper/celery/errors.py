"""The error for parts of Celery that Oncekeeper does not have."""

from __future__ import annotations

from oncekeeper import OncekeeperError


class NotSupported(OncekeeperError):
    def __init__(self, what: str, advice: str = "") -> None:
        # With one argument, it is the whole text: Celery's result backends rebuild errors from their ``args``.
        super().__init__(f"Oncekeeper does not support {what}: {advice}" if advice else what)
