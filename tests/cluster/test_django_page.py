"""docs/start/django.md, followed in a new project."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from tests.support.cli_shop import oncekeeper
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
import django

django.setup()
from django.test import Client

from orders.models import Order

client = Client()
print([client.get("/place", {"item": item}).json()["id"] for item in ("cup", "pot", "pan")])
"""
STATUSES = """
import django

django.setup()
from orders.models import Order

print(list(Order.objects.order_by("id").values_list("status", flat=True)))
"""


@pytest.mark.nightly
def test_a_new_project_that_follows_the_page_packs_its_orders(tmp_path: Path) -> None:
    environment = os.environ | {"DJANGO_SETTINGS_MODULE": "mysite.settings", "PYTHONWARNINGS": "ignore"}

    def python(*arguments: str) -> str:
        command = [sys.executable, *arguments]
        ran = subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False
        )
        assert ran.returncode == 0, ran.stderr
        return ran.stdout.strip()

    new = {name: value for name, value in environment.items() if name != "DJANGO_SETTINGS_MODULE"}
    subprocess.run(
        [sys.executable, "-m", "django", "startproject", "mysite", "."], cwd=tmp_path, env=new, check=True
    )
    python("manage.py", "startapp", "orders")
    settings = tmp_path / "mysite" / "settings.py"
    settings.write_text(
        settings.read_text() + 'INSTALLED_APPS += ["orders"]\nALLOWED_HOSTS = ["testserver"]\n'
    )
    (tmp_path / "orders" / "models.py").write_text(MODEL)
    files = re.findall(
        r"`([\w/]+\.py)`:\n\n```python\n(.*?)```", (DOCS / "start/django.md").read_text("utf-8"), re.S
    )
    assert len(files) == 2
    for name, text in files:
        (tmp_path / name).write_text(text)
    (tmp_path / "mysite" / "urls.py").write_text(URLS)
    python("manage.py", "makemigrations", "orders")
    python("manage.py", "migrate")
    (example,) = examples("start/django.md", "console")
    _install, up = commands_of(example)
    oncekeeper(tmp_path, *up.split()[1:])
    try:
        assert python("-c", REQUESTS) == "[1, 2, 3]"
        eventually("all are packed", lambda: python("-c", STATUSES) == "['packed', 'packed', 'packed']")
    finally:
        oncekeeper(tmp_path, "cluster", "down", "--timeout", "5")
