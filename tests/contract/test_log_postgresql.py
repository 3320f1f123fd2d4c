"""The suites of all logs and stores of delayed tasks on a real PostgreSQL, and what this log alone promises."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psycopg
import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.encryption.keyring import KeyRing
from oncekeeper.errors import LogUnusable
from oncekeeper.log import reservations
from oncekeeper.log.delay_port import RUN, WHEN_ADMITTED_MS, Deferral
from oncekeeper.log.delay_table import DRAW_ROWS
from oncekeeper.log.postgresql.address import parse_url
from oncekeeper.log.postgresql.log import PostgresLog
from oncekeeper.log.run_port import PageWrite
from oncekeeper.node.coordinator.waiting import value_lines
from tests.support.delayed_suite import *  # noqa: F403
from tests.support.key_files import tasks_wait_for_missing_keys
from tests.support.log_suite import *  # noqa: F403
from tests.support.log_suite import NOW_MS, Clock, page_of, run
from tests.support.postgres import running_postgres
from tests.support.recovered_times_suite import *  # noqa: F403
from tests.support.table_suite import *  # noqa: F403
from tests.support.value_storm import Storm

DAY_MS = 86_400_000
_schemas = itertools.count()


@pytest.fixture(scope="module")
def port() -> Iterator[int]:
    with running_postgres() as port:
        yield port


@pytest.fixture
def url(port: int) -> str:
    """Of a log that is not there yet."""
    return f"postgresql://postgres@127.0.0.1:{port}/postgres?schema=log_{next(_schemas)}"


@pytest.fixture
def log(url: str, clock: Clock) -> Iterator[PostgresLog]:
    log = PostgresLog(parse_url(url), create=True, partitions=4, cluster_id="c1", clock_ms=clock)
    yield log
    log.close()


def test_upkeep_brings_all_near_that_is_due_in_the_next_days(log: PostgresLog) -> None:
    count = DRAW_ROWS + 10
    rows = [Deferral(0, 2 * at, NOW_MS + DAY_MS * 30 + at, RUN, run(1 + 2 * at, 1)) for at in range(count)]
    log.delays.defer(rows)
    assert log.delays.draw_near(range(4), NOW_MS) == 0
    assert log.delays.draw_near(range(4), NOW_MS + DAY_MS * 30) == count
    assert len(log.delays.due([0], NOW_MS + DAY_MS * 31, None, 10_000)) == count


def test_a_newer_format_is_refused(url: str, log: PostgresLog) -> None:
    log.open()  # makes its tables
    with psycopg.connect(url.partition("?")[0]) as other:
        other.execute(f"UPDATE {parse_url(url).schema}.meta SET value = '2' WHERE name = 'format'".encode())
    with pytest.raises(LogUnusable, match="format 2 is not the format 1 that this version reads"):
        PostgresLog(parse_url(url), create=True, partitions=4, cluster_id="c1").open()


def test_tasks_wait_for_missing_keys(url: str, tmp_path: Path) -> None:
    def open_log(ring: KeyRing) -> PostgresLog:
        return PostgresLog(parse_url(url), create=True, partitions=4, cluster_id="c1", ring=ring)

    tasks_wait_for_missing_keys(open_log, tmp_path)


@pytest.mark.parametrize(
    "seed",
    [
        2,
        pytest.param(3, marks=pytest.mark.nightly),
        *(pytest.param(each, marks=[pytest.mark.nightly, pytest.mark.search]) for each in range(4, 11)),
    ],
)
def test_values_with_the_same_number_keep_their_orders_and_do_not_wait(
    log: PostgresLog, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    for module in (reservations, value_lines):
        monkeypatch.setattr(module, "when_admitted", lambda key: WHEN_ADMITTED_MS)
    monkeypatch.setattr(Storm, "new_log", lambda storm: log)
    Storm(seed).run()


def test_the_size_of_the_log_grows_with_its_tasks(log: PostgresLog) -> None:
    before = log.stored_bytes()
    log.append([run(1, 1000)])
    assert 0 < before < log.stored_bytes()


@pytest.mark.parametrize("batches", [(), (run(1, 1),)])
def test_a_page_is_refused_if_the_one_before_is_lost(log: PostgresLog, batches) -> None:
    log.append_pages([PageWrite(page_of(0, b"first"))])
    write = PageWrite(page_of(2, b"third"), None, batches, follows=page_of(1, b"").id)
    assert (log.append_pages([write]), log.run_records([write.page.id])) == (([False], []), [])


def test_the_index_of_runs_is_added_beside_writers_and_after_a_build_was_cut_off(url, log) -> None:
    assert log.run_index_builder() is None
    schema = parse_url(url).schema
    server = url.partition("?")[0]
    builders = "SELECT pid FROM pg_stat_progress_create_index"
    with psycopg.connect(server, autocommit=True) as admin, ThreadPoolExecutor() as pool:
        admin.execute(f"DROP INDEX {schema}.runs_by_age")
        build = log.run_index_builder()
        with psycopg.connect(server) as slow:  # a build waits for its transaction
            slow.execute(f"LOCK TABLE {schema}.aside IN ROW EXCLUSIVE MODE")
            first = pool.submit(build)
            eventually("it has begun", lambda: admin.execute(f"{builders} WHERE index_relid > 0").fetchall())
            build()  # a second one leaves it alone
            assert log.append_pages([PageWrite(page_of(0, b"meanwhile"))])[0] == [True]
            admin.execute(f"SELECT pg_cancel_backend(pid) FROM ({builders}) AS ours")
            assert isinstance(first.exception(), LogUnusable)
    assert log.run_index_builder() is not None
    build()
    assert log.run_index_builder() is None
