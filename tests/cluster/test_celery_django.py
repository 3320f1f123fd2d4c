"""A Django project with Celery, django-celery-results and django-celery-beat, on real nodes and PostgreSQL."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import psycopg
import pytest

from oncekeeper.chaos.harness.waiting import eventually
from tests.support.celery_programs import START_S, Programs
from tests.support.docs import examples
from tests.support.places import PLACES
from tests.support.postgres import PostgresServer, running_server
from tests.support.procedures import commands_of
from tests.support.programs import run_program
from tests.support.real_cluster import RealCluster
from tests.support.searches import each_once, first

pytestmark = pytest.mark.nightly

PROJECT = Path(__file__).parents[1] / "support/celery_site"


class Site:
    def __init__(self, folder: Path, port: int, nodes: int, is_remote: bool, env: dict[str, str]) -> None:
        shutil.copytree(PROJECT, folder / "mysite")
        self._port = port
        self._env = {"SITE_PORT": str(port), "PYTHONPATH": str(folder), **env}
        self.cluster = RealCluster(
            folder, nodes=nodes, app="mysite.celery:app", env=self._env, is_remote=is_remote
        )
        self.variables = {**self._env, "ONCEKEEPER_CLUSTER": str(self.cluster.cluster.dir)}

    def python(self, *words: str, **env: str) -> str:
        env = {**os.environ, **self.variables, **env}
        ran = run_program([sys.executable, *words], env=env)
        return ran.stdout or ran.stderr

    def step(self, name: str) -> Any:
        return json.loads(self.python("-m", "mysite.steps", name))

    def query(self, sql: str) -> list[Any]:
        with psycopg.connect(host="127.0.0.1", port=self._port, user="postgres") as connection:
            return connection.execute(sql).fetchall()

    def notes(self, beginning: str) -> Counter[str]:
        return Counter(text for (text,) in self.query("SELECT text FROM notes") if text.startswith(beginning))

    def kill_leaders(self, beginning: str, count: int, notes_between: int) -> None:
        for _ in range(count):
            wanted = self.notes(beginning).total() + notes_between
            eventually("tasks run", lambda wanted=wanted: self.notes(beginning).total() >= wanted)
            leader = self.cluster.leader()
            self.cluster.kill(leader)
            self.cluster.up(leader)


@pytest.fixture(scope="module")
def migrated(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PostgresServer]:
    """A server with the project's empty tables. Each site gets a copy, which is quicker than the migrations."""
    folder = tmp_path_factory.mktemp("migrated")
    shutil.copytree(PROJECT, folder / "mysite")
    with running_server() as server:
        env = os.environ | {"SITE_PORT": str(server.port)}
        run_program([sys.executable, "-m", "mysite.steps", "migrate"], cwd=folder, env=env)
        yield server


@contextmanager
def running(
    migrated: PostgresServer, folder: Path, nodes: int, is_remote: bool = False, **env: str
) -> Iterator[Site]:
    with ExitStack() as undo:
        server = PostgresServer(migrated, follows=False)
        undo.callback(server.remove)
        server.start()
        site = Site(folder, server.port, nodes, is_remote, env)
        undo.callback(site.cluster.close)
        site.cluster.start()
        site.cluster.wait_up()
        yield site


MODELS = """
from django.db import models


class Receipt(models.Model):
    order_id = models.IntegerField()
"""
DIES_AFTER_ITS_EFFECT = """
import os
from django.db.models.signals import post_save
from mysite.models import Receipt

post_save.connect(lambda **_: os._exit(1), sender=Receipt, weak=False)
"""
CHARGE = """
import django

django.setup()
from mysite.tasks import add, charge

print((charge.si(7) | add.si(1, 2)).delay().get(timeout=60))
"""


