"""oncekeeper.django in a project, without nodes: its tests, its migration, and its system checks."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from oncekeeper import App, CurrentTask, checks
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.node.cluster.directory import create
from oncekeeper.node.cluster.first_use import open_log
from tests.support.django_project import DjangoProject, new_postgres, sqlite_in
from tests.support.postgres import running_server
from tests.support.searches import first

NIGHTLY = pytest.mark.nightly
PYTEST = ("-m", "pytest", "-q", "-p", "no:cacheprovider", "--ds", "mysite.settings")
RUNNERS = {
    "django": ("manage.py", "test"),
    "parallel": ("manage.py", "test", "--parallel", "2"),
    "pytest": (*PYTEST, "shop/tests.py", "shop/crashes.py", "-k", "not kills"),
    "xdist": (*PYTEST, "shop/tests.py", "-n", "2"),
}


@pytest.fixture(scope="module")
def port() -> Iterator[int]:
    with running_server() as server:
        yield server.port


def database_of(kind: str, request: pytest.FixtureRequest, folder: Path) -> dict[str, Any]:
    if kind == "sqlite":
        return sqlite_in(folder)
    more = {"OPTIONS": {"pool": True}} if kind == "pool" else {}
    return new_postgres(request.getfixturevalue("port"), "shop", **more)


def with_real_data(folder: Path, database: dict[str, Any]) -> DjangoProject:
    """Returns a project with a task that waits in its database, and a cluster that ONCEKEEPER_CLUSTER names."""
    others = {name: sqlite_in(folder, f"{name}.sqlite3") for name in ("other", "without")}
    project = DjangoProject.of_site(
        folder,
        database,
        DATABASES={"default": database, **others},
        ONCEKEEPER={"DATABASES": ["default", "other"]},
    )
    project.script(
        "from django.core.management import call_command; call_command('migrate')\n"
        "from shop.tasks import notify; notify.submit('real')"
    )
    open_log(create(folder / "oncekeeper-data", nodes=1, app="oncekeeper.django:app", app_dir=folder))
    project.environment["ONCEKEEPER_CLUSTER"] = str(folder / "oncekeeper-data")
    return project


def real_data(project: DjangoProject) -> object:
    files = {
        path: path.read_bytes() for path in (project.folder / "oncekeeper-data").rglob("*") if path.is_file()
    }
    tables = ("oncekeeper_outbox", "oncekeeper_effects", "shop_effect")
    rows = [project.query(f"SELECT * FROM {table}") for table in tables]
    assert [len(each) for each in rows] == [1, 0, 0]
    return files, rows


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("runner", "kind"),
    [
        ("django", "sqlite"),
        pytest.param("parallel", "postgresql", marks=pytest.mark.search),
        ("pytest", "sqlite"),
        ("django", "pool"),
        ("parallel", "sqlite"),
        ("xdist", "postgresql"),
    ],
)
def test_a_projects_tests_pass_and_leave_the_real_database_and_cluster_alone(
    runner: str, kind: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    project = with_real_data(tmp_path, database_of(kind, request, tmp_path))
    before = real_data(project)
    project.python(*RUNNERS[runner])
    assert real_data(project) == before


@pytest.mark.nightly  # the test before this one shows that tests leave the real database alone
def test_a_test_for_which_django_makes_no_database_does_not_get_the_real_one(tmp_path: Path) -> None:
    project = with_real_data(tmp_path, sqlite_in(tmp_path))
    before = real_data(project)
    name = "shop.tests.OnlyUnittest"
    project.manage("test", name)
    (tmp_path / "bare.py").write_text(
        "import django\ndjango.setup()\nfrom shop.tests import OnlyUnittest, WithoutDatabase\n"
    )
    project.python("-m", "unittest", "bare", DJANGO_SETTINGS_MODULE="mysite.settings")
    assert real_data(project) == before


@NIGHTLY
def test_the_cluster_in_memory_leaves_a_real_outbox_alone_that_a_url_names(tmp_path: Path) -> None:
    project = with_real_data(tmp_path, sqlite_in(tmp_path))
    before = real_data(project)
    (tmp_path / "by_url.py").write_text(
        "from django.test import TransactionTestCase\n"
        "from oncekeeper import App\n"
        "from oncekeeper.chaos.testing import InMemoryCluster\n"
        "class Test(TransactionTestCase):\n"
        "    def test(self):\n"
        "        with InMemoryCluster() as cluster, self.assertWarnsRegex(UserWarning, 'real database'):\n"
        "            cluster.use(App('django', outbox='sqlite:///db.sqlite3'))\n"
        "            cluster.run()\n"
    )
    project.manage("test", "by_url")
    assert real_data(project) == before


@NIGHTLY
@pytest.mark.parametrize("kind", first(1, ["postgresql", "sqlite"]))
def test_a_marked_handler_takes_effect_once_wherever_it_is_killed(
    kind: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    database = database_of(kind, request, tmp_path)
    if kind == "sqlite":
        database["TEST"] = {"NAME": str(tmp_path / "test.sqlite3")}  # in memory, a kill would take it along
    project = DjangoProject.of_site(tmp_path, database)
    said = project.python(*PYTEST, "-s", "shop/crashes.py", "-k", "kills")
    assert int(re.findall(r"killed at (\d+) ", said)[0]) >= 50


@pytest.mark.parametrize("kind", ["sqlite", pytest.param("postgresql", marks=NIGHTLY)])
def test_migrate_takes_over_the_tables_that_nodes_have_made_and_makes_the_same_ones(
    kind: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    project = DjangoProject.of_site(tmp_path, database_of(kind, request, tmp_path))
    given = project.database
    engine = sa.create_engine(
        f"sqlite:///{given['NAME']}"
        if kind == "sqlite"
        else f"postgresql+psycopg://postgres@127.0.0.1:{given['PORT']}/shop"
    )
    tables = ("oncekeeper_outbox", "oncekeeper_effects")

    def columns() -> object:
        found = sa.inspect(engine)
        return [
            (
                [
                    (each["name"], each["type"].python_type, each["nullable"])
                    for each in found.get_columns(table)
                ],
                found.get_pk_constraint(table)["constrained_columns"],
            )
            for table in tables
        ]

    app = App("django", outbox=engine)
    marks = checks.sql(engine)
    assert app.outbox is not None
    app.outbox.create()
    with marks.recording(CurrentTask(7, "django.f", 1)), engine.begin() as work:
        app.task(name="shop.tasks.notify")(lambda text: None).submit_in(work, "old")
    of_nodes = columns()
    said = project.script(
        "from django.core.management import call_command\n"
        "call_command('migrate', verbosity=0); call_command('makemigrations', check=True, verbosity=0)\n"
        "from oncekeeper import CurrentTask\n"
        "from oncekeeper.django.models import EffectMark, OutboxTask\n"
        "from shop.tasks import notify\n"
        "notify.submit('new')\n"
        "print(*OutboxTask.objects.order_by('number').values_list('body', flat=True))\n"
        "assert EffectMark.objects.get(cluster='').at.year > 2000\n"
        "print([notify.handler.strategy.took_effect(CurrentTask(each, '', 2), {}) for each in (7, 8)])\n"
        "call_command('migrate', 'oncekeeper', 'zero', verbosity=0); print(OutboxTask.objects.count())\n"
        "for table in ('outbox', 'effects'):\n"
        "    django.db.connection.cursor().execute(f'DROP TABLE oncekeeper_{table}')\n"
        "call_command('migrate', verbosity=0)"
    )
    assert said.splitlines() == ['{"text":"old"} {"text":"new"}', "[True, False]", "2"]
    assert columns() == of_nodes
    engine.dispose()


POOLED = {"ENGINE": "django.db.backends.postgresql", "NAME": "never opened", "OPTIONS": {"pool": True}}
FILE = {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}


@pytest.mark.thinned(2)
@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ({"ONCEKEEPER": {"THREAD": 4}}, "ONCEKEEPER has no key 'THREAD'; its keys are NAME, "),
        ({"DATABASE_ROUTERS": ["mysite.routers.KeepsUsOut"]}, "(oncekeeper.E003) A router keeps `migrate`"),
        *(
            pytest.param(*each, marks=NIGHTLY)
            for each in [
                ({"ONCEKEEPER": []}, "ONCEKEEPER must be a dict, not list"),
                ({"ONCEKEEPER": {"STRICT": "yes"}}, "ONCEKEEPER[\"STRICT\"] = 'yes' must be True or False"),
                ({"ONCEKEEPER": {"THREADS": "4"}}, "ONCEKEEPER[\"THREADS\"] = '4' must be a whole number"),
                ({"ONCEKEEPER": {"DATABASES": "default"}}, "must be a list of texts"),
                ({"ONCEKEEPER": {"DATABASES": ["x"]}}, "names 'x', which is not in DATABASES"),
                ({"ONCEKEEPER": {"TASK_DEFAULTS": {"retry": 1}}}, "retry is no option"),
                ({"ONCEKEEPER": {"INCLUDE": ["nowhere"]}}, "(oncekeeper.E002) include: importing nowhere"),
                ({"ONCEKEEPER": {"DATABASES": []}}, "checks.django needs the database 'default' to be"),
                ({"DATABASES": {"default": FILE | {"AUTOCOMMIT": False}}}, "(oncekeeper.E004)"),
                ({"DATABASES": {"default": FILE | {"NAME": ":memory:"}}}, "(oncekeeper.W002)"),
                ({"DATABASES": {"default": FILE}}, "(oncekeeper.W005)"),
                ({"DATABASES": {"default": POOLED}, "ONCEKEEPER": {"THREADS": 8}}, "(oncekeeper.W003)"),
            ]
        ),
    ],
)
def test_a_set_up_that_would_fail_is_reported(tmp_path: Path, settings: dict[str, Any], said: str) -> None:
    project = DjangoProject.of_site(tmp_path, **settings)
    assert said in project.manage("check", "--fail-level", "WARNING", expect=1)


def test_the_setting_makes_the_tasks_of_a_project_strict(tmp_path: Path) -> None:
    project = DjangoProject.of_site(tmp_path, ONCEKEEPER={"STRICT": True})
    said = project.script(
        "from oncekeeper.django import task\n"
        "def mail() -> None: ...\n"
        "print(task(mail).handler.errors.outcome(KeyError()).name)"
    )
    assert said.strip() == "DOUBT"


VISITS = """
import time
from django.db import transaction
from shop.models import Effect
from shop.tasks import notify
for _ in range(100):
    with transaction.atomic():
        Effect.objects.count()
        time.sleep(0.01)
        notify.submit("visit")
    time.sleep(0.02)
