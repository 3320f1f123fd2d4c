"""Gives a second submit of a ``unique`` task the id of the first one.

Only the id depends on this. Nodes merge such tasks in any case, so after any trouble the submit stores its task,
and keeps its own id. node/operations/first_tasks.py answers the questions.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import msgspec

from oncekeeper.context import running_task
from oncekeeper.dedup.ids import TaskId, id_text, parse_id
from oncekeeper.dedup.value_rules import parse_rule
from oncekeeper.errors import OncekeeperError
from oncekeeper.submits import inherited
from oncekeeper.submits.options import Options

TIMEOUT_S = 3.0  # longer than a node waits before it answers
PAUSE_S = 10.0  # after a request has failed


def takes_first_id(per: str, options: Options) -> bool:
    """Whether a submit that is made here and now may get the id of another task.

    A key must be stored, and a task with a delay or ``after`` is merged only when that wait is over. The task of a
    handler or block may never be stored, and counts for ``with_children``."""
    if not per or (rule := parse_rule(per)) is None or not rule.unique:
        return False
    if options.key is not None or options.delay_ms is not None or options.due_ms or options.after:
        return False
    return running_task() is None and inherited.open_block.get() is inherited.pool_call.get() is None


class FirstIds:
    """``request``: as ``Client.request``."""

    def __init__(self, request: Callable[..., dict[str, Any]]) -> None:
        self._request = request
        self._pause_until = float("-inf")

    def find(self, handler: str, body: bytes, own: TaskId | None = None) -> TaskId | None:
        """Returns the task into which a new task with this body would be merged. With ``own``: into which this
        stored task was merged. None if there is none, or if no node can tell."""
        if time.monotonic() < self._pause_until:
            return None
        asked = {"handler": handler, "body": msgspec.Raw(body)} | (
            {} if own is None else {"id": id_text(own)}
        )
        try:
            first = self._request("POST", "/v1/tasks/first", json=asked, timeout_s=TIMEOUT_S)["id"]
        except OncekeeperError:
            self._pause_until = time.monotonic() + PAUSE_S
            return None
        return None if first is None else parse_id(first)
