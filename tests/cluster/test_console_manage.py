"""A person manages schedules and closes dead letters of a lifelike shop, in a real browser."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from playwright.sync_api import Page, expect

from oncekeeper import Client
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.errors import Refused, TaskFailed
from tests.support.browser import PATIENCE_MS, chromium
from tests.support.lifelike import DEAD, EXECUTED, Shop, running_shop
from tests.support.screens import sign_in, visit

pytestmark = pytest.mark.nightly


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    with running_shop(tmp_path_factory.mktemp("shop")) as running:
        yield running


@pytest.fixture(scope="module")
def page(shop: Shop) -> Iterator[Page]:
    expect.set_options(timeout=PATIENCE_MS)
    with chromium() as browse, browse([]) as page:
        sign_in(page, shop)
        yield page


def press(page: Page, name: str) -> None:
    page.get_by_role("button", name=name, exact=True).click()


def deeds(page: Page) -> list[tuple[str, ...]]:
    visit(page, "activity")
    rows = (row.locator("td").all_inner_texts() for row in page.locator("tbody tr").all())
    return [tuple(text.strip() for text in cells[1:4]) for cells in rows]


def test_dead_letters_are_closed_singly_selected_and_by_cause(shop: Shop, page: Page) -> None:
    def wait_for_dead(count: int) -> None:
        eventually(f"{count} dead letters are left", lambda: shop.cli("status")["tasks"]["dead"] == count)

    visit(page, f"task/{shop.tasks['dead']}")
    press(page, "Close…")
    expect(page.get_by_role("dialog")).to_contain_text("Tasks that are blocked by “after” will never run.")
    page.get_by_label("Reason").press_sequentially("<b>refunded</b>")
    press(page, "Close for good")
    expect(page.locator("main")).to_contain_text("by ann: <b>refunded</b>.")
    expect(page.get_by_role("button", name="Retry")).to_have_count(0)
    assert "expired" in shop.cli("why", shop.tasks["dead"])["summary"][2]
    assert shop.cli("why", shop.tasks["blocked"])["state_name"] == "blocked"

    visit(page, "tasks?q=state%3Adead+handler%3Ashop.charge")
    for box in page.locator("tbody input[type=checkbox]").all()[:2]:
        box.check()
    press(page, "Close…")
    press(page, "Close for good")
    wait_for_dead(DEAD - 3)

    visit(page, "errors")
    page.get_by_role("row").filter(has_text="KeyError").get_by_role("button", name="Close all…").click()
    page.get_by_label("Reason").fill("no address")
    press(page, "Close 3 tasks")
    wait_for_dead(DEAD - 6)
    assert shop.cli("why", shop.tasks["key_error"])["closed"]["reason"] == "no address"
    assert [deed[:2] for deed in deeds(page)[:3]] == [("ann", "close")] * 3

    cause = shop.cli("why", shop.tasks["dead"])["attempts"][-1]["cause"]
    assert shop.cli("task", "close", "--cause", cause) == {"done": 4, "refused": []}
    with Client(str(shop.folder / "oncekeeper-data")) as client:
        (last,) = (client.handle(row["id"]) for row in client.tasks("dead"))
        assert (last.close("gone"), last.info().closed) == ("cancelled", True)
        with pytest.raises(Refused, match="closed for good"):
            last.retry()
        with pytest.raises(TaskFailed, match="was a dead letter, and was closed: "):
            last.result(5)
    counts = shop.cli("status")["tasks"]
    assert (counts["dead"], counts["cancelled"], counts["executed"]) == (0, DEAD + 1, EXECUTED)
    assert shop.cli("task", "list", "--state", "dead")["tasks"] == []
    assert not any(row["dead"] for row in shop.cli("errors")["errors"])
    visit(page, "")
    expect(page.locator("main")).not_to_contain_text("dead letters:")


def test_a_schedule_is_created_run_changed_by_two_people_and_deleted(shop: Shop, page: Page) -> None:
    visit(page, "schedules")
    press(page, "New schedule")
    page.get_by_label("Name").fill("nightly")
    page.get_by_label("When").fill("0 0 30 2 *")
    expect(page.get_by_label("When")).to_have_accessible_description(
        "'0 0 30 2 *': never fires: none of its months has such a day"
    )
    page.get_by_label("When").fill("30 2 1 1 *")
    page.get_by_label("Time zone").fill("Europe/Berlin")
    expect(page.locator(".preview li")).to_contain_text(["02:30 CET"] * 5)
    page.get_by_label("Handler").select_option("shop.remind")
    press(page, "Save")
    expect(page.get_by_label("Arguments")).to_have_attribute("aria-invalid", "true")
    page.get_by_label("Arguments").fill('{"order_id": 9007199254740993}')
    press(page, "Save")

    press(page, "Run now")
    expect(page.get_by_role("row").filter(has_text="by hand")).to_contain_text("executed")
    press(page, "Edit")
    page.get_by_label("When").fill("every 200ms")
    page.get_by_label("Time zone").fill("")
    page.get_by_label("If the last run has not ended").select_option("skip")
    shop.cli("schedule", "put", "nightly", "--cron", "0 4 1 1 *", "--handler", "shop.close_the_books")
    expect(page.get_by_role("alert")).to_contain_text("schedule: 0 4 1 1 *")
    press(page, "Keep mine")
    press(page, "Save")
    expect(page.get_by_role("heading", name="Last runs")).to_be_visible()
    expect(page.locator(".facts")).to_contain_text("skip this run")
    eventually("it has fired twice", lambda: shop.cli("schedule", "show", "nightly")["fired"] >= 2)
    press(page, "Pause")
    expect(page.locator("main")).to_contain_text("None, while it is paused.")
    shown = shop.cli("schedule", "show", "nightly")
    assert (shown["body"], len(shown["runs"]["last"])) == (
        {"order_id": 2**53 + 1},
        min(10, shown["fired"] + 1),
    )
    page.locator(f"a[href='#/task/{shown['runs']['last'][0]['id']}']").click()
    expect(page.get_by_role("heading", name="shop.remind")).to_be_visible()

    visit(page, "schedule/nightly")
    press(page, "Delete")
    expect(page.get_by_text("nightly is deleted")).to_be_visible()
    assert [row["name"] for row in shop.cli("schedule", "list")["schedules"]] == ["shop.close_the_books"]
    acts = ("delete", "pause", "change", "run now", "create")
    assert deeds(page)[:5] == [("ann", act, "schedule nightly") for act in acts]


def test_a_schedule_of_the_code_offers_only_what_lasts(page: Page) -> None:
    assert "The application's code declares this schedule" in visit(
        page, "schedule/shop.close_the_books/edit"
    )
    assert page.locator("main button").all_inner_texts() == ["Run now", "Pause"]
