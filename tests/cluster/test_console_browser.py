"""The web console in a real browser, on a real node: what a person does when a task is in doubt, or many failed."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any
from urllib.parse import parse_qs, urlsplit

import pytest
from playwright.sync_api import expect

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.node.cluster.free_ports import free_ports
from oncekeeper.node.cluster.locks import lock_holder
from tests.contract.test_console import ANSWERS, STATUS, TOKEN
from tests.support.browser import AXE, GO, PATIENCE_MS, Browse, chromium
from tests.support.cli_server import Asked, FakeNode, serving
from tests.support.cli_shop import command, oncekeeper
from tests.support.programs import tool

APP = """
import os
import signal
from pathlib import Path

from oncekeeper import App

app = App("bells")
HERE = Path(__file__).parent


@app.task(on_doubt="hold")
def ring(whom: str) -> None:
    os.kill(os.getpid(), signal.SIGKILL)  # after the bell rang, before the worker could say so


@app.task(on_doubt="rerun", retries=0)
def pay(order: int) -> None:
    if not (HERE / "bank-is-open").exists():
        raise ConnectionError(f"order {order} was refused")
    with (HERE / "paid").open("a") as paid:
        paid.write(f"{order}\\n")


@app.task(on_doubt="rerun", retries=0)
def thank(whom: str) -> None:
    print("looking for", whom)
    raise ValueError(f"no address for {whom}")
"""
WHOM = "<img src=x onerror=alert(1)>"  # must stay text
NO_CHARTS = {"step_ms": 60_000, "steps": [], "queues": [], "handlers": [], "since": {}, "unreachable": []}
NO_CHARTS["total"] = {"executed": 0, "failed": 0, "dead": 0}
APP_OF_SHOP: dict[str, Any] = {
    "GET /v1/handlers": (200, {"app": "shop", "handlers": []}),
    "GET /v1/charts": (200, NO_CHARTS),
}
SCREENS = "tasks", "submit", "errors", "suspects", "queues", "schedules", "nodes", "activity", "people", ""
SHOW = """(isShown) => {
  Object.defineProperty(document, 'hidden', { value: !isShown, configurable: true });
  document.dispatchEvent(new Event('visibilitychange'));
}"""
LOOKS = (1600, "light"), (1600, "dark"), (360, "light")  # width and colours


@pytest.fixture(scope="module")
def browser() -> Iterator[Browse]:
    with chromium() as browse:
        yield browse


@contextmanager
def console_of(node: FakeNode, *options: str) -> Iterator[str]:
    """The link to a console that asks this node."""
    way = {"ONCEKEEPER_CLUSTER": node.url, "ONCEKEEPER_TOKEN": TOKEN}
    running = command("console", "--for", "ann", *options)
    console = subprocess.Popen(running, env=os.environ | way, stdout=subprocess.PIPE, text=True)
    assert console.stdout is not None
    try:
        yield console.stdout.readline().strip()
    finally:
        console.terminate()
        console.communicate()


@contextmanager
def proxy(port: int) -> Iterator[str]:
    """The address of a proxy as in docs/operate/console.md. It passes to this port only what is below /tasks/."""

    class Handler(BaseHTTPRequestHandler):
        def pass_on(self) -> None:
            if not self.path.startswith("/tasks/"):
                self.send_error(404)
                return
            body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
            headers = dict(self.headers.items()) | {"Host": "ops.example"}
            asked = HTTPConnection("127.0.0.1", port)
            asked.request(self.command, self.path.removeprefix("/tasks"), body, headers)
            answer = asked.getresponse()
            self.send_response_only(answer.status)
            for name, value in answer.getheaders():
                if name not in ("Connection", "Transfer-Encoding"):
                    self.send_header(name, value)
            with suppress(ConnectionError):  # the page was closed
                self.end_headers()
                while piece := answer.read1(65536):
                    self.wfile.write(piece)

        do_GET = do_POST = pass_on

        def log_message(self, format: str, *args: object) -> None:
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
    yield f"http://127.0.0.1:{server.server_address[1]}"
    server.shutdown()
    server.server_close()


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Where one node and the console run."""
    path = tmp_path_factory.mktemp("bells")
    (path / "bells.py").write_text(APP)
    expect.set_options(timeout=PATIENCE_MS)
    oncekeeper(path, "cluster", "up", "--app", "bells:app", "--nodes", "1", "--detach", "--console")
    yield path
    oncekeeper(path, "cluster", "down", "--timeout", "5")


