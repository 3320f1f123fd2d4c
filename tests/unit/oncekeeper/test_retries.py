"""A handler decides by the exception that it raises whether its task is tried again, and when."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any

import pytest

from oncekeeper import AlreadyExecuted, App, GiveUp, InDoubt, InvalidHandler, Retry, TaskFailed, current_task
from oncekeeper.chaos.testing import InMemoryCluster
from oncekeeper.retries import AFTER_MS_MAX


class Declined(Exception):
    pass


def refuses(**options: Any) -> tuple[list[BaseException], Any]:
    """Returns a list, and a task that raises the exceptions in it one after the other."""
    app = App("bank", retries=2, retry_delay=10)
    raises: list[BaseException] = []

    @app.task(**options)
    def charge() -> str:
        if raises:
            raise raises.pop(0)
        return "charged"

    return raises, charge


def test_retry_says_after_which_time(oncekeeper_cluster: InMemoryCluster) -> None:
    raises, charge = refuses()
    raises += [Retry("the bank is closed", after="1h"), Retry(after=0)]
    handle = oncekeeper_cluster.submit(charge)
    oncekeeper_cluster.advance("59m")
    assert (handle.status(), oncekeeper_cluster.runs(handle)) == ("delayed", 1)
    oncekeeper_cluster.advance("61s")
    assert (handle.result(), oncekeeper_cluster.runs(handle)) == ("charged", 3)


def test_retry_ends_when_all_tries_are_used(oncekeeper_cluster: InMemoryCluster) -> None:
    raises, charge = refuses()
    raises += [Retry("closed", after=1)] * 3
    handle = oncekeeper_cluster.submit(charge)
    with pytest.raises(TaskFailed, match="Retry: closed"):
        handle.result()
    assert oncekeeper_cluster.runs(handle) == 3


@pytest.mark.parametrize(
    ("options", "error", "runs"),
    [
        ({}, GiveUp("card declined"), 1),
        ({"give_up_on": Declined}, Declined("card"), 1),
        ({"give_up_on": Declined}, OSError("reset"), 2),
        ({"retry_on": OSError}, ConnectionError("reset"), 2),
        ({"retry_on": OSError}, Declined("card"), 1),
        ({"retry_on": OSError, "give_up_on": (FileNotFoundError, KeyError)}, FileNotFoundError("x"), 1),
        ({"retry_on": OSError}, Retry(), 2),
        ({"retry_on": OSError}, ExceptionGroup("both", [OSError("a"), Retry()]), 2),
        ({"retry_on": OSError}, ExceptionGroup("both", [OSError("a"), TimeoutError("b")]), 2),
        ({"retry_on": OSError}, ExceptionGroup("both", [OSError("a"), Declined("b")]), 1),
    ],
)
def test_a_task_is_tried_again_only_after_errors_that_may_pass(
    oncekeeper_cluster: InMemoryCluster, options: dict[str, Any], error: Exception, runs: int
) -> None:
    raises, charge = refuses(**options)
    raises.append(error)
    handle = oncekeeper_cluster.submit(charge)
    oncekeeper_cluster.run_until_idle()
    assert (oncekeeper_cluster.runs(handle), handle.status()) == (runs, "dead" if runs == 1 else "executed")


@pytest.mark.parametrize("wrong", ["OSError", OSError("x"), (OSError, 5), [OSError]])
def test_what_is_no_exception_class_is_refused_by_name(wrong: Any) -> None:
    with pytest.raises(InvalidHandler, match=r"bank\.charge: retry_on=.* must be an exception class"):
        refuses(retry_on=wrong)


CUT = "busy (the wait was cut to 30 days)"


@pytest.mark.parametrize(
    ("after", "after_ms", "text"),
    [
        ("120", 120_000, "busy"),
        (Decimal("1.5"), 1500, "busy"),
        (-1, 0, "busy"),
        ("-1", 0, "busy"),
        (timedelta(seconds=-3), 0, "busy"),
        ("Wed, 21 Oct 2015 07:28:00 GMT", 0, "busy"),
        ("Fri, 31 Dec 9999 23:59:59 GMT", AFTER_MS_MAX, CUT),
        (datetime(9999, 1, 1, tzinfo=UTC), AFTER_MS_MAX, CUT),
        ("31d", AFTER_MS_MAX, CUT),
        (math.inf, AFTER_MS_MAX, CUT),
        *(
            (wrong, None, f"busy (after='{wrong}' cannot be read, so retry_delay applies)")
            for wrong in ("soon", "", math.nan, datetime(2030, 1, 1), [5])
        ),
    ],
)
def test_a_retry_takes_any_wait_that_a_partner_may_name(after: Any, after_ms: int | None, text: str) -> None:
    retry = Retry("busy", after=after)
    assert (retry.after_ms, str(retry)) == (after_ms, text)


def test_a_wait_that_cannot_be_read_does_not_end_the_retries(oncekeeper_cluster: InMemoryCluster) -> None:
    @App("bank").task(retry_on=ConnectionError)
    def charge() -> int:
        if (attempt := current_task().attempt) == 1:
            raise Retry("busy", after="soon")
        return attempt

    assert oncekeeper_cluster.submit(charge).result() == 2


app = App("bank")
ERRORS: dict[str, Callable[[], Exception]] = {
    "lost": lambda: InDoubt("the bank did not answer"),
    "declined": lambda: GiveUp("card declined"),
    "closed": lambda: Retry("the bank is closed", after="1h"),
    "paid": lambda: AlreadyExecuted("it is paid"),
}


@app.task(retries=1, on_doubt="hold")
async def pay(*, what: str) -> None:
    async def call() -> None:
        raise ERRORS[what]()

    async with asyncio.TaskGroup() as group:
        group.create_task(call())


@pytest.mark.parametrize(
    ("what", "status", "runs"),
    [("lost", "suspect", 1), ("declined", "dead", 1), ("closed", "dead", 2), ("paid", "executed", 1)],
)
def test_an_error_in_a_group_says_the_same(
    oncekeeper_cluster: InMemoryCluster, what: str, status: str, runs: int
) -> None:
    handle = oncekeeper_cluster.submit(pay, what=what)
    began_ms = oncekeeper_cluster.now_ms
    oncekeeper_cluster.run_until_idle()
    assert (handle.status(), oncekeeper_cluster.runs(handle)) == (status, runs)
    assert (oncekeeper_cluster.now_ms - began_ms >= 3_600_000) == (what == "closed")
