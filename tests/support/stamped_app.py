"""The application of real_app.py, and a handler that says when it began."""

from __future__ import annotations

import os

from oncekeeper import current_task
from oncekeeper.chaos.workload.traps import node_pid
from tests.support.real_app import app, checked, effect
from tests.support.recorder import record
from tests.support.stamps import boot_ns

__all__ = ["app"]


@checked()
def stamp(name: str) -> None:
    at_ns = boot_ns()
    task = current_task()
    record("stamps", task.id_text, task.fence, os.getpid(), node_pid(), at_ns)
    effect(name)