def test_a_person_opens_the_link_finds_a_task_in_doubt_and_rules_on_it(
    directory: Path, browser: Browse
) -> None:
    complaints: list[str] = []
    (task,) = oncekeeper(directory, "submit", "bells.ring", "--body", f'{{"whom": "{WHOM}"}}')["ids"]
    link = oncekeeper(directory, "console", "--for", "ann")["link"]
    with browser(complaints) as page:
        page.goto(link)
        expect(page.get_by_role("heading", name="One thing needs you")).to_be_visible()
        page.get_by_role("button", name="Resolve").click()
        expect(page.get_by_role("button", name=WHOM)).to_be_visible()
        left = {"ruled": 0, "outcomes": [{"id": task, "outcome": "behind the outbox: ask again"}]}
        page.route("**/v1/suspects/rule", lambda route: route.fulfill(json=left), times=1)
        for said in (f"Task {task}: behind the outbox", "1 task counts as executed"):
            page.get_by_label("How do you know?").fill("dora says that it rang")
            page.keyboard.press("Tab")  # out of the text
            page.keyboard.press("e")
            expect(page.get_by_text(said)).to_be_visible()
        page.get_by_role("link", name="Overview").first.click()
        expect(page.get_by_role("heading", name="Nothing needs you")).to_be_visible()
    assert complaints == []
    story = " ".join(oncekeeper(directory, "why", task)["story"])
    assert "ann" in story
    assert "dora says that it rang" in story


@pytest.mark.nightly
@pytest.mark.parametrize("is_old", [False, True])
def test_a_long_body_is_fetched_only_if_a_person_asks_for_it(browser: Browse, is_old: bool) -> None:
    task = {"id": "5", "state": "waiting", "attempts": [], "unreachable": [], "story": ["It waits."]}

    def why(asked: Asked) -> tuple[int, Any]:
        if "value_bytes=" not in asked.path:
            return 200, task | {"body": {"pdf": "all of it"}}
        if is_old:
            return 400, {"error": "value_bytes: unknown parameter; this path takes: none"}
        return 200, task | {
            "body": None,
            "body_left_out": {"bytes": 5_000_000, "start": '{"pdf":"its start…'},
        }

    with (
        serving(ANSWERS | {"GET /v1/tasks/5/why": why}) as node,
        console_of(node) as link,
        browser([]) as page,
    ):
        page.goto(link)
        expect(page.get_by_role("link", name="Overview").first).to_be_visible(timeout=PATIENCE_MS)
        page.evaluate(GO, "task/5")
        if not is_old:
            expect(page.get_by_text("its start…")).to_be_visible(timeout=PATIENCE_MS)
            assert "/v1/tasks/5/why" not in [asked.path for asked in node.asked]
            page.get_by_role("button", name="Load all 5,000,000 bytes").click()
        expect(page.get_by_text("all of it")).to_be_visible(timeout=PATIENCE_MS)


