"""Limits on three real nodes: two together, the order of starts, and tasks beside a long backlog."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from tests.support.cli_shop import oncekeeper
from tests.support.places import PLACES, cluster_up, imported_app
from tests.support.recorder import lines

pytestmark = pytest.mark.nightly

APP = """
import time

from oncekeeper import App
from recorder import record, wait_for_file

app = App("limitedshop")
partner = app.queue("partner", concurrency=2)


@app.task(on_doubt="hold", queue=partner, concurrency=1)
def order(n: int) -> None:
    time.sleep(0.02)
    record("partner", n)


@app.task(on_doubt="hold", queue=partner)
def quote(n: int) -> None:
    time.sleep(0.02)
    record("partner", n)


@app.task(on_doubt="hold", concurrency=1)
def in_turn(n: int) -> None:
    wait_for_file("go")
    record("in_turn", n)


@app.task(on_doubt="hold", rate="1/d")
def newsletter(n: int) -> None:
    record("newsletter", n)


@app.task(on_doubt="hold")
def code(n: int) -> None:
    record("code", n)


@app.task(on_doubt="rerun")
def nothing(n: int) -> None: ...
"""


def is_for_search(test: object, shop: bool = False) -> bool:
    """A backlog waits in the nodes, wherever its tasks would run."""
    return shop and test is test_a_backlog_under_a_daily_rate_does_not_stop_its_queue


@dataclass
class Shop:
    folder: Path
    tasks: Any

    def effects(self, kind: str, count: int) -> list[int]:
        """Waits for so many effects, and returns them in their order."""
        file = self.folder / kind
        eventually(f"{count} effects of {kind}", lambda: len(lines(file)) >= count)
        return [int(each) for each in lines(file)]

    def counts(self) -> Any:
        return oncekeeper(self.folder, "status")["tasks"]


@contextlib.contextmanager
def running(folder: Path, name: str, *options: str, workers: int = 0) -> Iterator[Shop]:
    with (
        imported_app(folder, name, APP) as tasks,
        cluster_up(folder, f"{name}:app", *options, workers=workers),
    ):
        yield Shop(folder, tasks)


@pytest.fixture(scope="module", params=PLACES)
def shop(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    with running(
        tmp_path_factory.mktemp("limits"), "limitedshop", "--nodes", "3", workers=2 * request.param
    ) as shop:
        yield shop


def test_a_task_that_waits_for_a_daily_rate_does_not_stop_its_partition(tmp_path: Path) -> None:
    with running(tmp_path, "narrowshop", "--nodes", "1", "--partitions", "1") as shop:
        shop.tasks.newsletter.submit_many([(0,), (1,)])
        shop.tasks.nothing.submit_many((n,) for n in range(600_000))
        shop.tasks.code.submit(7)
        assert shop.effects("code", 1) == [7]
        eventually("all but the second newsletter have run", lambda: shop.counts()["executed"] == 600_002)
        assert shop.effects("newsletter", 1) == [0]


def test_a_limited_handler_in_a_limited_queue_does_not_stop_the_queue(shop: Shop) -> None:
    for n in range(90):
        (shop.tasks.order if n % 2 else shop.tasks.quote).submit(n)
    assert sorted(shop.effects("partner", 90)) == list(range(90))


def test_one_at_a_time_the_oldest_task_of_all_nodes_is_next(shop: Shop) -> None:
    handles = [shop.tasks.in_turn.submit(n) for n in range(30)]

    def is_read(handle: Any) -> bool:
        return "Node " in str(oncekeeper(shop.folder, "why", str(handle.id)))

    # The last tasks are in different partitions. When they were read, each node has asked for its turn.
    eventually("all nodes have read their tasks", lambda: all(map(is_read, handles[-12:])))
    (shop.folder / "go").touch()
    # The first to start was the oldest that a node had read at that moment.
    first, *rest = shop.effects("in_turn", 30)
    assert rest == [n for n in range(30) if n != first]


def test_a_backlog_under_a_daily_rate_does_not_stop_its_queue(shop: Shop) -> None:
    letters = [(n,) for n in range(250_000)]
    shop.tasks.newsletter.submit_many(letters)
    shop.tasks.newsletter.options(delay=3).submit_many(letters)
    last = shop.tasks.newsletter.submit(-1)
    eventually("all newsletters but one wait", lambda: shop.counts()["waiting"] == 500_000)
    for n in range(24):
        shop.tasks.code.options(delay=3 * (n % 2) or None).submit(n)
    assert sorted(shop.effects("code", 24)) == list(range(24))
    assert len(shop.effects("newsletter", 1)) == 1
    assert "the rate 1/d of handler" in str(oncekeeper(shop.folder, "why", str(last.id)))
