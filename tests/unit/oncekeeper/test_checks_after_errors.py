"""An error does not prove that a task had no effect, so its check is asked."""

from __future__ import annotations

from contextlib import suppress
from unittest import mock

import pytest

from oncekeeper import App, Found, GiveUp, InvalidHandler, Retry, SubmitFailed, current_task
from oncekeeper.handlers import Handler
from oncekeeper.worker.results import KeptResults
from tests.support import late_app
from tests.support.late_bank import late_bank

NO_CHECK = object()
TIMEOUT, OTHER = TimeoutError("late"), KeyError("status")
EXECUTED, RETRIED, DOUBT, DEAD = ["done"], ["retry", "done"], ["doubt"], ["dead"]


def shop(error, answer, **options):
    """Returns a task that submits another and then raises, once; and the list of what those others got."""
    app, thanked = App("shop"), []

    @app.task
    def thank(by: str) -> None:
        thanked.append(by)

    @app.task(on_doubt="hold" if answer is NO_CHECK else "check", **options)
    def charge() -> str:
        thank.submit("handler")
        if current_task().attempt == 1:
            raise error
        return "charged"

    if answer is not NO_CHECK:
        charge.check(lambda: answer(thank) if callable(answer) else answer)
    return charge, thanked


@pytest.mark.parametrize(
    ("error", "answer", "options", "endings"),
    [
        (TIMEOUT, True, {}, EXECUTED),
        (TIMEOUT, False, {}, RETRIED),
        (TIMEOUT, None, {}, DOUBT),
        (TIMEOUT, lambda _: 1 / 0, {}, DOUBT),
        (TIMEOUT, True, {"retries": 0}, EXECUTED),
        (TIMEOUT, False, {"retries": 0}, DEAD),
        (TIMEOUT, True, {"give_up_on": OSError}, EXECUTED),
        (TIMEOUT, True, {"retry_on": KeyError}, EXECUTED),
        (TIMEOUT, True, {"retry_on": OSError}, RETRIED),
        (TIMEOUT, True, {"retry_on": OSError, "doubt_on": "no_answer"}, EXECUTED),
        (ExceptionGroup("both", [Retry(), TIMEOUT]), None, {}, DOUBT),
        (OTHER, True, {}, EXECUTED),
        (OTHER, None, {}, RETRIED),
        (OTHER, None, {"doubt_on": KeyError}, DOUBT),
        (Retry(), True, {}, RETRIED),
        (GiveUp(), True, {}, DEAD),
        (TIMEOUT, NO_CHECK, {}, RETRIED),
        (TIMEOUT, NO_CHECK, {"doubt_on": "no_answer"}, DOUBT),
        (ConnectionRefusedError(), NO_CHECK, {"doubt_on": "no_answer"}, RETRIED),
        (OTHER, NO_CHECK, {"doubt_on": LookupError}, DOUBT),
    ],
)
def test_the_error_and_the_check_decide_what_becomes_of_a_task_and_its_submits(
    oncekeeper_cluster, error, answer, options, endings
):
    charge, thanked = shop(error, answer, **options)
    handle = oncekeeper_cluster.submit(charge)
    oncekeeper_cluster.run_until_idle()
    assert [each.ending for each in handle.info().attempts] == endings
    assert thanked == ["handler"] * endings.count("done")


def test_a_check_supplies_the_result_and_the_submits_and_the_error_stays_in_the_history(oncekeeper_cluster):
    charge, thanked = shop(TIMEOUT, lambda thank: thank.submit("check") and Found("found"), keep_result=True)
    handle = oncekeeper_cluster.submit(charge)
    oncekeeper_cluster.run_until_idle()
    assert (handle.result(), thanked) == ("found", ["check"])
    assert (
        handle.info().attempts[0].error == "its check found its effect, although it raised TimeoutError: late"
    )


def test_a_task_is_not_tried_again_if_its_effect_is_found_and_its_submits_cannot_be_stored(
    oncekeeper_cluster,
):
    charge, thanked = shop(OTHER, True)
    handle = oncekeeper_cluster.submit(charge)
    with mock.patch.object(KeptResults, "store_noted", side_effect=SubmitFailed("the log is away")):
        oncekeeper_cluster.advance(5)
    oncekeeper_cluster.run_until_idle()
    assert (handle.status(), oncekeeper_cluster.runs(handle), thanked) == ("executed", 1, ["handler"])


