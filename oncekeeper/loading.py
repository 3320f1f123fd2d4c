"""Imports the application that a node or a command names."""

from __future__ import annotations

import importlib
import os
import sys

from oncekeeper.app import App
from oncekeeper.errors import ApplicationError, OncekeeperError
from oncekeeper.host.libraries import require

_CELERY_ADAPTER = "oncekeeper.celery.application"
"""It is loaded by name, like the plugins of logs, because it builds on the library, and needs Celery."""


def load_app(target: str, app_dir: str | os.PathLike[str] | None = None) -> App:
    """Imports, verifies and returns the application that ``target`` names, such as "package.module:name".

    It may be a Celery application. ``app_dir`` is put at the front of ``sys.path``. Raises ApplicationError with
    the reason if there is no usable application.
    """
    module_name, _, attribute = target.partition(":")
    if not module_name or not attribute:
        raise ApplicationError(f"app={target!r} must be MODULE:NAME, such as shop.tasks:app")
    if app_dir is not None:
        directory = os.path.abspath(app_dir)
        if not os.path.isdir(directory):
            raise ApplicationError(f"app={target!r}: the directory {directory} does not exist")
        if sys.path[:1] != [directory]:
            sys.path.insert(0, directory)
    try:
        module = importlib.import_module(module_name)
    except (Exception, SystemExit) as error:
        # The user's module may raise anything at import. The node must report it, and not start.
        place = f" (from {os.path.abspath(app_dir)})" if app_dir is not None else ""
        raise ApplicationError(
            f"app={target!r}: importing {module_name}{place} failed: {type(error).__name__}: {error}"
        ) from error
    found: object = module
    for name in attribute.split("."):
        found = getattr(found, name, None)
    celery = sys.modules.get("celery")
    if celery is not None and isinstance(found, celery.Celery):
        found = _of_celery(found, target)
    if not isinstance(found, App):
        apps = [name for name, value in vars(module).items() if isinstance(value, App)]
        hint = f"; it has {', '.join(apps)}" if apps else ""
        raise ApplicationError(
            f"app={target!r}: {module_name} has no App named {attribute!r} (found {type(found).__name__}){hint}"
        )
    try:
        found.import_included()
    except ApplicationError as error:
        raise ApplicationError(f"app={target!r}: {error}") from error.__cause__
    if not found.handlers:
        raise ApplicationError(f"app={target!r}: {found.name} has no tasks")
    try:
        found.verify()
    except ApplicationError as error:
        raise ApplicationError(f"app={target!r}: {error}") from None
    return found


def _of_celery(celery: object, target: str) -> App:
    try:
        require("celery")
        app: App = importlib.import_module(_CELERY_ADAPTER).app_of(celery)
    except OncekeeperError as error:
        raise ApplicationError(f"app={target!r}: {error}") from None
    except (Exception, SystemExit) as error:
        raise ApplicationError(
            f"app={target!r}: importing its tasks failed: {type(error).__name__}: {error}"
        ) from error
    return app
