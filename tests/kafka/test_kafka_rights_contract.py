"""The suite of the port on Kafka, with no more rights than the documentation names."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from oncekeeper.log.kafka.log import open_kafka
from oncekeeper.log.port import TaskLog
from tests.support.kafka_broker import tested_version
from tests.support.kafka_rights import LOGIN, Account
from tests.support.log_suite import *  # noqa: F403
from tests.support.log_suite import RealClock

pytestmark = pytest.mark.nightly


def is_for_search(_test, **_) -> bool:
    """`make nightly` runs this file only on the oldest Kafka. On the newest, test_kafka_contract.py runs the
    suite, and test_kafka_rights.py tests the rights."""
    return not tested_version()


@pytest.fixture
def clock() -> RealClock:
    return RealClock()


@pytest.fixture
def log(account: Account) -> Iterator[TaskLog]:
    log = open_kafka(account.url, create=True, partitions=4, settings=LOGIN)
    yield log
    log.close()
