"""Only workers can see an outbox. While none runs, the nodes ask for one, and tell a person."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from oncekeeper import Client
from oncekeeper.chaos.harness.waiting import eventually
from tests.support.cli_shop import ask_nodes, oncekeeper
from tests.support.django_project import DjangoProject, dev

pytestmark = pytest.mark.nightly

WORKER = ("manage.py", "oncekeeper", "worker", "--cpu-workers", "1")
TITLE = "Tasks may wait in the outbox, and no worker looks there"


def test_the_autoscaler_and_a_person_learn_of_it_also_after_a_restart_of_the_nodes(tmp_path: Path) -> None:
    project = DjangoProject.of_site(tmp_path)
    project.manage("migrate")
    up = ("oncekeeper", "cluster", "up", "--detach", "--nodes", "1", "--coordinate-only")

    def backlog() -> Any:
        with Client(tmp_path / "oncekeeper-data") as client:
            return client.request("GET", "/v1/backlog")

    def is_reported() -> bool:
        return TITLE in ask_nodes("attention", folder=tmp_path)[1]

    def run_worker_until(effects: int) -> None:
        with dev(project, *WORKER):
            count = "SELECT count(*) FROM shop_effect"
            eventually("the tasks have run", lambda: project.query(count) == [(effects,)])
            eventually("nothing is reported", lambda: not is_reported())
            eventually("the worker is needed only for the outbox", lambda: backlog()["running"] == 0)
            assert (backlog()["backlog"], backlog()["outbox"]) == (1, 1)

    project.script("from shop.tasks import notify; notify.submit('first')")
    project.manage(*up, ONCEKEEPER_STALL_MS="2000")
    try:
        run_worker_until(1)
        oncekeeper(tmp_path, "cluster", "down")
        project.script("from shop.tasks import notify; notify.submit('unseen')")
        project.manage(*up, ONCEKEEPER_STALL_MS="2000")
        assert backlog()["backlog"] == 1
        eventually("attention reports it", is_reported)
        run_worker_until(2)
    finally:
        oncekeeper(tmp_path, "cluster", "down", "--timeout", "5")
