"""Workflows on a real node: its routes and roles, a worker that dies in a step, and the console."""

import asyncio
import ssl

import httpx
import pytest
from playwright.sync_api import expect

from oncekeeper import RunCancelled, TaskFailed
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.connection.discovery import find_cluster
from tests.support.browser import PATIENCE_MS, chromium
from tests.support.cli_shop import oncekeeper
from tests.support.lifelike import ODD, Shop
from tests.support.places import PLACES, cluster_up, imported_app
from tests.support.screens import sign_in, visit

APP = """
import asyncio
import os
import time
from pathlib import Path

import sqlalchemy

from oncekeeper import App, Found, GiveUp, current_task, workflows

HERE = Path(__file__).parent
engine = sqlalchemy.create_engine(f"sqlite:///{HERE}/shop.db")
app = App("flows", absent_after=0, outbox=engine)


@app.task(on_doubt="check", concurrency=1)
def charge(order: str, dies: bool) -> int:
    if order.startswith("declined") and not (HERE / "mended").exists():
        raise GiveUp(f"card of {order} is declined")
    with (HERE / f"paid-{order[:20]}").open("a") as file:
        file.write("paid")
    if dies:
        os.kill(os.getpid(), 9)
    return 42


@charge.check
def was_charged(order: str, dies: bool):
    return (HERE / f"paid-{order[:20]}").exists() and Found(42)


@app.workflow
def sign_up(order: str, dies: bool = False) -> list:
    workflows.emit(payment := charge(order, dies))
    workflows.publish("stage", "paid")
    workflows.sleep(0.05)
    return [payment, workflows.receive("approval", timeout="1d")]


@app.task(on_doubt="rerun", kind="cpu")
def pack(box: int) -> None:
    if box >= 0:
        (HERE / f"box-{box}").touch()
        while not (HERE / "go").exists():
            time.sleep(0.01)


@app.workflow
def pack_all() -> None:
    for boxes in ([-1] * 30, range(30)):  # the first ones are quick, so that the others are claimed ahead
        for step in [*map(pack.submit, boxes)]:
            step.result()


@app.task
def book(what: str) -> str:
    if what == "payment":
        raise GiveUp("the card is declined")
    return what.upper()


@book.undo
def unbook(what: str, result: str) -> None:
    if what == "flight" and not (HERE / "airline").exists():
        raise GiveUp("the airline does not answer")


@app.workflow
def trip() -> None:
    for what in ("flight", "hotel", "payment"):
        book(what)


def _talk(name):
    workflows.emit("listen")
    while not (HERE / f"heard-{name}").exists():
        time.sleep(0.01)
    if current_task().attempt == 1:
        os.kill(os.getpid(), 9)
    for number in range(3000):
        workflows.emit(number)


@app.task(on_doubt="rerun", retry_delay=0.01)
def talk(name: str) -> None:
    _talk(name)


@app.task(on_doubt="rerun", retry_delay=0.01)
async def talk_async(name: str) -> None:
    await asyncio.to_thread(_talk, name)


@app.task(on_doubt="rerun", retry_delay=0.01, kind="cpu")
def talk_cpu(name: str) -> None:
    _talk(name)


@app.task(on_doubt="check")
def talk_once(name: str) -> None:
    _talk(name)


@talk_once.check
def has_talked(name: str) -> bool:
    return True


@app.workflow
def chat(name: str) -> None:
    globals()[name].submit(name).result()
    workflows.emit("bye")


@app.task(on_doubt="rerun", inline=True, time_limit=2)
def count(name: str, number: int) -> int:
    with (HERE / name).open("a") as file:
        file.write(f"{number} ")
    if (HERE / name).read_text() == "0 1 ":
        if name == "dies":
            os.kill(os.getpid(), 9)
        while name == "hangs":
            time.sleep(0.01)
    return number


@app.task(on_doubt="rerun", inline=True)
async def negate(number: int) -> int:
    return -number


@app.workflow
async def counter(name: str) -> list:
    return [await negate(await count.submit(name, number).result_async()) for number in range(3)]
"""


