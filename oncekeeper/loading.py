# A private module that defines public names. Programs import those from `oncekeeper`.
"""Imports the application that a node or a command names."""

from __future__ import annotations

import importlib
import os
import sys
from importlib.util import find_spec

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
        module, found = _find(module_name, attribute)
    except (Exception, SystemExit) as error:
        # The user's module may raise anything at import. The node must report it, and not start.
        place = f" (from {os.path.abspath(app_dir)})" if app_dir is not None else ""
        raise ApplicationError(
            f"app={target!r}: importing {module_name}{place} failed: {type(error).__name__}: {error}"
        ) from error
    if _is_celery(found):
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


def _find(module_name: str, attribute: str) -> tuple[object, object]:
    """Returns the module, and what it has under that name, or None.

    Commands add ":app" to a name without a colon. So "NAME:app" also means whatever `celery -A NAME` finds."""
    try:
        module = importlib.import_module(module_name)
    except ModuleNotFoundError as error:  # the last part may be an attribute
        if attribute == "app" and error.name == module_name and (celery := _as_celery_finds(module_name)):
            return None, celery
        raise
    found: object = module
    for name in attribute.split("."):
        found = getattr(found, name, None)
    if attribute == "app" and not isinstance(found, App) and not _is_celery(found):
        return module, _as_celery_finds(module_name) or found
    return module, found


def _as_celery_finds(name: str) -> object:
    if hasattr(sys.modules.get(name), "__path__") and find_spec(f"{name}.celery"):
        importlib.import_module(f"{name}.celery")  # Celery would hide its errors
    if "celery" not in sys.modules:
        return None
    try:
        found = importlib.import_module("celery.app.utils").find_app(name, imp=importlib.import_module)
    except AttributeError, ImportError:  # the caller reports that it has found nothing
        return None
    return found if _is_celery(found) else None


def _is_celery(found: object) -> bool:
    return isinstance(found, getattr(sys.modules.get("celery"), "Celery", ()))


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
