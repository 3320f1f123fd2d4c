"""What the API says of tasks whose history is in PostgreSQL, also while PostgreSQL is away."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import closing
from itertools import count
from pathlib import Path

import pytest

from oncekeeper.dedup.ids import Ids
from oncekeeper.node.history.model import Attempt, Ending
from oncekeeper.node.history.postgres import HistoryDatabase
from oncekeeper.node.history.shipper import Shipper, ShipperConfig
from tests.support.http_node import NOW_MS, Caller, FakeNode, serving
from tests.support.postgres import running_postgres

AWAY = "postgresql://postgres@127.0.0.1:1/postgres"
CLUSTER = "c" * 32


@pytest.fixture(scope="module")
def server() -> Iterator[str]:
    with running_postgres() as port:
        yield f"postgresql://postgres@127.0.0.1:{port}/postgres"


def execute(node: FakeNode, first: int, ending: Ending = Ending.DONE) -> None:
    """Adds a row with three tasks, of which the ledger knows nothing any more."""
    ids = Ids(((first, 3),))
    at_ms = NOW_MS + 1000 * first
    times = (at_ms, at_ms, at_ms)
    node.records.add_attempts([Attempt(ids, "q", "shop.charge", "n1", first, 1, *times, ending, (b"7",) * 3)])
    assert node.records.flush()


def ship(url: str, node: FakeNode, directory: Path) -> None:
    with closing(Shipper(ShipperConfig(url, CLUSTER, "n1", str(directory / "n1.db"), 0))) as shipper:
        node.records.copied = [*shipper.copy()][-1].copied


async def test_a_search_finds_every_task_though_history_is_copied_meanwhile(
    node: FakeNode, call: Caller, tmp_path: Path, server: str
) -> None:
    url = f"{server}?schema=search"
    node.history = HistoryDatabase(url, CLUSTER)
    for first in (1, 4):
        execute(node, first)
    ship(url, node, tmp_path)
    for first in (7, 10):
        execute(node, first)

    async def pages(call: Caller, between: Callable[[int], object]) -> AsyncIterator[list[str]]:
        after: str | None = ""
        for number in count():
            body = (await call.get(f"/v1/tasks?limit=2&after={after}")).body
            assert {row["state"] for row in body["tasks"]} <= {"executed"}
            assert body["unreachable"] == []
            yield [row["id"] for row in body["tasks"]]
            between(number)
            after = body["next"]
            if after is None:
                return

    newest_first = [str(first + at) for first in (10, 7, 4, 1) for at in range(3)]
    still = [task async for page in pages(call, lambda number: None) for task in page]
    assert still == newest_first
    moving = [
        task
        async for page in pages(call, lambda number: ship(url, node, tmp_path) if number == 1 else None)
        for task in page
    ]
    assert moving[:4] == newest_first[:4]
    assert set(moving) == set(newest_first)


async def test_what_only_postgresql_has_is_told_and_is_missed_while_it_is_away(
    tmp_path: Path, server: str
) -> None:
    node = FakeNode(tmp_path)
    url = f"{server}?schema=old"
    execute(node, 1)
    execute(node, 4, Ending.DEAD)
    ship(url, node, tmp_path)
    node.records.close()
    (tmp_path / "n1.db").unlink()
    node = FakeNode(tmp_path)
    execute(node, 7)
    node.history = HistoryDatabase(url, CLUSTER)
    async with serving(node) as call:
        old = (await call.get("/v1/tasks/1/why")).body
        assert (old["state"], old["attempts"][0]["result"], old["unreachable"]) == ("executed", 7, [])
        assert (await call.get("/v1/tasks/5")).body["state"] == "dead"
        assert (await call.get("/v1/tasks/99")).status == 404
        found = (await call.get("/v1/tasks?handler=shop.charge&limit=5")).body
        assert [row["id"] for row in found["tasks"]] == ["7", "8", "9", "4", "5"]

        node.history = HistoryDatabase(AWAY, CLUSTER)
        new = (await call.get("/v1/tasks/7/why")).body
        assert (new["state"], new["unreachable"]) == ("executed", ["PostgreSQL"])
        assert "No answer came from PostgreSQL" in new["story"][-1]
        only_new = (await call.get("/v1/tasks")).body
        assert ([row["id"] for row in only_new["tasks"]], only_new["unreachable"]) == (
            ["7", "8", "9"],
            ["PostgreSQL"],
        )
        later = await call.get(f"/v1/tasks?after={found['next']}")
        assert (later.status, "PostgreSQL" in later.body["error"]) == (503, True)
