"""Wraps the handlers of a user's application. Each records in the sink when it starts and when it has returned.

The sink is not exact here: if a handler is killed between its effect and its return, there is no record of the
effect. So a task that has started may have taken effect. Checks, ``on_doubt`` and all other options are those of
the application.
"""

from __future__ import annotations

import functools
import inspect
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from oncekeeper import App, current_task
from oncekeeper.chaos.workload.sink import EFFECT, START, Sink
from oncekeeper.chaos.workload.traps import AFTER, BEFORE, HOME, befall
from oncekeeper.loading import load_app

# Environment variables with the user's application and its directory.
APP = "CHAOS_APP"
APP_DIR = "CHAOS_APP_DIR"


def wrap(app: App, home: Path) -> App:
    sink = Sink(home / "effects")
    for handler in app.handlers.values():
        assert handler.signature  # make it now from the original function, before the wrapper replaces that
        handler.function = _told(handler.function, sink, home)
    return app


def _told(function: Callable[..., Any], sink: Sink, home: Path) -> Callable[..., Any]:
    @contextmanager
    def recorded() -> Iterator[None]:
        task = current_task()
        sink.append(START, task.id_text, task.fence)
        befall(home, task.id_text, BEFORE)
        yield
        sink.append(EFFECT, task.id_text, task.fence)
        befall(home, task.id_text, AFTER)

    if inspect.iscoroutinefunction(function):

        @functools.wraps(function)
        async def told_async(*args: Any, **kwargs: Any) -> Any:
            with recorded():
                return await function(*args, **kwargs)

        return told_async

    @functools.wraps(function)
    def told(*args: Any, **kwargs: Any) -> Any:
        with recorded():
            return function(*args, **kwargs)

    return told


def __getattr__(name: str) -> Any:
    # Load the application only when a node asks for ``app``, and not when this module is imported.
    if name != "app":
        raise AttributeError(name)
    app = load_app(os.environ[APP], os.environ.get(APP_DIR) or None)
    globals()["app"] = made = wrap(app, Path(os.environ[HOME]))
    return made
