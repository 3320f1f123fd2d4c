"""Imports the tasks of the project's applications."""

from __future__ import annotations

import logging
import pkgutil
import re
from importlib import import_module
from pathlib import Path

from django.apps import apps
from django.utils.module_loading import module_has_submodule

_OURS = re.compile(rb"oncekeeper|django[._]tasks")

_log = logging.getLogger("oncekeeper.django")


def import_tasks() -> None:
    """Imports ``tasks`` of each installed application. If that is a package, imports its modules, too."""
    for config in apps.get_app_configs():
        if not module_has_submodule(config.module, "tasks"):
            continue
        is_ours = _may_be_ours(Path(config.path))
        try:
            module = import_module(f"{config.name}.tasks")
        except Exception as error:
            if is_ours:
                raise
            # Installed packages often have tasks for a library that the project does not use.
            _log.info("%s.tasks is left out: %s", config.name, error)
            continue
        places = getattr(module, "__path__", ()) if is_ours else ()
        for found in pkgutil.walk_packages(list(places), f"{module.__name__}."):
            inner = found.name.removeprefix(module.__name__).split(".")
            if not any(
                part in ("tests", "conftest", "__main__") or part.startswith("test_") for part in inner
            ):
                import_module(found.name)


def _may_be_ours(folder: Path) -> bool:
    """Whether an application is a part of the project, or an installed package whose tasks are for us."""
    if not {"site-packages", "dist-packages"} & set(folder.parts):
        return True
    files = [*folder.glob("tasks.py"), *folder.glob("tasks/**/*.py")]
    return any(_OURS.search(file.read_bytes()) for file in files)
