"""The suite of the port on the logs of one machine; tests/kafka runs it on Kafka."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from oncekeeper.log.embedded.log import open_log
from oncekeeper.log.memory import MemoryLog
from oncekeeper.log.port import TaskLog
from tests.support.key_files import key_ring, tasks_wait_for_missing_keys
from tests.support.log_suite import *  # noqa: F403
from tests.support.log_suite import Clock
from tests.support.table_suite import *  # noqa: F403


@pytest.fixture(params=["embedded", "memory", "encrypted"])
def log(request: pytest.FixtureRequest, tmp_path: Path, clock: Clock) -> Iterator[TaskLog]:
    makers: dict[str, Callable[[], TaskLog]] = {
        "embedded": lambda: open_log(tmp_path / "tasks.db", create=True, partitions=4, clock_ms=clock),
        "memory": lambda: MemoryLog(4, clock),
        "encrypted": lambda: open_log(
            tmp_path / "tasks.db", create=True, partitions=4, clock_ms=clock, ring=key_ring(tmp_path / "keys")
        ),
    }
    log = makers[request.param]()
    yield log
    log.close()


def test_tasks_wait_for_missing_keys(tmp_path: Path) -> None:
    tasks_wait_for_missing_keys(
        lambda ring: open_log(tmp_path / "tasks.db", create=True, ring=ring), tmp_path
    )
    assert not any(b"marker" in file.read_bytes() for file in tmp_path.iterdir())
