"""An error does not prove that a task had no effect, so its check is asked."""

from __future__ import annotations

import re
from contextlib import nullcontext, suppress
from unittest import mock

import pytest

from oncekeeper import App, Found, GiveUp, InDoubt, InvalidHandler, Retry, SubmitFailed, checks, current_task
from oncekeeper.foreign import ForeignError
from oncekeeper.handlers import Handler
from oncekeeper.raised.error_rule import no_effect
from oncekeeper.worker.results import KeptResults
from tests.support import late_app
from tests.support.late_bank import late_bank

NO_CHECK = object()
TIMEOUT = TimeoutError("late")
OTHER = KeyError("status")
NOT_RUN = no_effect(ForeignError("the library says that it has failed"))
STRICT = {"strict": True}
EXECUTED = ["done"]
RETRIED = ["retry", "done"]
DOUBT = ["doubt"]
DEAD = ["dead"]


def shop(error, answer, **options):
    """Returns a task that submits another and then raises, once; and the list of what those others got."""
    app = App("shop")
    thanked = []

    @app.task
    def thank(by: str) -> None:
        thanked.append(by)

    @app.task(**{"on_doubt": "hold" if answer is NO_CHECK else "check"} | options)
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
        (OTHER, False, {}, RETRIED),
        (OTHER, None, {}, DOUBT),
        (OTHER, None, {"give_up_on": KeyError}, DOUBT),
        (OTHER, None, {"doubt_on": KeyError}, DOUBT),
        (Retry(), True, {}, RETRIED),
        (GiveUp(), True, {}, DEAD),
        (TIMEOUT, NO_CHECK, {}, RETRIED),
        (TIMEOUT, NO_CHECK, {"doubt_on": "no_answer"}, DOUBT),
        (ConnectionRefusedError(), NO_CHECK, {"doubt_on": "no_answer"}, RETRIED),
        (OTHER, NO_CHECK, {"doubt_on": LookupError}, DOUBT),
        (OTHER, NO_CHECK, {"doubt_on": "no_answer"}, RETRIED),
        (OTHER, NO_CHECK, STRICT, DOUBT),
        (SystemExit(), NO_CHECK, STRICT, DOUBT),
        (OTHER, NO_CHECK, STRICT | {"retries": 0}, DOUBT),
        (ConnectionRefusedError(), NO_CHECK, STRICT | {"doubt_on": "no_answer"}, DOUBT),
        (Retry(), NO_CHECK, STRICT, RETRIED),
        (GiveUp(), NO_CHECK, STRICT, DEAD),
        (OTHER, NO_CHECK, STRICT | {"retry_on": KeyError}, RETRIED),
        (OTHER, NO_CHECK, STRICT | {"retry_on": OSError}, DOUBT),
        (OTHER, NO_CHECK, STRICT | {"give_up_on": KeyError}, DEAD),
        (TIMEOUT, NO_CHECK, STRICT | {"retry_on": OSError, "doubt_on": "no_answer"}, DOUBT),
        (ExceptionGroup("both", [Retry(), OTHER]), NO_CHECK, STRICT, DOUBT),
        (ExceptionGroup("both", [TIMEOUT, OTHER]), NO_CHECK, STRICT | {"give_up_on": KeyError}, DOUBT),
        (ExceptionGroup("both", [Retry(), OTHER]), NO_CHECK, STRICT | {"retry_on": KeyError}, RETRIED),
        (ExceptionGroup("both", [GiveUp(), OTHER]), NO_CHECK, STRICT, DOUBT),
        (ExceptionGroup("both", [GiveUp(), Retry()]), NO_CHECK, STRICT, DEAD),
        (OTHER, NO_CHECK, STRICT | {"on_doubt": "rerun"}, RETRIED),
        (OTHER, True, STRICT, EXECUTED),
        (NOT_RUN, NO_CHECK, STRICT, RETRIED),
        (NOT_RUN, None, STRICT, RETRIED),
        (NOT_RUN, True, STRICT, EXECUTED),
        (OTHER, False, STRICT, RETRIED),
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


def test_a_strict_task_that_may_be_skipped_becomes_a_dead_letter_at_its_first_error(oncekeeper_cluster):
    charge, _ = shop(OTHER, NO_CHECK, strict=True, on_doubt="skip")
    handle = oncekeeper_cluster.submit(charge)
    oncekeeper_cluster.run_until_idle()
    assert (handle.status(), oncekeeper_cluster.runs(handle)) == ("dead", 1)


def test_a_strict_task_is_tried_again_if_a_middleware_failed_before_its_handler_began(oncekeeper_cluster):
    app = App("shop", strict=True)
    charges = []

    @app.middleware
    def connect(task):
        if task.attempt == 1:
            raise TimeoutError("the database is away")
        yield

    handle = oncekeeper_cluster.submit(app.task(lambda: charges.append(1), name="charge"))
    oncekeeper_cluster.run_until_idle()
    assert ([each.ending for each in handle.info().attempts], charges) == (RETRIED, [1])


