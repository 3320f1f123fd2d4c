"""The application of real_app.py, and a handler that says when it began."""

from __future__ import annotations

from oncekeeper import current_task
from tests.support.real_app import HOME, app, checked, effect
from tests.support.stamps import add_stamp, boot_ns

__all__ = ["app"]


@checked()
def stamp(name: str) -> None:
    at_ns = boot_ns()
    task = current_task()
    add_stamp(HOME, task.id_text, task.fence, at_ns)
    effect(name)
