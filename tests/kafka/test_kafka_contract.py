"""The suite of the port on Kafka: a real broker."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from oncekeeper.chaos.local_kafka.broker import Kafka
from oncekeeper.dedup.ids import ids_of, keyed_id
from oncekeeper.log.fingerprints import fingerprint_of
from oncekeeper.log.kafka.log import open_kafka
from oncekeeper.log.port import TaskLog
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.operations.retry import _park
from tests.support.key_files import tasks_wait_for_missing_keys
from tests.support.log_suite import *  # noqa: F403
from tests.support.log_suite import RealClock


@pytest.fixture
def clock() -> RealClock:
    return RealClock()


@pytest.fixture
def log(kafka: Kafka, prefix: str) -> Iterator[TaskLog]:
    log = open_kafka(f"kafka://{kafka.bootstrap()}/{prefix}", create=True, partitions=4)
    yield log
    log.close()


def test_tasks_wait_for_missing_keys(kafka: Kafka, prefix: str, tmp_path: Path) -> None:
    url = f"kafka://{kafka.bootstrap()}/{prefix}"
    tasks_wait_for_missing_keys(lambda ring: open_kafka(url, create=True, partitions=4, ring=ring), tmp_path)


@pytest.mark.parametrize("is_passed", [False, True])
def test_a_retry_takes_the_first_submit_of_a_key(log, is_passed: bool) -> None:
    ids = ids_of([task_id := keyed_id("default", "a")])
    for body in b'{"cents":1}', b'{"cents":2}':
        log.append([TaskBatch(handler="pay", ids=ids, keys=("a",), bodies=(body,))])
    if is_passed:
        log.commit(log.ends())
    batch, _ = _park(log, task_id, lambda: log.find_passed([task_id]), is_cancelled=False)
    assert batch.bodies == (b'{"cents":1}',)


@pytest.mark.parametrize("is_bound", [False, True])
def test_a_retry_does_not_take_a_later_submit_that_is_still_unread(log, is_bound: bool) -> None:
    ids = ids_of([task_id := keyed_id("default", "a")])
    first = TaskBatch(handler="pay", ids=ids, keys=("a",), bodies=(b'{"cents":1}',))
    log.append([first])
    log.commit(log.ends())
    log.append([TaskBatch(handler="pay", ids=ids, keys=("a",), bodies=(b'{"cents":2}',))])
    bound = fingerprint_of(first) if is_bound else None
    batch, _ = _park(log, task_id, lambda: log.find_passed([task_id]), True, bound)
    assert batch.bodies == first.bodies
