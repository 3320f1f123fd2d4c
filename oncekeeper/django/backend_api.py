"""The names of Django's tasks framework: of ``django.tasks``, or of its backport ``django_tasks``.

The backport is used if it is an installed application, or if Django is older than version 6."""

from importlib import import_module
from importlib.util import find_spec

from django.conf import settings

from oncekeeper.host.libraries import require

_is_backport = any(each.partition(".")[0] == "django_tasks" for each in settings.INSTALLED_APPS)
PACKAGE = "django_tasks" if _is_backport or find_spec("django.tasks") is None else "django.tasks"
if PACKAGE == "django_tasks":
    require("django-tasks")

base = import_module(f"{PACKAGE}.base")
exceptions = import_module(f"{PACKAGE}.exceptions")
signals = import_module(f"{PACKAGE}.signals")
BaseTaskBackend = import_module(f"{PACKAGE}.backends.base").BaseTaskBackend
InvalidTask = getattr(exceptions, "InvalidTask", None) or exceptions.InvalidTaskError
normalize_json = import_module(
    "django_tasks.utils" if PACKAGE == "django_tasks" else "django.utils.json"
).normalize_json
