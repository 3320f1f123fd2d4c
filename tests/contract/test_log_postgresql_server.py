"""What restarts, replicas, poolers and rights of a PostgreSQL server do to the task log in it."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import psycopg
import pytest
import uvloop
from msgspec.structs import replace

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.errors import LogUnusable
from oncekeeper.log.delay_port import RUN, Deferral
from oncekeeper.log.plugins import LogAddress, plugin_of
from oncekeeper.log.port import Fetched, UnknownAppend, Unsent
from oncekeeper.log.postgresql import connection, listener, lives, quick_append
from oncekeeper.log.postgresql.address import parse_url
from oncekeeper.log.postgresql.listener import LogListener
from oncekeeper.log.postgresql.log import PostgresLog
from oncekeeper.log.postgresql.loop_connection import LoopConnection
from oncekeeper.log.postgresql.server_connection import ServerConnection
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.times import wall_ms
from tests.support.log_suite import NOW_MS, ids_in, keyed, run
from tests.support.postgres import CommitProxy, PostgresServer, end_connection, pooled, running_server, spoils
from tests.support.real_postgres import log_url

ALL = 10**6, 10**9


@pytest.fixture(scope="module")
def server() -> Iterator[PostgresServer]:
    with running_server() as server:
        yield server


@pytest.fixture
def url(server: PostgresServer) -> str:
    return log_url(server.port)


def opened(url: str, partitions: int = 1, cluster_id: str = "c1") -> PostgresLog:
    return PostgresLog(parse_url(url), create=True, partitions=partitions, cluster_id=cluster_id)


def content(log: PostgresLog, offset: int = 0) -> list[int | bytes]:
    """The ids from this offset of partition 0 on."""
    found: list[int | bytes] = []
    while items := log.read(0, offset, *ALL):
        found += ids_in(items)
        offset = items[-1].end
    assert offset >= log.ends()[0]
    return found


# --- writers --------------------------------------------------------------------------------------------------


def test_programs_that_append_at_once_lose_nothing_and_share_no_offset(url: str) -> None:
    def append(start: int) -> None:
        # Whatever the user's defaults are.
        log = opened(f"{url}&options=-c%20default_transaction_isolation%3Dserializable", 4)
        for number in range(start, start + 50):
            log.append([run(number, 1), keyed(f"key-{number}")])
        log.close()

    threads = [threading.Thread(target=append, args=(1 + 1000 * number,)) for number in range(4)]
    for thread in threads:
        thread.start()
    log = opened(url, 4)
    while any(thread.is_alive() for thread in threads):
        log.commit(log.ends())  # a node does that, too
    items = [item for partition in range(4) for item in log.read(partition, 0, *ALL)]
    ids = ids_in(items)
    assert len(set(ids)) == len(ids) == 400
    assert sum(log.ends().values()) == 400
    log.close()


@pytest.mark.parametrize("task", [keyed("a"), replace(run(7, 1), due_ms=2 * NOW_MS)], ids=["key", "delay"])
def test_two_writers_that_store_one_task_in_different_partitions_at_once_leave_one_copy(
    url: str, task: TaskBatch, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A second copy of a delayed task would start it at its old time after a reschedule."""
    first = opened(url, 12)
    second = opened(url, 12)
    watcher = opened(url, 12)
    monkeypatch.setattr(first._turns, "rows", lambda *_: [(0, task)])
    monkeypatch.setattr(second._turns, "rows", lambda *_: [(1, task)])
    meanwhile = threading.Thread(target=second.append_new, args=([task],))
    put = first._put

    def put_late(*arguments: Any) -> Any:
        meanwhile.start()
        waiting = "SELECT 1 FROM pg_locks WHERE NOT granted"
        eventually("the second one waits or ends", lambda: not meanwhile.is_alive() or watcher._rows(waiting))
        return put(*arguments)

    monkeypatch.setattr(first, "_put", put_late)
    monkeypatch.setattr(first, "_append_at_once", lambda _: [])  # that way cannot be stopped in its middle
    first.append_new([task])
    meanwhile.join()
    assert sum(watcher.ends().values()) == 1
    for log in (first, second, watcher):
        log.close()


@pytest.mark.parametrize(("how", "stored"), [("question", 0), ("answer", 1)])
def test_an_append_whose_commit_got_no_answer_is_unknown(
    server: PostgresServer, url: str, how: str, stored: int
) -> None:
    proxy = CommitProxy(server.port)
    log = opened(url.replace(str(server.port), str(proxy.port)))
    log.open().raw.execute(spoils(how).encode())
    with pytest.raises(UnknownAppend, match="PostgreSQL"):
        log.append([run(1, 1)])
    assert content(log) == [1] * stored  # by a new connection
    log.close()
    proxy.shutdown()
    proxy.server_close()


