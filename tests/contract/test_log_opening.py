"""Opening the embedded log: whoever comes at the same moment makes it once, and all of them may use it."""

from __future__ import annotations

import sqlite3
import threading
import time
from contextlib import closing
from pathlib import Path

import pytest

from oncekeeper.log.embedded.log import open_log

TOGETHER = 6
ROUNDS = 40


def test_those_who_open_a_new_log_at_the_same_moment_all_get_it(tmp_path: Path) -> None:
    failures: list[Exception] = []
    for number in range(ROUNDS):
        folder = tmp_path / str(number)
        (folder / "log").mkdir(parents=True)
        barrier = threading.Barrier(TOGETHER)

        def come(folder: Path = folder, barrier: threading.Barrier = barrier) -> None:
            barrier.wait()
            try:
                open_log(folder, create=True, partitions=12, cluster_id="0" * 32).close()
            except Exception as error:  # noqa: BLE001  # told below
                failures.append(error)

        threads = [threading.Thread(target=come) for _ in range(TOGETHER)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    assert failures == []


def test_a_new_file_that_another_process_writes_to_is_waited_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "tasks.db"
    with closing(sqlite3.connect(file, isolation_level=None)) as other:
        other.execute("BEGIN IMMEDIATE")
        monkeypatch.setattr(time, "sleep", lambda _: other.rollback())
        with closing(open_log(file, create=True)) as log:
            assert not other.in_transaction, "it did not wait"
            assert set(log.ends().values()) == {0}
