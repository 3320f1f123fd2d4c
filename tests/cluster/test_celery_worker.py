"""Celery's own worker runs tasks with the cluster's guarantees, and each end gives Celery's state."""

from __future__ import annotations

import sqlite3
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from celery import chord

from oncekeeper.chaos.harness.waiting import WAIT_S, eventually
from oncekeeper.cli.finding import tasks_to_change
from oncekeeper.cli.output import CliError
from tests.support.celery_tasks import INTERRUPTIONS, a_check_decides_after_an_interruption
from tests.support.late_bank import late_bank
from tests.support.own_workers import OwnShop, own_shop
from tests.support.programs import run_program

nightly = pytest.mark.nightly


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[OwnShop]:
    home = tmp_path_factory.mktemp("celery")
    results = f"db+sqlite:///{home}/results.db"
    with own_shop(
        home, shop_database=f"sqlite:///{home}/shop.db", result_backend=results, worker_lost_wait=0.1
    ) as shop:
        assert shop.held.delay(name="early").state == "PENDING"  # this also makes the backend's tables
        worker = shop.start("-Q", "celery,mail").ready()
        yield shop
        assert worker.end() == 0


def end_of(result: Any) -> tuple[str, Any]:
    eventually("it has ended", result.ready)
    return result.state, result.result if result.successful() else type(result.result).__name__


def test_what_was_sent_before_the_first_worker_runs_and_so_does_a_canvas(shop: OwnShop):
    members = [shop.echo.s(1).set(queue="mail"), shop.flaky.s("flaky")]
    assert end_of(chord(members, shop.held.s(name="joined")).delay()) == ("SUCCESS", "joined")
    eventually("the first task has run", lambda: shop.effects("early"))
    assert [shop.effects(each) for each in ("early", "flaky", "joined")] == [
        ["[]"],
        ["0", "1", "2"],
        ["[[1, 2]]"],
    ]


def test_a_check_decides_about_a_lost_process_and_no_errback_runs(shop: OwnShop):
    names = ("before", "after")
    results = []
    for name in names:
        shop.set(f"trap {name} {name}")
        first = shop.checked.s(name=name).on_error(shop.errback.si(f"{name}-errback"))
        results.append((first | shop.held.s(name=f"{name}-next")).delay())
    for name, result in zip(names, results, strict=True):
        assert end_of(result) == ("SUCCESS", f"{name}-next")
        assert [len(shop.effects(name + each)) for each in ("", "-next", "-errback")] == [1, 1, 0]


@nightly
@pytest.mark.parametrize(("task", "errbacks"), [("held", 1), ("for_a_person", 0)])
def test_a_lost_task_waits_for_a_person_and_its_chain_goes_on(shop: OwnShop, task: str, errbacks: int):
    shop.set(f"trap after {task}")
    first = shop.app.tasks[task].s(name=task).on_error(shop.errback.si(f"{task}-errback"))
    result = (first | shop.held.s(name=f"{task}-next")).delay().parent
    doubt = eventually("it is in doubt", lambda: shop.in_state("suspect").get(result.id))
    assert result.state == ("FAILURE" if errbacks else "PENDING")
    shop.client.request("POST", "/v1/suspects/rule", json={"ids": [doubt], "verdict": "executed"})
    eventually("its chain goes on", lambda: shop.effects(f"{task}-next"))
    shop.command("wait", "--idle", "--timeout", "60")
    assert [len(shop.effects(task + each)) for each in ("", "-next", "-errback")] == [1, 1, errbacks]


@nightly
def test_acks_late_repeats_a_lost_task_only_if_celery_would(shop: OwnShop):
    for name in ("late", "requeued"):
        shop.set(f"trap after {name}")
    late = shop.late.delay(name="late")
    requeued = shop.requeued.delay(name="requeued")
    assert (end_of(late), end_of(requeued)) == (("FAILURE", "WorkerLostError"), ("SUCCESS", "requeued"))
    eventually("it is a dead letter", lambda: late.id in shop.in_state("dead"))
    assert (len(shop.effects("late")), len(shop.effects("requeued"))) == (1, 2)


