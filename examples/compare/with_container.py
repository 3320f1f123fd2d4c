"""The task of live traffic for `oncekeeper run`, with the default settings."""

from __future__ import annotations

from collections.abc import Callable

import tasks

from oncekeeper import App

app = App("compare")
live = app.task(tasks.live)


def connect(way: str) -> Callable[..., object]:
    return live.submit
