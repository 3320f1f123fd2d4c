"""Tasks that wait for the flows of ``flow_app.py`` on real nodes. For each kind of log."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

from oncekeeper.chaos.harness.waiting import eventually
from tests.support.real_cluster import RealCluster

APP = "tests.support.flow_app:app"
LEAVES = [0, 1, 2, 3]
WAIT_S = 120


def make_tables(home: Path) -> None:
    with closing(sqlite3.connect(home / "shop.db")) as database:
        database.execute("PRAGMA journal_mode = WAL")
        database.executescript("CREATE TABLE leaves (flow, what); CREATE TABLE ends (flow, what)")


def rows(home: Path, table: str, prefix: str) -> list[tuple[str, int]]:
    with closing(sqlite3.connect(home / "shop.db", timeout=60)) as database:
        return sorted(database.execute(f"SELECT * FROM {table} WHERE flow LIKE ?", (f"{prefix}%",)))


def wait_and_explain(cluster: RealCluster) -> None:
    """A failure deep in a flow blocks its dependents or cancels them, and people are told which task it is."""

    def submit(handler: str, **more: Any) -> str:
        return cluster.api().post("/v1/tasks", {"handler": handler, "body": {"flow": "a"}, **more})["ids"][0]

    (broken := cluster.home / "broken a").touch()
    root = submit("flow.with_own_end")
    flow = f"{root}.with_children"
    waiting = submit("flow.end", after=[flow])
    (dead,) = eventually(
        "a task of the flow is dead", lambda: [each["id"] for each in cluster.client.tasks("dead")]
    )
    late = cluster.cli(
        "submit", "flow.end", "--body", '{"flow": "a"}', "--after", flow, "--if-fails", "cancel"
    )
    eventually(
        "the other dependent is cancelled",
        lambda: cluster.client.handle(late["ids"][0]).status() == "cancelled",
    )

    told = cluster.client.handle(waiting).why()
    assert f"Task {dead} is a dead letter (1 of the 3 known tasks of the flow before it are executed)" in str(
        told
    )
    assert f"It was to start when {flow} are executed." in told["story"]
    eventually("both ends are listed", lambda: len(list(cluster.client.tasks("blocked"))) == 2)
    assert rows(cluster.home, "ends", "a") == []

    broken.unlink()
    cluster.client.handle(dead).retry()
    cluster.client.handle(waiting).result(WAIT_S, default=None)
    assert rows(cluster.home, "ends", "a") == [("a", len(LEAVES))] * 2
    assert rows(cluster.home, "leaves", "a") == [("a", number) for number in LEAVES]


def kill_during_flows(cluster: RealCluster, count: int, kills: int) -> None:
    """Submits flows, and kills all nodes when the first leaf of these is written."""
    client, flows = cluster.client, [f"k{number:03}" for number in range(count)]
    for turn in range(kills):
        written = len(rows(cluster.home, "leaves", "k"))
        for flow in flows[turn::kills]:
            root = client.submit("flow.at_return", {"flow": flow}, queue="default")
            client.submit("flow.end", {"flow": flow}, queue="default", after=root.with_children)
        eventually("a leaf is written", lambda: len(rows(cluster.home, "leaves", "k")) > written, WAIT_S)  # noqa: B023
        for node in cluster.running():
            cluster.kill(node)
        cluster.start()
        cluster.wait_up()
    eventually("all flows have ended", lambda: len(rows(cluster.home, "ends", "k")) >= count, WAIT_S)
    cluster.wait_idle()
    assert rows(cluster.home, "ends", "k") == [(flow, len(LEAVES)) for flow in flows]
    assert rows(cluster.home, "leaves", "k") == [(flow, number) for flow in flows for number in LEAVES]