@pytest.mark.nightly
def test_failures_of_one_cause_are_retried_together_and_the_page_may_be_closed_meanwhile(
    directory: Path, browser: Browse
) -> None:
    complaints: list[str] = []
    bodies = [{"handler": "bells.pay", "body": {"order": order}} for order in range(12)]
    bodies += [{"handler": "bells.thank", "body": {"whom": whom}} for whom in ("emil", "fritz", "gustav")]
    tasks = directory / "tasks.jsonl"
    tasks.write_text("".join(f"{json.dumps(body)}\n" for body in bodies))
    oncekeeper(directory, "submit", "--file", str(tasks))
    link = oncekeeper(directory, "console", "--for", "ann")["link"]
    with browser(complaints) as page:
        page.goto(link)
        refused = page.get_by_role("listitem").filter(
            has_text="12 dead letters: ConnectionError: order <n> was refused"
        )
        expect(refused).to_be_visible()
        expect(page.get_by_text("3 dead letters: ValueError: no address for <whom>")).to_be_visible()
        (directory / "bank-is-open").touch()
        refused.get_by_role("button", name="Retry all").click()
        expect(page.get_by_role("heading", name="12 tasks would run again")).to_be_visible()
        assert not (directory / "paid").exists(), "looking changes nothing"
        page.get_by_label("Rate").select_option("10 per second")
        page.get_by_role("button", name="Retry 12 tasks").click()
        expect(page.get_by_role("progressbar")).to_be_visible()
    killed = lock_holder(directory / "oncekeeper-data/console.lock")
    os.kill(killed, signal.SIGKILL)
    eventually(
        "the supervisor starts the console again",
        lambda: lock_holder(directory / "oncekeeper-data/console.lock") not in (0, killed),
    )
    paid = directory / "paid"
    eventually("the next console goes on", lambda: paid.exists() and len(paid.read_text().split()) == 12)
    link = oncekeeper(directory, "console", "--for", "bob", "--view")["link"]
    with browser(complaints) as page:
        page.goto(link)
        page.get_by_role("link", name="Activity").click()
        page.get_by_role("link", name="done").click()
        expect(page.get_by_role("heading", name="tasks were retried")).to_be_visible()
        expect(page.get_by_text("12 executed")).to_be_visible()
    assert sorted(map(int, paid.read_text().split())) == list(range(12))
    assert complaints == []


@pytest.mark.nightly
def test_a_person_signs_in_with_a_key_until_an_admin_takes_it_away(directory: Path, browser: Browse) -> None:
    complaints: list[str] = []
    key = oncekeeper(directory, "access", "add", "eve", "--role", "view")["key"]
    url = oncekeeper(directory, "console")["url"]
    with browser(complaints) as page:
        page.goto(url)
        page.get_by_label("Access key").fill(key)
        page.keyboard.press("Enter")
        expect(page.get_by_role("button", name="eve")).to_be_visible()
        expect(page.get_by_role("link", name="Access")).to_have_count(0)
        oncekeeper(directory, "access", "remove", "eve")
        expect(page.get_by_label("Access key")).to_be_visible()
    # The browser itself says that the page was refused what it asked for.
    assert [each for each in complaints if "401" not in each] == []


@pytest.mark.nightly
def test_who_opens_a_used_link_again_stays_signed_in(directory: Path, browser: Browse) -> None:
    link = oncekeeper(directory, "console", "--for", "ann")["link"]
    with browser([]) as page:
        page.goto(link)
        expect(page.get_by_text("live", exact=True)).to_be_visible()
        page.goto("about:blank")
        page.goto(link)
        expect(page.get_by_text("live", exact=True)).to_be_visible()


@pytest.mark.nightly
def test_a_link_signs_in_also_in_a_tab_that_has_signed_out(directory: Path, browser: Browse) -> None:
    with browser([]) as page:
        for _ in range(2):
            page.goto(oncekeeper(directory, "console", "--for", "ann")["link"])
            expect(page.get_by_text("live", exact=True)).to_be_visible()
            page.get_by_role("button", name="sign out").click()
            expect(page.get_by_text("You have signed out.")).to_be_visible()


