"""Every way to submit keeps the order of a value, and unique tasks get one id, with real nodes and workers."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from oncekeeper import Client, Handle
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.dedup.ids import parse_id
from oncekeeper.node.api import BARRIER_MS
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.submits import unique
from tests.support.accounts_app import app, book, refresh, split
from tests.support.real_cluster import RealCluster

pytestmark = pytest.mark.nightly

ACCOUNTS = range(5)


def submit_in_every_way(cluster: RealCluster, client: Client) -> None:
    for account in ACCOUNTS:
        book.submit(0, account)
        asyncio.run(book.submit_async(1, account))
        client.submit(book.name, {"number": 2, "account": account}, queue="default")
    book.submit_many((number, account) for number in (3, 4) for account in ACCOUNTS)
    with app.together():
        for account in ACCOUNTS:
            book.options(key=f"five {account}").submit(5, account)
            book.submit(6, account)
    tasks = [
        {"handler": book.name, "body": {"number": number} | ({"account": account} if account else {})}
        | ({"key": f"seven {account}"} if number == 7 else {})
        for number in (7, 8, 9)
        for account in ACCOUNTS
    ]
    cluster.api().post("/v1/tasks", {"tasks": tasks})
    cluster.cli("submit", book.name, "--body", '{"number": 10}')
    split.submit(10, 4)


def submit_again(first: Handle[Any], submit: Callable[[], Handle[Any]]) -> None:
    """A submit gets the first one's id. It keeps its own, and is merged later, only if the node has waited for its
    ledger in vain."""
    began = time.monotonic()
    handle = submit()
    if handle.id != first.id and time.monotonic() - began >= 0.9 * BARRIER_MS / 1000:
        assert eventually("it is merged", lambda: handle.info().merged_into) == first.id
    else:
        assert (handle.id, handle.was_new) == (first.id, False)


@pytest.mark.parametrize(
    ("nodes", "is_remote"),
    [pytest.param(1, False, marks=pytest.mark.search), (3, False), (1, True)],
)
def test_accounts_keep_their_order_and_a_unique_task_has_one_id(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, nodes: int, is_remote: bool
) -> None:
    monkeypatch.setattr(unique, "TIMEOUT_S", 60)
    with RealCluster(
        tmp_path, nodes=nodes, app="tests.support.accounts_app:app", is_remote=is_remote
    ) as cluster:
        (runs := cluster.home / "runs").touch()
        cluster.up()
        monkeypatch.setitem(app._clients, "", client := cluster.client)
        client.queue_of(book.name)  # waits for the handlers for as long as it takes
        submit_in_every_way(cluster, client)
        first = refresh.submit(7)
        eventually("all have run", lambda: len(runs.read_text().splitlines()) == 58)

        def post() -> Handle[Any]:
            posted = cluster.api().post("/v1/tasks", {"handler": refresh.name, "body": {"page": 7}})
            (task_id,) = posted["ids"]
            return Handle(client, parse_id(task_id), was_new=posted["duplicates"] != 1)

        ways = [partial(refresh.submit, 7)] * 8 + [partial(client.submit, refresh.name, {"page": 7}), post]
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(partial(submit_again, first), ways))
        assert refresh.options(key="own").submit(7) != first
        (cluster.home / "go").touch()
        assert first.result(60) == 7

    lines = [line.split() for line in runs.read_text().splitlines()]
    booked = {
        account: [int(line[2]) for line in lines if line[:2] == ["book", str(account)]]
        for account in range(6)
    }
    assert booked == {account: [*range(count)] for account, count in enumerate((11, 10, 10, 10, 11, 5))}


def test_a_client_that_no_node_has_answered_keeps_the_order(tmp_path: Path) -> None:
    with RealCluster(tmp_path, nodes=3, app="tests.support.accounts_app:app") as cluster:
        (runs := cluster.home / "runs").touch()
        cluster.up()
        cluster.client.submit(book.name, {"number": 0, "account": 1}).result(60)
        eventually(
            "the ledger has its newest version",
            lambda: cluster.api().get("/v1/node")["ledger_version"] == NEWEST,
        )
        nodes = list(cluster.processes)
        cluster.stop(*nodes)
        with Client(cluster.cluster.dir) as client:
            bodies = [{"number": number, "account": 1} for number in range(61)]
            for body in bodies[1:20]:
                client.submit(book.name, body, queue="default")
            client.submit_many(book.name, bodies[20:40], queue="default")
            for body in bodies[40:60]:
                client.submit(book.name, body, queue="default", key=str(body))
            client.submit(book.name, bodies[60], queue="default", per=book.handler.per)
        cluster.start(*nodes)
        eventually("all have run", lambda: len(runs.read_text().splitlines()) == 61)
    assert [int(line.split()[2]) for line in runs.read_text().splitlines()] == [*range(61)]
