"""PostgreSQL refuses new logins, as after a change of the password, while the nodes' connections still work."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import psycopg
import pytest

from oncekeeper import Client
from oncekeeper.chaos.harness.waiting import WAIT_S, eventually
from tests.support.diskless_shop import TASKS, DisklessShop, diskless_shop
from tests.support.places import cluster_up
from tests.support.postgres import PostgresServer, running_server

REFUSED_TASKS = """
@app.task(keep_result=True, kind="cpu")
def parent(text: str) -> list:
    wait(text)
    note.submit(text + "-held")
    early = note.options(submit_now=True).submit(text + "-early")
    return [isinstance(early.task_id, int), early.status() in ("waiting", "running", "executed")]

@app.task(keep_result=True)
def reconnects(text: str) -> str:
    note.submit(text + "-before")
    wait(text)
    note.options(submit_now=True).submit(text + "-early")
    return text
"""


@pytest.fixture
def server() -> Iterator[PostgresServer]:
    with running_server() as server:
        yield server


@pytest.fixture
def shop(server: PostgresServer, tmp_path: Path) -> Iterator[DisklessShop]:
    with diskless_shop(tmp_path, server.port) as shop:
        yield shop


@pytest.mark.nightly  # tests/contract/test_postgres_connections.py has a refused password
def test_workers_whose_login_is_refused_store_and_ask_through_their_container(
    shop: DisklessShop, server: PostgresServer
) -> None:
    (shop.app_dir / "tasks.py").write_text(TASKS + REFUSED_TASKS)
    with psycopg.connect(server.url, autocommit=True) as admin:

        def backends() -> set[int]:
            of_log = (
                "SELECT pid FROM pg_stat_activity WHERE usename = 'guest' AND query LIKE '%oncekeeper log%'"
            )
            return {pid for (pid,) in admin.execute(of_log)}

        admin.execute("CREATE ROLE guest LOGIN; CREATE SCHEMA oncekeeper AUTHORIZATION guest")
        shop.url = server.url.replace("postgres@", "guest@")
        shop.start("old", "--drain", "20")
        shop.wait_up()
        first = shop.submit("parent", "a")
        shop.wait_for("a-began")
        of_container = backends()
        second = shop.submit("reconnects", "b")
        shop.wait_for("b-began")

        admin.execute("ALTER ROLE guest NOLOGIN")
        (of_worker,) = backends() - of_container
        admin.execute("SELECT pg_terminate_backend(%s)", (of_worker,))
        eventually("the worker has lost its connection", lambda: of_worker not in backends())
        shop.processes["old"].terminate()
        shop.wait_up(line='"stopping"')
        for name in "ab":
            (shop.app_dir / name).touch()
        assert shop.ended("old") == 0
        admin.execute("ALTER ROLE guest LOGIN")
    shop.start("new")
    assert [each.result(WAIT_S) for each in (first, second)] == [[True, True], "b"]
    effects = ["a", "a-began", "a-early", "a-held", "b", "b-before", "b-began", "b-early"]
    shop.wait_for(*effects)
    assert shop.effects() == effects


@pytest.mark.nightly
def test_a_refused_worker_of_a_raft_node_stores_through_a_node(
    server: PostgresServer, tmp_path: Path
) -> None:
    def effects() -> list[str]:
        return sorted((tmp_path / "effects").read_text().split())

    (tmp_path / "tasks.py").write_text(TASKS + REFUSED_TASKS)
    (tmp_path / "effects").touch()
    with psycopg.connect(server.url, autocommit=True) as admin:
        admin.execute("CREATE ROLE guest LOGIN; CREATE SCHEMA oncekeeper AUTHORIZATION guest")
        log = server.url.replace("postgres@", "guest@")
        with (
            cluster_up(tmp_path, "tasks:app", "--nodes", "1", "--log", log),
            closing(Client(tmp_path / "oncekeeper-data")) as client,
        ):
            parent = client.submit("shop.parent", {"text": "a"})
            eventually("it runs", effects)
            admin.execute("ALTER ROLE guest NOLOGIN")
            (tmp_path / "a").touch()
            eventually("its submits have run", lambda: {"a-early", "a-held"} <= set(effects()))
            admin.execute("ALTER ROLE guest LOGIN")
            assert parent.result(WAIT_S) == [True, True]
    assert effects() == ["a", "a-began", "a-early", "a-held"]
