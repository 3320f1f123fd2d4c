"""What the console's screens say about a lifelike shop, in a real browser."""

from __future__ import annotations

import re
import socket
from collections.abc import Iterator
from importlib.metadata import version
from pathlib import Path

import msgspec
import pytest
from playwright.sync_api import Page, expect

from oncekeeper.node.views.cluster.workers import WorkerRow, WorkersAnswer, summary_of
from tests.support.browser import AXE, PATIENCE_MS, Browse, chromium
from tests.support.lifelike import EXECUTED, Shop, running_shop
from tests.support.programs import tool
from tests.support.screens import LOOKS, screens, sign_in, visit

pytestmark = pytest.mark.nightly

BROKEN = re.compile(r"NaN|undefined|\[object|Invalid Date|Infinity|\bnull\b|\b60 s\b")
OTHER_NAMES = re.compile(r"\b(gave up|suspects?|held|body|fence|testi\w+|offset|go on)\b", re.IGNORECASE)
TOO_WIDE = "document.documentElement.scrollWidth > innerWidth"


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    with running_shop(tmp_path_factory.mktemp("shop")) as running:
        yield running


@pytest.fixture(scope="module")
def browser() -> Iterator[Browse]:
    expect.set_options(timeout=PATIENCE_MS)
    with chromium() as browse:
        yield browse


@pytest.fixture(scope="module")
def signed_in(shop: Shop, browser: Browse) -> Iterator[tuple[Page, list[str]]]:
    complaints: list[str] = []
    with browser(complaints) as page:
        sign_in(page, shop)
        yield page, complaints


@pytest.fixture
def page(signed_in: tuple[Page, list[str]]) -> Iterator[Page]:
    """The test fails if the page has logged an error."""
    page, complaints = signed_in
    complaints.clear()
    page.set_viewport_size({"width": 1360, "height": 900})
    yield page
    assert complaints == []


def column(page: Page, number: int) -> list[str]:
    """Returns the texts of a column of the first table. Columns count from 1."""
    return [
        text.strip()
        for text in page.locator("table").first.locator(f"td:nth-child({number})").all_inner_texts()
    ]


def test_no_screen_shows_a_broken_value_or_another_name_of_a_state(shop: Shop, page: Page) -> None:
    page.set_viewport_size({"width": 360, "height": 900})
    wrong = []
    for name, address in screens(shop).items():
        text = visit(page, address)
        wrong += [(name, found) for found in BROKEN.findall(page.locator("body").inner_html())]
        wrong += [(name, found) for found in OTHER_NAMES.findall(text)]
        wrong += [(name, alert) for alert in page.get_by_role("alert").all_inner_texts()]
        if page.evaluate(TOO_WIDE):
            wrong.append((name, "wider than a phone"))
    assert wrong == []


def test_a_tasks_page_begins_with_its_state_and_the_cause(shop: Shop, page: Page) -> None:
    for name, state, cause in (
        ("doubt", "in doubt", "the bank did not answer"),
        ("crashed", "in doubt", "the worker died of SIGKILL"),
        ("retrying", "retrying", "refused by 10.0.0.25:587"),
        ("paused", "paused", "Queue shipping is paused"),
        ("behind_rate", "waiting", "2/h"),
        ("behind_concurrency", "waiting", "concurrency 1"),
        ("blocked", "blocked", f"{shop.tasks['dead']} is a dead letter"),
    ):
        visit(page, f"task/{shop.tasks[name]}")
        expect(page.locator(".head .state")).to_have_text(state)
        expect(page.locator(".answer")).to_contain_text(cause)
    expect(page.locator(".facts").first).to_contain_text(re.compile(r"Priority\s*0.*Time limit\s*\w"))
    page.locator(".answer").get_by_role("link", name=shop.tasks["dead"]).click()
    expect(page.locator(".head .state")).to_have_text("dead letter")


