"""A plugin for pytest. It chooses the tests of one part, and writes down how each has ended."""

import json
import os
from contextlib import nullcontext
from fnmatch import fnmatchcase
from pathlib import Path

import pytest
from celery.contrib.testing import worker

from oncekeeper.chaos.harness.waiting import eventually

NOT_RUN = ("test_run_worker", "test_on_failure_returns_fast_with_unreachable_backend")
"""They do not use the broker under test, and connect to a fixed host or port that is not the test's own."""
ON_ANOTHER_BROKER = "*::test_fixture_teardown_releases_backend_connections"
"""It starts twenty workers on Celery's broker in memory, which takes minutes and tells nothing of ours."""
WITHOUT_A_BROKER = "*test_redis_backend.py::test_pubsub_*"
"""They send no task, and expect that nobody is subscribed in Redis. So they fail after other tests."""
_outcomes = set()

if os.environ["ONCE_TEST_SIDE"] == "hosted":
    worker.start_worker = lambda *_, **__: nullcontext()


def pytest_ignore_collect(collection_path):
    return collection_path.name == "test_backend.py" or None  # it needs Azure's library, and an account


def pytest_collection_modifyitems(items):
    part, parts = map(int, os.environ["ONCE_TEST_PART"].split("/"))
    left_out = json.loads(Path(os.environ["ONCE_TEST_LEFT_OUT"]).read_text())
    left_out += ON_ANOTHER_BROKER, WITHOUT_A_BROKER
    # Divide before leaving out, so that Redis gets the same part as the side whose tests it tries again.
    of_part = [each for each in items if each.name not in NOT_RUN][part::parts]
    items[:] = [each for each in of_part if not any(fnmatchcase(each.nodeid, one) for one in left_out)]


@pytest.fixture(autouse=True)
def errbacks_in_any_order(request, monkeypatch):
    """A test waits for the first of 42 errbacks, and then expects the others without waiting. That holds only if
    no errback passes a task with another name. So wait for each; the test still counts its calls."""
    module = request.module
    if count := getattr(module, "await_redis_count", None):

        def waits_and_counts(expected_count, **options):
            if options.get("timeout") == 0:
                redis = module.get_redis_connection()
                eventually("the errback has run", lambda: redis.exists(options["redis_key"]))
            count(expected_count, **options)

        monkeypatch.setattr(module, "await_redis_count", waits_and_counts)


def pytest_runtest_logreport(report):
    _outcomes.add(report.outcome)  # of its set-up, its subtests, its call and its teardown


def pytest_runtest_logfinish(nodeid):
    worst = min(_outcomes, key=("failed", "skipped", "passed").index)
    _outcomes.clear()
    with open(os.environ["ONCE_TEST_OUTCOMES"], "a") as file:
        file.write(json.dumps([nodeid, worst]) + "\n")
