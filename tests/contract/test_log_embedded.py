"""The embedded log as a file that several processes share, and that disks, crashes and other versions threaten."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import google_crc32c
import pytest

from oncekeeper.chaos.simulation.machines.disk import Loss
from oncekeeper.dedup.ids import Ids
from oncekeeper.errors import LogUnusable
from oncekeeper.log.embedded import file as log_file
from oncekeeper.log.embedded import run_index
from oncekeeper.log.embedded.file import log_path
from oncekeeper.log.embedded.log import EmbeddedLog, open_log
from oncekeeper.log.port import (
    RESULTS_KEPT_MS,
    Fetched,
    ParkedTask,
    TaskResult,
    Undecodable,
    UnknownAppend,
    Unsent,
)
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.effects.log_access import LogThread
from oncekeeper.node.leader import run_indexer
from tests.support.powerloss import PowerLossRecorder

ROOT = Path(__file__).parents[2]


@pytest.fixture
def log(tmp_path: Path) -> Iterator[EmbeddedLog]:
    log = open_log(tmp_path, create=True, partitions=4, cluster_id="one")
    yield log
    log.close()


def run(start: int, count: int, body: bytes = b"{}") -> TaskBatch:
    return TaskBatch(queue="q", handler="h", ids=Ids(((start, count),)), bodies=(body,) * count)


def sql(path: Path, statement: str, *values: object) -> None:
    database = sqlite3.connect(log_path(path))
    with database:
        database.execute(statement, values)
    database.close()


def ids_in(log: EmbeddedLog) -> list[int]:
    found: list[int] = []
    for partition in range(log.partitions):
        for fetched in log.read(partition, 0, 10**6, 10**9):
            assert isinstance(fetched, Fetched)
            found += [task_id for task_id in fetched.batch.ids if isinstance(task_id, int)]
    return sorted(found)


# --- opening --------------------------------------------------------------------------------------------------


def test_a_data_directory_and_the_file_in_it_are_the_same_log(tmp_path: Path, log: EmbeddedLog) -> None:
    assert log.file == tmp_path / "log" / "tasks.db"
    again = open_log(log.file, cluster_id="one")
    log.append([run(1, 1)])
    assert ids_in(again) == [1]
    again.close()


def test_a_log_that_is_missing_is_not_made_by_chance(tmp_path: Path) -> None:
    with pytest.raises(LogUnusable, match=r"tasks\.db: there is no task log here; .*cluster up"):
        open_log(tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_opening_says_what_does_not_agree(tmp_path: Path, log: EmbeddedLog) -> None:
    with pytest.raises(LogUnusable, match="belongs to cluster one, not to two"):
        open_log(tmp_path, cluster_id="two")
    with pytest.raises(LogUnusable, match="has partitions=4, not 5"):
        open_log(tmp_path, create=True, partitions=5)
    with pytest.raises(LogUnusable, match="partitions=0 must be from 1"):
        open_log(tmp_path, create=True, partitions=0)


def test_a_newer_format_is_refused(tmp_path: Path, log: EmbeddedLog) -> None:
    sql(tmp_path, "UPDATE meta SET value = 99 WHERE name = 'format'")
    with pytest.raises(LogUnusable, match="format 99 is not the format 3 that this version reads"):
        open_log(tmp_path)


@pytest.mark.parametrize("content", [b"not a database, by any means" * 100, b""])
def test_a_file_that_is_no_log_is_refused_and_left_as_it_was(tmp_path: Path, content: bytes) -> None:
    file = tmp_path / "x.db"
    file.write_bytes(content)
    with pytest.raises(LogUnusable, match=r"x\.db: (not a task log|file is not a database)"):
        open_log(file)
    assert file.read_bytes() == content


def test_a_directory_that_cannot_be_made_is_named(tmp_path: Path) -> None:
    (tmp_path / "log").write_text("in the way")
    with pytest.raises(LogUnusable, match="log"):
        open_log(tmp_path, create=True)


# --- several processes ----------------------------------------------------------------------------------------

APPEND = """
import sys
from oncekeeper.log.embedded.log import open_log
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.dedup.ids import Ids
log = open_log(sys.argv[1])
start = int(sys.argv[2])
for n in range(start, start + int(sys.argv[3])):
    log.append([TaskBatch(queue="q", handler="h", ids=Ids(((n, 1),)), bodies=(b"{}",))])
    print(n, flush=True)
