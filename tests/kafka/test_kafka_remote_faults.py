"""Remote workers under faults, and beside nodes that run tasks themselves, with the log on a real broker."""

import os

import pytest

from tests.support import mixed_suite, worker_storm

pytestmark = pytest.mark.nightly


def is_for_search(test):
    """Only the choice of queues is Kafka's own matter. The other cases run each night on another log, and
    test_kafka_workflows.py kills remote workers."""
    return test is not test_workers_serve_the_queue_that_the_nodes_leave_out


@pytest.fixture
def log(kafka, prefix):
    return {"log": f"kafka://{kafka.bootstrap()}/{prefix}", "partitions": 6}


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can make hosts")
def test_nothing_is_lost_and_nothing_takes_effect_twice(tmp_path, log):
    worker_storm.nothing_is_lost_and_nothing_takes_effect_twice(tmp_path, log)


def test_workers_get_what_the_nodes_have_no_room_for(tmp_path, log):
    mixed_suite.workers_get_what_the_nodes_have_no_room_for(tmp_path, log)


def test_workers_serve_the_queue_that_the_nodes_leave_out(tmp_path, log):
    mixed_suite.workers_serve_the_queue_that_the_nodes_leave_out(tmp_path, log)
