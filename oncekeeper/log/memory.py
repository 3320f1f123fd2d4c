"""A task log in memory, for tests and simulations: the embedded log without its file."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from pathlib import Path

from oncekeeper.host.libraries import require_sqlite
from oncekeeper.log.embedded.file import make_tables
from oncekeeper.log.embedded.log import EmbeddedLog
from oncekeeper.message.times import wall_ms


class MemoryLog(EmbeddedLog):
    """The first task goes to partition 0, so that tests know where tasks are."""

    def __init__(self, partitions: int = 12, clock_ms: Callable[[], int] = wall_ms) -> None:
        require_sqlite()
        database = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
        make_tables(database, partitions, cluster_id="")
        super().__init__(database, Path(":memory:"), partitions, "", 0, clock_ms)
        self._turns.turn = 0

    def close(self) -> None:
        """Does nothing, because the tasks would be lost. A test may close the log with a node, and read it then."""