@nightly
def test_failures_are_dead_letters_with_celerys_errors(shop: OwnShop):
    results = [shop.fail.delay(name="fail"), shop.leave.delay(), shop.hang_late.delay("hang")]
    assert [end_of(each)[1] for each in results] == ["KeyError", "WorkerLostError", "TimeLimitExceeded"]
    results += shop.echo.apply_async((1,), serializer="pickle"), shop.refuse.delay("reject")
    eventually("all are dead letters", lambda: {each.id for each in results} <= shop.in_state("dead").keys())
    assert (shop.effects("fail"), shop.effects("hang")) == (["fails"], ["hangs"])
    assert end_of(shop.refuse.delay("requeue")) == ("SUCCESS", "redelivered")
    advice = [shop.command("why", each.id)["summary"][-1] for each in results[:3]]
    assert ["interrupted and may have taken effect" in each for each in advice] == [False, True, True]


@nightly
@pytest.mark.parametrize(("how", "limit", "error"), INTERRUPTIONS)
def test_a_check_decides_about_an_interrupted_task(shop: OwnShop, how: str, limit: str, error: str):
    a_check_decides_after_an_interruption(shop, how, limit, error)


@nightly
def test_a_task_whose_commit_fails_in_a_receiver_waits_for_a_person(shop: OwnShop):
    held = (shop.leave_open.s(name="open") | shop.held.si(name="after-open")).delay().parent
    dead = (shop.leave_open_late.s(name="open-late") | shop.held.si(name="after-open")).delay().parent
    eventually("one is in doubt", lambda: held.id in shop.in_state("suspect"))
    eventually("the other has failed", lambda: shop.app.backend.get_state(dead.id) == "FAILURE")
    assert end_of(dead) == ("FAILURE", "LateCommitFailed")
    assert "may have taken effect" in shop.command("why", dead.id)["summary"][-1]
    assert [shop.effects(each) for each in ("open", "open-late", "after-open")] == [["wrote"], ["wrote"], []]
    shop.command("in-doubt", "resolve", held.id, "--executed", "--reason", "its rows are there")
    assert eventually("its chain goes on", lambda: shop.effects("after-open")) == ["[]"]


@nightly
def test_a_task_that_is_killed_before_its_late_commit_is_a_dead_letter(shop: OwnShop):
    result = shop.leave_open.apply_async(kwargs={"name": "open-hangs", "hangs": True}, time_limit=1)
    eventually("it is a dead letter", lambda: result.id in shop.in_state("dead"))


@nightly
def test_a_task_that_is_killed_after_its_late_commit_is_executed(shop: OwnShop):
    arguments = {"name": "open-commits", "hangs": True, "commits": True}
    result = shop.leave_open.apply_async(kwargs=arguments, time_limit=1)
    eventually("it is executed", lambda: result.id in shop.in_state("executed"))


@nightly
def test_the_log_names_the_task_whose_check_has_found_its_effect(shop: OwnShop):
    assert end_of(result := shop.transfer.delay("logged", "raises", 0))[0] == "SUCCESS"
    assert f"Task transfer[{result.id}]: its check found its effect" in shop.workers[0].log.read_text()


@nightly
def test_commands_take_celerys_ids(shop: OwnShop):
    shop.echo.apply_async((1,), task_id='order "17"', queue="unserved")
    told = shop.command("why", 'order "17"')
    assert "`celery worker -Q unserved`" in told["summary"][1]
    with pytest.raises(CliError, match="found no task"):
        tasks_to_change(["order-17"], str(shop.data))
    assert tasks_to_change(['order "17"'], str(shop.data)) == [told["id"]]
    twice = shop.echo.apply_async((1,), queue="unserved")
    shop.command("task", "cancel", told["id"], twice.id)
    shop.fail.apply_async(kwargs={"name": "twice"}, task_id=twice.id)
    failed = shop.fail.delay(name="by-id")
    shop.set("trap after lost-by-id")
    lost = shop.for_a_person.delay(name="lost-by-id")
    eventually("they have failed", lambda: {failed.id, twice.id} <= shop.in_state("dead").keys())
    with pytest.raises(CliError, match="several tasks"):
        tasks_to_change([twice.id], str(shop.data))
    shop.command("task", "retry", failed.id)
    eventually("it is in doubt", lambda: lost.id in shop.in_state("suspect"))
    shop.command("in-doubt", "resolve", lost.id, "--executed", "--reason", "it is in the file")
    assert end_of(lost)[0] == "SUCCESS"
    shop.command("wait", "--idle", "--timeout", "60")
    assert (len(shop.effects("by-id")), len(shop.effects("lost-by-id"))) == (2, 1)


