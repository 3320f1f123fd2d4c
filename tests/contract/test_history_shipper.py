"""A node's history reaches PostgreSQL once, whatever happens on the way; errors say what is wrong."""

from __future__ import annotations

import asyncio
import itertools
import os
import shutil
import signal
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import psycopg
import pytest

from oncekeeper.dedup.ids import Ids
from oncekeeper.node.history import postgres
from oncekeeper.node.history.model import Attempt, Ending, EventKind, HistoryAway, RecordedEvent
from oncekeeper.node.history.postgres import HistoryDatabase, open_history
from oncekeeper.node.history.postgres_copy import DAY_MS, drop_partitions, make_partitions
from oncekeeper.node.history.shipper import Shipper, ShipperConfig
from oncekeeper.node.history.store import HistoryStore
from tests.support.postgres import not_as_guest, running_postgres

CLUSTER = "c" * 32
NOW_MS = 1_790_000_000_000
schemas = itertools.count()


@pytest.fixture(scope="module")
def port() -> Iterator[int]:
    with running_postgres() as port:
        yield port


@pytest.fixture
def schema() -> str:
    return f"shipped_{next(schemas)}"


@pytest.fixture
def task(port: int, schema: str, tmp_path: Path) -> ShipperConfig:
    url = f"postgresql://postgres@127.0.0.1:{port}/postgres?schema={schema}"
    return ShipperConfig(url, CLUSTER, "n1", str(tmp_path / "history.db"), 0)


def server(port: int, query: str, *values: Any, user: str = "postgres") -> list[tuple[Any, ...]]:
    with psycopg.connect(f"postgresql://{user}@127.0.0.1:{port}/postgres", autocommit=True) as db:
        found = db.execute(query.encode(), values)
        return found.fetchall() if found.description else []


def record(task: ShipperConfig, ids: range, at_ms: int = NOW_MS) -> None:
    """Writes rows for each id to the file, in a life of its own."""
    records = HistoryStore(Path(task.path), clock_ms=lambda: NOW_MS)
    add(records, ids, at_ms)
    assert records.close() == 0


def add(records: HistoryStore, ids: range, at_ms: int = NOW_MS) -> None:
    times = (at_ms, at_ms, at_ms)
    for number in ids:
        where = Ids(((number, 1),))
        records.add_attempts([Attempt(where, "q", "h", "n1", number, 1, *times, Ending.DONE)])
        records.add_events([RecordedEvent(number, 0, EventKind.CANCELLED, where, at_ms)])
    assert records.flush()


def ship(task: ShipperConfig) -> None:
    with closing(Shipper(task)) as shipper:
        list(shipper.copy())


def shipped(port: int, schema: str) -> list[list[int]]:
    """The ids in the tables of attempts and of events."""
    return [
        [first for (first,) in server(port, f"SELECT first FROM {schema}.{table} ORDER BY 1")]
        for table in ("attempts", "events")
    ]


@pytest.mark.nightly
def test_a_shipper_that_is_killed_after_any_step_copies_each_row_once(
    task: ShipperConfig, port: int, schema: str
) -> None:
    record(task, range(1, 6))
    for step in itertools.count(1):
        child = os.fork()
        if child == 0:
            kill_after(step)
            ship(task)
            os._exit(0)
        _, status = os.waitpid(child, 0)
        if status == 0:
            break
        assert os.WTERMSIG(status) == signal.SIGKILL
    assert step > 20
    record(task, range(6, 8))
    ship(task)
    assert shipped(port, schema) == [list(range(1, 8))] * 2


def kill_after(step: int) -> None:
    """Lets this process die after so many statements and rows that it has sent to PostgreSQL."""
    left = iter(range(step - 1, -1, -1))

    def counted(call: Callable[..., Any]) -> Callable[..., Any]:
        def wrapper(*arguments: Any, **named: Any) -> Any:
            answer = call(*arguments, **named)
            if next(left) == 0:
                os.kill(os.getpid(), signal.SIGKILL)
            return answer

        return wrapper

    psycopg.Cursor.execute = counted(psycopg.Cursor.execute)  # type: ignore[method-assign]
    psycopg.Copy.write_row = counted(psycopg.Copy.write_row)  # type: ignore[method-assign]


