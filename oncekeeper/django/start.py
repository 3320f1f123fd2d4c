"""Importing this module starts Django and finds the tasks. Workers do that, because the App includes it."""

import django
from django.apps import apps

from oncekeeper.django.conf import WrongSetting
from oncekeeper.django.discovery import import_tasks

if not apps.ready:
    django.setup()
if not apps.is_installed("oncekeeper.django"):
    raise WrongSetting('add "oncekeeper.django" to INSTALLED_APPS')
import_tasks()
