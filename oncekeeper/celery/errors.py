"""The errors that only Celery's tasks get."""

from __future__ import annotations

from oncekeeper import OncekeeperError


class LateCommitFailed(OncekeeperError):
    """The task's code has returned, but a hook may not have committed its writes (late_commits.py)."""


class NotSupported(OncekeeperError):
    """For parts of Celery that Oncekeeper does not have."""

    def __init__(self, what: str, advice: str = "") -> None:
        # With one argument, it is the whole text: Celery's result backends rebuild errors from their ``args``.
        super().__init__(f"Oncekeeper does not support {what}: {advice}" if advice else what)
