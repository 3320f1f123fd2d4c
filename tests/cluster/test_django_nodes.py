"""A Django project on real nodes."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import psycopg
import pytest

from oncekeeper.chaos.harness.waiting import eventually
from tests.support.cli_shop import oncekeeper
from tests.support.django_project import DjangoProject, dev, new_postgres
from tests.support.postgres import CommitProxy, pooled, running_server
from tests.support.searches import each_once, first

NIGHTLY = pytest.mark.nightly


@pytest.fixture(scope="module")
def port() -> Iterator[int]:
    with running_server() as server:
        yield server.port


def effects(project: DjangoProject) -> list[str]:
    return sorted(text for (text,) in project.query("SELECT text FROM shop_effect"))


def of_charge(*texts: str) -> list[str]:
    return sorted(f"{text}: {part}" for text in texts for part in ("first", "second", "child"))


def idle(project: DjangoProject) -> dict[str, int]:
    oncekeeper(project.folder, "wait", "--idle", "--timeout", "240")
    tasks = oncekeeper(project.folder, "status")["tasks"]
    return {state: tasks[state] for state in ("suspect", "dead")}


def assert_order_after_transactions(project: DjangoProject) -> None:
    """A sync and an async handler each submit an ordered task in a transaction, and another one after it."""
    before = len(effects(project))
    project.script("from shop.tasks import *; posts.submit().result(30); posts_on_a_loop.submit().result(30)")
    eventually("all have run", lambda: len(effects(project)) == before + 4)
    texts = [text for (text,) in project.query("SELECT text FROM shop_effect ORDER BY id")][before:]
    assert [text.partition(": ")[2] for text in texts] == ["in the transaction", "after it"] * 2


ASKS_AT_ONCE = """
from oncekeeper import ResultTimeout
from oncekeeper.django import app
from shop.tasks import *

with transaction.atomic():
    handle = notify.options(key="b").submit("b")
    print(handle.status(), app.handle(handle.id).status())
    try:
        handle.result(timeout=0)
    except ResultTimeout as error:
        print(error)
