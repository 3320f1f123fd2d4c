"""A real node tells of a time to run that is too short, and of a task without one that hangs."""

from __future__ import annotations

import importlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.errors import TaskFailed
from oncekeeper.node.telemetry.stall import CAUSES
from tests.support.cli_shop import oncekeeper
from tests.support.places import PLACES, cluster_up, imported_app

APP = """
import asyncio, time

from oncekeeper import App
from recorder import record

app = App("letters", ttr="none", on_doubt="rerun")


def work(name: str, hangs: bool) -> None:
    record("effects", name)
    while hangs:
        time.sleep(0.01)


@app.task(ttr=0.1, retries=0)
def newsletter() -> None:
    work("newsletter", True)


@app.task
def on_thread(hangs: bool) -> None:
    work("on_thread", hangs)


@app.task(kind="cpu")
def on_cpu(hangs: bool) -> None:
    work("on_cpu", hangs)


@app.task(isolate=True)
def isolated(hangs: bool) -> None:
    work("isolated", hangs)


@app.task
async def on_loop(hangs: bool) -> None:
    work("on_loop", False)
    await asyncio.sleep(3600 * hangs)
"""
WITHOUT_LIMIT = ("isolated", "on_cpu", "on_loop", "on_thread")


@pytest.fixture(scope="module", params=PLACES)
def folder(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    folder = tmp_path_factory.mktemp("time_limits")
    with (
        imported_app(folder, "timed_letters", APP),
        cluster_up(folder, "timed_letters:app", workers=int(request.param), stall_ms=1000, cpu_workers=1),
    ):
        yield folder


def shown(folder: Path, cause: str) -> list[dict[str, Any]]:
    needs = oncekeeper(folder, "attention")["needs"]
    return [need for need in needs if need["title"] == CAUSES[cause].title]


@pytest.mark.nightly
def test_tasks_without_a_limit_that_hang_are_shown_and_can_be_stopped(folder: Path) -> None:
    tasks = [getattr(importlib.import_module("timed_letters"), name) for name in WITHOUT_LIMIT]
    for handle in [task.submit(False) for task in tasks]:
        handle.result(timeout=60)
    hanging = [task.submit(True) for task in tasks]
    eventually("all are shown", lambda: [need["count"] for need in shown(folder, "lengthy")] == [4])
    (need,) = shown(folder, "lengthy")
    assert need["command"] in {f"oncekeeper why {handle.id}" for handle in hanging}
    assert CAUSES["lengthy"].remedy in str(oncekeeper(folder, *need["command"].split()[1:])["summary"])
    for handle in hanging:
        handle.cancel(running=True)
    eventually("all are cancelled", lambda: {handle.status() for handle in hanging} == {"cancelled"})
    eventually("none is shown", lambda: not shown(folder, "lengthy"))
    effects = [name for name in (folder / "effects").read_text().split() if name in WITHOUT_LIMIT]
    assert sorted(effects) == sorted(2 * WITHOUT_LIMIT)


def test_tasks_that_are_stopped_at_their_time_name_the_option_everywhere(folder: Path) -> None:
    words = "its time limit (time_limit=0.1s)"
    handles = importlib.import_module("timed_letters").newsletter.submit_many([()] * 3)
    for handle in handles:
        with pytest.raises(TaskFailed) as failed:
            handle.result(timeout=60)
        assert words in str(failed.value)
    why = oncekeeper(folder, "why", handles[0].id)
    assert words in str(why["summary"])
    assert words in str(why["story"])
    assert any(words in path.read_text() for path in (folder / "oncekeeper-data").rglob("*.log"))
    eventually("attention tells of it", lambda: shown(folder, "ttr"))
    (need,) = shown(folder, "ttr")
    assert f"letters.newsletter 3 times at {words}. {CAUSES['ttr'].remedy}" in need["detail"]
