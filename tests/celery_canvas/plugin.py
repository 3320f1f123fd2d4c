"""A plugin for pytest. It chooses one part of the tests, and starts no worker if our nodes run the tasks."""

import os
from contextlib import nullcontext

from celery.contrib.testing import worker

if os.environ["TEST_BROKER"].startswith("oncekeeper:"):
    worker.start_worker = lambda *_, **__: nullcontext()


def pytest_collection_modifyitems(items):
    part, parts = map(int, os.environ["ONCE_TEST_PART"].split("/"))
    items[:] = items[part::parts]
