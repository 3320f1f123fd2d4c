"""Compares the graphs that real nodes give with the links that ``linked_app.py`` has made, on any log."""

from __future__ import annotations

import json
import sqlite3
from collections import Counter
from contextlib import closing
from typing import Any

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.dedup.ids import id_text, parse_runs
from tests.support.real_cluster import RealCluster

APP = "tests.support.linked_app:app"


def graph_of(cluster: RealCluster, task: str) -> dict[str, Any]:
    return cluster.cli("task", "tree", task)["graph"]


def check_graphs(cluster: RealCluster, photos: int) -> None:
    with closing(sqlite3.connect(cluster.home / "shop.db")) as database:
        database.execute("CREATE TABLE bookings (number)")
    cluster.up()

    def submit(handler: str, body: dict[str, Any], **more: Any) -> str:
        return cluster.api().post("/v1/tasks", {"handler": handler, "body": body, **more})["ids"][0]

    cluster.cli("queue", "pause", "held-up")
    first = submit("linked.tell", {"text": "first"})
    album = submit("linked.album", {"photos": photos}, after=[first])
    alone = submit("linked.tell", {"text": "alone"})
    outside = [
        {"by": None, "handler": "linked.tell", "ids": [first], "after": []},
        {"by": None, "handler": "linked.album", "ids": [album], "after": [first]},
    ]

    def compare(executed: int, states: dict[str, int]) -> None:
        def has_settled() -> bool:
            tasks = (cluster.status() or {}).get("tasks", {})
            return (tasks.get("executed"), tasks.get("dead")) == (executed, 1)

        eventually("the tasks have ended", has_settled)
        links = [*outside, *map(json.loads, (cluster.home / "links").read_text().splitlines())]
        for link in links:
            graph = graph_of(cluster, link["ids"][-1])
            assert graph["gaps"] == []
            assert graph["boxes"][0]["ids"] == link["ids"][-1:]
            assert sum((Counter(box["states"]) for box in graph["boxes"]), Counter()) == states
            _compare(graph, links)

    compare(photos + 7, {"executed": photos + 6, "dead": 1, "paused": 1})
    cluster.cli("queue", "resume", "held-up")
    compare(photos + 9, {"executed": photos + 8, "dead": 1})
    box = {"ids": [alone], "count": 1, "handlers": ["linked.tell"], "states": {"executed": 1}, "examples": {}}
    assert graph_of(cluster, alone) == {"boxes": [box], "lines": [], "gaps": [], "reading": False}


def _compare(graph: dict[str, Any], links: list[dict[str, Any]]) -> None:
    """Each task is in one box, with its handler, and the lines are exactly the links."""
    boxes = graph["boxes"]
    named = {id_text(each): at for at, box in enumerate(boxes) for each in parse_runs(box["ids"])}
    # A group names only its first ids.
    groups = {box["handlers"][0]: at for at, box in enumerate(boxes) if box["count"] > 1}
    handlers = {each: link["handler"] for link in links for each in link["ids"]}
    box_of = {each: named[each] if each in named else groups[name] for each, name in handlers.items()}
    assert Counter(box_of.values()) == {at: box["count"] for at, box in enumerate(boxes)}
    assert all(boxes[box_of[each]]["handlers"] == [name] for each, name in handlers.items())
    made = set()
    for link in links:
        for target in {box_of[each] for each in link["ids"]}:
            made |= {(box_of[each], target, "after") for each in link["after"]}
            made |= {(box_of[link["by"]], target, "submitted")} if link["by"] else set()
    assert {(line["source"], line["target"], line["kind"]) for line in graph["lines"]} == made