def test_the_keyboard_follows_the_picture_of_a_chain_both_ways(shop: Shop, page: Page) -> None:
    boxes = page.locator(".graph .box")
    own = page.locator(".graph .own")
    visit(page, f"task/{shop.tasks['executed']}")
    expect(boxes.locator("b")).to_have_text(["shop.charge", "shop.send_receipt", "shop.remind"])
    expect(page.locator(".graph .wire[d^=M]")).to_have_count(2)
    own.get_by_role("link").focus()
    page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    expect(own).to_contain_text(re.compile("shop.send_receipt.*executed.*Comes after shop.charge"))
    boxes.first.get_by_role("link").press("Enter")
    expect(own).to_contain_text("shop.charge")
    visit(page, f"task/{shop.tasks['dead']}")
    expect(boxes.locator(".state")).to_have_text(["dead letter", "blocked"])
    assert "it is in no chain or group" in visit(page, f"task/{shop.tasks['delayed']}")


def test_a_running_task_shows_its_attempt_its_progress_and_its_newest_output(shop: Shop, page: Page) -> None:
    visit(page, f"task/{shop.tasks['running']}")
    expect(page.locator(".progress")).to_have_text(re.compile(r"^[\d,]+ of 4,000 · rows$"))
    assert (column(page, 1), column(page, 2), column(page, 4)) == (["1"], ["running"], ["n1"])
    page.locator(".lines").evaluate(
        "(box) => { box.style.maxHeight = '30px'; box.scrollTop = box.scrollHeight }"
    )
    newest = page.locator(".lines li").last
    expect(newest).not_to_have_text(newest.text_content() or "")
    page.locator(".lines").scroll_into_view_if_needed()
    expect(newest).to_be_in_viewport()


def test_arguments_and_results_keep_their_numbers_as_they_were_written(shop: Shop, page: Page) -> None:
    text = visit(page, f"task/{shop.tasks['executed']}")
    assert '"amount": 152.0' in text
    assert f'"receipt": {2**63 + 4711}' in text


def test_a_person_who_decides_sees_the_cause_and_the_arguments_and_no_other_task(
    shop: Shop, page: Page
) -> None:
    visit(page, f"suspects?id={shop.tasks['doubt']}")
    ruling = page.locator(".ruling")
    expect(ruling).to_contain_text(re.compile("the bank did not answer.*4901.*How do you know", re.DOTALL))
    expect(ruling.locator(".story")).to_be_hidden()
    ruling.get_by_text("Details").click()
    expect(ruling.locator(".story")).to_be_visible()
    assert "is not in this list" in visit(page, f"suspects?id={shop.tasks['executed']}")
    expect(ruling).to_have_count(0)


def test_the_keyboard_sorts_a_table_and_a_partial_list_says_that_it_is_partial(page: Page) -> None:
    visit(page, "errors")
    as_sent = column(page, 3)
    head = page.get_by_role("columnheader", name="Failures")
    for direction, counts in ("descending", "732111"), ("ascending", "111237"):
        head.get_by_role("button").press("Enter")
        expect(head).to_have_attribute("aria-sort", direction)
        assert column(page, 3) == list(counts)
    expect(page.locator(".partly")).to_have_count(0)
    head.get_by_role("button").press("Space")
    expect(page.locator("[aria-sort]")).to_have_count(0)
    assert column(page, 3) == as_sent

    visit(page, "tasks?q=state%3Aexecuted+handler%3Ashop.charge")
    page.get_by_role("button", name="ID").press("Enter")
    expect(page.get_by_text("Only the 50 rows that are loaded are sorted")).to_be_visible()
    page.get_by_role("button", name="Load more").click()
    expect(page.locator("tbody tr")).to_have_count(62)
    expect(page.locator(".partly")).to_have_count(0)
    *numbered, keyed = column(page, 3)
    assert (numbered, keyed[0]) == (sorted(numbered, key=int), "k")


def test_the_overview_names_the_missing_key_and_a_node_its_host_and_version(page: Page) -> None:
    assert "3 dead letters: KeyError: 'email'" in visit(page, "")
    shown = rf"Host\s+{re.escape(socket.gethostname())} .*Version\s+{version('oncekeeper')}\s+Uptime\s+\d"
    assert re.search(shown, visit(page, "nodes"), re.DOTALL)