"""


def appender(path: Path, start: int, count: int) -> subprocess.Popen[str]:
    command = [sys.executable, "-c", APPEND, str(path), str(start), str(count)]
    return subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True)


def test_processes_that_append_at_once_lose_nothing_and_share_no_offset(
    tmp_path: Path, log: EmbeddedLog
) -> None:
    appenders = [appender(tmp_path, 1 + 1000 * number, 100) for number in range(3)]
    for n in range(100):  # and a node moves positions meanwhile
        log.commit(log.ends())
        log.append([run(10_001 + n, 1)])
    for process in appenders:
        process.communicate()
    assert [process.returncode for process in appenders] == [0, 0, 0]
    expected = [1 + 1000 * number + n for number in range(3) for n in range(100)]
    assert ids_in(log) == sorted(expected + [10_001 + n for n in range(100)])
    assert sum(log.ends().values()) == 400


def test_what_was_acknowledged_before_a_kill_is_there(tmp_path: Path, log: EmbeddedLog) -> None:
    process = appender(tmp_path, 1, 10**6)
    assert process.stdout is not None
    acknowledged = [int(process.stdout.readline()) for _ in range(50)]
    process.send_signal(signal.SIGKILL)
    acknowledged += [int(line) for line in process.communicate()[0].split()]
    found = ids_in(log)
    assert set(acknowledged) <= set(found)
    assert len(found) - len(acknowledged) in (0, 1)  # stored, and killed before it could say so


def test_a_copy_of_what_is_synced_has_every_append(tmp_path: Path, log: EmbeddedLog) -> None:
    """No append rests on a checkpoint or a clean close: the files as they are make the log."""
    log.append([run(1, 300)])
    log.commit({0: 75})
    copy = tmp_path / "copy"
    shutil.copytree(tmp_path / "log", copy / "log")
    (copy / "log" / "tasks.db-shm").unlink()  # only memory: rebuilt from the WAL
    other = open_log(copy)
    assert ids_in(other) == list(range(1, 301))
    assert other.committed()[0] == 75
    other.close()


LEAVE = "\nimport os; os._exit(0)"  # a clean end would sync


def left_by_a_power_cut(tmp_path: Path, *programs: str) -> list[int]:
    """Runs the programs on a new log, one after the other. Returns the tasks that a power cut leaves."""
    data = tmp_path / "data"
    open_log(data, create=True, partitions=1).close()
    recorder = PowerLossRecorder(data, tmp_path / "scratch")
    for program in programs:
        command = [sys.executable, "-c", program + LEAVE, str(data), "1", "1"]
        assert subprocess.check_output(command, cwd=ROOT, env=recorder.env()) == b"1\n"
    log = open_log(recorder.recording().rebuild(tmp_path / "left", loss=Loss.ALL))
    try:
        return ids_in(log)
    finally:
        log.close()


def test_what_was_acknowledged_survives_a_power_cut(tmp_path: Path) -> None:
    assert left_by_a_power_cut(tmp_path, APPEND) == [1]


READ = """
import sys
from oncekeeper.log.embedded.log import open_log
print(open_log(sys.argv[1]).ends()[0], flush=True)
"""


def test_what_was_read_after_a_crash_survives_a_power_cut(tmp_path: Path) -> None:
    """If a process is killed while its COMMIT is synced, the next one finds the transaction, but not synced."""
    unsynced = APPEND.replace("start = ", "log._database.execute('PRAGMA synchronous = OFF'); start = ")
    assert left_by_a_power_cut(tmp_path, unsynced, READ) == [1]


# --- when it fails --------------------------------------------------------------------------------------------


def test_a_full_disk_is_unsent_and_stores_nothing(tmp_path: Path, log: EmbeddedLog) -> None:
    log.append([run(1, 1)])
    log._database.execute("PRAGMA max_page_count = 30")
    with pytest.raises(Unsent, match=r"tasks\.db: database or disk is full"):
        log.append([run(2, 1), run(100, 300, b'{"x": "' + b"y" * 1000 + b'"}')])
    assert ids_in(log) == [1]
    assert sum(log.ends().values()) == 1
    log._database.execute("PRAGMA max_page_count = 100000")
    log.append([run(2, 1)])
    assert ids_in(log) == [1, 2]


def test_a_log_that_cannot_be_synced_is_not_used(
    tmp_path: Path, log: EmbeddedLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_: int) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(LogUnusable, match=r"tasks\.db-wal: Input/output error"):
        open_log(tmp_path)


def test_a_lock_that_is_held_too_long_is_unsent(tmp_path: Path, log: EmbeddedLog) -> None:
    impatient = open_log(tmp_path, lock_timeout_ms=50)
    holder = sqlite3.connect(log.file, isolation_level=None)
    holder.execute("BEGIN IMMEDIATE")
    with pytest.raises(Unsent, match="database is locked"):
        impatient.append([run(1, 1)])
    assert ids_in(impatient) == []  # readers do not wait
    holder.execute("ROLLBACK")
    impatient.append([run(1, 1)])
    assert ids_in(log) == [1]
    impatient.close()
    holder.close()


def test_an_error_in_the_middle_of_a_commit_is_unknown(log: EmbeddedLog) -> None:
    class Failing:
        in_transaction = True

        def execute(self, statement: str, *values: Any) -> object:
            if statement == "COMMIT":
                error = sqlite3.OperationalError("disk I/O error")
                error.sqlite_errorcode = sqlite3.SQLITE_IOERR_FSYNC
                raise error
            return real.execute(statement, *values)

        def __getattr__(self, name: str) -> object:
            return getattr(real, name)

    real, log._database = log._database, Failing()  # type: ignore[assignment]
    with pytest.raises(UnknownAppend, match="disk I/O error"):
        log.append([run(1, 1)])
    log._database = real
    assert not real.in_transaction
    log.append([run(1, 1)])
    assert len(log.find(1)) == 1


@pytest.mark.parametrize(
    ("message", "reason"),
    [
        (b"\x00junk", "message: "),
        (
            b'{"v":7,"queue":"q","handler":"h","id":"1","count":3,"bodies":[{},{},{}]}',
            "v: this version understands 1",
        ),
        (
            b'{"v":1,"queue":"q","handler":"h","id":"1","count":2,"bodies":[{},{}]}',
            "count: 2 tasks stand where 3",
        ),
    ],
)
def test_a_row_that_cannot_be_decoded_is_handed_out_as_such_and_does_not_stop_reading(
    tmp_path: Path, log: EmbeddedLog, message: bytes, reason: str
) -> None:
    places = [log.append([run(n * 10, 3)])[0] for n in range(1, 9)]
    first = places[0].partition
    crc = google_crc32c.value(message)
    sql(tmp_path, "UPDATE batches SET message = ?, crc = ? WHERE place = ?", message, crc, first << 44)
    bad, good = log.read(first, 1, 100, 10**6)
    assert isinstance(bad, Undecodable)
    assert (bad.partition, bad.base, bad.count, bad.raw) == (first, 1, 2, message)
    assert reason in bad.reason
    assert isinstance(good, Fetched)
    assert log.find(11) == []
    log.commit({first: 3})
    assert log.retain(0, 1 << 60) == 3


def test_a_task_that_was_stored_by_a_fast_clock_does_not_keep_the_old_ones_behind_it(
    tmp_path: Path, log: EmbeddedLog
) -> None:
    places = [log.append([run(n * 10, 3)])[0] for n in range(1, 9)]
    first = places[0].partition
    sql(tmp_path, "UPDATE batches SET stored_ms = stored_ms + 31536000000 WHERE place = ?", first << 44)
    log.commit({first: 6})
    assert log.retain(0, time.time_ns() // 1_000_000 + 1000) == 6


def test_results_are_deleted_when_they_are_old(log: EmbeddedLog) -> None:
    log.park([ParkedTask("dead", 1, b"m", "why", 0)])
    log.keep_results([TaskResult(number, "f", b"1") for number in range(1, 1202)])
    now_ms = time.time_ns() // 1_000_000
    log.retain(0, now_ms + RESULTS_KEPT_MS - 60_000)
    assert len(log.kept_results(Ids(((1, 2000),)))) == 1201
    log.retain(0, now_ms + RESULTS_KEPT_MS + 60_000)
    assert log.kept_results(Ids(((1, 2000),))) == []
    assert len(log.parked("dead", 0, 10)) == 1


def test_a_flipped_bit_in_a_body_is_seen(tmp_path: Path, log: EmbeddedLog) -> None:
    (place,) = log.append([run(1, 3, b'{"cents":500}')])
    sql(tmp_path, "UPDATE batches SET message = CAST(replace(message, '500', '900') AS BLOB)")
    (bad,) = log.read(place.partition, 0, 10, 1000)
    assert isinstance(bad, Undecodable)
    assert "its checksum is not" in bad.reason
    assert log.find(2) == []


def test_a_damaged_page_is_an_error_that_names_the_file(tmp_path: Path, log: EmbeddedLog) -> None:
    log.append([run(1, 300)])
    log.close()
    size = log.file.stat().st_size
    with open(log.file, "r+b") as file:
        file.seek(4096)
        file.write(b"\xff" * (size - 4096))
    with pytest.raises(LogUnusable, match=r"tasks\.db: .*malformed"):
        open_log(tmp_path)


def test_closing_a_reader_in_the_middle_keeps_no_snapshot(log: EmbeddedLog) -> None:
    for n in range(100):
        log.append([run(1 + n, 1)])
    assert len(log.read(0, 0, 1, 1)) == 1
    assert not log._database.in_transaction
    busy, _, _ = log._database.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
    assert busy == 0


def test_bodies_are_for_their_owner_only(log: EmbeddedLog) -> None:
    log.append([run(1, 1)])
    assert {file.stat().st_mode & 0o777 for file in log.file.parent.iterdir()} == {0o600}


def test_a_clean_close_leaves_one_file(tmp_path: Path) -> None:
    log = open_log(tmp_path, create=True)
    log.park([ParkedTask("dead", 1, b"m", "r", 0)])
    log.close()
    assert os.listdir(tmp_path / "log") == ["tasks.db"]
    again = open_log(tmp_path)
    assert len(again.parked("dead", 0, 10)) == 1
    again.close()


# --- a program that outlives the file -------------------------------------------------------------------------


def test_what_is_submitted_after_the_file_was_replaced_is_in_the_new_one(
    tmp_path: Path, log: EmbeddedLog
) -> None:
    log.append([run(1, 2)])
    log.close()
    shutil.copytree(tmp_path / "log", tmp_path / "backup")
    with contextlib.closing(open_log(tmp_path)) as stays:
        stays.append([run(3, 2)])
        shutil.rmtree(tmp_path / "log")
        with pytest.raises(Unsent, match="is gone"):
            stays.append([run(5, 1)])
        shutil.copytree(tmp_path / "backup", tmp_path / "log")
        stays.append([run(5, 1)])
        with contextlib.closing(open_log(tmp_path)) as seen:
            assert ids_in(seen) == [1, 2, 5]


def test_a_file_of_another_cluster_takes_nothing_of_a_program_that_stayed(
    tmp_path: Path, log: EmbeddedLog
) -> None:
    shutil.rmtree(tmp_path / "log")
    open_log(tmp_path, create=True, partitions=4, cluster_id="two").close()
    with pytest.raises(Unsent, match="belongs to another cluster"):
        log.append([run(1, 1)])


def test_an_append_during_which_the_file_goes_away_is_unknown(log: EmbeddedLog) -> None:
    with pytest.raises(UnknownAppend, match="was replaced while it was written to"), log._write():
        log.file.unlink()


def test_the_wal_is_copied_into_the_file_only_while_nobody_can_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Many versions of SQLite lose commits if a checkpoint meets another process's write."""
    file = log_path(tmp_path)
    connect = log_file.connect
    could_write: list[bool] = []

    def try_to_write(statement: str) -> None:
        if "wal_checkpoint" in statement:
            with contextlib.closing(sqlite3.connect(file, timeout=0, isolation_level=None)) as other:
                could_write.append(False)
                with contextlib.suppress(sqlite3.OperationalError):
                    other.execute("BEGIN IMMEDIATE")
                    could_write[-1] = True

    def watched(file: Path, create: bool) -> sqlite3.Connection:
        database = connect(file, create)
        database.set_trace_callback(try_to_write)
        return database

    monkeypatch.setattr(log_file, "connect", watched)
    logs = [open_log(tmp_path, create=True, partitions=1) for _ in range(2)]
    body = b'{"a":"%s"}' % (b"x" * 100_000)
    for number in range(30):
        size = file.stat().st_size
        checkpoints = len(could_write)
        logs[number % 2].append([run(1 + 10 * number, 10, body)])
        assert file.stat().st_size == size or len(could_write) > checkpoints, (
            "SQLite made a checkpoint itself"
        )
        assert Path(f"{file}-wal").stat().st_size < log_file.WAL_BYTES + 2_000_000
    assert could_write == [False] * 3
    assert (
        sum(len(item.batch) for item in logs[0].read(0, 0, 1000, 10**9) if isinstance(item, Fetched)) == 300
    )
    for log in logs:
        log.close()