def test_a_server_that_ends_a_connection_amid_a_packet_is_unknown_with_its_reason(url: str) -> None:
    log = opened(url)
    reason = "terminating connection due to administrator command"
    with pytest.raises(UnknownAppend, match=reason), log._write(alone=False) as database:
        database.execute("SELECT pg_terminate_backend(pg_backend_pid())")
    log.append([run(1, 1)])
    assert content(log) == [1]
    log.close()


def test_an_append_that_did_not_wait_for_the_synchronous_replica_is_unknown(url: str) -> None:
    log = opened(url)
    other = opened(url)
    admin = other.open().raw
    ended = threading.Event()

    def cancel() -> None:
        while not ended.wait(0.05):
            admin.execute("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'")

    def is_unknown() -> bool:
        try:
            log.append([run(1, 1)])
        except UnknownAppend as error:
            return "might not have been replicated" in str(error)
        return False  # the server has not read its settings yet

    log.open()
    admin.execute("ALTER SYSTEM SET synchronous_standby_names = 'nowhere'")
    admin.execute("SELECT pg_reload_conf()")
    canceller = threading.Thread(target=cancel)
    canceller.start()
    try:
        eventually("the append is unknown", is_unknown)
    finally:
        ended.set()
        canceller.join()
        admin.execute("ALTER SYSTEM RESET synchronous_standby_names")
        admin.execute("SELECT pg_reload_conf()")
    log.close()
    other.close()


@pytest.mark.parametrize("task", [keyed("a"), run(7, 1)], ids=["key", "number"])
def test_a_single_submit_takes_one_round_trip(url, task, monkeypatch):
    log = opened(url, 12)
    packets = []
    read = log.open()._read
    monkeypatch.setattr(log.open(), "_read", lambda sent: packets.append(sent) or read(sent))
    ((place,), known) = log.append_new([task])
    assert (len(packets), known) == (1, set())
    assert ids_in(log.read(place.partition, place.base, *ALL)) == list(task.ids)
    log.close()


def test_submits_for_several_partitions_share_one_round_trip_and_one_plan(url, monkeypatch):
    with closing(opened(url, 4)) as log:
        packets = []
        prepared = set()
        read = log.open()._read
        monkeypatch.setattr(log.open(), "_read", lambda sent: packets.append(sent) or read(sent))
        for size in range(2, 12):
            tasks = [keyed(f"k{size}"), *(run(10**size + 10 * at, 2 + at % 2) for at in range(size))]
            packets.clear()
            places, known = log.append_new(tasks)
            assert (len(packets), known) == (1, set())
            for place, task in zip(places, tasks, strict=True):
                (found,) = log.find(next(iter(task.ids)))
                assert (found.partition, found.offset, place.count) == (
                    place.partition,
                    place.base,
                    len(task),
                )
            prepared.add(log._rows("SELECT count(*) FROM pg_prepared_statements")[0])
        assert len(prepared) == 1
        before = sum(log.ends().values())
        assert log.append_new([run(1, 2), keyed("k2"), run(5, 2)])[1] == set(keyed("k2").ids)
        assert sum(log.ends().values()) == before + 4


@pytest.mark.parametrize("is_analyzed", [False, True])
def test_a_large_submit_looks_for_its_keys_without_reading_those_of_other_tasks(url, is_analyzed):
    def rows_read():
        ((rows,),) = log._rows(
            "SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class"
            " WHERE relname LIKE 'keys%' AND relnamespace = to_regnamespace(?)",
            (f'"{log.address.schema}"',),
        )
        return rows

    with closing(opened(url, 4)) as log:
        for part in range(8):
            log.append([keyed(*(f"old-{part}-{at}" for at in range(2_000)))])
            if is_analyzed:
                log.open().execute(f'ANALYZE "{log.address.schema}".keys')
            with log._write(alone=False):
                before = rows_read()
                known = log.known([keyed("old-0-7", *(f"new-{at}" for at in range(1_000)))])
                assert (known, rows_read() - before) == (set(keyed("old-0-7").ids), 1)


