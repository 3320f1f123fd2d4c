"""Blocks of code whose tasks exist all or not at all (``app.together()``)."""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from contextlib import suppress
from contextvars import copy_context

import pytest

from oncekeeper import App, InvalidTask
from oncekeeper.chaos.testing import InMemoryCluster
from oncekeeper.submits.together import Together

app = App("shop")
runs: Counter[str] = Counter()


@app.task
def pack(item: str) -> None:
    runs[item] += 1


@app.task(on_doubt="rerun")
def insist(fails: int) -> None:
    is_stored = False
    while not is_stored:
        with suppress(ConnectionError), app.together(once=True):
            pack.submit("hat")
            runs["blocks"] += 1
            if runs["blocks"] <= fails:
                raise ConnectionError
            is_stored = True
    runs["ends"] += 1


@pytest.fixture(autouse=True)
def clean() -> None:
    runs.clear()


def test_a_block_that_a_handler_begins_again_has_the_same_tasks_in_every_attempt(
    oncekeeper_cluster: InMemoryCluster,
) -> None:
    oncekeeper_cluster.crash(insist, 'runs["ends"]')
    insist.submit(2)
    oncekeeper_cluster.run_until_idle()
    assert runs == {"blocks": 4, "hat": 1, "ends": 1}


def test_what_a_block_leaves_behind_submits_by_itself(oncekeeper_cluster: InMemoryCluster) -> None:
    """An asyncio task that was started in a block has a copy of its context."""
    with app.together():
        pack.submit("hat")
        context = copy_context()
    context.run(pack.submit, "tie")
    with app.together(), pytest.raises(InvalidTask, match="inside of another"):
        copy_context().run(app.together().__enter__)
    oncekeeper_cluster.run_until_idle()
    assert runs == {"hat": 1, "tie": 1}


def test_the_end_of_a_block_does_not_block_the_event_loop(
    oncekeeper_cluster: InMemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    threads: list[int] = []
    store = Together.store

    def watched(block: Together) -> None:
        threads.append(threading.get_ident())
        store(block)

    monkeypatch.setattr(Together, "store", watched)

    async def place() -> None:
        async with app.together():
            await pack.submit_async("hat")
            pack.submit("tie")

    asyncio.run(place())
    oncekeeper_cluster.run_until_idle()
    assert runs == {"hat": 1, "tie": 1}
    assert len(threads) == 1
    assert threads[0] != threading.get_ident()
