"""People and programs find tasks of real nodes by their arguments and keys."""

from __future__ import annotations

import runpy
from pathlib import Path

import pytest

from oncekeeper import Client, InvalidTask, UnknownTask
from tests.support.cli_shop import oncekeeper
from tests.support.places import cluster_up

pytestmark = pytest.mark.nightly

APP = """
from oncekeeper import App

app = App("post")


@app.task(queue="parcels")
def ship(order_id: int, city: str) -> int:
    return order_id
"""


def test_a_task_is_found_by_its_argument_and_by_its_key(tmp_path: Path) -> None:
    def listed(*words: str) -> list[str]:
        return sorted(row["id"] for row in oncekeeper(tmp_path, "task", "list", *words)["tasks"])

    (tmp_path / "post.py").write_text(APP)
    post = runpy.run_path(str(tmp_path / "post.py"))
    app = post["app"]
    ship = post["ship"]
    with cluster_up(tmp_path, "post:app", "--nodes", "1"), Client(tmp_path / "oncekeeper-data") as client:
        app.use(client)
        done = ship.options(key="order-4711").submit(4711, "Bad Tölz")
        later = ship.options(delay="1h").submit(47110, "Bad Tölz")
        assert app.handle(key="order-4711").result(60) == 4711
        assert listed("4711") == listed("order_id:4711") == listed("key:order-4711") == [done.id]
        assert listed("city:Bad Tölz", "shi") == sorted([done.id, later.id])
        assert listed("Tölz", "--state", "delayed") == [later.id]
        refused = oncekeeper(tmp_path, "task", "list", "Tölz", "state:delayed", expect=2)["error"]
        assert "write --state delayed;" in refused
        assert refused.endswith("write .state:delayed")
        assert listed(".state:delayed") == []
        (row,) = oncekeeper(tmp_path, "task", "list", "--state", "delayed")["tasks"]
        assert (row["key"], row["arguments"]) == (None, '{"order_id":47110,"city":"Bad Tölz"}')
        assert oncekeeper(tmp_path, "why", "order-4711")["id"] == done.id
        assert "Searched the whole log" in oncekeeper(tmp_path, "why", "order-47", expect=1)["error"]
        with pytest.raises(UnknownTask, match="in the queues default, parcels"):
            app.handle(key="order-47")

        twin = ship.options(key="order-4711", queue="default").submit(1, "Bonn")
        assert app.handle(key="order-4711", queue="default").id == twin.id
        with pytest.raises(InvalidTask, match="choose one with queue="):
            app.handle(key="order-4711")
        assert twin.id in oncekeeper(tmp_path, "task", "show", "order-4711", expect=1)["error"]
