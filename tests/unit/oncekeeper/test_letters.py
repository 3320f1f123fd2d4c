"""An application is told of its dead letters, and of tasks that wait for a person."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import pytest

from oncekeeper import App, Letter, StepFailed
from oncekeeper.chaos.testing import InMemoryCluster
from oncekeeper.letters import ON_CANCELLED
from oncekeeper.message.envelope import BODY_BYTES_MAX


def shop(fails: bool = False) -> tuple[Any, Any, list[tuple[str, Letter]]]:
    """Returns two tasks, and a list of what the application is told."""
    app = App("shop", retries=1, on_doubt="hold")
    told: list[tuple[str, Letter]] = []

    @app.task
    def charge(order_id: int) -> None:
        raise OSError("no bank")

    @app.task
    def mail(to: str) -> None: ...

    @app.on_dead
    def dead(letter: Letter) -> None:
        told.append(("dead", letter))
        if fails:
            raise OSError("nobody listens")

    @app.on_held
    async def held(letter: Letter) -> None:
        told.append(("held", letter))

    return charge, mail, told


def test_each_dead_letter_is_told_once_and_again_after_a_retry(oncekeeper_cluster: InMemoryCluster) -> None:
    charge, _, told = shop()
    handle = oncekeeper_cluster.submit(charge, 7)
    oncekeeper_cluster.run_until_idle()
    letter = Letter(handle.id, "shop.charge", {"order_id": 7}, "OSError: no bank")
    assert told == [("dead", letter)]
    handle.retry()
    oncekeeper_cluster.run_until_idle()
    assert told == [("dead", letter)] * 2


def test_a_task_that_waits_for_a_person_is_told(oncekeeper_cluster: InMemoryCluster) -> None:
    _, mail, told = shop()
    oncekeeper_cluster.crash(mail)
    handle = oncekeeper_cluster.submit(mail, "ann")
    oncekeeper_cluster.run_until_idle()
    assert [(kind, letter.id, letter.arguments) for kind, letter in told] == [
        ("held", handle.id, {"to": "ann"})
    ]


def test_a_notice_that_fails_causes_no_other(oncekeeper_cluster: InMemoryCluster) -> None:
    charge, _, told = shop(fails=True)
    oncekeeper_cluster.submit(charge, 7)
    oncekeeper_cluster.run_until_idle()
    assert [letter.handler for _, letter in told] == ["shop.charge"] * 2  # the notice was retried once


@pytest.mark.parametrize(("name", "task"), [("shop.eu", "charge"), ("shop", "orders.charge")])
def test_names_with_dots_hide_no_dead_letter(
    oncekeeper_cluster: InMemoryCluster, name: str, task: str
) -> None:
    app = App(name, retries=0)
    told: list[str] = []

    @app.task(name=task)
    def charge() -> None:
        raise OSError("no bank")

    @app.on_dead
    def dead(letter: Letter) -> None:
        told.append(letter.handler)

    oncekeeper_cluster.submit(charge)
    oncekeeper_cluster.run_until_idle()
    assert told == [f"{name}.{task}"]


def test_arguments_that_fill_a_message_are_left_out(oncekeeper_cluster: InMemoryCluster) -> None:
    _, mail, told = shop()
    oncekeeper_cluster.crash(mail)
    handle = oncekeeper_cluster.submit(mail, "a" * (BODY_BYTES_MAX - len('{"to":""}')))
    oncekeeper_cluster.run_until_idle()
    assert [(letter.id, letter.arguments) for _, letter in told] == [(handle.id, {})]


def test_each_cancelled_task_is_told_once(oncekeeper_cluster: InMemoryCluster) -> None:
    _, mail, _ = shop()
    told: list[Letter] = []
    mail.app.on_cancelled(told.append)
    handle = oncekeeper_cluster.submit(mail.options(delay="1h"), "ann")
    handle.cancel()
    handle.cancel()
    oncekeeper_cluster.run_until_idle()
    assert told == [Letter(handle.id, "shop.mail", {"to": "ann"}, "cancelled by human:test")]


def test_a_cancel_is_told_although_the_first_node_that_is_asked_lags(oncekeeper_cluster, monkeypatch) -> None:
    _, mail, _ = shop()
    told: list[Letter] = []
    mail.app.on_cancelled(told.append)
    handle = oncekeeper_cluster.submit(mail.options(delay="1h"), "ann")
    handle.cancel()
    old_answers = [{"state": "delayed", "stale": True}]
    asked = type(handle._asked())
    task = asked.task
    monkeypatch.setattr(
        asked, "task", lambda *given: task(*given) | (old_answers.pop() if old_answers else {})
    )
    oncekeeper_cluster.run_until_idle()
    oncekeeper_cluster.advance("1m")
    oncekeeper_cluster.run_until_idle()
    assert (old_answers, [letter.id for letter in told]) == ([], [handle.id])


def test_a_task_that_runs_in_spite_of_a_cancel_is_not_told(oncekeeper_cluster: InMemoryCluster) -> None:
    _, mail, _ = shop()
    told: list[Letter] = []
    mail.app.on_cancelled(told.append)
    handle = oncekeeper_cluster.submit(mail, "ann")
    handle.cancel()
    handle.retry()
    oncekeeper_cluster.run_until_idle()
    assert (handle.status(), told) == ("executed", [])


def test_an_ordinary_task_with_the_name_on_cancelled_gets_no_letter(
    oncekeeper_cluster: InMemoryCluster,
) -> None:
    _, mail, told = shop()

    @mail.app.task
    def on_cancelled(order_id: int) -> None:
        """Programs had such tasks before there were these letters."""

    oncekeeper_cluster.submit(mail.options(delay="1h"), "ann").cancel()
    oncekeeper_cluster.run_until_idle()
    assert (oncekeeper_cluster.dead_letters(), told) == ({}, [])


def test_a_closed_dead_letter_is_not_told_as_cancelled(oncekeeper_cluster: InMemoryCluster) -> None:
    app = App("closing")
    told: list[Letter] = []
    app.on_cancelled(told.append)

    @app.task(retries=0)
    def fail() -> None:
        raise ValueError("no")

    handle = oncekeeper_cluster.submit(fail)
    oncekeeper_cluster.run_until_idle()
    assert handle.close("rightly dead") == "cancelled"
    # A cancel that came too late has left this notice, and it may run after the close.
    letter = {"id": handle.id, "handler": "closing.fail", "arguments": {}, "reason": "cancelled by ann"}
    oncekeeper_cluster.client.submit(f"closing.{ON_CANCELLED}", {"letter": letter}).result()
    assert (told, oncekeeper_cluster.dead_letters(), handle.info().closed) == ([], {}, True)
    assert handle.why()["summary"][1].endswith("by test: rightly dead.")


@pytest.mark.parametrize("has_undo", [False, True])
def test_a_failed_step_is_told_only_as_the_failure_of_its_run(
    oncekeeper_cluster: InMemoryCluster, has_undo: bool
) -> None:
    charge, mail, told = shop()

    def apologise(to: str) -> None: ...

    if has_undo:
        mail.undo(apologise)

    @charge.app.workflow
    def order(catches: bool) -> None:
        mail("ann")
        with suppress(*[StepFailed] * catches):
            charge(7)

    order.submit(catches=True).result()
    oncekeeper_cluster.run_until_idle()
    assert told == []
    order.submit(catches=False)
    oncekeeper_cluster.run_until_idle()
    assert [(letter.handler, "no bank" in letter.reason) for _, letter in told] == [
        ("shop.order:halted", True)
    ]


def test_a_step_that_keeps_its_dead_letter_is_told(oncekeeper_cluster: InMemoryCluster) -> None:
    charge, _, told = shop()

    @charge.app.task(unique="waiting", retries=0)
    def refresh() -> None:
        raise OSError("no page")

    @charge.app.workflow
    def order() -> None:
        with suppress(StepFailed):
            refresh()

    order.submit().result()
    oncekeeper_cluster.run_until_idle()
    assert [letter.id for _, letter in told] == [*oncekeeper_cluster.dead_letters()] != []
