"""Importing this module starts Django and finds the tasks. Workers do that, because the App includes it."""

import django
from django.apps import apps
from django.conf import settings
from django.utils.module_loading import import_string

from oncekeeper.django.conf import WrongSetting
from oncekeeper.django.discovery import import_tasks

if not apps.ready:
    django.setup()
if not apps.is_installed("oncekeeper.django"):
    raise WrongSetting('add "oncekeeper.django" to INSTALLED_APPS')
import_tasks()
for _given in getattr(settings, "TASKS", {}).values():
    if hasattr(_backend := import_string(_given["BACKEND"]), "declare_tasks"):  # as ours has
        _backend.declare_tasks()
