"""Refuses a container whose application is not the cluster's, before its node joins."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from oncekeeper.diskless.applications import Application, admit
from oncekeeper.node.diskless.database_wait import when_database_answers
from oncekeeper.worker.messages import HandlerInfo


async def admit_application(url: str, name: str, handlers: Iterable[HandlerInfo]) -> None:
    """``name``: "" stands for that of the handlers' App. Raises OtherApplication or LogUnusable."""
    infos = list(handlers)
    if prefix := next((info.app for info in infos), ""):
        application = Application(name or prefix, prefix, tuple(info.name for info in infos))
        await when_database_answers(partial(admit, url, application))
