"""What people and programs see of merged tasks, and of tasks that wait for their value, on a real node."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from oncekeeper.chaos.harness.waiting import WAIT_S, eventually
from oncekeeper.errors import Refused, TaskCancelled, TaskFailed
from oncekeeper.node.telemetry.stall import CAUSES
from tests.support.cli_shop import oncekeeper
from tests.support.places import PLACES, cluster_up, imported_app

APP = """
import time
from pathlib import Path

from oncekeeper import App, InDoubt, current_task
from recorder import record

here = Path(__file__).parent
app = App("valueshop", retries=0)


def act(text: str) -> str:
    if text.startswith("fail") and not (here / text).exists():
        raise ValueError(f"no way for {text}")
    if text.startswith("doubt"):
        raise InDoubt("the bank has not answered")
    while text.startswith("wait") and not (here / text).exists():
        time.sleep(0.02)
    record("effects", text)
    return text


@app.task(per="account", ordered=True, on_doubt="hold", ttr="5m")
def book(account: str, text: str) -> str:
    return act(text)


@app.task(per="doc", unique="waiting", queue="index", keep_result=True, on_doubt="rerun")
def index(doc: int, text: str) -> str:
    return act(text)


@app.task(per="doc", debounce="1h", on_doubt="rerun")
def save(doc: int, text: str) -> str:
    return act(text)


@app.task(on_doubt="rerun")
def report() -> list[str]:
    return current_task().after.results()