@pytest.mark.parametrize("example", [0, 1], ids=["one machine", "own nodes"])
def test_a_project_that_follows_the_page_survives_the_death_of_a_process(
    tmp_path: Path, example: int
) -> None:
    setting, task, _per_customer, _own_api = examples("start/from-celery.md", "python")
    commands = commands_of(examples("start/from-celery.md", "console")[example])
    project = Path(shutil.copytree(PROJECT, tmp_path / "mysite"))
    before = (project / "settings.py").read_text().replace("oncekeeper://", "amqp://")
    (project / "settings.py").write_text(before + setting)
    (project / "models.py").write_text(MODELS)
    (project / "tasks.py").write_text((project / "tasks.py").read_text() + DIES_AFTER_ITS_EFFECT + task)
    with running_server() as server, ExitStack() as undo:
        env = {name: value for name, value in os.environ.items() if name != "ONCEKEEPER_CLUSTER"}
        env |= {"SITE_PORT": str(server.port), "DJANGO_SETTINGS_MODULE": "mysite.settings"}
        env["PATH"] = f"{Path(sys.executable).parent}:{env['PATH']}"
        how: dict[str, Any] = {"cwd": tmp_path, "env": env}
        log = undo.enter_context((tmp_path / "log").open("w"))

        def query(sql: str) -> list[Any]:
            with psycopg.connect(host="127.0.0.1", port=server.port, user="postgres") as connection:
                return connection.execute(sql).fetchall()

        run_program([sys.executable, "-m", "mysite.steps", "migrate"], **how)
        undo.callback(run_program, ["oncekeeper", "cluster", "down", "--timeout", "5"], expect=None, **how)
        for command in commands:
            if "mysite worker" in command or "mysite beat" in command:
                started = subprocess.Popen(["sh", "-c", f"exec {command}"], stdout=log, stderr=log, **how)
                undo.enter_context(started)
                # At SIGTERM, beat saves its rows. If it was in a query, it waits for its own connection for ever.
                undo.callback(started.kill if "mysite beat" in command else started.terminate)
                eventually("the worker is ready", lambda: " ready." in (tmp_path / "log").read_text())
            elif not command.startswith("pip "):
                run_program(["sh", "-c", command], **how)
        assert run_program([sys.executable, "-c", CHARGE], **how).stdout.strip() == "3"
        assert query("SELECT order_id FROM mysite_receipt") == [(7,)]
        if example == 0:
            eventually(
                "beat has sent a task", lambda: query("SELECT 1 FROM notes WHERE text LIKE 'settings%'")
            )


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_a_burst_leaves_connections_for_the_web_site(
    migrated: PostgresServer, tmp_path: Path, pool: str
) -> None:
    with running(migrated, tmp_path, 1, SITE_POOL=pool) as site:
        found = site.step("burst")
        assert found["notes"] == 50
        # Celery runs a task for each core. The node also looks at the periodic tasks.
        assert found["connections"] <= min(os.cpu_count() or 1, 8) + 4


@pytest.mark.parametrize("kills", first(1, [2, 4]))
@pytest.mark.parametrize(("kind", "is_remote"), each_once(["rows", "beat_schedule"], [False, True]))
def test_each_periodic_run_is_sent_once_and_each_chord_ends_once_while_leaders_are_killed(
    migrated: PostgresServer, tmp_path: Path, kind: str, is_remote: bool, kills: int
) -> None:
    scheduler = {} if kind == "rows" else {"SITE_SCHEDULER": "celery.beat:PersistentScheduler"}
    with running(migrated, tmp_path, 3, is_remote, **scheduler) as site:
        site.step("orders")
        (rows_survive_kills if kind == "rows" else beat_schedule_survives_kills)(site, kills)
        eventually("all orders have ended", lambda: len(site.notes("order")) == 160, 120)
        assert set(site.notes("order").values()) == {1}


def rows_survive_kills(site: Site, kills: int) -> None:
    site.step("many_rows")
    site.kill_leaders("often", kills, 10)
    site.step("end_rows")

    def counts() -> tuple[Counter[str], Counter[str]]:
        sql = "SELECT name, total_run_count FROM django_celery_beat_periodictask WHERE name LIKE 'often%'"
        return site.notes("often") + without_effect(site, "often"), Counter(dict(site.query(sql)))

    eventually("the rows have run as often as they say", lambda: (both := counts())[0] == both[1])
    eventually("all one-off rows have run", lambda: len(site.notes("once")) == 30)
    assert set(site.notes("once").values()) == {1}


