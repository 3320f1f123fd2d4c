"""A chain of Celery's tasks goes on once, however the end of a step gets lost."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest

from oncekeeper.chaos.harness.waiting import WAIT_S, eventually
from tests.support.celery_tasks import (
    INTERRUPTIONS,
    Shop,
    a_check_decides_after_an_interruption,
    running_shop,
)
from tests.support.late_bank import late_bank
from tests.support.places import PLACES

pytestmark = pytest.mark.nightly


@pytest.fixture(scope="module", params=PLACES)
def shop(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    home = tmp_path_factory.mktemp("celery")
    with running_shop(
        home,
        is_remote=request.param,
        result_backend=f"tests.support.celery_tasks:FailingFiles+file://{home}",
        worker_concurrency=1,
        shop_database=f"sqlite:///{home}/shop.db",
        worker_deduplicate_successful_tasks=True,
    ) as running:
        yield running


ON_REMOTE_WORKER = (
    {"task": "pay_again", "how": "slow"},
    {"task": "pay_unchecked", "how": "late"},
    {"task": "hang_late"},
    {"how": "hangs", "limit": "soft_time_limit", "error": "SoftTimeLimitExceeded"},
    {"how": "exits", "limit": "", "error": "WorkerLostError"},
)
"""`make nightly` runs these cases on a remote worker, and the other cases of their tests on the node."""


def is_for_search(_test: object, shop: bool, **case: str) -> bool:
    """`make nightly` runs each test in both places, but each case in one. ``shop``: whether that is remote."""
    return bool(case) and shop != (case in ON_REMOTE_WORKER)


def task_of(shop: Shop, result: Any, *states: str) -> dict[str, Any]:
    def look() -> dict[str, Any] | None:
        rows = (row for state in states for row in shop.client.tasks(state))
        found = (shop.client.task(shop.client.handle(row["id"]).task_id) for row in rows)
        return next((each for each in found if (each["body"] or {}).get("id") == result.id), None)

    return eventually(f"a task of {result.id} is {states}", look)


def rule_executed(shop: Shop, task: dict[str, Any]) -> None:
    shop.client.request("POST", "/v1/suspects/rule", json={"ids": [task["id"]], "verdict": "executed"})


def test_a_chain_goes_on_after_a_task_that_is_not_repeated_because_its_result_is_stored(shop: Shop):
    shop.set("trap ended stored")
    (shop.late.s(name="stored") | shop.held.s(name="stored-next")).delay()
    eventually("the chain goes on", lambda: shop.effects("stored-next"))
    assert (shop.effects("stored"), shop.effects("stored-next")) == (["[]"], ["['stored']"])


def test_a_chain_goes_on_if_a_person_rules_while_the_check_is_still_asked(shop: Shop):
    shop.set("trap after early")
    result = (shop.unsure.s(name="early") | shop.held.s(name="early-next")).delay()
    task = task_of(shop, result.parent, "suspect")
    assert not task["held"]
    rule_executed(shop, task)
    eventually("the chain goes on", lambda: shop.effects("early-next"))
    assert (shop.effects("early"), shop.effects("early-next")) == (["[]"], ["[None]"])


def test_a_task_whose_success_cannot_be_stored_is_in_doubt_and_no_dead_letter(shop: Shop):
    shop.set("trap storing unstored")
    first = shop.held.s(name="unstored").on_error(shop.errback.si("unstored-errback"))
    result = (first | shop.held.s(name="unstored-next")).delay()
    task = task_of(shop, result.parent, "suspect", "dead")
    assert task["state"] == "suspect"  # a retry of a dead letter would repeat its effect
    rule_executed(shop, task)
    eventually("the chain ends", lambda: shop.app.backend.get_state(result.id) == "SUCCESS")
    assert [len(shop.effects(f"unstored{each}")) for each in ("", "-next", "-errback")] == [1, 1, 0]


@pytest.mark.parametrize(
    ("task", "how"),
    [
        ("pay", "late"),
        ("pay_again", "slow"),
        ("pay_again", "lost"),
        ("pay_in_order", "reset"),
        ("pay_unchecked", "late"),
    ],
)
def test_a_bank_that_answers_too_late_charges_once_and_the_chain_goes_on(shop: Shop, task: str, how: str):
    order = f"{how}-{task}"
    with late_bank() as bank:
        first = shop.app.tasks[task].s(bank.url(order)).on_error(shop.errback.si(f"{order}-errback"))
        result = (first | shop.held.s(name=order)).delay()
        if task == "pay_unchecked":
            rule_executed(shop, task_of(shop, result.parent, "suspect"))
        eventually("the chain goes on", lambda: shop.effects(order))
        shop.command("wait", "--idle", "--timeout", "60")
    assert (bank.charges(order), shop.effects(order), shop.effects(f"{order}-errback")) == (1, ["[None]"], [])
    assert shop.app.backend.get_state(result.parent.id) == "SUCCESS"


@pytest.fixture
def bookings(shop: Shop) -> Iterator[Callable[[], list[str]]]:
    """Makes an empty table for the tasks with checks.sql. Yields a function that reads it."""
    with closing(sqlite3.connect(shop.home / "shop.db", timeout=WAIT_S, isolation_level=None)) as database:
        database.execute("DROP TABLE IF EXISTS bookings")
        database.execute("CREATE TABLE bookings (name)")
        yield lambda: [name for (name,) in database.execute("SELECT name FROM bookings")]


def test_a_task_with_checks_sql_writes_once_and_its_chain_goes_on(shop: Shop, bookings):
    shop.set("trap before a")
    shop.set("trap after b")
    steps = [shop.book.s(name=name) for name in "abc"]
    assert (steps[0] | steps[1] | steps[2] | shop.held.s(name="booked")).delay().get(WAIT_S) == "booked"
    shop.command("wait", "--idle", "--timeout", "60")
    assert (bookings(), shop.effects("booked")) == (["a", "b", "c"], ["[None]"])


def test_an_error_after_the_commit_of_checks_sql_is_not_retried_as_a_new_task(shop: Shop, bookings):
    result = shop.book_and_fail.delay("once")
    eventually("it has ended", result.ready)
    assert (result.state, bookings()) == ("SUCCESS", ["once"])


@pytest.mark.parametrize("task", ["hang", "hang_late"])
def test_a_task_that_hangs_in_c_fails_once_at_its_time_limit(shop: Shop, task: str):
    result = shop.app.tasks[task].apply_async((task,), link_error=shop.errback.si(f"{task}-errback"))
    eventually("its errback runs", lambda: shop.effects(f"{task}-errback"))
    shop.command("wait", "--idle", "--timeout", "60")
    assert (result.state, repr(result.result)) == ("FAILURE", "TimeLimitExceeded(1)")
    assert (shop.effects(task), shop.effects(f"{task}-errback")) == (["hangs"], ["[]"])
    assert "interrupted and may have taken effect" in shop.command("why", result.id)["summary"][-1]


@pytest.mark.parametrize(("how", "limit", "error"), INTERRUPTIONS)
def test_a_check_decides_about_an_interrupted_task(shop: Shop, how: str, limit: str, error: str):
    a_check_decides_after_an_interruption(shop, how, limit, error)