"""
ACCOUNT = "<b>task 1</b> `x`\n"  # must stay text
SHOWN = 'account="<b>task 1</b> \\u0060x\\u0060\\n"'
LONG_LINE = 400  # more than a line keeps in memory


@dataclass
class Shop:
    folder: Path
    tasks: Any

    def ask(self, *arguments: str) -> Any:
        return oncekeeper(self.folder, *arguments)

    def needs(self, cause: str) -> list[dict[str, Any]]:
        return [need for need in self.ask("attention")["needs"] if need["title"] == CAUSES[cause].title]

    def counted_status(self) -> dict[str, Any]:
        """A node only estimates the numbers if it cannot count the tasks within a second."""
        return eventually("tasks are counted", lambda: not (now := self.ask("status"))["estimated"] and now)

    def ends_with(self, *effects: str) -> None:
        self.ask("wait", "--idle", "--timeout", str(WAIT_S))
        assert (self.folder / "effects").read_text().split() == list(effects)


@pytest.fixture(scope="module", params=PLACES)
def running(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    folder = tmp_path_factory.mktemp("values")
    with (
        imported_app(folder, "valueshop", APP) as tasks,
        cluster_up(folder, "valueshop:app", workers=int(request.param), stall_ms=1200),
    ):
        yield Shop(folder, tasks)


@pytest.fixture
def shop(running: Shop) -> Shop:
    (running.folder / "effects").write_text("")
    return running


def is_for_search(test: object, running: bool) -> bool:
    """This one waits for half a minute, and only the node decides what it shows."""
    return running and test is test_a_task_that_is_first_for_very_long_is_named_only_if_others_wait_behind_it


def together(task: Any, doc: int, *texts: str) -> list[Any]:
    """Submits tasks that the node reads at once, so that they are merged before one of them starts."""
    return list(task.submit_many([{"doc": doc, "text": text} for text in texts]))


def test_a_merged_task_has_the_result_of_the_one_that_ran_and_counts_as_no_run(shop: Shop) -> None:
    before = shop.ask("status")
    first, second, third = together(shop.tasks.index, 1, "a", "b", "c")
    after = shop.tasks.report.options(after=[second, third]).submit()
    assert (third.result(60), after.result(60)) == ("a", ["a", "a"])
    info = second.info()
    assert (info.state, info.merged_into, info.arguments) == ("executed", first.id, {"doc": 1, "text": "b"})
    assert (info.attempts, first.info().merged_into) == (first.info().attempts, None)
    assert second.why()["summary"][0].startswith(
        f"Task {second.id} (valueshop.index) was merged into task {first.id}. Task {first.id} (valueshop.index) is"
    )
    shop.ends_with("a")
    now = shop.ask("status")
    assert (now["tasks"]["executed"] - before["tasks"]["executed"], now["merged"] - before["merged"]) == (
        2,
        2,
    )
    merged = shop.tasks.app.client.request("GET", "/v1/snapshot")["tasks_merged_total"]
    assert {"handler": "valueshop.index", "value": 2} in merged


def test_a_merged_task_fails_with_the_one_that_ran_and_follows_its_retry(shop: Shop) -> None:
    first, second = together(shop.tasks.index, 2, "fail-a", "b")
    with pytest.raises(TaskFailed, match="no way for fail-a"):
        second.result(60)
    assert second.status() == "dead"
    (shop.folder / "fail-a").touch()
    first.retry()
    assert (second.result(60), second.status()) == ("fail-a", "executed")
    shop.ends_with("fail-a")


def test_a_debounced_task_follows_the_newest_submit_and_its_cancel_ends_the_burst(shop: Shop) -> None:
    first = shop.tasks.save.submit(3, "a")
    for text in "bc":
        last = shop.tasks.save.submit(3, text)
        eventually("the newest submit stands for the first", lambda: first.info().merged_into == last.id)  # noqa: B023
    assert first.why()["summary"][1] == "It is debounced: another submit for doc=3 would replace it."
    with pytest.raises(Refused, match=f"it was merged into task {last.id}"):
        first.reschedule(delay=0)
    with pytest.raises(Refused, match="its debounce decides"):
        last.reschedule(delay=0)
    assert (first.status(), first.cancel(), last.status()) == ("delayed", "cancelled", "cancelled")
    with pytest.raises(TaskCancelled):
        first.result(60)
    shop.ends_with()


def test_people_see_a_dead_letter_that_holds_back_an_account_and_the_tasks_behind_it(shop: Shop) -> None:
    dead = shop.tasks.book.submit(ACCOUNT, "fail-first")
    texts = [f"t{number}" for number in range(LONG_LINE)]
    line = shop.tasks.book.submit_many([{"account": ACCOUNT, "text": text} for text in texts])
    late = shop.tasks.book.options(delay="1ms").submit(ACCOUNT, "late")
    (need,) = eventually("attention names the dead letter", lambda: shop.needs("dead_first"))
    assert f"Task {dead.id} holds back the later tasks for {SHOWN}. Run it again" in need["detail"]
    assert (
        f"It holds back all later tasks for {SHOWN}, until it is retried or closed." in dead.why()["summary"]
    )
    told = line[-1].why()
    assert told["summary"][1].startswith(
        f"It waits behind task {dead.id} for {SHOWN}, which is a dead letter."
    )
    assert (told["state"], told["value"]["behind"]) == ("waiting", [dead.id])
    status = shop.counted_status()
    assert (status["tasks"]["waiting"], status["tasks"]["delayed"], status["dependent"]) == (
        LONG_LINE + 1,
        0,
        0,
    )
    listed = {
        state: shop.ask("task", "list", "--state", state, "--limit", "1000")
        for state in ("waiting", "blocked")
    }
    assert (len(listed["waiting"]["tasks"]), listed["blocked"]["tasks"]) == (LONG_LINE + 1, [])
    with pytest.raises(Refused, match="it waits for its turn"):
        late.reschedule(delay="1h")
    line[1].cancel()
    shop.tasks.app.client.request("POST", "/v1/tasks/cancel", json={"ids": [each.id for each in line[2:-1]]})
    dead.close()
    shop.ends_with(texts[0], texts[-1], "late")
    eventually("attention names it no more", lambda: not shop.needs("dead_first"))


def test_people_see_a_task_in_doubt_that_holds_back_an_account(shop: Shop) -> None:
    doubted, behind = (shop.tasks.book.submit("bea", text) for text in ("doubt", "next"))
    eventually("attention names the suspect", lambda: shop.needs("doubt_first"))
    command = f"`oncekeeper in-doubt resolve {doubted.id} --executed --reason TEXT`"
    assert command in shop.needs("doubt_first")[0]["detail"]
    assert f'behind task {doubted.id} for account="bea", which is in doubt' in behind.why()["summary"][1]
    shop.ask("suspect", "rule", doubted.id, "--executed", "--reason", "the bank has it")
    shop.ends_with("next")


@pytest.mark.nightly
def test_a_task_that_is_first_for_very_long_is_named_only_if_others_wait_behind_it(shop: Shop) -> None:
    alone = shop.tasks.book.submit("cem", "wait-alone")
    first = shop.tasks.book.submit("dan", "wait-first")
    shop.tasks.book.submit("dan", "next")
    eventually("attention names the task", lambda: shop.needs("long_first"), 65)
    (need,) = shop.needs("long_first")
    assert (need["count"], need["search"]) == (1, first.id)
    assert [stall["cause"] for stall in shop.ask("status")["stuck"]] == ["long_first"]
    running = shop.ask("task", "list", "--state", "running")["tasks"]
    assert {row["id"] for row in running} == {alone.id, first.id}
    assert next(row for row in shop.ask("queue", "list")["queues"] if row["queue"] == "default")[
        "oldest_ms_ago"
    ]
    (shop.folder / "wait-alone").touch()
    alone.result(60)
    (shop.folder / "wait-first").touch()
    shop.ends_with("wait-alone", "wait-first", "next")


@pytest.mark.nightly
def test_a_task_names_the_paused_one_before_it_and_goes_on_when_that_is_cancelled(shop: Shop) -> None:
    """A deploy has moved the handler to another queue, and a program with the old code still submits."""
    book = shop.tasks.book
    old_code = APP.replace("ordered=True", 'ordered=True, queue="index"')
    shop.ask("queue", "pause", "index")
    try:
        with imported_app(shop.folder, "oldshop", old_code) as old:
            paused = old.book.options(key="paused").submit("two queues", "paused")
            behind = book.submit("two queues", "behind")
            old.book.submit("two queues", "last")
            assert book.submit("one queue", "free").result(60) == "free"
            assert behind.why()["summary"][1].startswith(
                f'It waits behind task {paused.id} for account="two queues", whose queue index is paused.'
            )
            assert (paused.cancel(), behind.result(60)) == ("cancelled", "behind")
    finally:
        shop.ask("queue", "resume", "index")
    shop.ends_with("free", "behind", "last")
