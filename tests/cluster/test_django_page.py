"""docs/start/django.md, followed in a new project."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from tests.support.cli_shop import oncekeeper
from tests.support.django_project import DjangoProject, dev
from tests.support.docs import DOCS, examples
from tests.support.procedures import commands_of

MODEL = """
from django.db import models


class Order(models.Model):
    item = models.CharField(max_length=50)
    status = models.CharField(max_length=10, default="new")
"""
URLS = """
from django.urls import path
from orders.views import place

urlpatterns = [path("place", place)]
"""
REQUESTS = """
from django.test import Client

print([Client().get("/place", {"item": item}).json()["id"] for item in ("cup", "pot", "pan")])
"""
# The page of release ea6472ef, which had no oncekeeper.django.
FORMER_TASKS = """
import os
from collections.abc import Iterator

import django
from django.db import close_old_connections

from oncekeeper import App, CurrentTask

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mysite.settings")
django.setup()  # the nodes import this module without manage.py

from orders.models import Order  # noqa: E402

app = App("mysite", outbox=os.environ.get("MYSITE_DATABASE", "sqlite:///db.sqlite3"), on_doubt="rerun")


@app.middleware
def connections(task: CurrentTask) -> Iterator[None]:
    close_old_connections()  # Django itself does this before and after each web request
    yield
    close_old_connections()


@app.task
def pack(order_id: int) -> None:
    Order.objects.filter(id=order_id, status="new").update(status="packed")
"""
FORMER_VIEWS = """
from django.db import connection, transaction
from django.http import HttpRequest, JsonResponse

from mysite.tasks import pack
from orders.models import Order


def place(request: HttpRequest) -> JsonResponse:
    with transaction.atomic():
        order = Order.objects.create(item=request.GET["item"])
        pack.submit_in(connection, order.id)
    return JsonResponse({"id": order.id})
"""


@pytest.fixture
def project(tmp_path: Path) -> DjangoProject:
    """The project from which the page begins."""
    project = DjangoProject(tmp_path)
    project.python("-m", "django", "startproject", "mysite", ".")
    project.manage("startapp", "orders")
    project.append("mysite/settings.py", 'INSTALLED_APPS += ["orders"]\nALLOWED_HOSTS = ["testserver"]\n')
    (tmp_path / "orders" / "models.py").write_text(MODEL)
    project.manage("makemigrations", "orders")
    (tmp_path / "mysite" / "urls.py").write_text(URLS)
    return project


def place_orders(project: DjangoProject, first: int) -> None:
    assert project.script(REQUESTS) == str([first, first + 1, first + 2])
    packed = [("packed",)] * (first + 2)
    eventually("all are packed", lambda: project.query("SELECT status FROM orders_order") == packed)


@pytest.mark.nightly
def test_a_new_project_that_follows_the_page_packs_its_orders(project: DjangoProject) -> None:
    page = (DOCS / "start/django.md").read_text("utf-8").partition("## django.tasks")[0]
    files = re.findall(r"(Add to )?`([\w/]+\.py)`:\n\n```python\n(.*?)```", page, re.S)
    assert len(files) == 4
    for is_added, name, text in files:
        with (project.folder / name).open("a" if is_added else "w") as file:
            file.write(text)
    (_install, migrate, develop), (up, status), (test,) = (
        [each.split()[1:] for each in commands_of(example)]
        for example in examples("start/django.md", "console")[:3]
    )
    project.python(*migrate)
    with dev(project, *develop):
        place_orders(project, 1)
    shutil.rmtree(project.folder / "oncekeeper-data")  # production is elsewhere
    project.python(*up)
    try:
        place_orders(project, 4)
        assert "Found 1 test" in project.python(*test)
        eventually("it counts them", lambda: re.search(r"executed +3\n", project.python(*status)))
    finally:
        oncekeeper(project.folder, "cluster", "down", "--timeout", "5")


@pytest.mark.nightly
def test_a_project_that_followed_the_former_page_still_packs_its_orders(project: DjangoProject) -> None:
    (project.folder / "mysite" / "tasks.py").write_text(FORMER_TASKS)
    (project.folder / "orders" / "views.py").write_text(FORMER_VIEWS)
    project.manage("migrate")
    oncekeeper(project.folder, "cluster", "up", "--app", "mysite.tasks:app", "--nodes", "1", "--detach")
    try:
        eventually(
            "the table is made",
            lambda: ("oncekeeper_outbox",) in project.query("SELECT name FROM sqlite_master"),
        )
        place_orders(project, 1)
    finally:
        oncekeeper(project.folder, "cluster", "down", "--timeout", "5")