def test_a_step_that_raises_after_its_effect_holds_its_run_until_a_person_decides(oncekeeper_cluster):
    app = App("shop", strict=True)
    effects = []

    @app.task
    def charge() -> None:
        effects.append("charge")
        raise OTHER

    @app.task
    def ship() -> None:
        effects.append("ship")

    @app.workflow
    def sell() -> None:
        charge()
        ship()

    oncekeeper_cluster.use(app)
    run = sell.submit()
    oncekeeper_cluster.run_until_idle()
    (step,) = oncekeeper_cluster.in_doubt()
    assert effects == ["charge"]
    oncekeeper_cluster.resolve(step, executed=True)
    run.result()
    assert effects == ["charge", "ship"]


def test_a_strict_task_keeps_its_error_and_its_submits_for_the_person_who_decides(oncekeeper_cluster):
    charge, thanked = shop(KeyError("status"), NO_CHECK, strict=True)
    handle = oncekeeper_cluster.submit(charge)
    oncekeeper_cluster.run_until_idle()
    (attempt,) = handle.info().attempts
    assert attempt.error == "KeyError: 'status'"
    assert oncekeeper_cluster.in_doubt()[handle.id].endswith("and it raised KeyError: 'status'")
    assert "in charge\n    raise error" in attempt.traceback
    oncekeeper_cluster.resolve(handle, executed=True)
    oncekeeper_cluster.run_until_idle()
    assert (handle.status(), thanked) == ("executed", ["handler"])


@pytest.mark.parametrize(
    ("error", "answer", "options", "advice"),
    [
        (OTHER, NO_CHECK, {}, ["strict=True"]),
        (TIMEOUT, NO_CHECK, {"on_doubt": "skip"}, ["strict=True"]),
        (OTHER, NO_CHECK, {"doubt_on": "no_answer"}, ["strict=True"]),
        (TIMEOUT, False, {"retry_on": OSError}, ["no_answer"]),
        (TIMEOUT, NO_CHECK, STRICT | {"retry_on": OSError}, ["no_answer"]),
        (TIMEOUT, False, {}, []),
        (TIMEOUT, NO_CHECK, {"on_doubt": "rerun"}, []),
        (OTHER, NO_CHECK, {"retry_on": KeyError}, []),
        (Retry(), NO_CHECK, {}, []),
    ],
)
def test_a_retry_that_may_repeat_an_effect_gets_one_warning(
    oncekeeper_cluster, caplog, error, answer, options, advice
):
    charge, _ = shop(error, answer, **options)
    assert [oncekeeper_cluster.submit(charge).result() for _ in range(2)] == ["charged"] * 2
    assert re.findall("strict=True|no_answer", caplog.text) == advice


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
    with late_bank() as bank:
        oncekeeper_cluster.submit(charge, [bank.url("reset")]).result()
    assert bank.charges("reset") == charges


@pytest.mark.thinned(3)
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


@pytest.mark.parametrize("way", ["start", "end", "node at start", "node at end", "error", "InDoubt"])
@pytest.mark.parametrize(
    ("options", "late_ms"),
    [({}, 9_000), ({"absent_after": "20m"}, 19 * 60_000)],  # longer than a check that cannot tell is asked
)
def test_a_request_that_arrives_late_is_not_repeated_whatever_led_to_the_doubt(
    oncekeeper_cluster, way, options, late_ms
):
    app = App("shop")
    booked_ms = []

    @app.task(on_doubt="check", **options)
    def charge() -> None:
        booked_ms.append(oncekeeper_cluster.now_ms + late_ms)
        if error := {"error": ConnectionRefusedError, "InDoubt": InDoubt}.get(way):
            raise error

    charge.check(lambda: any(each <= oncekeeper_cluster.now_ms for each in booked_ms))
    oncekeeper_cluster.use(app)
    if way.endswith(("start", "end")):
        oncekeeper_cluster.crash(charge, at=way.split()[-1], node=way.startswith("node"))
    handle = charge.submit()
    oncekeeper_cluster.run_until_idle()
    for name in [name for name, runs in oncekeeper_cluster.nodes.items() if not runs]:
        oncekeeper_cluster.start(name)
    oncekeeper_cluster.run_until_idle()
    assert (handle.status(), len(booked_ms)) == ("executed", 1)


class SureCheck:
    absent_after = 0

    def recording(self, task):
        return nullcontext()

    def took_effect(self, task, arguments):
        return False


@pytest.mark.parametrize("way", ["crash", "error"])
@pytest.mark.parametrize(
    ("options", "waits"),
    [
        (lambda: {"on_doubt": checks.file("/nowhere")}, False),
        (lambda: {"on_doubt": checks.sql("sqlite:///shop.db")}, False),
        (lambda: {"on_doubt": SureCheck()}, False),
        (lambda: {"on_doubt": "check", "absent_after": 0}, False),
        (lambda: {"on_doubt": "check"}, True),
        (lambda: {"on_doubt": checks.file("/nowhere"), "absent_after": "1m"}, True),
    ],
)
def test_only_a_check_that_is_not_sure_waits(oncekeeper_cluster, monkeypatch, tmp_path, way, options, waits):
    monkeypatch.chdir(tmp_path)

    @App("shop").task(**options())
    def charge() -> None:
        if way == "error" and current_task().attempt == 1:
            raise OTHER

    if charge.handler.strategy is None:
        charge.check(lambda: False)
    if way == "crash":
        oncekeeper_cluster.crash(charge, at="start")
    handle = oncekeeper_cluster.submit(charge)
    oncekeeper_cluster.advance(9)
    assert (handle.status() != "executed") is waits
    oncekeeper_cluster.run_until_idle()
    assert handle.status() == "executed"