"""


@NIGHTLY
def test_views_on_sqlite_work_beside_a_node_if_check_has_no_warning(tmp_path: Path) -> None:
    options = {"OPTIONS": {"transaction_mode": "IMMEDIATE"}}
    project = DjangoProject.of_site(tmp_path, sqlite_in(tmp_path) | options)
    project.manage("check", "--fail-level", "WARNING")
    project.manage("migrate")
    with project.nodes():
        project.script(VISITS)
        eventually("all have run", lambda: project.query("SELECT count(*) FROM shop_effect") == [(100,)])


@NIGHTLY
def test_the_backend_of_a_database_may_import_a_model(tmp_path: Path) -> None:
    project = DjangoProject.of_site(tmp_path, sqlite_in(tmp_path) | {"ENGINE": "shop"})
    project.append("mysite/settings.py", "INSTALLED_APPS += ['django.contrib.contenttypes']\n")
    project.append(
        "shop/base.py",
        "from django.db.backends.sqlite3.base import DatabaseWrapper\n"
        "from django.contrib.contenttypes.models import ContentType\n",
    )
    load = "import oncekeeper; print(*oncekeeper.load_app('oncekeeper.django:app').handlers)"
    assert (
        "django.shop.tasks.notify"
        in project.python("-c", load, DJANGO_SETTINGS_MODULE="mysite.settings").split()
    )


@NIGHTLY
def test_too_many_threads_for_the_server_are_reported(tmp_path: Path, port: int) -> None:
    project = DjangoProject.of_site(tmp_path, new_postgres(port, "shop"))
    check = ("check", "--database", "default", "--fail-level", "WARNING")
    project.manage(*check)
    project.set(ONCEKEEPER={"THREADS": 30})
    assert "3 nodes may open 102 of the 100 connections" in project.manage(*check, expect=1)


@NIGHTLY
def test_a_program_whose_first_argument_is_test_is_no_test(tmp_path: Path) -> None:
    project = DjangoProject.of_site(tmp_path)
    project.manage("migrate")
    program = "import django, sys; django.setup()\nfrom shop.tasks import notify; notify.submit(sys.argv[1])"
    project.python("-c", program, "test", DJANGO_SETTINGS_MODULE="mysite.settings")
    assert project.query("SELECT body FROM oncekeeper_outbox") == [('{"text":"test"}',)]


@pytest.mark.nightly
def test_dev_does_not_take_the_tasks_of_what_may_be_production(tmp_path: Path) -> None:
    project = DjangoProject.of_site(tmp_path)
    assert "DEBUG is False" in project.manage("oncekeeper", "dev", expect=1)
    assert not (tmp_path / "oncekeeper-data").exists()


WITHOUT_OUTBOX = """
from contextlib import suppress
from django.db import transaction
from oncekeeper import NoCluster
from oncekeeper.chaos.testing import InMemoryCluster
from oncekeeper.django import task

