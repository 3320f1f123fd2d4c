"""Oncekeeper in a Django project: add "oncekeeper.django" to INSTALLED_APPS (docs/start/django.md).

``app`` is the project's App, and ``task`` and ``workflow`` are its decorators. They are made at their first use,
because Django imports this package before it has loaded the applications.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from oncekeeper.host.libraries import require

if TYPE_CHECKING:
    from oncekeeper.django.project import app, task, workflow

__all__ = ["app", "task", "workflow"]

require("django", by="oncekeeper.django")

if not TYPE_CHECKING:  # a type checker that saw __getattr__ would accept any name

    def __getattr__(name: str) -> object:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(_project(), name)


def _project() -> object:
    import django
    from django.apps import apps
    from django.core.exceptions import AppRegistryNotReady

    try:
        return import_module(f"{__name__}.project")
    except AppRegistryNotReady:
        # The App loads the backends of the databases, and one has imported a model. Only this is a reason to
        # start Django here, because its models may import the module that is asking for ``task``.
        if apps.loading:
            raise
    django.setup()
    return import_module(f"{__name__}.project")
