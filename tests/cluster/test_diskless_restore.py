"""The database of containers goes back to a time at which tasks waited that have run since."""

from __future__ import annotations

import re

import psycopg
import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.errors import NoContainer
from tests.support.diskless_shop import TASKS, diskless_shop
from tests.support.postgres import PostgresServer, running_server

QUICK = {"grace_ms": 100}
MARKED = """
import sqlalchemy
from oncekeeper import checks

@app.task(on_doubt=checks.sql(sqlalchemy.create_engine("postgresql+psycopg://postgres@127.0.0.1:{}/postgres")))
def marked(text: str) -> None:
    note(text)
"""


@pytest.mark.nightly
@pytest.mark.parametrize("noticed_by", ["a running container", "the timeline", "a person"])
def test_after_a_restore_nothing_runs_twice_and_no_id_is_given_out_again(tmp_path, request, noticed_by):
    with running_server() as server, diskless_shop(tmp_path, server.port) as shop:
        shop.start("a")
        shop.wait_up()
        shop.stop("a")
        waited = shop.submit("note", "waited", key="waited")
        if noticed_by == "the timeline":
            request.addfinalizer((copy := PostgresServer(of=server)).remove)
        else:
            server.copy()
        shop.start("a")
        shop.wait_for("waited")
        shop.submit("note", "lost")
        shop.wait_for("lost")
        if noticed_by != "a running container":
            shop.stop("a")
        if noticed_by == "the timeline":
            server.kill()
            copy.port = server.port
            copy.start()
            copy.promote()
        else:
            server.put_back()
        if noticed_by == "a running container":
            assert shop.ended("a") == 1
            assert "went back" in shop.log_text("a")
        if noticed_by == "a person":
            shop.command("database", "recover")
        for name in "bc":
            shop.start(name, settings=QUICK)
        shop.wait_up()
        assert sum("this cluster was recovered" in shop.log_text(name) for name in "bc") == 1
        # The container that ran it may have moved the restored log's position past it, before it stopped.
        is_known = noticed_by == "a running container" and waited.status() == "executed"
        assert is_known or waited.id in str(shop.command("in-doubt", "list"))
        shop.submit("note", "old-range")
        for text in ("new-1", "new-2"):
            shop.command("submit", "shop.note", "--body", f'{{"text": "{text}"}}')
        shop.wait_for("old-range", "new-1", "new-2")
        assert shop.stop("b", "c") == [0, 0]
        assert shop.effects() == ["lost", "new-1", "new-2", "old-range", "waited"]


@pytest.mark.nightly
def test_people_hear_of_each_wait_after_a_restore_and_at_once_of_lost_marks(tmp_path, request):
    with running_server() as server, diskless_shop(tmp_path, server.port) as shop:
        (tmp_path / "tasks.py").write_text(TASKS + MARKED.format(server.port))
        shop.start("a")
        shop.wait_up()
        shop.stop("a")
        task = shop.submit("marked", "x")
        with psycopg.connect(shop.url, autocommit=True) as admin:
            admin.execute("VACUUM FULL oncekeeper_effects")  # a new file, as after a dump
        request.addfinalizer((copy := PostgresServer(of=server)).remove)
        server.kill()
        copy.port = server.port
        copy.start()
        copy.promote()
        shop.start("b", settings={"grace_ms": 3000, "check_wait_ms": 3_600_000})
        shop.wait_up("b", line="Unless a running container")

        def told(in_attention: str, in_why: str = "") -> None:
            def needs() -> str:
                try:
                    return str(shop.client.request("GET", "/v1/attention")["needs"])
                except NoContainer:  # it makes itself known with its first poll
                    return ""

            eventually(in_attention, lambda: re.search(in_attention, needs()))
            assert "No node takes tasks" not in needs()
            assert re.search(in_why or in_attention, str(shop.command("why", task.id)))

        told(r"confirms within \d+ s")
        told(r"No task starts for \d+ s")
        told("a person must decide", "may have lost one")
        shop.command("in-doubt", "resolve", task.id, "--not-executed", "--reason", "it was not there")
        shop.wait_for("x")
        assert (shop.stop("b"), shop.effects()) == ([0], ["x"])
