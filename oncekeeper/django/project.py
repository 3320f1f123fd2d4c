"""The App of the Django project."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Any

from django.conf import settings

from oncekeeper.app import App
from oncekeeper.django.conf import NOT_IN_PRODUCTION, WrongSetting, read_settings
from oncekeeper.django.connections import look_after_connections
from oncekeeper.django.isolation import is_testing
from oncekeeper.django.outbox import DjangoOutbox
from oncekeeper.errors import InvalidHandler
from oncekeeper.handlers import Handler

_log = logging.getLogger("oncekeeper.django")


class ProjectApp(App):
    outbox: DjangoOutbox

    def __init__(self) -> None:
        self.settings = given = read_settings()
        self._has_default_limit = not given.task_defaults.keys().isdisjoint(("time_limit", "ttr"))
        defaults: Any = {"retries": 0, **given.task_defaults}
        if not self._has_default_limit:
            defaults["time_limit"] = "none"
        try:
            include = ("oncekeeper.django.start", *given.include)
            super().__init__(given.name, include=include, threads=given.threads, **defaults)
        except (InvalidHandler, TypeError) as error:
            raise WrongSetting(f"ONCEKEEPER: {error}") from None
        if "NAME" not in getattr(settings, "ONCEKEEPER", {}) and (module := settings.SETTINGS_MODULE):
            self._application += ":" + module.partition(".")[0]
        self.outbox = DjangoOutbox(self, given.databases)
        look_after_connections(self)
        self.worker_start(self._beware_of_dev)

    def _beware_of_dev(self) -> None:
        """`oncekeeper dev` deletes a cluster that it has made, with the tasks that it has taken from the outbox."""
        if not is_testing() and self.settings.databases and self.client.cluster.is_of_dev:
            if not settings.DEBUG:
                raise WrongSetting(NOT_IN_PRODUCTION)
            _log.warning(
                "tasks that have not run are lost when `dev` ends; `manage.py oncekeeper dev` keeps them"
            )

    def default_name(self, function: Callable[..., Any], short: str) -> str:
        """Includes the module, because two applications of a project may each have a task ``notify``."""
        return f"{function.__module__}.{short}"

    def _make(self, name: str, function: Callable[..., Any], options: Mapping[str, Any]) -> Handler:
        has_limit = self._has_default_limit or options.get("time_limit") or options.get("ttr")
        if options.get("kind") == "pulled" and not has_limit:
            # Such a task needs a limit, or a dead program would keep it forever.
            options = {**options, "time_limit": 30, "ttr": None}
        handler = super()._make(name, function, options)
        if handler.kind in ("cpu", "isolated") and not handler.concurrency:
            # THREADS does not count processes, of which a large machine has one for each core. It is set here and
            # not as an option, because with ``per`` the option would hold for each value.
            handler.concurrency = self.settings.threads
        return handler


app = ProjectApp()
task = app.task
workflow = app.workflow