def test_counts_and_lists_tell_why_tasks_wait(shop: Shop, page: Page) -> None:
    visit(page, "")
    expect(page.locator(".numbers a").first).to_have_text(
        re.compile(r"^33waitingincl. 30 paused, 1 after other tasks$")
    )
    visit(page, "queues")
    page.get_by_role("row").filter(has_text="paused").get_by_role("link", name="30", exact=True).click()
    expect(page.locator("tbody .state")).to_have_text(["paused"] * 30)
    visit(page, "tasks?q=state%3Adelayed")
    expect(page.locator(f"#row-{shop.tasks['retrying']}")).to_contain_text(re.compile("retrying.*refused by"))
    visit(page, "schedules")
    retrying = page.get_by_role("row").filter(has_text="retrying")
    expect(retrying.get_by_role("button", name="Run now")).to_be_enabled()
    visit(page, "suspects")
    for handler, cause in ("shop.charge", "the bank did not answer"), ("shop.refund", "died of SIGKILL"):
        expect(page.locator(".list header").filter(has_text=handler)).to_contain_text(cause)


def test_addresses_of_earlier_releases_show_the_same_screens(page: Page) -> None:
    assert "shop.close_the_books" in visit(page, "later")
    expect(page.get_by_role("link", name="Schedules")).to_have_attribute("aria-current", "page")
    for state in "dead", "dead-letter":
        visit(page, f"tasks?q=state%3A{state}")
        expect(page.locator(".tabs [aria-current]")).to_have_text("dead letters 11")
        assert column(page, 2) == ["dead letter"] * 11


def test_what_a_person_types_into_the_limits_stays_while_the_numbers_change(page: Page) -> None:
    visit(page, "queues")
    row = page.get_by_role("row").filter(has_text="concurrency 1")
    row.get_by_role("button", name="Edit limits").click()
    page.get_by_label("Concurrency").fill("7")
    expect(row).not_to_have_text(row.text_content() or "")  # the oldest task has grown older
    expect(page.get_by_label("Concurrency")).to_have_value("7")


def test_axe_finds_nothing_on_any_screen_of_the_shop(shop: Shop, page: Page) -> None:
    page.evaluate(Path(tool("get-axe")).read_text())
    wrong = []
    for number, (name, address) in enumerate(screens(shop).items()):
        width, colours = list(LOOKS.values())[number % len(LOOKS)]
        page.set_viewport_size({"width": width, "height": 900})
        page.emulate_media(color_scheme=colours)
        visit(page, address)
        wrong += [(name, each) for each in page.evaluate(AXE)]
    assert wrong == []


def test_the_charts_tell_their_values_to_pointer_and_keyboard_and_lead_to_a_queue(page: Page) -> None:
    visit(page, "charts")
    rate, failures = (page.get_by_role("slider", name=name) for name in ("Tasks per second", "Failures"))
    expect(rate).to_have_attribute("aria-valuetext", f"Last hour: {EXECUTED} executed")
    rate.hover(position={"x": 2, "y": 50})
    expect(failures).to_have_attribute("aria-valuetext", re.compile(r"\d\d:\d\d to \d\d:\d\d: no data$"))
    rate.press("End")
    expect(rate).to_have_attribute("aria-valuetext", re.compile(r": \d+ executed, [\d.,]+ per second"))
    rate.press("ArrowLeft")
    expect(rate).to_have_attribute("aria-valuenow", "58")
    page.get_by_role("link", name="payments", exact=True).click()
    page.get_by_role("button", name="Week").click()
    expect(rate).to_have_attribute("aria-valuetext", "Last 7 days: 62 executed")
    expect(failures).to_have_attribute("aria-valuetext", "Last 7 days: 10 failed attempts, 7 final")


def test_of_a_thousand_remote_workers_a_hundred_are_drawn_and_all_are_found(page: Page) -> None:
    rows = [
        WorkerRow(f"<b>{n}/ab", f"<b>{n}", "0.2.0", "old" if n else "new", (), "working", 1, 8, n, "n1", 9, 0)
        for n in range(1000)
    ]
    answer = msgspec.to_builtins(WorkersAnswer(rows, summary_of(rows), stale=False))
    visit(page, "nodes")
    page.route("**/v1/workers*", lambda route: route.fulfill(json=answer))
    try:
        assert "1,000 remote workers" in visit(page, "workers")
        assert column(page, 5) == ["new", *["oldolder"] * 99]
        page.get_by_label("Filter the workers").fill(">999")
        expect(page.locator("td:first-child")).to_have_text(["<b>999/ab"])
    finally:
        visit(page, "nodes")
        page.unroute("**/v1/workers*")
