"""One suite for every store of delayed tasks (tests/support/delayed_suite.py): those of one machine."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from oncekeeper.log.embedded.log import EmbeddedLog, open_log
from oncekeeper.log.memory import MemoryLog
from tests.support.delayed_suite import *  # noqa: F403
from tests.support.delayed_suite import Clock
from tests.support.recovered_times_suite import *  # noqa: F403


@pytest.fixture(params=["embedded", "embedded, all is far off", "memory"])
def log(request: pytest.FixtureRequest, tmp_path: Path, clock: Clock) -> Iterator[EmbeddedLog | MemoryLog]:
    makers: dict[str, Callable[[], EmbeddedLog | MemoryLog]] = {
        "embedded": lambda: open_log(tmp_path / "tasks.db", create=True, partitions=4, clock_ms=clock),
        "embedded, all is far off": lambda: open_log(
            tmp_path / "tasks.db", create=True, partitions=4, clock_ms=lambda: 0
        ),
        "memory": lambda: MemoryLog(4, clock),
    }
    log = makers[request.param]()
    yield log
    log.close()