@task
def say(text: str) -> None:
    print(text)

try:
    with transaction.atomic():
        say.submit("without a cluster")
        print("not refused before the commit")
except NoCluster:
    pass
with InMemoryCluster() as cluster:
    say.submit("at once")
    cluster.run()
    with transaction.atomic():
        say.submit("committed")
        with suppress(KeyError), transaction.atomic():
            say.submit("never")
            raise KeyError
        cluster.run()
        print("commit")
    cluster.run()
"""


STEP_WITH_RESULT = """
from oncekeeper import App, checks
from oncekeeper.chaos.testing import InMemoryCluster
from oncekeeper.chaos.testing.crashes import WorkerDied

app, calls = App("billing"), []

@app.task(on_doubt=checks.django())
def open_invoice() -> int:
    calls.append(1)
    return 6 * 7

@app.workflow
def bill() -> int:
    return open_invoice()

def die_once(task, value):
    del open_invoice.handler.keep
    print("died")
    raise WorkerDied

open_invoice.handler.keep = die_once
with InMemoryCluster() as cluster:
    print(bill.submit().result(), len(calls))
"""


@NIGHTLY
def test_a_step_that_dies_after_its_commit_has_left_its_result_with_its_mark(tmp_path: Path) -> None:
    project = DjangoProject.of_site(tmp_path)
    project.manage("migrate")
    assert project.script(STEP_WITH_RESULT).splitlines() == ["died", "42 1"]


@NIGHTLY
def test_without_an_outbox_a_task_is_stored_after_the_commit(tmp_path: Path) -> None:
    project = DjangoProject.of_site(
        tmp_path, INSTALLED_APPS=["oncekeeper.django"], ONCEKEEPER={"DATABASES": []}
    )
    project.append("mysite/settings.py", "del ROOT_URLCONF\n")
    assert "(oncekeeper.W001)" in project.manage("check", "--fail-level", "WARNING", expect=1)
    assert project.script(WITHOUT_OUTBOX).splitlines() == ["at once", "commit", "committed"]


@NIGHTLY
@pytest.mark.parametrize("kind", ["sqlite", "postgresql"])
def test_old_marks_can_be_trimmed(kind: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    database = database_of(kind, request, tmp_path)
    project = DjangoProject.of_site(tmp_path, database)
    project.script(
        "from django.core.management import call_command; call_command('migrate')\n"
        "from django.db import connection\n"
        "for row in (['old', '2001-01-01 00:00:00'], ['new', '2999-01-01 00:00:00']):\n"
        "    connection.cursor().execute(\"INSERT INTO oncekeeper_effects VALUES ('c', %s, 5, %s, false)\", row)"
    )
    said = project.manage("oncekeeper", "tables", "oncekeeper.django:app", "--trim", "90d")
    assert "oncekeeper_effects in default: 1 deleted, 1 kept" in said
    assert project.query("SELECT task_id FROM oncekeeper_effects WHERE cluster = 'c'") == [("new",)]


EMPTIED_DURING_A_TRANSACTION = """
import threading
from django.core.management import call_command
from django.db import connection
from oncekeeper import CurrentTask, checks
from oncekeeper.chaos.testing import InMemoryCluster
from oncekeeper.django import app, task
from shop.models import Effect

