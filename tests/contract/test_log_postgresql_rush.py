"""Appends that commit by one statement, and send no notification of their own."""

from __future__ import annotations

import asyncio
from contextlib import closing

import pytest

from oncekeeper.diskless.schema import open_cluster
from oncekeeper.log.port import UnknownAppend, Unsent
from oncekeeper.log.postgresql import listener, quick_append, rush
from oncekeeper.log.postgresql import log as logs
from oncekeeper.log.postgresql.address import parse_url
from tests.support.log_suite import ids_in, run
from tests.support.postgres import running_server
from tests.support.real_postgres import log_url


@pytest.fixture(scope="module")
def server():
    with running_server() as server:
        yield server


def opened(address):
    return logs.PostgresLog(address, create=False, partitions=1, cluster_id="")


@pytest.fixture
def log(server, monkeypatch):
    monkeypatch.setattr(rush.Rush, "count", lambda *_: True)
    open_cluster(url := log_url(server.port), create=True, partitions=1)
    with closing(opened(parse_url(url))) as log:
        log.open()
        yield log


@pytest.mark.parametrize(("own_s", "all_s", "is_on"), [(100, 800, True), (200, 200, False), (10, 800, False)])
def test_a_rush_needs_a_busy_log_and_a_busy_writer_and_ends_with_a_pause(own_s, all_s, is_on):
    ends = {}
    watch = rush.Rush(ends.copy)
    for number in range(own_s):
        ends[0] = 10**6 + number * all_s // own_s
        watch.count(number / own_s)
    assert [watch.count(1), watch.count(5)] == [is_on, False]


@pytest.mark.parametrize("has_missed", [False, True])
async def test_a_listener_finds_each_task_also_if_it_has_missed_the_notification(
    log, monkeypatch, has_missed
):
    monkeypatch.setattr(listener, "CHECK_S", 600)
    monkeypatch.setattr(listener, "COVERED_S", 600 * has_missed)
    monkeypatch.setattr(logs, "COVERED_S", 600 * has_missed)
    log.append([run(1, 1)])
    wakes = asyncio.Queue()
    with closing(listener.LogListener(opened(log.address))) as news:
        await news.listen(wakes.put_nowait)
        async with asyncio.timeout(30):
            await wakes.get()
            for number in range(2, 7):
                await news.ask("SELECT 1")
                log.append([run(number, 1)])
                assert await wakes.get() == {0}
        assert news.trouble == ""


@pytest.mark.parametrize(
    ("act", "error"),
    [("RAISE 'no'", Unsent), ("PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(9)", UnknownAppend)],
)
def test_an_append_fails_if_its_commit_does_after_the_statement_was_answered(log, act, error):
    schema = log.address.schema
    log.open().raw.execute(
        f"CREATE FUNCTION {schema}.fail() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {act}; END $$;"
        f"CREATE CONSTRAINT TRIGGER late AFTER INSERT ON {schema}.batches INITIALLY DEFERRED"
        f" FOR EACH ROW WHEN (new.first_id = 1) EXECUTE FUNCTION {schema}.fail()"
    )
    with pytest.raises(error):
        log.append([run(1, 1)])
    log.append([run(2, 1)])
    assert ids_in(log.read(0, 0, 10, 10**6)) == [2]


def test_an_append_gives_up_waiting_for_a_lock(log, monkeypatch):
    monkeypatch.setattr(quick_append, "_LOCK_LIMIT", quick_append._LOCK_LIMIT.replace("12000", "50"))
    with closing(opened(log.address)) as other, other.open().raw.transaction():
        other.open().execute("SELECT FROM partitions FOR UPDATE")
        with pytest.raises(Unsent, match="lock timeout"):
            log.append([run(1, 1)])


def test_appends_survive_a_crash_of_the_server_and_go_on(log, server):
    log.append([run(1, 1)])
    server.kill()
    server.start()
    log.append([run(2, 1)])
    assert ids_in(log.read(0, log.committed()[0], 10, 10**6)) == [1, 2]