def test_an_old_copy_of_the_file_that_was_put_back_loses_no_new_rows(
    task: ShipperConfig, port: int, schema: str
) -> None:
    record(task, range(1, 4))
    ship(task)
    record(task, range(4, 6))
    shutil.copy(task.path, f"{task.path}.copy")
    record(task, range(6, 9))
    ship(task)
    for end in ("", "-wal", "-shm"):
        Path(task.path + end).unlink(missing_ok=True)
    shutil.copy(f"{task.path}.copy", task.path)
    record(task, range(20, 23))  # these get the numbers of rows that were copied before
    ship(task)
    assert shipped(port, schema)[0] == [*range(1, 9), *range(20, 23)]


def test_two_shippers_of_one_file_copy_no_row_twice(task: ShipperConfig, port: int, schema: str) -> None:
    with closing(HistoryStore(Path(task.path), clock_ms=lambda: NOW_MS)) as records:
        add(records, range(1, 3))
        with closing(Shipper(task)) as late:
            list(late.copy())
            add(records, range(3, 5))
            ship(task)
            with pytest.raises(psycopg.Error, match="another process"):
                list(late.copy())
    ship(task)
    assert shipped(port, schema)[0] == [1, 2, 3, 4]


def test_rows_of_a_node_that_starts_while_a_shipper_works_are_copied_once(
    task: ShipperConfig, port: int, schema: str
) -> None:
    record(task, range(1, 3))
    with closing(Shipper(task)) as shipper:
        states = shipper.copy()
        assert next(states).waits_since_ms == NOW_MS
        record(task, range(3, 5))  # the next life of the file
        list(states)
        list(shipper.copy())
    assert shipped(port, schema) == [[1, 2, 3, 4]] * 2


def test_many_nodes_that_start_at_once_make_the_tables_once(
    task: ShipperConfig, port: int, schema: str
) -> None:
    def start(number: int) -> None:
        with closing(open_history(task.url, CLUSTER)) as db:
            make_partitions(db, {1000, 1001})
            drop_partitions(db, (NOW_MS if number % 2 else 0))

    for _ in range(5):
        with ThreadPoolExecutor(9) as nodes:
            list(nodes.map(start, range(9)))
        assert server(port, f"SELECT count(*) FROM {schema}.about") == [(1,)]
        server(port, f"DROP SCHEMA {schema} CASCADE")


def test_a_backup_that_reads_the_tables_holds_up_neither_new_weeks_nor_readers(
    task: ShipperConfig, port: int, schema: str
) -> None:
    now_ms = time.time_ns() // 1_000_000
    record(task, range(1, 2), now_ms - 60 * DAY_MS)
    ship(task)
    with psycopg.connect(f"postgresql://postgres@127.0.0.1:{port}/postgres") as backup:
        backup.execute(f"SELECT count(*) FROM {schema}.attempts".encode())  # locks them until it ends
        record(task, range(2, 3), now_ms - 30 * DAY_MS)
        ship(ShipperConfig(task.url, CLUSTER, "n1", task.path, days=20))
        assert shipped(port, schema)[0] == [1, 2]
    ship(ShipperConfig(task.url, CLUSTER, "n1", task.path, days=20))
    assert shipped(port, schema)[0] == []


@not_as_guest
def test_rows_wait_while_the_server_is_away_or_has_lost_a_partition(
    task: ShipperConfig, port: int, schema: str
) -> None:
    record(task, range(1, 3))
    database = HistoryDatabase(task.url, CLUSTER)
    with closing(Shipper(task)) as shipper, closing(database):
        list(shipper.copy())
        assert database.attempts(1)
        record(task, range(3, 5))
        server(port, "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE pid <> pg_backend_pid()")
        assert database.attempts(1), "a reader connects again"
        with pytest.raises(psycopg.OperationalError):
            list(shipper.copy())
    with closing(Shipper(task)) as shipper:
        list(shipper.copy())
        record(task, range(5, 7))
        ((partition,),) = server(port, f"SELECT tableoid::regclass::text FROM {schema}.attempts LIMIT 1")
        server(port, f"DROP TABLE {partition}")
        with pytest.raises(psycopg.errors.CheckViolation):
            list(shipper.copy())
    ship(task)
    assert shipped(port, schema)[0] == [5, 6]