call_command("migrate", verbosity=0)
has_begun = threading.Event()
may_commit = threading.Event()

@task(on_doubt=checks.django(), name="sell")
def sell(text: str) -> None:
    Effect.objects.create(text=text)

def long_attempt():
    with sell.handler.running(CurrentTask(99, "sell", 1)):
        connection.cursor().execute("SELECT pg_sleep(0.05)")  # so that its mark is older than the next submit
        has_begun.set()
        may_commit.wait()

with InMemoryCluster() as cluster:
    cluster.use(app)
    thread = threading.Thread(target=long_attempt, daemon=True)
    thread.start()
    assert has_begun.wait(60)
    cluster.crash(sell, at="end", node=True)
    first = sell.submit("first")
    cluster.run()
    connection.cursor().execute("SELECT pg_sleep(0.05)")  # so that the loss is later than that submit
    connection.cursor().execute("DELETE FROM oncekeeper_effects")
    may_commit.set()
    thread.join()
    if TRIMS:
        call_command("oncekeeper", "tables", "oncekeeper.django:app", "--trim", "90d")
    cluster.run_until_idle()
    cluster.crash(sell, at="start")
    later = sell.submit("later")
    cluster.run_until_idle()
    print(cluster.status(first), cluster.status(later), *sorted(each.text for each in Effect.objects.all()))
"""


@NIGHTLY
@pytest.mark.parametrize("trims", [False, True])
def test_a_mark_that_was_not_committed_when_its_table_was_emptied_hides_no_loss(
    trims: bool, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    """That mark is older than the lost one. The next to look at the table is a check, or else a trim."""
    project = DjangoProject.of_site(tmp_path, database_of("postgresql", request, tmp_path))
    (tmp_path / "case.py").write_text(f"TRIMS = {trims}\n{EMPTIED_DURING_A_TRANSACTION}")
    assert project.script("import case").splitlines()[-1] == "suspect executed first later"