@pytest.mark.parametrize("has_bug", [False, True], ids=["right", "planted: no locks first"])
def test_a_shared_append_sees_the_key_that_was_stored_while_it_waited(url, monkeypatch, has_bug):
    if has_bug:
        monkeypatch.setattr(quick_append, "_LOCK", quick_append._LOCK.removesuffix(" FOR UPDATE"))
    with closing(opened(url, 4)) as log, closing(opened(url, 4)) as other, ThreadPoolExecutor() as pool:
        waits = f"SELECT 1 FROM unnest(pg_blocking_pids({log.open().raw.info.backend_pid}))"
        with other.open().raw.transaction():
            other._standing(other.open(), range(4))
            other.put_into(other.open(), [(0, keyed("a"))])
            storing = pool.submit(log.append_new, [run(1, 2), keyed("a"), run(3, 2)])
            eventually("the append waits", lambda: other._rows(waits))
        storing.result()
        assert sum(log.ends().values()) == 5 + has_bug


def test_programs_that_submit_the_same_keys_at_once_store_each_once(url):
    def submit(partition):
        with closing(opened(url, 4)) as log:
            log._turns.rows = lambda batches, _: [(partition, batches[0])]
            for number in range(50):
                together.wait(30)
                stored.extend(log.append_new([keyed(f"key-{number}")])[0])

    together = threading.Barrier(4)
    stored = []
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(submit, range(4)))
    assert len(stored) == 50


def test_a_write_or_read_by_a_connection_that_was_ended_meanwhile_takes_a_new_one(url: str) -> None:
    log = opened(url)
    log.append([run(1, 1)])
    # As idle_session_timeout does it, or a pooler, or a restart.
    end_connection(url, log.open().raw.info.backend_pid)
    log.append([run(2, 1)])
    end_connection(url, log.open().raw.info.backend_pid)
    assert content(log) == [1, 2]
    log.close()


def test_a_server_that_does_not_answer_is_given_up_and_only_a_sent_commit_is_unknown(url: str) -> None:
    log = opened(url)
    other = opened(url)
    log.open().raw.answer_s = 0.3
    with other.open().raw.transaction():
        other.open().execute("SELECT FROM partitions FOR UPDATE")
        with pytest.raises(Unsent, match="no answer within"):
            log.append([replace(run(1, 1), due_ms=1)])  # it needs two packets
        log.open().raw.answer_s = 0.3
        with pytest.raises(UnknownAppend, match="no answer within"):
            log.append([run(3, 1)])
    log.append([run(2, 1)])
    assert set(content(log)) - {3} == {2}
    log.close()
    other.close()


