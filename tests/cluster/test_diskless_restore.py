"""The database of containers goes back to a time at which tasks waited that have run since."""

from __future__ import annotations

import re
import sys
import time
from contextlib import closing

import psycopg
import pytest

from oncekeeper import Client
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.errors import NoContainer
from oncekeeper.log.former_data import SKEW_MS
from oncekeeper.message.times import wall_ms
from tests.support.diskless_shop import TASKS, diskless_shop
from tests.support.postgres import PostgresServer, running_server
from tests.support.programs import ROOT, run_program

STAGING_PAGE = ROOT / "docs/operate/staging.md"
QUICK = {"grace_ms": 100}
MARKED = """
import sqlalchemy
from oncekeeper import checks

@app.task(on_doubt=checks.sql(sqlalchemy.create_engine("postgresql+psycopg://postgres@127.0.0.1:{}/postgres")))
def marked(text: str) -> None:
    note(text)
"""
OUTBOX = """
import sqlalchemy
from oncekeeper.tables import metadata

engine = sqlalchemy.create_engine("postgresql+psycopg://postgres@127.0.0.1:{}/postgres")

def order(text):
    with engine.begin() as connection:
        metadata.create_all(connection)
        note.submit_in(connection, text)
"""
PARENT = """
@app.task
def parent() -> None:
    note.submit("child")
    note("submitted")
    while not (home / "go").exists():
        time.sleep(0.05)
"""
SCHEDULED = """
from oncekeeper import every

@app.task(schedule=every("1s"))
def tick() -> None:
    note("tick")
"""


@pytest.mark.nightly
@pytest.mark.parametrize("noticed_by", ["a running container", "the timeline", "a person"])
def test_after_a_restore_nothing_runs_twice_and_no_id_is_given_out_again(tmp_path, request, noticed_by):
    with running_server() as server, diskless_shop(tmp_path, server.port) as shop:
        began_ms = wall_ms()
        shop.start("a")
        shop.wait_up()
        shop.stop("a")
        assert shop.ask("status")["lost_times"] == []
        copied_ms = wall_ms()
        waited = shop.submit("note", "waited", key="waited")
        if noticed_by == "the timeline":
            request.addfinalizer((copy := PostgresServer(of=server)).remove)
        else:
            server.copy()
        shop.start("a")
        shop.wait_for("waited")
        shop.submit("note", "lost")
        shop.wait_for("lost")
        lost_ms = wall_ms()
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

        def told_loss():
            (lost,) = shop.ask("status")["lost_times"]
            assert began_ms < lost["from_ms"] < copied_ms
            assert "The database went back" in str(shop.ask("attention", "--check", expect=6)["needs"])
            return lost

        shop.command("database", "acknowledge", expect=1)
        assert told_loss()["until_ms"] == 0
        for name in "bc":
            shop.start(name, settings=QUICK)
        shop.wait_up()
        lost = told_loss()
        assert lost_ms < lost["until_ms"] < wall_ms()
        assert sum("this cluster was recovered" in shop.log_text(name) for name in "bc") == 1
        # The container that ran it may have moved the restored log's position past it, before it stopped.
        is_known = noticed_by == "a running container" and waited.status() == "executed"
        assert is_known or waited.id in str(shop.ask("in-doubt", "list"))
        shop.submit("note", "old-range")
        for text in ("new-1", "new-2"):
            shop.command("submit", "shop.note", "--body", f'{{"text": "{text}"}}')
        shop.wait_for("old-range", "new-1", "new-2")
        assert shop.stop("b", "c") == [0, 0]
        assert shop.effects() == ["lost", "new-1", "new-2", "old-range", "waited"]
        assert told_loss() == lost
        assert shop.command("database", "acknowledge") == {"acknowledged": 1}
        assert shop.ask("status")["lost_times"] == []


@pytest.mark.nightly
@pytest.mark.parametrize("verdict", ["--executed", "--not-executed"])
def test_a_child_that_the_copy_has_only_as_a_note_runs_once_by_a_person_s_word(tmp_path, verdict):
    with running_server() as server, diskless_shop(tmp_path, server.port) as shop:
        (tmp_path / "tasks.py").write_text(TASKS + PARENT)
        shop.start("a")
        shop.wait_up()
        parent = shop.client.submit("shop.parent", {}, queue="default").id
        shop.wait_for("submitted")
        server.copy()
        if verdict == "--executed":
            (tmp_path / "go").touch()
            shop.wait_for("child")
            shop.stop("a")
        else:
            shop.kill("a")
        before = shop.effects()
        server.put_back()
        shop.command("database", "recover")
        shop.start("b", settings=QUICK)
        shop.wait_up()
        resolve = ("in-doubt", "resolve", "--reason", "I have read the file")
        shop.command(*resolve, "--executed", parent)
        shop.submit("note", "later")
        shop.wait_for("later")
        shop.ask("wait", "--idle")
        assert shop.effects() == sorted([*before, "later"])
        (child,) = shop.ask("in-doubt", "list")["suspects"]
        assert (child["handler"], f"task {parent} had submitted it" in child["reason"]) == ("shop.note", True)
        shop.command(*resolve, verdict, child["id"])
        shop.wait_for("child")
        assert (shop.stop("b"), shop.effects()) == ([0], ["child", "later", "submitted"])


