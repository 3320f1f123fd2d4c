"""The priority of a single submit, and what ``Handle.info`` tells, on a real node."""

from __future__ import annotations

import os
from contextlib import ExitStack
from pathlib import Path

import pytest

from oncekeeper import Client, Refused, TaskFailed
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.connection.discovery import Cluster, role_token
from oncekeeper.log.plugins import plugin_of
from tests.support.postgres import running_postgres
from tests.support.real_cluster import RealCluster
from tests.support.real_postgres import log_url

pytestmark = pytest.mark.nightly

APP = "tests.support.urgent_app:app"


@pytest.mark.parametrize("log", ["embedded", pytest.param("sealed postgresql", marks=pytest.mark.nightly)])
def test_priorities_order_a_backlog_and_stay_with_their_tasks(tmp_path: Path, log: str) -> None:
    with ExitStack() as stack:
        settings: dict[str, object] = {}
        if log != "embedded":
            (keys := tmp_path / "keys").write_text(os.urandom(32).hex())
            keys.chmod(0o600)
            url = log_url(stack.enter_context(running_postgres()))
            settings = {"log": url, "encryption_keys": f"file:{keys}"}
        cluster = stack.enter_context(RealCluster(tmp_path, nodes=1, app=APP, log_settings=settings))
        address = cluster.client.cluster.log
        assert address is not None
        plugin_of(address.url).open(address, create=True).close()
        client = cluster.client
        priorities = (-100, None, 100, -20, 20)
        waiting = [
            client.submit(
                "urgent.note", {"name": str(each), "waits_for": "go"}, queue="default", priority=each
            )
            for each in priorities * 2
        ]
        cluster.up()

        def read():
            stories = [cluster.api().get(f"/v1/tasks/{each.id}/why")["story"] for each in waiting]
            return sum("has read it" in " ".join(story) for story in stories)

        # The first task may start before the node has read all partitions. It keeps the handler's only slot.
        eventually("the node has read the others", lambda: read() == len(waiting) - 1)
        (cluster.home / "go").touch()
        for handle in waiting:
            handle.result(120)
        order = (cluster.home / "order").read_text().split()
        assert order[1:] == sorted(order[1:], key=["100", "20", "None", "-20", "-100"].index)
        assert sorted(order) == sorted(map(str, priorities * 2))

        found = client.cluster
        remote = Cluster(
            directory=None, urls=found.urls, token=role_token(found.token, "submit"), ca=found.ca
        )
        with Client(remote) as submitter:
            failing = submitter.submit("urgent.refuse", {"name": "eve"}, priority=7)
            with pytest.raises(TaskFailed):
                failing.result(120)
            assert (failing.status(), failing.progress(), failing.info().arguments) == ("dead", None, None)
            with pytest.raises(Refused):
                failing.why()
        dead = client.handle(failing.id)
        info = dead.info()
        assert (info.handler, info.arguments, info.priority) == ("urgent.refuse", {"name": "eve"}, 7)
        assert [(each.node, each.ending, each.error, each.error_class) for each in info.attempts] == [
            ("n1", ending, f"Refused: eve, attempt {number}", "tests.support.urgent_app.Refused")
            for number, ending in ((1, "retry"), (2, "dead"))
        ]

        dead.retry()
        moved = client.submit("urgent.note", {"name": "moved"}, priority=7, delay="1h", then="enqueue")
        moved.reschedule(delay=0)
        child = client.handle(client.submit("urgent.parent", {}).result(120))
        (typed,) = cluster.cli("submit", "urgent.note", "--body", '{"name": "typed"}', "--priority", "7")[
            "ids"
        ]
        moved.result(120)
        assert [each.info().priority for each in (dead, moved, child, client.handle(typed))] == [7] * 4