@nightly
def test_revoked_expired_and_cancelled_tasks_end_with_their_programs(shop: OwnShop):
    terminated = shop.delegate.delay("terminated")
    cancelled = shop.delegate.delay("cancelled")
    eventually("both run", lambda: shop.effects("terminated-began") and shop.effects("cancelled-began"))
    revoked = shop.held.delay(name="revoked")
    expired = shop.held.apply_async(kwargs={"name": "expired"}, expires=0.001)
    revoked.revoke()
    terminated.revoke(terminate=True)
    shop.client.handle(shop.in_state("running")[cancelled.id]).cancel(running=True)
    assert {end_of(each)[0] for each in (terminated, cancelled, revoked, expired)} == {"REVOKED"}
    shop.command("wait", "--idle", "--timeout", "60")
    for name in (names := ("terminated", "cancelled", "revoked", "expired")):
        shop.set(f"go {name}")
    assert end_of(shop.echo.apply_async((1,), countdown=1)) == ("SUCCESS", 1)
    assert [shop.effects(name) for name in names] == [[]] * 4


@nightly
def test_an_ordered_task_keeps_its_place_through_retries(shop: OwnShop):
    shop.post.delay("a", retries=2)
    shop.post.delay("b", requeues=True)
    assert end_of(shop.post.delay("c")) == ("SUCCESS", "c")
    assert shop.effects("main") == ["a0", "a1", "a2", "b0", "b1", "c0"]


@nightly
def test_checks_sql_writes_once_and_a_late_bank_charges_once(shop: OwnShop):
    with closing(sqlite3.connect(shop.home / "shop.db")) as database, late_bank() as bank:
        database.execute("CREATE TABLE bookings (name)")
        shop.set("trap before x")
        shop.set("trap after y")
        steps = shop.book.s(name="x") | shop.book.s(name="y") | shop.pay.si(bank.url("late-order"))
        assert end_of(steps.delay()) == ("SUCCESS", None)
        assert database.execute("SELECT * FROM bookings").fetchall() == [("x",), ("y",)]
    assert bank.charges("late-order") == 1


@nightly
def test_queues_change_while_a_task_runs(shop: OwnShop):
    running = shop.wait.delay("changing")
    extra = shop.echo.apply_async((1,), queue="extra")
    eventually("it runs", lambda: shop.effects("changing"))
    shop.app.control.add_consumer("extra", reply=True, limit=1, timeout=WAIT_S)
    assert end_of(extra) == ("SUCCESS", 1)
    shop.app.control.cancel_consumer("extra", reply=True, limit=1, timeout=WAIT_S)
    shop.set("go changing")
    assert (end_of(running), end_of(shop.echo.delay(2))) == (("SUCCESS", "gone"), ("SUCCESS", 2))
    assert shop.effects("changing") == ["waits"]


@nightly
def test_a_sender_makes_no_cluster_in_a_folder_that_is_not_its_applications(tmp_path: Path):
    code = (
        "import celery\napp = celery.Celery(broker='oncekeeper://')\n@app.task\ndef job(): pass\njob.delay()"
    )
    (tmp_path / "project").mkdir()
    (script := tmp_path / "project" / "send.py").write_text(code)
    assert "broker_url is" in run_program([sys.executable, script], expect=1, cwd=tmp_path).stderr
    run_program([sys.executable, script], cwd=script.parent)
    assert list(tmp_path.rglob("cluster.json")) == [script.parent / "oncekeeper-data" / "cluster.json"]