print(app.handle(handle.id).result(60), app.handle(notify.options(delay="1d").submit("c").id).cancel())
"""


@pytest.mark.parametrize(
    "is_remote", [False, pytest.param(True, marks=pytest.mark.nightly)], ids=["nodes", "remote"]
)
def test_a_node_runs_what_was_submitted_before_there_was_a_cluster(tmp_path: Path, is_remote: bool) -> None:
    project = DjangoProject.of_site(tmp_path)
    project.script(
        "from django.core.management import call_command; call_command('migrate', verbosity=0)\n"
        "from shop.tasks import *; charge.submit('a'); waits.submit('async')"
    )
    with project.nodes(is_remote=is_remote):
        eventually("all have run", lambda: effects(project) == [*of_charge("a"), "async"])
        before, refusal, after = project.script(ASKS_AT_ONCE).splitlines()
        assert (before, after) == ("waiting waiting", "b cancelled")
        assert "is still in the outbox: nodes take it after its transaction has committed" in refusal
        assert_order_after_transactions(project)


@NIGHTLY
@pytest.mark.parametrize(
    ("kind", "is_remote"), each_once(["sqlite", "postgresql", "pool", "pgbouncer"], [False, True])
)
def test_a_web_process_needs_only_its_database_and_a_killed_handler_takes_effect_once(
    kind: str, request: pytest.FixtureRequest, tmp_path: Path, is_remote: bool
) -> None:
    with ExitStack() as stack:
        database = None if kind == "sqlite" else new_postgres(request.getfixturevalue("port"), "shop")
        if database and kind == "pool":
            database["OPTIONS"] = {"pool": True}
        if database and kind == "pgbouncer":
            database["PORT"] = stack.enter_context(pooled(database["PORT"], tmp_path))
        project = DjangoProject.of_site(tmp_path, database)
        traps = ["at the end"] if kind == "sqlite" else ["at the start", "in a savepoint", "at the end"]
        # There is no cluster yet.
        assert "False" in project.script(
            "import sys; from django.core.management import call_command; call_command('migrate', verbosity=0)\n"
            "from shop.tasks import *\n"
            f"charge.submit_many([(each,) for each in {traps}]); print('sqlalchemy' in sys.modules)"
        )
        stack.enter_context(project.nodes(is_remote=is_remote))
        eventually("all have taken effect", lambda: len(effects(project)) >= 3 * len(traps))
        said = project.script(
            "from shop.tasks import *\n"
            "waits.submit('async'); with_on_commit.submit('a'); print(about.submit().result(60))"
        )
        assert said == "{'ttr_ms': 0, 'has SQLAlchemy': False}"
        assert idle(project) == {"suspect": 0, "dead": 0}
        assert effects(project) == sorted([*of_charge(*traps), "async", "a", "a: after the commit"])
        assert sorted(path.name for path in tmp_path.glob("trap *")) == sorted(
            f"trap {each}" for each in traps
        )
        assert_order_after_transactions(project)


@NIGHTLY
@pytest.mark.parametrize("is_remote", first(1, [False, True]))
def test_a_handler_takes_effect_once_whatever_happens_to_its_commit(
    tmp_path: Path, port: int, is_remote: bool
) -> None:
    ways = ["question", "answer", "kill, question", "kill, answer"]
    with CommitProxy(port) as proxy:
        project = DjangoProject.of_site(tmp_path, new_postgres(port, "shop") | {"PORT": proxy.port})
        project.manage("migrate")
        with project.nodes(is_remote=is_remote):
            for way in ways:
                project.script(
                    f"from shop.tasks import *; charge.submit({way!r}, \"SELECT 'to the proxy: PID {way}.'\")"
                )
                assert idle(project) == {"suspect": 0, "dead": 0}
            assert effects(project) == of_charge(*ways)

            # Nobody can tell which of its functions have run, so the task must not count as executed.
            task_id = project.script(
                "from shop.tasks import *; print(with_on_commit.submit('in on_commit').id)"
            )
            eventually("the worker is killed", (tmp_path / "trap in on_commit").exists)
            eventually("it is in doubt", lambda: project.status()["suspect"] == 1)
            assert oncekeeper(tmp_path, "task", "show", task_id)["state"] == "suspect"
            assert project.query('SELECT task_id FROM oncekeeper_effects WHERE "partial"') == [(task_id,)]
            assert effects(project) == sorted([*of_charge(*ways), "in on_commit"])
        proxy.shutdown()


@NIGHTLY
def test_tasks_run_again_after_the_database_has_closed_all_connections(tmp_path: Path, port: int) -> None:
    database = new_postgres(port, "shop", CONN_MAX_AGE=None)
    project = DjangoProject.of_site(tmp_path, database)
    project.manage("migrate")
    with project.nodes():
        for text in "ab":
            project.script(
                f"from shop.tasks import *\nfor each in (plain, waits, notify): each.submit({text!r})"
            )
            assert idle(project) == {"suspect": 0, "dead": 0}
            project.query(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
                "WHERE datname = 'shop' AND pid <> pg_backend_pid()"
            )
    assert effects(project) == list("aaabbb")


@NIGHTLY
def test_marked_tasks_wait_while_the_database_takes_no_connections(tmp_path: Path, port: int) -> None:
    project = DjangoProject.of_site(tmp_path, new_postgres(port, "shop"))
    project.manage("migrate")
    url = f"postgresql://postgres@127.0.0.1:{port}/postgres"
    with project.nodes(), psycopg.connect(url, autocommit=True) as admin:
        oncekeeper(tmp_path, "queue", "pause", "default")
        project.script("from shop.tasks import *; notify.submit_many([(each,) for each in 'abc'])")
        eventually("the node has them", lambda: not project.query("SELECT 1 FROM oncekeeper_outbox"))
        admin.execute("ALTER DATABASE shop ALLOW_CONNECTIONS false")
        oncekeeper(tmp_path, "queue", "resume", "default")
        log = tmp_path / "oncekeeper-data/nodes/n1/node.log"
        eventually("all wait", lambda: log.read_text().count("waits for the database") >= 3)
        admin.execute("ALTER DATABASE shop ALLOW_CONNECTIONS true")
        assert idle(project) == {"suspect": 0, "dead": 0}
    assert effects(project) == list("abc")


@NIGHTLY
def test_dev_says_that_migrate_has_not_run(tmp_path: Path) -> None:
    project = DjangoProject.of_site(tmp_path, DEBUG=True)
    with dev(project, "manage.py", "oncekeeper", "dev"):
        eventually("it has started", lambda: "Ctrl-C" in (tmp_path / "dev.log").read_text())
    assert "Run 'python manage.py migrate'" in (tmp_path / "dev.log").read_text()


@NIGHTLY
@pytest.mark.timeout(900)
def test_a_burst_of_tasks_leaves_most_connections_to_the_site(tmp_path: Path, port: int) -> None:
    project = DjangoProject.of_site(tmp_path, new_postgres(port, "shop", CONN_MAX_AGE=60))
    project.manage("migrate")
    assert project.query("SHOW max_connections") == [("100",)]
    counts: list[int] = []
    refused: list[str] = []
    is_over = threading.Event()

    def others() -> int:
        return int(project.query("SELECT count(*) - 1 FROM pg_stat_activity WHERE datname = 'shop'")[0][0])

    def site() -> None:
        while not is_over.wait(0.1):
            try:
                counts.append(others())
            except psycopg.OperationalError as error:
                refused.append(str(error))

    with project.nodes(3):
        visitor = threading.Thread(target=site)
        began = time.monotonic()
        visitor.start()
        try:
            project.script(
                "from shop.tasks import *\n"
                "for number in range(200):\n"
                "    slow.submit(f'slow {number}', 3)\n"
                "    if number % 20 == 0:\n"
                "        for each in (waits, computes, alone): each.submit(f'{each.__name__} {number}')"
            )
            assert idle(project) == {"suspect": 0, "dead": 0}
        finally:
            is_over.set()
            visitor.join()
        took_s = time.monotonic() - began
        # Those of the outbox and of async tasks stay.
        eventually("idle threads have closed their connections", lambda: others() <= 3 * 4)
        print(f"at most {max(counts)} connections in {len(counts)} looks, then {others()}; {took_s:.0f} s")
    assert (refused, len(effects(project)), len(set(effects(project)))) == ([], 230, 230)
    assert max(counts) < 50


@NIGHTLY
def test_dev_keeps_the_tasks_that_it_has_taken_from_the_outbox(tmp_path: Path) -> None:
    project = DjangoProject.of_site(tmp_path, DEBUG=True)
    project.manage("migrate")
    later = project.script("from shop.tasks import *; print(plain.options(delay='1d').submit('later').id)")
    with dev(project, "manage.py", "oncekeeper", "dev"):
        project.script("from shop.tasks import *; plain.submit('now')")
        eventually("it has run", lambda: effects(project) == ["now"])
    assert project.query("SELECT * FROM oncekeeper_outbox") == []
    with project.nodes():
        eventually("the node knows it", lambda: project.status()["delayed"] == 1)
        oncekeeper(tmp_path, "task", "reschedule", later, "--delay", "0")
        eventually("it has run", lambda: effects(project) == ["later", "now"])


@NIGHTLY
def test_a_cluster_that_keeps_no_data_takes_no_tasks_unless_debug_is_on(tmp_path: Path) -> None:
    project = DjangoProject.of_site(tmp_path)
    project.manage("migrate")
    project.script("from shop.tasks import *; plain.submit('a')")
    command = ("-m", "oncekeeper", "dev", "oncekeeper.django:app")
    assert "set DJANGO_SETTINGS_MODULE" in project.python(*command, expect=1)
    with dev(project, *command, DJANGO_SETTINGS_MODULE="mysite.settings"):
        eventually("it refuses", lambda: "DEBUG is False" in (tmp_path / "dev.log").read_text())
        assert len(project.query("SELECT * FROM oncekeeper_outbox")) == 1
        project.set(DEBUG=True)
        eventually("it has run", lambda: effects(project) == ["a"])


@NIGHTLY
@pytest.mark.parametrize("command", ["run", "worker"])
def test_a_project_needs_nothing_but_its_own_database(command: str, port: int, tmp_path: Path) -> None:
    project = DjangoProject.of_site(tmp_path, new_postgres(port, "shop"))
    project.environment["ONCEKEEPER_CLUSTER"] = f"postgres://postgres@127.0.0.1:{port}/shop"
    project.manage("migrate")
    project.script("from shop.tasks import *; charge.submit('at the end')")
    with dev(project, "manage.py", "oncekeeper", command):
        eventually("it has taken effect", lambda: len(effects(project)) >= 3)
        assert project.script(ASKS_AT_ONCE).endswith("b cancelled")
        project.manage("oncekeeper", "wait", "--idle")
    assert effects(project) == [*of_charge("at the end"), "b"]
    assert not (tmp_path / "oncekeeper-data").exists()
