"""Finds out which tasks to submit if the nodes run the user's application."""

from __future__ import annotations

import inspect
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

from oncekeeper.chaos.workload.load import Kind
from oncekeeper.cli.output import CliError
from oncekeeper.cli.preparing import check_application
from oncekeeper.cli.task_files import opened, tasks_in
from oncekeeper.loading import load_app
from oncekeeper.node.cluster.config import ConfigError
from oncekeeper.node.cluster.spawning import child_environment
from oncekeeper.text.text_files import BadText

ASK_S = 60


class BadTarget(Exception):
    """The application, or the file with its tasks, cannot be used. The message says why."""


def kinds_of(app: str, app_dir: Path, load: Path | None) -> tuple[Kind, ...]:
    """Returns what to submit: the lines of the file ``load``, or an empty body for each handler that needs no
    arguments."""
    try:
        check_application(app, app_dir)
    except (CliError, ConfigError) as error:
        raise BadTarget(str(error)) from error
    handlers = _describe(app, app_dir)
    if load is not None:
        return _from_lines(load, handlers)
    free = tuple(Kind(name, about["policy"], (b"{}",)) for name, about in handlers.items() if about["free"])
    if not free:
        raise BadTarget(
            f"app={app}: every handler needs arguments ({', '.join(handlers)}); say which with --load FILE, "
            'JSON lines like {"handler": "shop.charge", "body": {"order_id": 1}}'
        )
    return free


def describe(app: str, app_dir: str) -> dict[str, dict[str, Any]]:
    """Returns the handlers of the application. ``_describe`` calls this in a separate process, because it imports
    the user's code."""
    return {
        name: {
            "policy": handler.on_doubt,
            "free": all(
                each.default is not inspect.Parameter.empty
                for each in inspect.signature(handler.function).parameters.values()
                if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)
            ),
        }
        for name, handler in load_app(app, app_dir).handlers.items()
    }


def _describe(app: str, app_dir: Path) -> dict[str, dict[str, Any]]:
    script = (
        "import json, sys; from oncekeeper.chaos.scenarios.targets import describe; "
        "told = json.dumps(describe(sys.argv[1], sys.argv[2])); print('\\n' + told)"
    )
    asked = subprocess.run(
        [sys.executable, "-P", "-c", script, app, str(app_dir)],
        capture_output=True,
        text=True,
        env=child_environment(),
        timeout=ASK_S,
        check=False,
    )
    if asked.returncode:
        raise BadTarget(f"app={app} cannot be loaded:\n{asked.stderr[-1000:]}")
    # The application may print something when it is imported. Only the last line is ours.
    found: dict[str, dict[str, Any]] = json.loads(asked.stdout.splitlines()[-1])
    return found


def _from_lines(load: Path, handlers: dict[str, dict[str, Any]]) -> tuple[Kind, ...]:
    bodies: dict[str, list[bytes]] = {}
    try:
        with opened(load) as file:
            tasks = list(tasks_in(file))
    except OSError as error:
        raise BadTarget(f"load={load} cannot be read: {error}") from error
    except BadText as error:
        raise BadTarget(f"{load}, {error}") from error
    for number, task in tasks:
        handler = str(task.get("handler", ""))
        if handler not in handlers:
            raise BadTarget(f"{load}, line {number}: handler={handler} is none of {', '.join(handlers)}")
        bodies.setdefault(handler, []).append(bytes(task["body"]))
    if not bodies:
        raise BadTarget(f"load={load} holds no tasks")
    return tuple(Kind(name, handlers[name]["policy"], tuple(some)) for name, some in bodies.items())