@pytest.mark.nightly
def test_a_selection_stays_while_tasks_arrive_and_a_colleague_sees_the_same_view(
    directory: Path, browser: Browse
) -> None:
    complaints: list[str] = []

    def give_up(whom: str) -> str:
        (task,) = oncekeeper(directory, "submit", "bells.thank", "--body", f'{{"whom": "{whom}"}}')["ids"]
        eventually(
            "the task gives up", lambda: oncekeeper(directory, "task", "show", task)["state"] == "dead"
        )
        return str(task)

    first = give_up("ida")
    with browser(complaints) as page:
        page.goto(oncekeeper(directory, "console", "--for", "ann")["link"])
        expect(page.get_by_text("live", exact=True)).to_be_visible()
        page.get_by_label("Find tasks").fill("handler:bells.thank ida")
        page.keyboard.press("Enter")
        page.get_by_label(f"Select {first}").check()
        second = give_up("ida and karl")
        expect(page.get_by_role("button", name="Show 1 new")).to_be_visible()
        expect(page.get_by_label(f"Select {second}")).to_have_count(0)
        page.keyboard.press(".")
        expect(page.get_by_label(f"Select {second}")).not_to_be_checked()
        expect(page.get_by_label(f"Select {first}")).to_be_checked()
        seen = page.locator(".rows tbody").inner_text()
        url = page.url
    with browser(complaints) as page:
        page.goto(oncekeeper(directory, "console", "--for", "bob", "--view")["link"])
        expect(page.get_by_text("live", exact=True)).to_be_visible()
        page.goto(url)
        expect(page.locator(".rows tbody")).to_have_text(seen, use_inner_text=True)
    assert complaints == []


@pytest.mark.nightly
def test_without_a_quorum_people_can_look_and_each_button_says_why_it_does_nothing(browser: Browse) -> None:
    complaints: list[str] = []
    mail = {"queue": "mail", "paused": False, "handlers": ["shop.send"], "waiting": 9, "running": 0}
    mail |= {"by": None, "since_ms_ago": None, "oldest_ms_ago": 9000, "limits": {"weight": 1, "reserved": 0}}
    answers = (
        ANSWERS
        | APP_OF_SHOP
        | {
            "GET /v1/status": (200, STATUS | {"held": 0, "fresh": False}),
            "GET /v1/queues": (200, {"queues": [mail]}),
        }
    )
    with serving(answers) as node, console_of(node) as link, browser(complaints) as page:
        page.goto(link)
        expect(page.get_by_text("Less than half of the nodes work together")).to_be_visible()
        page.keyboard.press("g")
        page.keyboard.press("q")
        expect(page.get_by_role("alert")).to_contain_text("There is no quorum")
        page.get_by_role("button", name="Pause").click(force=True)
        expect(page.get_by_role("status")).to_contain_text("nothing can be changed until it is back")
        node.answers["GET /v1/status"] = 200, STATUS | {"held": 0}
        expect(page.get_by_role("alert")).to_have_count(0)
        expect(page.get_by_text("live", exact=True)).to_be_visible()
        assert [asked.path for asked in node.asked if asked.method == "POST"] == []
        assert complaints == []
        # The leader dies while it carries out what a person has asked for.
        node.answers["POST /v1/queues/mail/pause"] = 504, {"error": "no answer came", "unknown": True}
        page.get_by_role("button", name="Pause").click()
        expect(page.get_by_role("status")).to_contain_text("It is unknown whether this happened")


