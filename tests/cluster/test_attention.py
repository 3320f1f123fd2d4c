"""Real nodes tell of each task that will not move without a person, and are not idle while there is one."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
import sqlalchemy as sa

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.harness.worker_processes import WorkerProcesses
from oncekeeper.errors import KeyConflict
from oncekeeper.node.telemetry.stall import CAUSES
from tests.support.cli_shop import oncekeeper
from tests.support.places import PLACES, cluster_up, imported_app

APP = """
from pathlib import Path

import sqlalchemy as sa

from oncekeeper import App
from recorder import record

here = Path(__file__).parent
engine = sa.create_engine(f"sqlite:///{here}/shop.db")
app = App("stuckshop", outbox=engine)


@app.task(on_doubt="rerun")
def note(text: str) -> None:
    record("effects", text)


@app.task(kind="pulled", on_doubt="rerun")
def fetched() -> None: ...


@app.task(kind="pulled", on_doubt="rerun", expires="1ms")
def perishable() -> None: ...


@app.task(kind="pulled", on_doubt="check")
def checked() -> None: ...
"""


@dataclass
class Shop:
    folder: Path
    tasks: Any
    workers: WorkerProcesses

    def sql(self, statement: str) -> None:
        with self.tasks.engine.begin() as transaction:
            transaction.execute(sa.text(statement))

    def needs(self, *causes: str) -> list[dict[str, Any]]:
        """Waits until exactly these causes are shown."""
        found: list[dict[str, Any]] = []

        def is_so() -> bool:
            found[:] = oncekeeper(self.folder, "attention")["needs"]
            found[:] = [need for need in found if "almost full" not in need["title"]]
            return [need["title"] for need in found] == [CAUSES[cause].title for cause in causes]

        try:
            eventually(f"attention shows {causes}", is_so)
        except AssertionError as error:
            raise AssertionError(found) from error
        return found

    def not_idle(self) -> str:
        return str(oncekeeper(self.folder, "wait", "--idle", "--timeout", "0", expect=1)["error"])

    def waits_for_one_row(self) -> None:
        """A node that still runs a task does not count the rows. It is never idle meanwhile."""
        eventually("the wait names the row", lambda: "1 in the outbox" in self.not_idle())

    def ends_with(self, *effects: str) -> None:
        oncekeeper(self.folder, "wait", "--idle", "--timeout", "60")
        self.needs()
        assert sorted((self.folder / "effects").read_text().split()) == sorted(effects)


@pytest.fixture(scope="module", params=PLACES)
def running(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    folder = tmp_path_factory.mktemp("attention")
    with (
        imported_app(folder, "stuckshop", APP) as tasks,
        cluster_up(folder, "stuckshop:app", workers=int(request.param), stall_ms=1200) as workers,
    ):
        oncekeeper(folder, "wait", "--idle", "--timeout", "60")  # then the table is there
        yield Shop(folder, tasks, workers)


@pytest.fixture
def shop(running: Shop) -> Shop:
    (running.folder / "effects").write_text("")
    return running


@pytest.mark.nightly
def test_an_outbox_that_cannot_be_emptied_is_shown_with_its_error(shop: Shop) -> None:
    shop.sql(
        "CREATE TRIGGER kept BEFORE DELETE ON oncekeeper_outbox BEGIN SELECT RAISE(ABORT, 'no right'); END"
    )
    with shop.tasks.engine.begin() as transaction:
        shop.tasks.note.submit_in(transaction, "a")
    shop.waits_for_one_row()
    # If the worker is slow, the row is shown before the worker has tried to delete it.
    eventually("the error is shown", lambda: "no right" in shop.needs("outbox")[0]["detail"])
    shop.sql("DROP TRIGGER kept")
    shop.ends_with("a")


def test_rows_of_a_renamed_application_are_shown(shop: Shop) -> None:
    with shop.tasks.engine.begin() as transaction:
        shop.tasks.note.submit_in(transaction, "b")
        transaction.execute(sa.text("UPDATE oncekeeper_outbox SET app = 'oldshop'"))
    shop.waits_for_one_row()
    (need,) = shop.needs("stray")
    assert "'oldshop'" in need["detail"]
    shop.sql("UPDATE oncekeeper_outbox SET app = 'stuckshop'")
    shop.ends_with("b")


def test_a_refused_row_is_shown_and_its_handle_does_not_say_executed(shop: Shop) -> None:
    shop.tasks.note.options(key="order 1").submit("c").result(60)
    with shop.tasks.engine.begin() as transaction:
        same = shop.tasks.note.options(key="order 1").submit_in(transaction, "c")
        other = shop.tasks.note.options(key="order 1").submit_in(transaction, "other")
    assert same.status() == "executed"
    for ask in (other.status, other.result):
        with pytest.raises(KeyConflict, match="refused from the outbox"):
            ask()
    (need,) = shop.needs("refused")
    assert "order 1" in need["detail"]
    shop.waits_for_one_row()
    shop.sql("DELETE FROM oncekeeper_outbox")
    shop.ends_with("c")


def test_tasks_behind_a_cancelled_or_unknown_task_are_shown_and_explained(shop: Shop) -> None:
    note = shop.tasks.note
    paid = note.options(delay="1h").submit("paid")
    with shop.tasks.engine.connect() as transaction:
        rolled_back = note.submit_in(transaction, "never")
    sent = note.options(after=paid).submit("sent")
    lost = note.options(after=rolled_back).submit("lost")
    paid.cancel()
    found = shop.needs("unknown", "cancelled")
    assert [need["command"] for need in found] == [f"oncekeeper why {each.id}" for each in (lost, sent)]
    assert "not known" in str(oncekeeper(shop.folder, "why", lost.id))
    series = shop.tasks.app.client.request("GET", "/v1/snapshot")
    assert "{'cause': 'cancelled', 'value': 1}" in str(series)
    shop.not_idle()
    lost.cancel()
    sent.cancel()
    shop.ends_with()


def test_tasks_that_no_program_fetches_are_shown_and_explained(shop: Shop) -> None:
    task = shop.tasks.fetched.submit()
    shop.needs("program")
    assert CAUSES["program"].title in str(oncekeeper(shop.folder, "why", task.id))
    task.cancel()
    shop.ends_with()


def test_a_task_is_not_claimed_for_a_program_that_has_gone(shop: Shop) -> None:
    client = shop.tasks.app.client

    def pull() -> list[dict[str, Any]]:
        handlers = ["stuckshop.fetched", "stuckshop.perishable"]
        asked = {"handlers": handlers, "request": str(uuid4()), "tasks_max": 10, "wait_ms": 0}
        return list(client.request("POST", "/v1/pull", json=asked)["tasks"])

    assert pull() == []
    cancelled = shop.tasks.fetched.submit()
    paused = shop.tasks.fetched.submit()
    expired = shop.tasks.perishable.submit()
    shop.needs("program")  # the node has read them, and had the time to claim them
    assert [client.task(each.task_id)["state"] for each in (cancelled, paused, expired)] == ["waiting"] * 3
    cancelled.cancel()
    client.request("POST", "/v1/queues/default/pause")
    assert pull() == []
    client.request("POST", "/v1/queues/default/resume")
    (task,) = eventually("a program that does not wait gets a task", pull)
    answer = {"task": task["task"], "fence": task["fence"], "ended": "done"}
    client.request("POST", "/v1/pull/answers", json={"answers": [answer]})
    eventually(
        "the other one expires", lambda: not pull() and client.task(expired.task_id)["state"] == "cancelled"
    )
    shop.ends_with()
    assert [client.task(each.task_id)["state"] for each in (cancelled, paused)] == ["cancelled", "executed"]


@pytest.mark.nightly
def test_no_program_gets_the_check_of_a_task_that_a_person_has_resolved(shop: Shop) -> None:
    client = shop.tasks.app.client

    def pull() -> list[dict[str, Any]]:
        asked = {"handlers": ["stuckshop.checked"], "request": str(uuid4()), "wait_ms": 0}
        return list(client.request("POST", "/v1/pull", json=asked)["tasks"])

    def answer(task: dict[str, Any], ended: str) -> None:
        said = {"task": task["task"], "fence": task["fence"], "ended": ended}
        client.request("POST", "/v1/pull/answers", json={"answers": [said]})

    shop.tasks.checked.submit()
    (lost,) = eventually("a program gets the task", pull)
    answer(lost, "doubt")
    shop.needs("pulled_check")
    oncekeeper(shop.folder, "in-doubt", "resolve", lost["task"], "--not-executed", "--reason", "no letter")
    (again,) = eventually("a program gets the task again", pull)
    assert (again["task"], again["mode"], again["attempt"]) == (lost["task"], "run", 2)
    answer(again, "done")
    shop.ends_with()


@pytest.mark.nightly
@pytest.mark.parametrize("running", [True], ids=["remote"], indirect=True)
def test_an_outbox_without_any_remote_worker_is_shown(shop: Shop) -> None:
    assert shop.workers.stop("w1") == [0]
    with shop.tasks.engine.begin() as transaction:
        shop.tasks.note.submit_in(transaction, "d")
    assert "the outbox cannot be read" in shop.not_idle()
    assert "No remote worker of stuckshop runs" in shop.needs("unwatched")[0]["detail"]
    shop.workers.start("w1")
    shop.ends_with("d")