@not_as_guest
@pytest.mark.parametrize("is_old", [False, True], ids=["new tables", "tables of an older release"])
def test_the_history_is_copied_under_a_publication_of_all_tables(
    task: ShipperConfig, port: int, schema: str, is_old: bool
) -> None:
    open_history(task.url, CLUSTER).close()
    server(port, f"UPDATE {schema}.about SET analyzed = '2000-01-01'")
    if is_old:
        server(port, f"ALTER TABLE {schema}.about REPLICA IDENTITY DEFAULT")
    server(port, "CREATE PUBLICATION everything FOR ALL TABLES")
    try:
        record(task, range(1, 3))
        ship(task)
    finally:
        server(port, "DROP PUBLICATION everything")
    assert shipped(port, schema) == [[1, 2]] * 2


def test_a_shipper_that_is_suspended_while_it_copies_is_ended_by_one_that_waits_for_it(
    task: ShipperConfig, port: int, schema: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    suspended = open_history(task.url, CLUSTER)
    other = open_history(task.url, CLUSTER)
    add_cause = "INSERT INTO causes VALUES ('v1:1', '', '') ON CONFLICT DO NOTHING"

    def copy_meanwhile() -> None:
        with suspended.ours(), suspended.cursor() as cursor:
            cursor.execute(add_cause)
            with cursor.copy("COPY attempts FROM STDIN"), monkeypatch.context() as patch:
                patch.setattr(postgres, "SILENT_S", 1.0)
                patch.setattr(postgres, "LOCK_MS", 1200)
                with pytest.raises(psycopg.errors.LockNotAvailable), other.ours():
                    other.execute(add_cause)
                patch.undo()
                with other.ours():
                    other.execute(add_cause)

    # psycopg raises ValueError if a COPY ends with two errors, the server's and a pooler's.
    with closing(suspended), closing(other), pytest.raises((psycopg.OperationalError, ValueError)):
        copy_meanwhile()
    assert server(port, f"SELECT id FROM {schema}.causes") == [("v1:1",)]


def test_old_weeks_are_dropped_and_a_wrong_clock_makes_no_distant_partition(
    task: ShipperConfig, port: int, schema: str
) -> None:
    now_ms = time.time_ns() // 1_000_000
    record(task, range(1, 2), now_ms - 30 * DAY_MS)
    record(task, range(2, 3), now_ms - 5 * DAY_MS)
    record(task, range(3, 4), now_ms + 9000 * DAY_MS)
    ship(task)
    assert shipped(port, schema)[0] == [1, 2, 3]
    ship(ShipperConfig(task.url, CLUSTER, "n1", task.path, days=20))
    assert shipped(port, schema)[0] == [2, 3]
    ((newest,),) = server(port, f"SELECT max(ended_at) < now() + interval '2 days' FROM {schema}.attempts")
    assert newest


@not_as_guest
def test_what_is_wrong_with_the_server_is_said(port: int, task: ShipperConfig, schema: str) -> None:
    """In words that name the cause and what to do, and without the password."""
    server(port, "SET password_encryption = 'scram-sha-256'; CREATE ROLE strict LOGIN PASSWORD 'right'")
    rules = "('host all strict 127.0.0.1/32 scram-sha-256'), ('host all all 127.0.0.1/32 trust')"
    ((file,),) = server(port, "SHOW hba_file")
    server(port, f"COPY (VALUES {rules}) TO '{file}'")
    server(port, "SELECT pg_reload_conf()")
    server(port, "CREATE DATABASE latin ENCODING 'LATIN1' TEMPLATE template0")
    open_history(task.url, CLUSTER).close()

    def said(url: str, cluster: str = CLUSTER) -> str:
        with pytest.raises(HistoryAway) as caught:
            open_history(url, cluster)
        return str(caught.value)

    host = f"127.0.0.1:{port}"
    wrong = said(f"postgresql://strict:wrong-one@{host}/postgres")
    assert 'password authentication failed for user "strict"' in wrong
    assert "wrong-one" not in wrong
    no_rights = said(f"postgresql://strict:right@{host}/postgres")
    assert 'run: CREATE SCHEMA "oncekeeper" AUTHORIZATION "strict"' in no_rights
    assert f"permission denied for schema {schema}" in said(
        f"postgresql://strict:right@{host}/postgres?schema={schema}"
    )
    assert "must have UTF8" in said(f"postgresql://postgres@{host}/latin")
    assert "add ?schema=NAME" in said(task.url, "d" * 32)
    assert "schema='A b'" in said(f"postgresql://postgres@{host}/postgres?schema=A%20b")
    server(port, f"UPDATE {schema}.about SET format = 99")
    assert "has format 99, and this program knows up to 1" in said(task.url)
    assert "refused" in said("postgresql://postgres@127.0.0.1:1/postgres")


@not_as_guest
async def test_readers_do_not_wait_for_a_server_that_hangs(
    task: ShipperConfig, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    record(task, range(1, 2))
    ship(task)
    monkeypatch.setattr(postgres, "AWAY_S", 0.5)
    database = HistoryDatabase(task.url, CLUSTER)

    async def ask() -> list[Attempt]:
        return await database.ask(database.attempts, 1)

    threads_before = threading.active_count()  # other tests of this process may have left some
    assert await ask()
    suspended = [
        pid for (pid,) in server(port, "SELECT pid FROM pg_stat_activity WHERE pid <> pg_backend_pid()")
    ]
    for pid in suspended:
        os.kill(pid, signal.SIGSTOP)
    try:
        with monkeypatch.context() as impatient:
            impatient.setattr(postgres, "ANSWER_S", 0.5)
            for _ in range(20):
                with pytest.raises(HistoryAway, match="no answer"):
                    await ask()
        assert threading.active_count() - threads_before < 9
    finally:
        for pid in suspended:
            os.kill(pid, signal.SIGCONT)
    await asyncio.sleep(0.5)
    assert await ask()
    database.close()


def test_a_recovery_learns_which_tasks_have_finished_and_when(task: ShipperConfig) -> None:
    done, failed, other = (bytes([number]) * 16 for number in range(3))
    records = HistoryStore(Path(task.path), clock_ms=lambda: NOW_MS)
    for ids, ending in (
        (Ids(((1, 4000),), (done, other)), Ending.DONE),
        (Ids(((4001, 1),), (failed,)), Ending.RETRY),
        (Ids(((20_000, 1),)), Ending.DONE),
        (Ids(((1 << 50, 2),)), Ending.DONE),
    ):
        records.add_attempts([Attempt(ids, "q", "h", "n1", 7, 1, 0, 0, NOW_MS, ending)])
    assert records.close() == 0
    ship(task)
    with closing(HistoryDatabase(task.url, CLUSTER)) as database:
        found = database.finished(Ids(((3990, 1), (3999, 3), ((1 << 50) + 1, 1)), (done, failed)))
        assert database.finished(Ids(((30_000, 1),))) == database.finished(Ids((), (failed,))) == []
    assert {ended_ms for _, ended_ms in found} == {NOW_MS}
    assert Counter(each for ids, _ in found for each in ids) == Counter(
        [*range(1, 4001), 1 << 50, (1 << 50) + 1, done]
    )


def test_a_shipper_tells_the_size_of_the_history(task: ShipperConfig) -> None:
    record(task, range(1, 6))
    sizes = []
    for _ in range(2):
        with closing(Shipper(task)) as shipper:
            sizes.append(list(shipper.copy())[-1].stored_bytes)
    assert 0 < sizes[0] < sizes[1]