@pytest.mark.nightly
def test_a_search_goes_on_by_itself_and_shows_the_tasks_of_a_value_in_their_order(browser: Browse) -> None:
    ids = ["4", "3", "2", "k" + "0123456789abcdef" * 2]
    row = {
        "state": "delayed",
        "handler": "shop.post",
        "arguments": '{"account":7}',
        "due": "2099-01-01T00:00:00Z",
    }

    def one_task(asked: Asked) -> tuple[int, Any]:
        """Answers as a busy node does: late, and with one task."""
        time.sleep(0.35)
        at = int(parse_qs(urlsplit(asked.path).query).get("after", ["0"])[0])
        following = str(at + 1) if at + 1 < len(ids) else None
        return 200, {"tasks": [row | {"id": ids[at]}], "next": following, "unreachable": []}

    answers = (
        ANSWERS | APP_OF_SHOP | {"GET /v1/tasks": one_task, "GET /v1/schedules": (200, {"schedules": []})}
    )
    with serving(answers) as node, console_of(node) as link, browser([]) as page:
        page.goto(link)
        expect(page.get_by_text("live", exact=True)).to_be_visible(timeout=PATIENCE_MS)
        page.evaluate("location.hash = '#/tasks?q=account:7'")
        shown = page.locator("tbody a.mono")
        expect(shown).to_have_text(ids, timeout=PATIENCE_MS)
        page.get_by_role("link", name="Oldest first").click()
        expect(shown).to_have_text(ids[::-1], timeout=PATIENCE_MS)
        shown.first.select_text()
        assert page.evaluate("getSelection().toString()") == ids[-1]
        page.evaluate("location.hash = '#/schedules'")
        expect(page.get_by_role("heading", name="Delayed tasks")).to_be_visible(timeout=PATIENCE_MS)
        expect(page.get_by_role("cell", name="account: 7")).to_be_visible(timeout=PATIENCE_MS)


@pytest.mark.nightly
def test_a_nodes_error_an_estimate_and_a_rounded_age_are_shown_as_what_they_are(browser: Browse) -> None:
    missing = {"unreachable": ["n2", "n3"], "faults": {"n2": "the history is damaged"}}
    mail = {"queue": "mail", "paused": False, "handlers": ["shop.send"], "waiting": 70_000, "running": 0}
    mail |= {"oldest_ms_ago": 599_600, "limits": {"weight": 1, "reserved": 0}}
    answers = ANSWERS | APP_OF_SHOP
    answers["GET /v1/status"] = 200, STATUS | {"tasks": {"waiting": 70_000}, "estimated": True}
    answers["GET /v1/queues"] = 200, {"queues": [mail], "more": True}
    answers["GET /v1/tasks"] = 200, {"tasks": [], "next": None, **missing}
    with serving(answers) as node, console_of(node) as link, browser([]) as page:
        page.goto(link)
        expect(page.get_by_role("link", name="~70,000 waiting")).to_be_visible(timeout=PATIENCE_MS)
        expect(page.get_by_text("70,000+ waiting, oldest 10 min")).to_be_visible()
        page.evaluate(GO, "tasks")
        said = "n2 failed: the history is damaged. n3 did not answer. Tasks may be missing."
        expect(page.get_by_role("alert")).to_have_text(said, timeout=PATIENCE_MS)


@pytest.mark.nightly
def test_below_the_path_of_a_proxy_the_page_finds_all_that_it_needs(browser: Browse) -> None:
    complaints: list[str] = []
    (port,) = free_ports(1)
    where = "--listen", f"127.0.0.1:{port}", "--url", "http://ops.example/tasks/"
    with (
        serving(ANSWERS | APP_OF_SHOP) as node,
        console_of(node, *where) as link,
        proxy(port) as address,
        browser(complaints) as page,
    ):
        assert link.startswith("http://ops.example/tasks/#/login/")
        page.goto(link.replace("http://ops.example", address))
        expect(page.get_by_text("live", exact=True)).to_be_visible()
        page.reload()
        expect(page.get_by_text("live", exact=True)).to_be_visible()
        page.get_by_role("button", name="sign out").click()
        expect(page.get_by_text("You have signed out.")).to_be_visible()
    assert complaints == []


@pytest.mark.nightly
def test_seven_tabs_work_although_a_browser_has_six_connections_for_them(browser: Browse) -> None:
    complaints: list[str] = []
    with serving(ANSWERS | APP_OF_SHOP) as node, console_of(node) as link, browser(complaints) as page:
        page.goto(link)
        expect(page.get_by_text("live", exact=True)).to_be_visible()
        page.evaluate(SHOW, False)
        tabs = [page.context.new_page() for _ in range(6)]
        # As if a person opens links in the background, and then looks at one after the other.
        for tab in tabs:
            tab.add_init_script(f"({SHOW})(false)")
            tab.goto(page.url)
        for tab in (*tabs, page):
            tab.evaluate(SHOW, True)
            expect(tab.get_by_text("live", exact=True)).to_be_visible()
            tab.evaluate(SHOW, False)
    assert complaints == []