@pytest.mark.nightly
def test_after_a_restore_that_nobody_notices_a_program_s_ids_are_not_given_out_again(tmp_path):
    with running_server() as server, diskless_shop(tmp_path, server.port) as shop:
        shop.start("a")
        shop.wait_up()
        shop.stop("a")
        server.copy()
        shop.start("a")
        shop.wait_up()
        lost = shop.submit("note", "lost")
        shop.wait_for("lost")
        shop.stop("a")
        server.put_back()
        shop.start("b")
        shop.wait_up()
        with closing(Client(shop.url)) as other:
            new = [other.submit("shop.note", {"text": f"new-{n}"}, queue="default") for n in range(3)]
            assert min(int(each.id) for each in new) > int(lost.id) + 1
        shop.wait_for("new-0", "new-1", "new-2")
        shop.submit("note", "old-range")
        shop.wait_for("old-range")
        assert (shop.stop("b"), shop.effects()) == ([0], ["lost", "new-0", "new-1", "new-2", "old-range"])


@pytest.mark.nightly
def test_after_a_promotion_old_rows_of_the_outbox_are_in_doubt_and_new_tasks_run(tmp_path, request):
    with running_server() as server, diskless_shop(tmp_path, server.port) as shop:
        (tmp_path / "tasks.py").write_text(
            OUTBOX.format(server.port) + TASKS.replace('"shop"', '"shop", outbox=engine')
        )
        shop.start("a")
        shop.wait_up()
        shop.stop("a")
        run_program([sys.executable, "-c", "import tasks; tasks.order('old-row')"], cwd=tmp_path)
        request.addfinalizer((copy := PostgresServer(of=server)).remove)
        server.kill()
        copy.port = server.port
        copy.start()
        copy.promote()
        time.sleep(SKEW_MS / 1000)
        shop.submit("note", "new-task", key="new")
        shop.start("b", settings=QUICK)
        shop.wait_for("new-task")
        run_program([sys.executable, "-c", "import tasks; tasks.order('new-row')"], cwd=tmp_path)
        shop.wait_for("new-row")
        assert shop.ask("status")["tasks"]["suspect"] == 1
        assert (shop.stop("b"), shop.effects()) == ([0], ["new-row", "new-task"])


@pytest.mark.nightly
def test_a_staging_copy_runs_no_task_and_no_schedule_of_production(tmp_path):
    with running_server() as server, diskless_shop(tmp_path, server.port) as shop:
        (tmp_path / "tasks.py").write_text(TASKS + SCHEDULED)
        shop.start("a")
        shop.wait_for("tick")
        assert (
            "containers work in it" in shop.command("database", "make-staging", "--force", expect=1)["error"]
        )
        shop.submit("doubt", "doubted")
        shop.wait_for("doubted")
        shop.stop("a")
        shop.submit("note", "waiting")
        shop.submit("note", "delayed", delay=1)
        assert "nothing shows" in shop.command("database", "make-staging", expect=1)["error"]
        server.run_client("pg_dump", "-Fc", "-f", tmp_path / "dump", "postgres")
        server.run_client("pg_restore", "--clean", "-d", "postgres", tmp_path / "dump")
        assert "this very address" in shop.command("database", "make-staging", expect=1)["error"]
        server.run_client("createdb", "staging")
        server.run_client("pg_restore", "-d", "staging", tmp_path / "dump")
        shop.url = shop.url.removesuffix("postgres") + "staging"
        (line,) = re.findall(r"(?m)^\$ oncekeeper (.*)", STAGING_PAGE.read_text())
        assert shop.command(*line.split())["schedules"] == ["shop.tick"]
        (tmp_path / "effects").write_text("")
        shop.start("b")
        shop.wait_up("b")
        shop.command("submit", "shop.note", "--body", '{"text": "own"}', "--delay", "3s")
        shop.wait_for("own")
        assert (shop.effects(), shop.ask("status")["tasks"]["suspect"]) == (["own"], 0)
        shop.command("schedule", "resume", "shop.tick")
        shop.wait_for("tick")
        assert shop.stop("b") == [0]


@pytest.mark.nightly
def test_people_hear_of_each_wait_after_a_restore_and_at_once_of_lost_marks(tmp_path, request):
    with running_server() as server, diskless_shop(tmp_path, server.port) as shop:
        (tmp_path / "tasks.py").write_text(TASKS + MARKED.format(server.port))
        shop.start("a")
        shop.wait_up()
        shop.stop("a")
        task = shop.submit("marked", "x")
        with psycopg.connect(shop.url, autocommit=True) as admin:
            for persistence in ("UNLOGGED", "LOGGED"):  # all rows are written anew, as by a dump
                admin.execute(f"ALTER TABLE oncekeeper_effects SET {persistence}")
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
            assert re.search(in_why or in_attention, str(shop.ask("why", task.id)))

        told(r"confirms within \d+ s")
        told(r"No task starts for \d+ s")
        told("a person must decide", "may have lost one")
        shop.command("in-doubt", "resolve", task.id, "--not-executed", "--reason", "it was not there")
        shop.wait_for("x")
        assert (shop.stop("b"), shop.effects()) == ([0], ["x"])
