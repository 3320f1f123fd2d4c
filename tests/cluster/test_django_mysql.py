"""Django's outbox on a real MariaDB or MySQL, with real nodes."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from tests.support.cli_shop import oncekeeper
from tests.support.django_project import DjangoProject
from tests.support.mysql import mysql_rows, new_mysql, running_mysql

pytestmark = pytest.mark.nightly

TASKS = """
from oncekeeper.django import task
from shop.models import Effect

@task(per="account", ordered=True)
def post(account: int, text: str) -> None:
    Effect.objects.create(text=ascii(text))
"""
START = "import os\nfrom django.db import transaction\nfrom shop.tasks import post\n"
DIES_AFTER_THE_COMMIT = f"""{START}
try:
    with transaction.atomic():
        post.submit(1, "never")
        raise KeyError
except KeyError:
    pass
with transaction.atomic():
    transaction.on_commit(lambda: os._exit(0))
    post.submit(1, "paid \\N{{EURO SIGN}}\\N{{DUCK}}")
"""
PAID = ascii("paid \N{EURO SIGN}\N{DUCK}")
BESIDE_AN_OPEN_TRANSACTION = f"""{START}
import threading
def others():
    for first in range(0, 300, 100):
        with transaction.atomic():
            last = post.submit_many([(2, str(number)) for number in range(first, first + 100)])[-1]
    last.result(120)
    post.options(key="k").submit(3, "first").result(60)
    post.options(key="k").submit(3, "other arguments")
with transaction.atomic():
    post.submit(1, "slow")
    thread = threading.Thread(target=others)
    thread.start()
    thread.join()
"""
TESTS = """
from django.test import SimpleTestCase, TestCase
from oncekeeper.chaos.testing import InMemoryCluster
from oncekeeper.django import task
from oncekeeper.django.testing import run_tasks, submitted
from shop.models import Effect
from shop.tasks import post

@task
def double(number: int) -> int:
    return 2 * number

class WithoutDatabase(SimpleTestCase):
    def test_in_memory(self):
        with InMemoryCluster():
            assert double.submit(2).result() == 4

class WithDatabase(TestCase):
    def test_in_memory(self):
        with InMemoryCluster() as cluster:
            post.submit(1, "a")
            cluster.run()
        assert Effect.objects.count() == 1

    def test_by_the_outbox(self):
        post.submit(1, "a")
        assert submitted(post) == [{"account": 1, "text": "a"}]
        run_tasks()
        assert Effect.objects.count() == 1
"""


@pytest.fixture(scope="module")
def socket() -> Iterator[str]:
    with running_mysql() as found:
        yield found


@pytest.fixture
def project(socket: str, tmp_path: Path) -> DjangoProject:
    project = DjangoProject.of_site(tmp_path, new_mysql(socket), INSTALLED_APPS=["shop", "oncekeeper.django"])
    project.append("mysite/settings.py", "del ROOT_URLCONF\nimport pymysql\npymysql.install_as_MySQLdb()\n")
    (tmp_path / "post/tasks/letters.py").write_text("notify = None")  # it had checks.django
    (tmp_path / "shop/tasks.py").write_text(TASKS)
    (tmp_path / "shop/tests.py").write_text(TESTS)
    return project


def query(project: DjangoProject, statement: str) -> list[Any]:
    return [value for (value,) in mysql_rows(project.database["HOST"], "shop", statement)]


def effects(project: DjangoProject) -> list[str]:
    return query(project, "SELECT text FROM shop_effect ORDER BY id")


def test_a_crash_after_the_commit_loses_no_task_and_three_nodes_keep_the_order(
    project: DjangoProject,
) -> None:
    project.manage("migrate")
    project.manage("check", "--database", "default", "--fail-level", "WARNING")
    project.script(DIES_AFTER_THE_COMMIT)
    with project.nodes(3):
        project.script(BESIDE_AN_OPEN_TRANSACTION)
        eventually("the last task has run", lambda: "'slow'" in effects(project))
        eventually(
            "it is refused", lambda: query(project, "SELECT refused > '' FROM oncekeeper_outbox") == [1]
        )
    found = effects(project)
    assert [each for each in found if each != PAID] == [*(f"'{n}'" for n in range(300)), "'first'", "'slow'"]
    assert found.count(PAID) == 1


@pytest.mark.parametrize("migrated", ["zero", "0001"])
def test_a_project_works_before_it_has_migrated_and_needs_no_restart_after(
    project: DjangoProject, migrated: str
) -> None:
    project.manage("migrate", "shop")
    project.manage("migrate", "oncekeeper", migrated)
    said = project.manage("check", "--database", "default", "--fail-level", "WARNING", expect=1)
    assert "(oncekeeper.W001)" in said
    with project.nodes():
        project.script(f"{START}post.submit(1, 'a')\nwith transaction.atomic(): post.submit(1, 'b')")
        oncekeeper(project.folder, "wait", "--idle", "--timeout", "60")
        project.manage("migrate")
        project.script(DIES_AFTER_THE_COMMIT)
        eventually("all have run", lambda: effects(project) == ["'a'", "'b'", PAID])


@pytest.mark.parametrize("lack", ["router", "autocommit", "charset"])
def test_a_project_that_can_have_no_outbox_only_gets_a_warning(project: DjangoProject, lack: str) -> None:
    changes = {"autocommit": {"AUTOCOMMIT": False}, "charset": {"OPTIONS": {"charset": "utf8"}}}
    project.set(DATABASES={"default": project.database | changes.get(lack, {})})
    project.set(DATABASE_ROUTERS=["mysite.routers.KeepsUsOut"] * (lack == "router"))
    project.manage("check")
    assert "(oncekeeper.W001)" in project.manage("check", "--fail-level", "WARNING", expect=1)


def test_the_tests_of_a_project_pass_with_the_cluster_in_memory_and_with_the_outbox(
    project: DjangoProject,
) -> None:
    project.manage("test")


def test_checks_django_is_refused(project: DjangoProject) -> None:
    project.append(
        "shop/tasks.py", "from oncekeeper import checks\n@task(on_doubt=checks.django())\ndef a(): ..."
    )
    assert "to be PostgreSQL or SQLite" in project.manage("check", expect=1)
