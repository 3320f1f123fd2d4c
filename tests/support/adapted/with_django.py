"""Tasks of Django's framework."""

import django
from django.conf import settings

from tests.support.adapted.deeds import do, do_async, fail_if_planned, has_effect, time_out

settings.configure(
    INSTALLED_APPS=["oncekeeper.django", "django_tasks"],
    TASKS={"default": {"BACKEND": "oncekeeper.django.backend.OncekeeperBackend", "QUEUES": []}},
    ONCEKEEPER={"TASK_DEFAULTS": {"ttr": 30, "retries": 1}},
)
django.setup()

from django_tasks import signals, task  # noqa: E402

from oncekeeper.django import app  # noqa: E402
from oncekeeper.django.backend import task_options  # noqa: E402

task(task_options(check=has_effect, absent_after=0)(time_out))
task(do)
task(do_async)
signals.task_finished.connect(lambda **_: fail_if_planned("signal"), weak=False)


@app.middleware
def around(task):
    yield
    fail_if_planned("middleware")
