"""Which modules workers import to find Django's tasks.

A worker never imports what a message names. It imports, at its start, the modules ``tasks``, those of the setting
INCLUDE, and each module of the project that imports the tasks framework. Other processes use the same rule to
refuse a task that no worker would know.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from pathlib import Path

from django.apps import apps
from django.conf import settings

from oncekeeper.django.project import app

_IMPORTS_TASKS = re.compile(
    rb"^[ \t]*(?:from django[._]tasks(?:\.base)? import|import django[._]tasks\b|from django import .*\btasks\b)",
    re.MULTILINE,
)


def is_for_tests(module: str) -> bool:
    return any(part in ("tests", "conftest") or part.startswith("test_") for part in module.split("."))


def is_imported_by_workers(module: str) -> bool:
    """Call it after Django has started."""
    if any(module == f"{config.name}.tasks" for config in apps.get_app_configs()):
        return True
    for name in app.settings.include:
        package = name.removesuffix(".*")
        if module == package or (name != package and module.startswith(f"{package}.")):
            return True
    return module in project_modules()


@cache
def project_modules() -> tuple[str, ...]:
    """Returns the project's modules that import the tasks framework, and those in its packages ``tasks``."""
    folders = {config.name: Path(config.path) for config in apps.get_app_configs()}
    site = (getattr(settings, "SETTINGS_MODULE", None) or "").partition(".")[0]
    if site in sys.modules and (places := list(getattr(import_module(site), "__path__", ()))):
        folders.setdefault(site, Path(places[0]))
    in_tasks = tuple(f"{config.name}.tasks." for config in apps.get_app_configs())
    found = {
        module
        for package, folder in folders.items()
        if not {"site-packages", "dist-packages"} & set(folder.parts)
        for module, file in _modules_in(package, folder)
        if module.startswith(in_tasks) or _IMPORTS_TASKS.search(file.read_bytes())
    }
    return tuple(sorted(found))


def _modules_in(package: str, folder: Path) -> Iterator[tuple[str, Path]]:
    """Yields the name and the file of each module, without tests, migrations and programs."""
    for entry in os.scandir(folder):
        name = entry.name.removesuffix(".py")
        if not name.isidentifier() or name in ("migrations", "__main__") or is_for_tests(name):
            continue
        if entry.is_dir(follow_symlinks=False):
            # Only packages: another folder may hold uploaded files, which must never be imported.
            if Path(entry.path, "__init__.py").exists():
                yield from _modules_in(f"{package}.{name}", Path(entry.path))
        elif entry.name.endswith(".py") and entry.is_file():
            yield package if name == "__init__" else f"{package}.{name}", Path(entry.path)
