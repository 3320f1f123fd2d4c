"""Finds a task by the id that Celery gave it, which is the one in logs, in Sentry and in result backends.

That id stands only in the task's arguments, and nothing has an index of them. So this asks for the tasks one by
one, and stops after some.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import islice

from oncekeeper.cli.api import Api
from oncekeeper.cli.output import CliError

LOOKED_AT_MAX = 300
"""Tasks of each state."""
# Retries have the same id. This order finds the one that has not ended, or else the last.
_STATES = ("suspect", "running", "waiting", "delayed", "dead", "executed", "cancelled")
_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


def is_celery_id(text: str) -> bool:
    return _UUID.fullmatch(text) is not None


def task_of(api: Api, celery_id: str) -> str:
    """Returns Oncekeeper's id. Raises CliError."""
    for state in _STATES:
        for task_id in islice(_celery_tasks(api, state), LOOKED_AT_MAX):
            arguments = api.get(f"/v1/tasks/{task_id}").get("body")
            if isinstance(arguments, dict) and arguments.get("id") == celery_id:
                return task_id
    raise CliError(
        f"found no task with the Celery id {celery_id}. Only the first {LOOKED_AT_MAX} tasks of each state were "
        "searched, so it may exist and may have run: see `oncekeeper task list --handler celery.NAME`"
    )


def _celery_tasks(api: Api, state: str) -> Iterator[str]:
    for page in islice(api.pages("/v1/tasks", state=state, limit=LOOKED_AT_MAX), 3):
        for row in page["tasks"]:
            if (row.get("handler") or "").startswith("celery.") and row.get("queue") != "celery.oncekeeper":
                yield row["id"]