def beat_schedule_survives_kills(site: Site, kills: int) -> None:
    site.kill_leaders("settings", kills, 2)
    client = site.cluster.client
    (row,) = (
        each for each in client.request("GET", "/v1/schedules")["schedules"] if "settings" in each["name"]
    )
    site.cluster.cli("schedule", "pause", row["name"])

    def agree() -> bool:
        fired = client.request("GET", f"/v1/schedules/{row['name']}")["fired"]
        return (site.notes("settings") + without_effect(site, "settings")).total() == fired

    eventually("the task has run as often as the schedule has fired", agree)


def without_effect(site: Site, beginning: str) -> Counter[str]:
    """Counts the tasks that were killed before their effect, and wait for a person."""
    client = site.cluster.client
    ran = {task for (task,) in site.query("SELECT task FROM notes")}
    held = [client.handle(row["id"]).info().arguments for row in client.tasks("suspect")]
    texts = [each["args"][0] for each in held if each and "id" in each and each["id"] not in ran]
    return Counter(text for text in texts if text.startswith(beginning))


def test_a_row_runs_once_in_each_interval_under_two_beats_beside_a_hosted_node(
    migrated: PostgresServer, tmp_path: Path
) -> None:
    def sends(name: str) -> int:
        return programs.log(name).count("Sending due task from the settings")

    with running(migrated, tmp_path, 1) as site, Programs(tmp_path, site.variables, app="mysite") as programs:
        eventually("the node fires the row", lambda: site.notes("settings"))
        before = site.notes("settings").total()
        log = site.cluster.open_log()
        batches = [item.batch for at in log.ends() for item in log.read(at, 0, 1000, 1 << 22)]
        first_s = min(each.submitted_ms for each in batches if each.handler.endswith(".note")) // 1000
        for name in "ab":
            programs.start(name, "beat", "-l", "INFO")
        eventually("both beats send", lambda: min(map(sends, "ab")) >= 15, START_S)
        eventually("their runs have effects", lambda: site.notes("settings").total() - before >= 15)
        # The interval is a second, and the first run may have been sent late in its own, or in the next.
        assert site.notes("settings").total() <= time.time() - first_s + 3
        assert "Traceback" not in programs.log("a") + programs.log("b")


# The tests of this fixture come last. Otherwise its node would fire its schedule beside all later tests.
@pytest.fixture(scope="module", params=PLACES)
def site(
    request: pytest.FixtureRequest, migrated: PostgresServer, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Site]:
    with running(migrated, tmp_path_factory.mktemp("site"), 1, request.param) as site:
        yield site


def test_shared_tasks_run_after_the_commit_and_their_results_are_rows(site: Site) -> None:
    assert site.step("calls") == {"chord": 10, "row": ["mysite.tasks.total", "SUCCESS"], "notes": [1, 0]}
    assert site.cluster.handlers_log().count("worker_max_tasks_per_child has no effect") == 1


def test_rows_that_the_admin_writes_while_the_node_runs_fire_as_under_beat(site: Site) -> None:
    assert site.step("rows") == {
        "notes": {
            "clocked": 1,
            "disabled": 0,
            "not yet": 0,
            "expired": 0,
            "Asia/Tokyo": 1,
            "America/Lima": 0,
        },
        "request": ["acme", 3, "mail", True],
        "kept": [1, True],
        "expired is enabled": False,
        "cleanup": True,
    }


def test_a_wrong_row_is_one_dead_letter_and_stops_no_other(site: Site) -> None:
    site.step("wrong_row")
    eventually("the other row goes on", lambda: site.notes("right").total() >= 5)
    (dead,) = site.cluster.client.tasks("dead")
    assert "periodic task 'wrong'" in json.dumps(site.cluster.client.handle(dead["id"]).why())


def test_the_projects_eager_and_patched_tests_need_no_cluster(site: Site, tmp_path: Path) -> None:
    words = ("-m", "django", "test", "mysite.tests", "--settings", "mysite.settings")
    assert "Found 2 test(s)" in site.python(*words, ONCEKEEPER_CLUSTER=str(tmp_path / "none"))
