"""The application of Celery's integration tests, with the settings of their conftest.py."""

import os

from celery import Celery
from t.integration.tasks import ClassBasedAutoRetryTask

app = Celery(
    "celery.tests",
    broker="oncekeeper://",
    backend=os.environ["TEST_BACKEND"],
    include=["t.integration.tasks", "celery.contrib.testing.tasks"],
)
app.conf.update(result_extended=True, task_create_missing_queues=False, timezone="UTC")
app.conf.worker_concurrency = 1  # as Celery's own worker has in these tests
app.register_task(ClassBasedAutoRetryTask)