@pytest.mark.parametrize(
    ("error", "answer", "options", "warnings"),
    [
        (TIMEOUT, NO_CHECK, {}, 1),
        (TIMEOUT, False, {"retry_on": OSError}, 1),
        (TIMEOUT, False, {}, 0),
        (OTHER, NO_CHECK, {}, 0),
    ],
)
def test_an_unchecked_retry_after_a_timeout_gets_one_warning(
    oncekeeper_cluster, caplog, error, answer, options, warnings
):
    charge, _ = shop(error, answer, **options)
    assert [oncekeeper_cluster.submit(charge).result() for _ in range(2)] == ["charged"] * 2
    assert caplog.text.count('doubt_on="no_answer"') == warnings


@pytest.mark.parametrize("options", [{"doubt_on": "timeout"}, {"doubt_on": 5}, {"absent_after": "2h"}])
def test_a_wrong_option_is_refused_by_name(options):
    with pytest.raises(InvalidHandler, match=f"shop.charge: {min(options)}="):
        shop(OTHER, True, **options)


@pytest.mark.parametrize(("is_planted", "charges"), [(False, 1), (True, 2)])
def test_the_bank_finds_a_worker_that_retries_without_asking_the_check(
    oncekeeper_cluster, monkeypatch, is_planted, charges
):
    if is_planted:
        monkeypatch.setattr(Handler, "is_checked_after_errors", False)
    app = App("shop")
    charge = app.task(late_app.charge_async, on_doubt="check")
    charge.check(late_app.is_charged)
    monkeypatch.setattr(late_app.late_bank.charge, "__defaults__", (60,))
    with late_bank() as bank:
        oncekeeper_cluster.submit(charge, [bank.url("reset")]).result()
    assert bank.charges("reset") == charges


@pytest.mark.parametrize(
    ("caught", "options", "lie"),
    [
        (None, {}, ""),
        (
            None,
            {"retry_on": OSError},
            "lets it run again unchecked, and then the effect stands: more than once",
        ),
        (Retry, {}, "lets it run again unchecked"),
        (GiveUp, {}, "becomes a dead letter although the effect stands"),
        ("again", {}, "it goes on, and then the effect stands: more than once"),
    ],
)
def test_crash_points_find_a_handler_that_takes_a_timeout_for_no_effect(
    oncekeeper_crash_points, tmp_path, caught, options, lie
):
    def pay(order):
        (tmp_path / f"{order}-{effects(order)}").mkdir()

    def effects(order):
        return len(list(tmp_path.glob(f"{order}-*")))

    @App("shop").task(on_doubt="check", **options)
    def charge(order: int) -> None:
        with suppress(TimeoutError if caught else ()):
            return pay(order)
        if caught != "again":
            raise caught
        return pay(order)

    charge.check(lambda order: effects(order) > 0)
    report = oncekeeper_crash_points(
        charge, lambda run: {"order": run}, effects=effects, fail=False, in_process=True
    )
    assert report.lies == ((report.timeout,) if lie else ())
    assert lie in str(report)


@pytest.mark.parametrize("node", [False, True])
@pytest.mark.parametrize("at", ["start", "end"])
def test_a_request_that_arrives_after_the_crash_of_its_task_is_not_repeated(oncekeeper_cluster, at, node):
    app, booked_ms = App("shop"), []

    @app.task(on_doubt="check", absent_after="20m")  # longer than a check that cannot tell is asked
    def charge() -> None:
        booked_ms.append(oncekeeper_cluster.now_ms + 19 * 60_000)

    charge.check(lambda: any(each <= oncekeeper_cluster.now_ms for each in booked_ms))
    oncekeeper_cluster.crash(charge, at=at, node=node)
    handle = charge.submit()
    oncekeeper_cluster.run_until_idle()
    for name in [name for name, runs in oncekeeper_cluster.nodes.items() if not runs]:
        oncekeeper_cluster.start(name)
    oncekeeper_cluster.run_until_idle()
    assert (handle.status(), len(booked_ms)) == ("executed", 1)