def test_the_size_of_the_log_is_that_of_its_file(tmp_path: Path, log: EmbeddedLog) -> None:
    log.append([run(1, 1000)])
    sql(tmp_path, "PRAGMA wal_checkpoint(TRUNCATE)")
    assert log.stored_bytes() == log.file.stat().st_size


def test_the_index_of_runs_is_added_unless_that_holds_up_writers_for_long(tmp_path, log, monkeypatch) -> None:
    sql(tmp_path, "DROP INDEX runs_by_age")
    log.keep_results([TaskResult(number, "h", b"1") for number in range(1, 5_000)])
    build = log.run_index_builder()
    monkeypatch.setattr(run_index, "HOLD_S_MAX", 0)
    with pytest.raises(LogUnusable, match="would hold up submits"):
        build()
    monkeypatch.undo()
    log.append([run(1, 1)])
    assert log.run_index_builder() is not None
    build()
    assert (log.run_index_builder(), ids_in(log)) == (None, [1])


def test_the_leader_adds_the_index_of_runs(tmp_path, log, monkeypatch) -> None:
    monkeypatch.setattr(run_indexer, "LOOK_MS", 1)
    monkeypatch.setattr(run_indexer, "AGAIN_MS", 10)
    sql(tmp_path, "DROP INDEX runs_by_age")
    with contextlib.closing(LogThread(lambda: open_log(tmp_path))) as part:
        asyncio.run(run_indexer.RunIndexer(part, lambda: True).run())
    assert log.run_index_builder() is None
