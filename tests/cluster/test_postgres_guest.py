"""An application shares its database, its user and its pooler with the log, the history and the outbox."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import psycopg
import pytest

from oncekeeper.chaos.harness.waiting import eventually
from tests.support.cli_shop import oncekeeper
from tests.support.places import cluster_up, imported_app
from tests.support.postgres import add_guest, pooled, running_server

APP = """
import os

import sqlalchemy as sa

from oncekeeper import App, checks

URL = os.environ["SHOP_DATABASE"]
engine = sa.create_engine(URL, connect_args={"prepare_threshold": None})
app = App("host", outbox=URL)


@app.task(on_doubt=checks.sql(engine))
def charge(order_id: int) -> None:
    with engine.begin() as transaction:
        transaction.execute(sa.text("INSERT INTO charges VALUES (:order_id)"), {"order_id": order_id})
"""
ALIKE = ("about", "attempts", "batches", "events", "keys", "meta")
"""Tables of the application that have the names of ours."""
SESSION = """
    SELECT 'setting ' || name FROM pg_settings
    WHERE source = 'session' AND setting <> reset_val AND name <> 'application_name'  -- PgBouncer sets it
    UNION ALL SELECT 'listens to ' || pg_listening_channels()
    UNION ALL SELECT 'prepared ' || statement FROM pg_prepared_statements
    UNION ALL SELECT 'locks' FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()"""
POOL_SIZE = 20  # PgBouncer's default


def connect(url: str, **options: Any) -> psycopg.Connection[tuple[Any, ...]]:
    return psycopg.connect(url, prepare_threshold=None, application_name="shop", **options)


def column(url: str, query: str) -> list[Any]:
    with connect(url) as db:
        return [row[0] for row in db.execute(query.encode())]


def assert_untouched(url: str) -> None:
    """Behind a pooler, so many transactions at once have all of its connections."""
    with ExitStack() as stack:
        for _ in range(POOL_SIZE):
            db = stack.enter_context(connect(url))
            assert db.execute(SESSION).fetchall() == []
            for table in ALIKE:
                assert db.execute(f"SELECT sum(ours) FROM {table}".encode()).fetchall() == [(28,)], table
    tables = column(url, "SELECT tablename FROM pg_tables WHERE schemaname = 'public'")
    assert set(tables) == {*ALIKE, "charges", "oncekeeper_effects", "oncekeeper_outbox"}
    assert column(url, "SELECT setconfig FROM pg_db_role_setting") == []


def hanging(admin: str) -> list[str]:
    return column(admin, "SELECT application_name FROM pg_stat_activity WHERE wait_event = 'SyncRep'")


@contextmanager
def commits_hang(admin: str) -> Iterator[None]:
    """All commits wait for a replica that is not there, unless their transaction says otherwise."""
    with connect(admin, autocommit=True) as db, ThreadPoolExecutor(1) as thread:
        db.execute("ALTER SYSTEM SET synchronous_standby_names = 'nowhere'")
        db.execute("SELECT pg_reload_conf()")

        def is_in_force() -> bool:
            thread.submit(column, admin, "SELECT pg_logical_emit_message(true, 'a', 'write')")
            return "shop" in hanging(admin)  # this write, and not one of the node

        try:
            eventually("the server has read its settings", is_in_force)
            yield
        finally:
            db.execute("ALTER SYSTEM RESET synchronous_standby_names")
            db.execute("SELECT pg_reload_conf()")


@pytest.mark.nightly
@pytest.mark.parametrize("way", ["pooled", pytest.param("direct", marks=pytest.mark.nightly)])
def test_the_application_keeps_its_settings_tables_and_connections_and_does_not_wait_for_our_commits(
    way: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with ExitStack() as stack:
        port = stack.enter_context(running_server()).port
        admin = f"postgresql://postgres@127.0.0.1:{port}/postgres"
        add_guest(port, "shop")
        if way == "pooled":
            port = stack.enter_context(pooled(port, tmp_path, "shop"))
        url = f"postgresql://shop@127.0.0.1:{port}/postgres"
        with connect(url) as db:
            db.execute("CREATE TABLE charges (order_id int)")
            for table in ALIKE:
                db.execute(f"CREATE TABLE {table} AS SELECT generate_series(1, 7) AS ours".encode())
        with connect(admin) as db:
            db.execute("CREATE PUBLICATION everything FOR ALL TABLES")
        monkeypatch.setenv("SHOP_DATABASE", url)
        charge = stack.enter_context(imported_app(tmp_path, "host", APP)).charge
        with cluster_up(tmp_path, "host:app", "--nodes", "1", "--log", url, "--history", url):

            def order(order_id: int, *statements: str) -> None:
                with connect(url) as db:
                    for statement in statements:
                        db.execute(statement.encode())
                    charge.submit_in(db, order_id)

            def are_charged(count: int) -> bool:
                copied = column(url, "SELECT sum(count) FROM oncekeeper.attempts WHERE ending = 'done'")
                return copied == [count]

            eventually(
                "the outbox is there",
                lambda: column(url, "SELECT to_regclass('oncekeeper_outbox')") != [None],
            )
            for order_id in range(1, 11):
                order(order_id)
            eventually("the history has the first tasks", lambda: are_charged(10))
            oncekeeper(tmp_path, "task", "list")

            with ThreadPoolExecutor() as threads, commits_hang(admin):
                late = [threads.submit(order, 11)]
                eventually("a commit of the application hangs", lambda: hanging(admin).count("shop") == 2)
                late.append(threads.submit(charge.submit, 12))
                eventually("a commit of ours hangs", lambda: "oncekeeper" in hanging(admin))
                hasty = (
                    "SET LOCAL synchronous_commit = local",
                    "SET LOCAL lock_timeout = '10s'",
                    "NOTIFY news",
                )
                for order_id in range(13, 21):
                    order(order_id, *hasty)
            for each in late:
                each.result()
            eventually("the history has all tasks", lambda: are_charged(20))
            if way == "direct":
                # As the manual says: 3 for the node's log, 2 for its history, its worker, and this program.
                ours = "SELECT pid FROM pg_stat_activity WHERE application_name LIKE 'oncekeeper%'"
                assert len(column(admin, ours)) <= 3 + 2 + 1 + 1
            assert_untouched(url)
        assert_untouched(url)
        assert column(url, "SELECT order_id FROM charges ORDER BY 1") == [*range(1, 21)]