@pytest.fixture(scope="module", params=PLACES)
def place(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("flows")
    with (
        imported_app(folder, "flows", APP) as flows,
        cluster_up(folder, "flows:app", "--nodes", "1", "--console", workers=int(request.param)),
    ):
        yield folder, flows


def is_for_search(test, place, **_):
    """The node or the console answers these, wherever the steps run."""
    return place and test in (
        test_commands_do_not_guess_which_run_or_workflow_is_meant,
        test_a_wrong_message_is_refused_with_its_field,
        test_the_console_finds_a_run_and_shows_its_timeline,
        test_the_console_shows_undos_and_retries_one_that_has_failed,
    )


def ask(folder, role, path, body=None):
    """Returns the status and the answer that a token of this role gets."""
    cluster = find_cluster(str(folder / "oncekeeper-data"))
    headers = {"Authorization": f"Bearer {oncekeeper(folder, 'token', role)['token']}"}
    trusted = ssl.create_default_context(cafile=cluster.ca)
    answer = httpx.request(
        "GET" if body is None else "POST", cluster.urls[0] + path, json=body, headers=headers, verify=trusted
    )
    return answer.status_code, answer.json()


def test_wait_returns_when_a_run_has_ended_before_its_timeout(place):
    folder, flows = place
    run = flows.sign_up.submit("in time")
    assert next(run.stream()).value == 42
    eventually("the run waits with a timeout", lambda: "approval" in str(run.info()))
    run.send("approval", "yes")
    assert run.result(timeout=60) == [42, "yes"]
    oncekeeper(folder, "wait", "--timeout", "20")


def test_a_step_that_dies_after_its_effect_has_it_once_and_a_webhook_ends_the_run(place):
    folder, flows = place
    run = flows.sign_up.options(key="dies").submit("dies", dies=True)
    assert next(run.stream()).value == 42
    message = {"run_key": "dies", "name": "approval", "value": {"by": "support"}, "key": "event-1"}
    for is_duplicate in (False, True):
        sent = ask(folder, "submit", "/v1/workflows/flows.sign_up/messages", message)
        assert sent == (200, {"run": run.id, "is_duplicate": is_duplicate})
    assert run.result(timeout=60) == [42, {"by": "support"}]
    assert (run.value("stage"), (folder / "paid-dies").read_text()) == ("paid", "paid")
    waited = oncekeeper(
        folder, "submit", "flows.sign_up", "--key", "dies", "--body", '{"order":"dies","dies":true}', "--wait"
    )
    assert waited["results"][0]["result"] == [42, {"by": "support"}]


@pytest.mark.parametrize(
    "name", ["talk", *(pytest.param(each, marks=pytest.mark.nightly) for each in ("talk_async", "talk_cpu"))]
)
def test_a_step_is_heard_while_it_runs_and_begins_again_after_its_worker_has_died(place, name):
    folder, flows = place

    async def follow():
        heard = []
        async for item in flows.chat.submit(name).stream_async():
            (folder / f"heard-{name}").touch()
            heard.append((item.value, item.is_first))
        return heard

    numbers = [(number, False) for number in range(3000)]
    assert asyncio.run(follow()) == [("listen", True), ("listen", True), *numbers, ("bye", False)]


def test_a_reader_is_told_if_a_step_succeeds_although_its_worker_has_died(place):
    folder, flows = place
    heard = []
    for item in flows.chat.submit("talk_once").stream(str, notices=True):
        (folder / "heard-talk_once").touch()
        heard.append((item.value, item.is_cut))
    assert heard == [("listen", False), (None, True), ("bye", False)]


def test_a_run_and_its_message_exist_only_if_their_transactions_commit(place):
    folder, flows = place
    flows.app.outbox.create()
    with flows.engine.begin() as transaction:
        run = flows.sign_up.options(key="in-transaction").submit_in(transaction, "committed")
    for value in ("rolled back", "committed"):
        with flows.engine.connect() as transaction, transaction.begin() as begun:
            run.send_in(transaction, "approval", value)
            if value == "rolled back":
                begun.rollback()
    eventually(
        "a node has moved the run", lambda: oncekeeper(folder, "workflow", "list", "in-transaction")["runs"]
    )

    async def follow():
        return [item.value async for item in run.stream_async()], await run.result_async(timeout=60)

    assert asyncio.run(follow()) == ([42], [42, "committed"])
    assert (folder / "paid-committed").read_text() == "paid"


def test_a_failed_run_tells_submitters_no_arguments_and_goes_on_after_a_retry(place):
    folder, flows = place
    run = flows.sign_up.options(key="failing").submit("declined-7")
    with pytest.raises(TaskFailed, match="card of declined-7 is declined"):
        run.result(timeout=60)
    status, answer = ask(folder, "submit", f"/v1/runs/{run.id}/result")
    assert (status, answer["state"], "declined-7" in answer["error"]) == (200, "failed", False)
    for path, body in (("", None), ("/pages", None), ("/retry", {}), ("/cancel", {})):
        assert ask(folder, "submit", f"/v1/runs/{run.id}{path}", body)[0] == 403
    dead = lambda: [row["handler"] for row in oncekeeper(folder, "task", "list", "--state", "dead")["tasks"]]  # noqa: E731
    eventually("only the run has a dead letter", lambda: dead() == ["flows.sign_up:halted"])
    (folder / "mended").touch()
    assert oncekeeper(folder, "workflow", "retry", "failing")["state"] == "running"
    eventually("it waits", lambda: "'approval'" in oncekeeper(folder, "why", "failing")["summary"][-1])
    eventually("its letter is closed", lambda: not dead())
    assert "workflow cancel" in oncekeeper(folder, "task", "cancel", run.id, expect=1)["error"]
    assert (
        "has no workflow"
        in oncekeeper(folder, "workflow", "replay", "flows:app", "--workflow", "x", expect=2)["error"]
    )
    run.cancel()
    with pytest.raises(RunCancelled):
        run.result(timeout=60)
    assert (folder / "paid-declined-7").read_text() == "paid"


def test_commands_do_not_guess_which_run_or_workflow_is_meant(place):
    folder, flows = place
    by_id = flows.sign_up.submit("by id")
    by_key = flows.sign_up.options(key=by_id.id).submit("by key")
    eventually("both have begun", lambda: by_id.status() == by_key.status() == "running")
    assert f"key:{by_id.id}" in oncekeeper(folder, "workflow", "cancel", by_id.id, expect=1)["error"]
    for kind, run in (("id", by_id), ("key", by_key)):
        assert oncekeeper(folder, "workflow", "cancel", f"{kind}:{by_id.id}", "--force")["id"] == run.id
    assert (
        "flows.sign_up" in oncekeeper(folder, "workflow", "list", "--workflow", "sign_up", expect=2)["error"]
    )


@pytest.mark.parametrize(
    ("name", "body", "status", "field"),
    [
        ("flows.charge", {"run": "1", "name": "a"}, 404, "name"),
        ("flows.sign_up", {"name": "a"}, 400, "run"),
        ("flows.sign_up", {"run": "order-7", "name": "a"}, 400, "run"),
        ("flows.sign_up", {"run_key": "", "name": "a"}, 400, "run_key"),
        ("flows.sign_up", {"run_key": "k", "name": "a\x1b"}, 400, "name"),
        ("flows.sign_up", {"run_key": "k", "name": "a", "value": "x" * (2 << 20)}, 413, "value"),
    ],
    ids=range(6),
)
def test_a_wrong_message_is_refused_with_its_field(place, name, body, status, field):
    got, answer = ask(place[0], "submit", f"/v1/workflows/{name}/messages", body)
    assert (got, answer["field"]) == (status, field)


@pytest.mark.nightly
def test_the_console_finds_a_run_and_shows_its_timeline(place, tmp_path):
    folder, flows = place
    run = flows.sign_up.options(key="shown").submit(ODD)
    complaints = []
    eventually("it waits", lambda: run.status() == "running" and "approval" in run.info()["summary"][-1])
    with chromium() as browse, browse(complaints) as page:
        sign_in(page, Shop(folder, {}))
        visit(page, "workflows")
        page.screenshot(path=tmp_path / "list.png")
        page.get_by_label("Key or argument").fill("donaudampf")
        page.keyboard.press("Enter")
        expect(page.locator("tbody tr")).to_have_count(1, timeout=PATIENCE_MS)
        page.get_by_role("link", name="shown").click()
        expect(page.locator("main")).to_contain_text(
            "It waits for the message 'approval'", timeout=PATIENCE_MS
        )
        assert ODD[:30] in page.locator("tbody").inner_text()
        page.screenshot(path=tmp_path / "run.png")
        page.set_viewport_size({"width": 360, "height": 900})
        assert not page.evaluate("document.documentElement.scrollWidth > innerWidth")
        page.get_by_role("button", name="Cancel").click()
        expect(page.locator(".head .state")).to_have_text("cancelled", timeout=PATIENCE_MS)
    assert complaints == []


@pytest.mark.nightly
def test_the_console_shows_undos_and_retries_one_that_has_failed(place, tmp_path):
    folder, flows = place
    run = flows.trip.submit()
    complaints = []
    eventually("an undo has failed", lambda: run.status() == "failed")
    with chromium() as browse, browse(complaints) as page:
        sign_in(page, Shop(folder, {}))
        visit(page, "workflows")
        page.get_by_role("link", name=run.id, exact=True).click()
        expect(page.locator("main")).to_contain_text("the airline does not answer", timeout=PATIENCE_MS)
        expect(page.locator("tbody tr", has_text="undo flows.unbook")).to_have_count(2)
        page.screenshot(path=tmp_path / "failed.png", full_page=True)
        (folder / "airline").touch()
        page.get_by_role("button", name="Retry").click()
        expect(page.locator("main")).to_contain_text("is over", timeout=PATIENCE_MS)
        page.screenshot(path=tmp_path / "undone.png", full_page=True)
    assert complaints == []


@pytest.mark.nightly
def test_claimed_steps_that_wait_for_a_worker_do_not_start_after_a_cancel(place):
    folder, flows = place
    run = flows.pack_all.submit()
    eventually("a step runs", lambda: [*folder.glob("box-*")])
    run.cancel()
    eventually(
        "steps are cancelled", lambda: any(row["state"] == "cancelled" for row in run.info()["timeline"])
    )
    entered = {*folder.glob("box-*")}
    (folder / "go").touch()
    with pytest.raises(RunCancelled):
        run.result(60)
    assert {*folder.glob("box-*")} == entered
    assert [row["state"] for row in run.info()["timeline"]].count("succeeded") == 30 + len(entered)


@pytest.mark.parametrize("name", ["dies", pytest.param("hangs", marks=pytest.mark.nightly)])
def test_an_inline_step_whose_call_is_lost_goes_on_as_a_task(place, name):
    folder, flows = place
    run = flows.counter.submit(name)
    assert (run.result(), (folder / name).read_text()) == ([0, -1, -2], "0 1 1 2 ")
    has_tasks = [row["task"] is not None for row in run.info()["timeline"] if row["kind"] == "step"]
    assert has_tasks[:3] == [False, False, True]