@pytest.mark.nightly
def test_an_act_on_very_many_tasks_waits_until_a_person_has_typed_their_number(browser: Browse) -> None:
    complaints: list[str] = []
    failed = {"handler": "shop.charge", "queue": "default", "state": "dead", "attempt": 1, "error": "refused"}
    rows = [failed | {"id": str(number)} for number in range(1, 1202)]

    def retried(asked: Asked) -> tuple[int, Any]:
        return 200, {"done": len(json.loads(asked.body)["ids"]), "refused": []}

    answers = ANSWERS | APP_OF_SHOP
    answers["GET /v1/status"] = 200, STATUS | {"tasks": {"dead": len(rows)}}
    answers["GET /v1/tasks"] = 200, {"tasks": rows, "next": None, "unreachable": []}
    answers["POST /v1/tasks/retry"] = retried
    answers["POST /v1/tasks/states"] = 200, {"states": {"waiting": 1000}}
    with serving(answers) as node, console_of(node) as link, browser(complaints) as page:
        page.goto(link)
        expect(page.get_by_text("live", exact=True)).to_be_visible()
        page.keyboard.press("Control+k")
        page.keyboard.type("state:dead")
        page.keyboard.press("Enter")
        page.get_by_role("button", name="Retry all that match").click()
        button = page.get_by_role("button", name="Retry 1,201 tasks")
        button.click(force=True)
        expect(page.get_by_role("status")).to_contain_text("type the number of tasks: 1,201")
        assert "/v1/tasks/retry" not in [asked.path for asked in node.asked]
        page.get_by_label("How many tasks?").fill("1201")
        button.click()
        expect(page.get_by_role("heading", name="1,201 tasks were retried")).to_be_visible()
        page.keyboard.press("Control+k")
        page.keyboard.type("queues")
        page.keyboard.press("Enter")
        expect(page.get_by_role("heading", name="Queues")).to_be_visible()
    assert complaints == []


@pytest.mark.nightly
def test_axe_finds_nothing_on_any_screen_that_people_with_disabilities_could_not_use(
    directory: Path, browser: Browse
) -> None:
    complaints: list[str] = []
    (task,) = oncekeeper(directory, "submit", "bells.thank", "--body", '{"whom": "hans"}')["ids"]
    eventually("the task gives up", lambda: oncekeeper(directory, "task", "show", task)["state"] == "dead")
    link = oncekeeper(directory, "console", "--for", "ann")["link"]
    with browser(complaints) as page:
        page.goto(link)
        expect(page.get_by_text("live", exact=True)).to_be_visible()
        page.evaluate(Path(tool("get-axe")).read_text())
        page.evaluate("document.body.append(document.createElement('button'))")
        found = page.evaluate(AXE)
        assert any(each.startswith("button-name: ") for each in found), "axe finds a button without a name"
        page.evaluate("document.body.lastElementChild.remove()")
        for screen in (*SCREENS, f"task/{task}", "tasks?q=state%3Adead"):
            page.evaluate(GO, screen)
            expect(page.locator(".loading")).to_have_count(0)
            if screen.startswith("task/"):
                expect(page.get_by_text("looking for hans")).to_be_visible()
            for width, colours in LOOKS:
                page.set_viewport_size({"width": width, "height": 900})
                page.emulate_media(color_scheme=colours)
                complaints += [f"{screen}, {width}, {colours}: {each}" for each in page.evaluate(AXE)]
        page.keyboard.press("Control+k")
        expect(page.get_by_role("dialog")).to_be_visible()
        complaints += page.evaluate(AXE)
    assert complaints == []
