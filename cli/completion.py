"""What the tab key offers: the names of handlers, queues and schedules, and the ids of recent tasks."""

from __future__ import annotations

import io
from collections.abc import Callable
from contextlib import redirect_stderr

import typer

from oncekeeper.cli.api import connect
from oncekeeper.cli.output import CliError

IDS_MAX = 100

Completer = Callable[[typer.Context, str], list[str]]


def _completer(rows: str, field: str, **query: object) -> Completer:
    """Returns a function that offers this field of the rows of ``/v1/ROWS``."""

    def complete(ctx: typer.Context, incomplete: str) -> list[str]:
        try:
            with redirect_stderr(io.StringIO()):  # a note would stand in the middle of the user's line
                answer = connect(ctx.params.get("cluster")).get(f"/v1/{rows}", **query)
        except CliError:
            return []  # the command itself will say what is wrong
        return [
            name for name in dict.fromkeys(row[field] for row in answer[rows]) if name.startswith(incomplete)
        ]

    return complete


def ids(state: str | None = None) -> Completer:
    return _completer("tasks", "id", state=state, limit=IDS_MAX)


handlers = _completer("handlers", "name")
queues = _completer("queues", "queue")
schedules = _completer("schedules", "name")
