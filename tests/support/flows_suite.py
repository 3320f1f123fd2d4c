"""Tasks that wait for the flows of ``flow_app.py`` on real nodes. For each kind of log."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

from oncekeeper import Handle
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.dedup.ids import parse_id
from oncekeeper.log.children import children_of
from tests.support.real_cluster import RealCluster

APP = "tests.support.flow_app:app"
LEAVES = [0, 1, 2, 3]
WAIT_S = 120


def start(cluster: RealCluster) -> None:
    with closing(sqlite3.connect(cluster.home / "shop.db")) as database:
        database.execute("PRAGMA journal_mode = WAL")
        database.executescript("CREATE TABLE leaves (flow, what); CREATE TABLE ends (flow, what)")
    cluster.up()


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


def wait_behind_a_merge(cluster: RealCluster, kills: bool = False) -> None:
    """Dependents of a merged task wait for the children of its lead, also after the ledger has forgotten that."""

    def submit(handler: str, **more: Any) -> Handle[Any]:
        return client.submit(handler, {"flow": "m"}, queue="default", **more)

    client = cluster.client
    (closed := cluster.home / "closed m").touch()
    (broken := cluster.home / "broken m").touch()
    lead = submit("flow.shared", key="lead")
    merged = submit("flow.shared", key="merged")
    eventually("it is merged", lambda: merged.info().merged_into or lead.info().merged_into)
    merged = merged if merged.info().merged_into else lead
    ends = [submit("flow.end", after=merged.with_children)]
    closed.unlink()
    eventually("the lead has run", lambda: merged.status() == "executed", WAIT_S)
    if kills:
        cluster.kill(*cluster.running())
        cluster.up()
    eventually(
        "the log has the link",
        lambda: client.with_log(partial(children_of, [parse_id(merged.id)])).leads,
        WAIT_S,
    )
    ends.append(submit("flow.end", after=merged.with_children))
    eventually("both ends are blocked", lambda: len(list(client.tasks("blocked"))) == 2, WAIT_S)
    assert rows(cluster.home, "ends", "m") == []

    broken.unlink()
    (dead,) = (each for each in client.tasks("dead") if each["handler"].startswith("flow."))
    client.handle(dead["id"]).retry()
    for end in ends:
        end.result(WAIT_S, default=None)
    assert rows(cluster.home, "ends", "m") == [("m", len(LEAVES))] * 2


def kill_during_flows(cluster: RealCluster, count: int, kills: int) -> None:
    """Submits flows, and kills all nodes when the first leaf of these is written."""
    client = cluster.client
    flows = [f"k{number:03}" for number in range(count)]
    for turn in range(kills):
        written = len(rows(cluster.home, "leaves", "k"))
        for flow in flows[turn::kills]:
            root = client.submit("flow.at_return", {"flow": flow}, queue="default")
            client.submit("flow.end", {"flow": flow}, queue="default", after=root.with_children)
        eventually("a leaf is written", lambda: len(rows(cluster.home, "leaves", "k")) > written, WAIT_S)  # noqa: B023
        cluster.kill(*cluster.running())
        cluster.up()
    eventually("all flows have ended", lambda: len(rows(cluster.home, "ends", "k")) >= count, WAIT_S)
    cluster.wait_idle()
    assert rows(cluster.home, "ends", "k") == [(flow, len(LEAVES)) for flow in flows]
    assert rows(cluster.home, "leaves", "k") == [(flow, number) for flow in flows for number in LEAVES]
