"""The backend for Django's tasks, in the project tests/support/tasks_site with the examples of its page."""

from __future__ import annotations

import json
import os
import re
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.metadata import version
from pathlib import Path

import pytest
from packaging.version import Version

from oncekeeper.connection.discovery import find_cluster, role_token
from tests.support.docs import examples
from tests.support.programs import ROOT, run_program, tool

OTHER_BACKEND = 'TASKS["at once"] = {"BACKEND": "django.tasks.backends.immediate.ImmediateBackend"}\n'


class Site:
    def __init__(self, folder: Path, python: str | Path, package: str) -> None:
        """``package``: the tasks framework that the project imports."""
        self.folder = shutil.copytree(ROOT / "tests/support/tasks_site", folder)
        self._python = python
        settings, tasks = examples("start/django-tasks.md", "python")
        with (folder / "mysite/settings.py").open("a") as file:
            file.write(f"{settings}\n{OTHER_BACKEND}")
            if package == "django_tasks":
                file.write('INSTALLED_APPS += ["django_tasks"]\n')
        (folder / "orders/tasks.py").write_text(tasks)
        for source in folder.rglob("*.py"):
            source.write_text(source.read_text().replace("django.tasks", package))
        if Version(version("django")) < Version("5.2.8"):  # it evaluates lazy annotations, with any backend
            views = folder / "orders/views.py"
            views.write_text(views.read_text().replace("OnlyForTypeCheckers", '"OnlyForTypeCheckers"'))
        if python != sys.executable:  # it has only the dependencies
            (about := folder / "lib" / "oncekeeper.dist-info").mkdir(parents=True)
            (about / "METADATA").write_text(
                f"Metadata-Version: 2.1\nName: oncekeeper\nVersion: {version('oncekeeper')}\n"
            )
            (folder / "lib" / "oncekeeper").symlink_to(ROOT / "oncekeeper")
        self.run("manage.py", "makemigrations", "orders")

    def run(self, *arguments: str, **variables: str) -> str:
        environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST")}
        environment |= {
            "DJANGO_SETTINGS_MODULE": "mysite.settings",
            "PYTHONPATH": str(self.folder / "lib"),
            **variables,
        }
        command = [self._python, *arguments]
        ran = run_program(command, cwd=self.folder, env=environment)
        return ran.stdout + ran.stderr

    def passed(self, *arguments: str, **variables: str) -> int:
        """Runs tests of the project, and returns how many."""
        (count,) = re.findall(r"Ran (\d+) tests?", self.run(*arguments, **variables))
        return int(count)

    @contextmanager
    def node(self) -> Iterator[dict[str, str]]:
        """Yields the variables of a web process on another machine."""
        self.run("manage.py", "migrate")
        self.run("manage.py", "oncekeeper", "cluster", "up", "--nodes", "1", "--detach")
        try:
            found = find_cluster(self.folder / "oncekeeper-data")
            yield {
                "ONCEKEEPER_CLUSTER": ",".join(found.urls),
                "ONCEKEEPER_TOKEN": role_token(found.token, "submit"),
                "ONCEKEEPER_CA": found.ca,
            }
        finally:
            self.run("-m", "oncekeeper", "cluster", "down", "--timeout", "5")


@pytest.mark.nightly
def test_the_backport_works_on_a_node_and_in_tests(tmp_path: Path) -> None:
    site = Site(tmp_path / "site", sys.executable, "django_tasks")
    assert site.passed("manage.py", "test") == 22
    with site.node() as variables:
        assert site.passed("on_a_node.py", "OnANode", **variables) == 13


@pytest.mark.nightly
@pytest.mark.timeout(900)  # the first run installs packages
def test_django_6_works_also_when_workers_die_and_its_tests_leave_the_node_alone(tmp_path: Path) -> None:
    site = Site(tmp_path / "site", tool("get-django"), "django.tasks")
    assert site.run("-m", "django", "--version").startswith("6.")
    with site.node() as variables:
        assert site.passed("manage.py", "test") == 22
        assert not any(json.loads(site.run("-m", "oncekeeper", "status", "--json"))["tasks"].values())
        assert site.passed("on_a_node.py", **variables) == 14