def test_a_program_that_is_suspended_in_a_transaction_blocks_the_others_only_for_a_while(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    suspended = opened(url)
    other = opened(url)
    suspended.open()
    other.open()
    usual_s = connection.IDLE_S

    def append_meanwhile() -> None:
        monkeypatch.setattr(connection, "IDLE_S", 0.5)
        with suspended._write(alone=False) as database:
            suspended._standing(database, [0])
            monkeypatch.setattr(connection, "IDLE_S", usual_s)
            other.append([run(1, 1)])
            suspended.put_into(database, [(0, run(2, 1))])

    with pytest.raises((Unsent, UnknownAppend)):
        append_meanwhile()
    assert content(other) == [1]
    # If its machine vanishes, the server must ask for a sign of life: it cannot notice by itself.
    assert other._rows("SELECT current_setting('tcp_keepalives_idle')") == [("5",)]
    suspended.close()
    other.close()


def test_a_program_that_is_suspended_in_the_middle_of_a_packet_is_ended_by_the_next_writer(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    suspended = opened(url)
    other = opened(url)
    other.open()

    def append_meanwhile() -> None:
        with suspended._write(alone=False) as database:
            monkeypatch.setattr(connection, "IDLE_S", 1.0)
            monkeypatch.setattr(connection, "LOCK_S", 1.2)
            suspended.put_into(database, [(0, run(2, 1))])
            server = suspended.open().raw.pgconn
            server.send_flush_request()
            server.flush()  # the server has the statements, but not the end of their packet
            waits = (
                "SELECT 1 FROM pg_stat_activity WHERE (pid, state, wait_event) = (?, 'active', 'ClientRead')"
            )
            eventually("its silence has begun", lambda: other._rows(waits, (server.backend_pid,)))
            other.append([run(1, 1)])

    with pytest.raises((Unsent, UnknownAppend)):
        append_meanwhile()
    assert content(other) == [1]
    suspended.close()
    other.close()


@pytest.mark.parametrize("lock", ["SELECT FROM {}.partitions FOR UPDATE", "LOCK {}.partitions"])
def test_a_person_who_locks_the_log_is_left_alone_and_blocked_programs_leave_no_connection(
    server: PostgresServer, url: str, lock: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "LOCK_S", 0.1)
    log = opened(url)
    schema = log.open().schema
    monkeypatch.setattr(connection, "IDLE_S", 0.09)
    plain = url.partition("?")[0]
    with psycopg.connect(plain) as person, psycopg.connect(plain, autocommit=True) as watcher:
        person.execute(lock.format(schema).encode())
        if lock.startswith("LOCK"):
            log.open().raw.answer_s = 0.1
            with pytest.raises(LogUnusable, match="no answer"):
                log.ends()
        else:
            with pytest.raises((Unsent, UnknownAppend)):
                log.append([run(1, 1)])
        waiting = "SELECT FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
        eventually("nobody waits for the lock", lambda: not watcher.execute(waiting).fetchall())
        assert person.execute("SELECT 1").fetchall() == [(1,)]
    log.close()


def test_a_database_without_an_encoding_can_have_the_log(server: PostgresServer) -> None:
    admin = opened(log_url(server.port)).open().raw
    admin.execute("CREATE DATABASE plain ENCODING 'SQL_ASCII' TEMPLATE template0")
    admin.close()
    log = opened(log_url(server.port).replace("/postgres?", "/plain?"))
    log.append([run(1, 1)])
    assert content(log) == [1]
    log.close()


# --- new lives ------------------------------------------------------------------------------------------------


def test_a_restart_does_not_shorten_the_time_for_which_ended_tasks_are_kept(server, url):
    with closing(opened(url)) as log:
        log.append([keyed("a")])
        log.commit(log.ends())
        log.append([run(1, 1)])  # its commit also brings the position to the disk
        server.kill()
        server.start()
        assert log.retain(3_600_000, wall_ms()) == 0
        assert log.known([keyed("a")])
        assert log.retain(3_600_000, wall_ms() + 3_600_000) == 1


def test_after_a_restart_a_reader_gets_all_that_is_not_committed_again(
    server: PostgresServer, url: str
) -> None:
    log = opened(url)
    log.append([run(1, 10)])
    log.append([run(11, 10)])
    log.append([keyed("a", "b")])
    log.commit({0: 12})
    (delayed,) = [item for item in log.read(0, 0, 10, 10**9) if isinstance(item, Fetched)]
    log.delays.defer([Deferral(0, delayed.base, NOW_MS, RUN, delayed.batch)])
    server.kill()
    server.start()
    log.append([run(21, 1)])
    assert ids_in(log.read(0, 22, *ALL)) == []
    again = content(log, 22)
    assert again == content(log, 12)
    assert again[:10] == [*range(11, 21)], "the batch that was committed in part is there as a whole"
    assert len(again) == 13
    # What a node still wants of the former life does no harm.
    committed = log.committed()
    log.commit({0: 22})
    assert log.committed() == committed
    log.delays.defer([Deferral(0, 15, NOW_MS, RUN, run(16, 2))])
    assert [(row.offset, row.count) for row in log.delays.due([0], NOW_MS, None, 10)] == [(0, 10)]
    assert [found.offset for found in log.find(11)] == [committed[0] - 2]
    assert log.known([keyed("a")]) == set(keyed("a").ids)
    log.close()


def test_a_backlog_of_any_length_moves_into_the_next_life(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lives, "LIFE_OFFSETS", 10)
    log = opened(url)
    for first in range(1, 36, 5):
        log.append([run(first, 5)])
    log.append([keyed("a")])
    log.commit({0: 5})
    for _ in range(2):
        read_to = log.ends()[0]
        log.open().execute("UPDATE meta SET value = 'of a former server' WHERE name = 'life'")
        log.close()
        log = opened(url)  # a new process, which has seen nothing
        assert content(log, read_to) == [*range(6, 36), *keyed("a").ids]
    assert log.known([keyed("a")]) == set(keyed("a").ids)
    log.close()


@pytest.mark.parametrize("count", [1, 3])
def test_delayed_tasks_that_move_into_the_next_life_during_a_fetch_do_not_look_damaged(url, count):
    with closing(opened(url)) as log:
        for number in range(count):
            task = replace(run(1 + number, 1), due_ms=2 * NOW_MS + 1000 * number)
            (place,) = log.append([task])
            log.delays.defer([Deferral(0, place.base, task.due_ms, RUN, task)])
        rows = log.delays.rows_from(0, 0, 10)
        query = log._rows

        def query_after_the_move(statement, values=()):
            if "FROM batches" in statement:
                del log._rows
                with closing(opened(url)) as other:
                    other.open().execute("UPDATE meta SET value = 'of a former server' WHERE name = 'life'")
                    assert other.life != log.lives.life
            return query(statement, values)

        log._rows = query_after_the_move
        assert log.delays.fetch(rows) == []
        moved = log.delays.fetch(log.delays.rows_from(0, 0, 10))
        assert ids_in([item for _, item in moved]) == [*range(1, count + 1)]


def test_the_life_of_a_former_release_goes_on_until_its_row_is_loaded_again(url):
    three_words = "substring(value FROM '^[^ ]+ [^ ]+ [^ ]+')"
    rewrite = f"UPDATE meta SET value = {three_words} WHERE name = 'life' RETURNING value"
    with closing(opened(url)) as log:
        log.append([run(1, 1)])
        ((former,),) = log.open().execute(rewrite).fetchall()
    with closing(opened(url)) as log, closing(opened(url)) as other:
        log.append([run(2, 1)])
        other.append([run(3, 1)])
        log.commit({0: 1})
        assert (log.life, log.ends()) == (former, {0: 3})

        other.open().execute(rewrite)
        with closing(opened(url)) as third:
            assert third.life != former
        log.append([run(4, 1)])
        assert content(log, 1) == [2, 3, 4]


def test_a_committed_position_survives_a_crash_of_the_server(server: PostgresServer, url: str) -> None:
    log = opened(url)
    log.append([run(1, 10)])
    log.commit({0: 7})
    server.kill()
    server.start()
    assert log.ends()[0] - log.committed()[0] == 3
    log.close()


def test_positions_are_not_lost_if_one_process_of_the_server_crashes(url: str) -> None:
    log = opened(url)
    other = opened(url)
    log.append([run(1, 10)])
    first = log.open()
    crashing = other.open().raw.info.backend_pid
    log.commit({0: 7})
    # The server ends all connections, and forgets what is not on the disk yet.
    os.kill(crashing, signal.SIGKILL)

    def committed() -> int | None:
        try:
            return log.committed()[0]
        except LogUnusable:
            return None

    eventually("the connection is broken", lambda: committed() is None or log.open() is not first)
    eventually("the server has recovered, and the position stands", lambda: committed() == 7)
    assert log.ends() == {0: 10}, "the same life goes on"
    log.close()
    other.close()


def test_a_restart_behind_a_pooler_is_noticed_by_the_next_write(url: str) -> None:
    log = opened(url)
    other = opened(url)
    log.append([run(1, 3)])
    former = "of a former server"
    other.open().execute("UPDATE meta SET value = ? WHERE name = 'life'", (former,))
    other.lives.life = former
    log.append([run(4, 1)])
    assert content(log, 3) == [1, 2, 3, 4]
    # Now it is ``other`` that did not notice. What it read in the former life has another place now.
    with pytest.raises(Unsent, match="restarted a moment ago"):
        other.delays.defer([Deferral(0, 0, NOW_MS, RUN, run(1, 3))])
    other.delays.defer([Deferral(0, 0, NOW_MS, RUN, run(1, 3))])
    assert other.delays.counts() == {}
    log.close()
    other.close()


@pytest.mark.thinned(2)
@pytest.mark.parametrize("missed_lives", [0, 3])
def test_a_replica_without_the_last_commits_uses_no_offset_again_and_the_loss_is_told(
    missed_lives: int,
) -> None:
    servers = [PostgresServer()]
    try:
        servers[0].start()
        url = log_url(servers[0].port)
        opened(url).append([run(1, 10)])
        servers.append(PostgresServer(of=servers[0]))
        for _ in range(missed_lives):
            servers[0].kill()
            servers[0].start()
            opened(url).open()
        url = url.replace("/postgres?", f",127.0.0.1:{servers[1].port}/postgres?")
        log = opened(url)
        with listening(url) as (listener, woken):
            log.append([run(11, 25)])
            read_to = log.ends()[0]
            eventually("the node is told of the tasks", lambda: frozenset({0}) in woken)
            servers[0].kill()
            servers[1].start()
            eventually("the node says what is wrong", lambda: "cannot be reached" in listener.trouble)
            servers[1].promote()
            eventually("the loss is told", lambda: "has lost at least 25 tasks" in listener.trouble)
        log.close()
        log.append([run(40, 1)])
        assert content(log, read_to) == [*range(1, 11), 40], "a reader that was ahead gets what there is"
        log.close()
    finally:
        for server in servers:
            server.remove()


def test_a_log_that_is_put_back_while_the_server_runs_begins_a_new_life(url: str) -> None:
    """As a snapshot of a virtual machine does it, or a backup that is read into the standing tables."""
    log = opened(url)
    log.append([run(1, 10)])
    with listening(url) as (listener, _):
        log.append([run(11, 25)])
        read_to = log.ends()[0]
        eventually("the node has seen the tasks", lambda: listener._log.seen.copy() == {0: read_to})
        with log.open().raw.transaction():
            log.open().execute("DELETE FROM batches WHERE place >= 10")
            log.open().execute('UPDATE partitions SET "end" = 10')
        eventually("the loss is told", lambda: "has lost at least 25 tasks" in listener.trouble)
    log.append([run(40, 1)])
    assert content(log, read_to) == [*range(1, 11), 40]
    log.close()


# --- being told -----------------------------------------------------------------------------------------------


class listening:  # a context manager
    """A listener as a node has it, on an event loop of its own, and what it told."""

    def __init__(self, url: str, partitions: int = 1) -> None:
        self.listener = LogListener(opened(url, partitions))
        self.woken: list[frozenset[int] | None] = []
        self.loop = asyncio.new_event_loop()
        self.thread = threading.Thread(target=self.loop.run_forever)

    def __enter__(self) -> tuple[LogListener, list[frozenset[int] | None]]:
        self.thread.start()
        asyncio.run_coroutine_threadsafe(self.listener.listen(self.woken.append), self.loop).result(10)
        eventually("it listens", lambda: self.woken == [None])
        return self.listener, self.woken

    def __exit__(self, *_: object) -> None:
        self.listener.close()
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.thread.join(10)
        self.loop.close()


def test_an_append_tells_every_node_which_partitions_have_grown(url: str) -> None:
    log = opened(url, 4)
    with listening(url, 4) as (listener, woken):
        for number in range(1, 5):
            (place,) = log.append([run(number, 1)])
            eventually("it is told", lambda: woken[-1] == {place.partition})  # noqa: B023
        assert listener.trouble == ""
    log.close()


def test_reads_that_are_under_way_together_are_answered_in_one_turn(url):
    async def read_all():
        answers = asyncio.Queue()
        turns = []
        for partition in range(3):
            assert node.listener.read((partition, 0, *ALL), answers.put_nowait, answers.put_nowait)
            if not partition:  # the server rests before it answers the next one
                resting = asyncio.ensure_future(node.listener.ask("SELECT 1 FROM pg_sleep(0.2)"))
                await asyncio.sleep(0)
        while sum(map(len, turns)) < 3:
            turns.append([await answers.get(), *(answers.get_nowait() for _ in range(answers.qsize()))])
        await resting
        return [[ids_in(items) for items in turn] for turn in turns]

    node = listening(url, 3)
    with closing(opened(url, 3)) as log:
        log.append_to([(partition, run(partition + 1, 1)) for partition in range(3)])
    with node:
        assert asyncio.run_coroutine_threadsafe(read_all(), node.loop).result(30) == [[[1], [2], [3]]]


def test_a_flood_of_notifications_makes_a_node_poll_until_it_is_over(url, monkeypatch):
    monkeypatch.setattr(listener, "CHECK_S", 600)
    monkeypatch.setattr(listener, "BUSY_NEWS", 1)
    node = listening(url)

    def listens():
        asking = node.listener.ask("SELECT pg_listening_channels()")
        return bool(asyncio.run_coroutine_threadsafe(asking, node.loop).result(30))

    def floods():
        log.append([run(1, 50)])
        log._rows(
            "SELECT pg_notify(?, '0:-' || n) IS NULL FROM generate_series(1, 50) n", (log.address.schema,)
        )
        return not listens()

    with closing(opened(url)) as log, node:
        eventually("it polls", floods)
        for _ in ("polling", "listening"):
            log.append([run(51, 1)])
            eventually("it knows of the task", lambda: node.listener._ends == log.ends())
            eventually("it listens", listens)
        assert node.listener.trouble == ""


def test_the_log_knows_where_nodes_listen_to_it(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    log = opened(url)
    with listening(url), monkeypatch.context() as patch:
        patch.setattr(listener, "GONE_S", 0)
        assert listener.nodes_at(log) == ["127.0.0.1"]
    assert listener.nodes_at(log) == []
    log.close()


def test_a_listener_that_is_closed_while_it_connects_leaves_no_connection(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = listening(url)
    log = opened(url, cluster_id="connecting")
    node.listener = LogListener(log)
    connect = node.listener._connect

    def connect_and_close() -> connection.Connection:
        made = connect()
        node.woken.append(None)
        eventually("the node's loop has stopped", lambda: not node.loop.is_running())
        return made

    monkeypatch.setattr(node.listener, "_connect", connect_and_close)
    with node:
        pass
    other = opened(url, cluster_id="connecting")
    assert listener.nodes_at(other) == []
    other.close()


def test_behind_a_pooler_that_works_by_transactions_all_works_and_nodes_say_that_it_is_slower(
    server: PostgresServer, tmp_path: Path
) -> None:
    with pooled(server.port, tmp_path) as port:
        url = log_url(port)
        log = opened(url)
        with listening(url) as (listener, woken):
            for number in range(1, 5):
                told = len(woken)
                log.append([run(number, 1)])
                eventually("it is noticed", lambda: len(woken) > told)  # noqa: B023
            assert "connection pooler that works by transactions" in listener.trouble
            listener.expects_pooler = True  # as in a container
            assert not listener.trouble
        assert content(log) == [1, 2, 3, 4]
        log.close()


def test_a_pooler_gets_no_part_of_a_large_statement_before_it_has_answered_the_one_before(server, tmp_path):
    async def ask_in_pairs(url):
        opened = connection.Connection(parse_url(url))
        link = LoopConnection(opened, lambda payload: None, lambda reason: None)
        sent = []
        send = opened.send
        opened.send = lambda *statement: sent.append(statement) or send(*statement)
        try:
            for number in range(1, 21):
                short = asyncio.ensure_future(link.rows("SELECT 1 FROM pg_sleep(?::float)", (number / 7000,)))
                large = asyncio.ensure_future(link.rows("SELECT length(?::bytea)", (b"\x1c" * (512 << 10),)))
                await asyncio.sleep(0)
                assert len(sent) == 2 * number - 1
                assert (await short, await large) == ([(1,)], [(512 << 10,)])
        finally:
            link.release("the test has ended")
            opened.close()

    with pooled(server.port, tmp_path) as port, ThreadPoolExecutor() as pool:
        list(pool.map(lambda url: asyncio.run(ask_in_pairs(url)), [log_url(port)] * 3))


def test_a_server_that_warns_and_crashes_with_our_question_unread_is_missed_at_once(server):
    async def ask(opened, listening):
        with socket.create_connection(listening.getsockname()) as ours, listening.accept()[0] as theirs:
            ours.setblocking(False)
            os.dup2(ours.fileno(), opened.raw.pgconn.socket)
            link = LoopConnection(opened, lambda payload: None, lambda reason: None)
            outcome = asyncio.Queue()
            link.ask("SELECT 1", (), outcome.put_nowait, outcome.put_nowait)
            theirs.recv(1)  # the rest is unread, so closing resets the connection
            fields = b"SWARNING\0Mterminating connection\0\0"
            theirs.sendall(b"N" + (4 + len(fields)).to_bytes(4) + fields)
        return await outcome.get()

    with (
        closing(connection.Connection(parse_url(log_url(server.port)))) as opened,
        socket.create_server(("127.0.0.1", 0)) as listening,
    ):
        assert "server closed the connection" in uvloop.run(ask(opened, listening))


def test_behind_a_pooler_that_works_by_sessions_nodes_are_notified(
    server: PostgresServer, tmp_path: Path
) -> None:
    with pooled(server.port, tmp_path, mode="session") as port:
        url = log_url(port)
        log = opened(url)
        with listening(url) as (listener, woken):
            log.open().execute("SELECT pg_notify(?, '7:1')", (log.open().schema,))
            eventually("it is told", lambda: frozenset({7}) in woken)
            assert listener.trouble == ""
        log.close()


def test_a_pooler_that_gives_the_numbers_of_the_server_is_noticed(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ServerConnection, "is_pooled", False)
    log = opened(url)
    for number in range(1, 4):
        log.append([run(number, 1)])
        log.open().raw.execute("DEALLOCATE ALL")  # another process of the server knows none of them
    assert content(log) == [1, 2, 3]
    assert ServerConnection.is_pooled
    log.close()


def test_a_node_notices_such_a_pooler_although_it_only_reads(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ServerConnection, "is_pooled", False)
    node = listening(url)
    with node as (listener, _):
        line = listener._link
        assert line is not None
        node.loop.call_soon_threadsafe(line.ask, "DEALLOCATE ALL", (), lambda rows: None, lambda reason: None)
        eventually("it is noticed", lambda: ServerConnection.is_pooled)


def test_behind_such_a_pooler_no_log_reads_from_the_tables_of_another(
    server: PostgresServer, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ServerConnection, "is_pooled", False)
    logs = [opened(url, cluster_id="c1"), opened(log_url(server.port), cluster_id="c2")]
    first, second = (log.open() for log in logs)

    def cluster_of(log: connection.Connection) -> str:
        with log.begun():
            ((cluster_id,),) = log.execute("SELECT value FROM meta WHERE name = 'cluster_id'").fetchall()
            log.execute("COMMIT")
        return str(cluster_id)

    for each in (first, second):
        each.prepare_all()
    assert [cluster_of(first), cluster_of(second)] == ["c1", "c2"]
    first.raw, second.raw = second.raw, first.raw  # as a pooler does it
    with pytest.raises(psycopg.errors.InvalidSqlStatementName):
        cluster_of(first)
    for log in logs:
        log.close()


def test_a_few_new_tasks_are_read_on_the_event_loop_but_no_backlog(url: str) -> None:
    log = opened(url)
    node = listening(url)
    with node as (listener, _):
        log.append([run(1, 3)])
        log.append([run(4, 100)])
        eventually("it is told", lambda: listener._ends == {0: 103})
        answers: list[list[int | bytes] | LogUnusable] = []

        async def read(offset: int) -> bool:
            return listener.read(
                (0, offset, *ALL), lambda items: answers.append(ids_in(items)), answers.append
            )

        def is_read(offset: int) -> bool:
            return asyncio.run_coroutine_threadsafe(read(offset), node.loop).result(10)

        assert (is_read(1), is_read(101)) == (False, True)
        eventually("it answers", lambda: answers == [[102, 103]])
    log.close()


# --- what cannot work -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("url", "reason"),
    [
        ("postgresql://ann:secret@h/shop", "its URL must have no password"),
        ("postgresql://h/shop?p%61ssword=secret", "its URL must have no password"),
        ("postgresql://ann:se/cret@h/shop", "write special characters as %40"),
        ("postgresql://h/shop?schema=Shop", "schema='Shop' must be of lower-case letters"),
        ("postgresql://h/shop?shema=x", "may end in ?schema=NAME: invalid URI query parameter"),
    ],
)
def test_a_wrong_url_is_refused_with_the_reason(url: str, reason: str, tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="log") as error:
        plugin_of(url).check(LogAddress(url=url, directory=tmp_path))
    assert reason in str(error.value)
    assert "secret" not in str(error.value)


def test_a_server_that_would_lose_tasks_or_refuse_them_is_refused_with_what_to_do(
    server: PostgresServer, url: str
) -> None:
    log = opened(url)
    admin = log.open().raw
    for role in (b"nobody", b"hasty", b"reader"):
        admin.execute(b"CREATE ROLE " + role + b" LOGIN")
    admin.execute(b"ALTER ROLE hasty SET synchronous_commit = off")
    admin.execute(b"ALTER ROLE reader SET default_transaction_read_only = on")

    def refused(url: str, partitions: int = 1, cluster_id: str = "c1") -> str:
        with pytest.raises(LogUnusable) as error:
            opened(url, partitions, cluster_id).open()
        return str(error.value)

    schema = log.open().schema
    assert 'ALTER ROLE "hasty" SET synchronous_commit = on' in refused(url.replace("postgres@", "hasty@"))
    assert f"permission denied for schema {schema}" in refused(url.replace("postgres@", "nobody@"))
    assert 'run: GRANT "postgres" TO "nobody"' in refused(url.replace("postgres@", "nobody@"))
    new = log_url(server.port).replace("postgres@", "nobody@")
    assert f'run: CREATE SCHEMA "{parse_url(new).schema}" AUTHORIZATION "nobody"' in refused(new)
    assert "name the server that takes writes" in refused(url.replace("postgres@", "reader@"))
    assert 'database "nowhere" does not exist' in refused(url.replace("/postgres?", "/nowhere?"))
    assert "belongs to cluster c1, not to c2" in refused(url, cluster_id="c2")
    assert "has partitions=1, not 2" in refused(url, 2)
    log.close()
