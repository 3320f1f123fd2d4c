"""The suite of stores of delayed tasks on Kafka, with no more rights than the documentation names."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from oncekeeper.log.kafka.log import KafkaLog
from tests.support.delayed_suite import *  # noqa: F403
from tests.support.kafka_broker import tested_version
from tests.support.kafka_delayed import opened
from tests.support.kafka_rights import LOGIN, Account

pytestmark = pytest.mark.nightly


def is_for_search(_test, **_) -> bool:
    """`make nightly` runs this file only on the oldest Kafka. On the newest, test_kafka_delayed_contract.py runs
    the suite, and test_kafka_rights.py tests the rights."""
    return not tested_version()


@pytest.fixture
def copies() -> bool:
    return True


@pytest.fixture
def log(account: Account, tmp_path: Path) -> Iterator[KafkaLog]:
    with opened(account.url, tmp_path / "delays.db", partitions=4, settings=LOGIN) as log:
        yield log
