"""Celery's tasks run unchanged on a real node, with a real Redis for their results."""

from __future__ import annotations

import math
import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from celery import VERSION, Celery, chord
from celery.exceptions import NotRegistered, Reject, TaskRevokedError, TimeLimitExceeded, WorkerLostError
from kombu.exceptions import ContentDisallowed

from oncekeeper import TaskInfo
from oncekeeper.chaos.harness.waiting import WAIT_S, eventually
from oncekeeper.dedup.ids import keyed_id
from tests.support import searches
from tests.support.celery_tasks import Shop, running_shop, survives_kills_and_revokes
from tests.support.places import PLACES
from tests.support.postgres import running_postgres
from tests.support.real_postgres import log_url
from tests.support.redis_server import redis_server
from tests.support.searches import each_once


@pytest.fixture(scope="module", params=PLACES)
def shop(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    with redis_server() as port:
        settings = {"result_backend": f"redis://127.0.0.1:{port}", "worker_concurrency": 2}
        with running_shop(tmp_path_factory.mktemp("celery"), is_remote=request.param, **settings) as running:
            yield running
        # A result unsubscribes when it is freed. An older Celery would then wait for this Redis for minutes.
        running.app.backend.result_consumer.cancel_for = lambda _: None


def is_for_search(test: Any, shop: bool | None = None, **_: object) -> bool:
    """`make nightly` runs a nightly test of the shared shop in one place. ``shop``: whether that is remote."""
    on_remote_worker = (
        test_an_account_keeps_its_order_through_crashes_requeues_chords_and_other_tasks,
        test_a_check_of_one_line_decides_and_the_chain_goes_on,
        test_a_retry_and_an_errback_are_sent_once_if_the_worker_dies_at_the_end,
        test_a_task_that_ignores_terminate_is_killed,
        test_a_program_with_addresses_and_a_submitters_token_sends_revokes_and_pings,
    )
    is_nightly = any(mark.name == "nightly" for mark in getattr(test, "pytestmark", ()))
    return is_nightly and shop is not None and shop != (test in on_remote_worker)


def task_of(shop: Shop, result: Any, state: str) -> TaskInfo:
    """Waits for the task with Celery's id in this state."""

    def look() -> TaskInfo | None:
        found = (shop.client.handle(row["id"]).info() for row in shop.client.tasks(state))
        return next((each for each in found if (each.key or "").startswith(f"{result.id}/")), None)

    return eventually(f"a task of {result.id} is {state}", look)


def test_a_task_gets_its_arguments_and_people_can_read_them(shop: Shop):
    value = {"at": datetime(2030, 1, 2, tzinfo=UTC), "price": Decimal("1.10"), "big": 2**70, "who": "Zoë"}
    result = shop.echo.delay(value=value)
    assert result.get(WAIT_S) == value
    task = task_of(shop, result, "executed")
    assert (task.handler, task.queue, task.arguments["kwargs"]["value"]["who"]) == (
        "celery.echo",
        "celery",
        "Zoë",
    )


def test_messages_that_are_large_compressed_or_no_plain_json_arrive(shop: Shop):
    results = [
        shop.describe.delay("x" * 2_000_000),
        shop.describe.delay([math.inf, "\ud83d"]),
        shop.describe.apply_async(["small"], compression="zlib"),
    ]
    assert [each.get(WAIT_S) for each in results] == ["2000000", "[inf, '\\ud83d']", "'small'"]


class Bomb:
    def __init__(self, file: Path) -> None:
        self.file = file

    def __reduce__(self) -> Any:
        return Path.touch, (self.file,)


def test_nobody_unpickles_what_the_application_does_not_accept(shop: Shop):
    result = shop.describe.apply_async([Bomb(shop.home / "unpickled")], serializer="pickle")
    with pytest.raises(ContentDisallowed):
        result.get(WAIT_S)
    task_of(shop, result, "dead")
    assert not (shop.home / "unpickled").exists()


def test_headers_queue_priority_and_task_id_of_a_call_arrive(shop: Shop):
    for _ in range(2):  # the same id twice is two tasks, as in Celery
        shop.held.apply_async(kwargs={"name": "twice"}, task_id="mine")
    result = shop.request.apply_async(headers={"tenant": 7}, queue="mail out", priority=3)
    headers, delivery, hostname = result.get(WAIT_S)
    assert (headers["tenant"], delivery["routing_key"], delivery["priority"], hostname) == (
        7,
        "mail out",
        3,
        shop.hostname,
    )
    assert task_of(shop, result, "executed").priority == 30
    eventually("both run", lambda: shop.effects("twice") == ["[]", "[]"])


def test_a_task_is_sent_by_its_name_alone(shop: Shop):
    assert shop.app.send_task("odd name/ü", kwargs={"name": "odd"}).get(WAIT_S) == "odd"
    assert shop.client.submit("celery.echo", {"args": [5]}).result(WAIT_S) == 5
    unknown = shop.app.send_task("nobody has it")
    if shop.is_remote:  # it waits, because the next worker may have it
        shop.client.handle(task_of(shop, unknown, "waiting").id).cancel()
        return
    with pytest.raises(NotRegistered, match="nobody has it"):
        unknown.get(WAIT_S)


def test_a_base_class_wraps_the_task_and_its_hooks_run(shop: Shop):
    result = shop.based.delay()
    assert result.get(WAIT_S) == ["base", result.id]
    eventually("on_success", lambda: shop.effects(result.id) == ["on_success"])


def test_a_worker_sends_its_signals_and_only_one_is_ready(shop: Shop):
    shop.echo.delay(1).get(WAIT_S)
    assert shop.effects("signal")[:4] == ["worker_init", "worker_process_init", "worker_ready", "worker_init"]
    assert shop.effects("signal").count("worker_ready") == 1


def test_a_failure_is_a_dead_letter_and_a_retry_of_it_mends_the_chain(shop: Shop):
    first = shop.fail.s(name="broken", child=True).on_error(shop.errback.si("errback"))
    result = (first | shop.held.s(name="next")).delay()
    with pytest.raises(KeyError, match="broken"):
        result.get(WAIT_S)
    task = task_of(shop, result.parent, "dead")
    eventually("what it sent runs", lambda: shop.effects("errback") and shop.effects("broken-child"))
    (attempt,) = eventually("the history has it", lambda: shop.client.handle(task.id).info().attempts)
    assert (attempt.error, "raise KeyError(name)" in attempt.traceback) == ("KeyError: 'broken'", True)
    shop.set("mended broken")
    shop.client.handle(task.id).retry()
    eventually("the chain ends", lambda: shop.app.backend.get_task_meta(result.id)["status"] == "SUCCESS")
    assert (shop.effects("errback"), shop.effects("next")) == (["[]"], ["[None]"])
    graph = shop.client.request("GET", f"/v1/tasks/{task.id}/graph")
    sent = [graph["boxes"][line["target"]] for line in graph["lines"] if line["kind"] == "submitted"]
    assert {"errback", "held"} <= {box["handlers"][0].rpartition(".")[2] for box in sent}


def test_a_closed_dead_letter_stays_a_failure(shop: Shop):
    result = shop.fail.delay(name="closed")
    handle = shop.client.handle(task_of(shop, result, "dead").id)
    assert handle.close("rightly dead") == "cancelled"
    # A cancel that came too late has left this notice, and it may run after the close.
    letter = {
        "id": handle.id,
        "handler": handle.info().handler,
        "arguments": {},
        "reason": "cancelled by ann",
    }
    shop.client.submit("celery.oncekeeper:on_cancelled", {"letter": letter}).result(WAIT_S)
    assert shop.app.backend.get_task_meta(result.id)["status"] == "FAILURE"


def test_retry_ignore_and_reject_work_as_in_celery(shop: Shop):
    flaky = shop.flaky.delay(name="flaky")
    assert flaky.get(WAIT_S) == 2
    eventually(
        "the history has the class of the first error, and not its text",
        lambda: any(
            attempt.result == "retry: OSError"
            for row in shop.client.tasks("executed")
            if ((task := shop.client.handle(row["id"]).info()).key or "").startswith(flaky.id)
            for attempt in task.attempts
        ),
    )
    assert shop.effects("flaky") == ["0", "1", "2"]
    assert shop.refuse.delay("requeue").get(WAIT_S) == "redelivered"
    task_of(shop, dropped := shop.refuse.delay("drop"), "dead")
    assert isinstance(dropped.result, Reject) if VERSION >= (5, 7) else dropped.state == "PENDING"
    task_of(shop, ignored := shop.refuse.delay("ignore"), "executed")
    assert ignored.state == "PENDING"


def test_a_task_can_wait_for_its_child(shop: Shop):
    assert shop.parent.delay().get(WAIT_S) == "child"


def test_time_limits_of_one_call_stop_the_task(shop: Shop):
    assert shop.wait.apply_async(["soft"], soft_time_limit=0.1).get(WAIT_S) == "soft"
    result = shop.wait.apply_async(["hard"], time_limit=0.1)
    with pytest.raises(TimeLimitExceeded):
        result.get(WAIT_S)
    task_of(shop, result, "dead")


def test_tasks_that_are_revoked_expired_or_cancelled_do_not_run(shop: Shop):
    shop.app.control.revoke("early")
    early = shop.held.apply_async(kwargs={"name": "never"}, task_id="early")
    expired = shop.held.apply_async(kwargs={"name": "never"}, countdown=0.2, expires=0.1)
    far = shop.held.apply_async(kwargs={"name": "never"}, eta=datetime.now(UTC) + timedelta(days=400))
    far.revoke()
    cancelled = shop.held.apply_async(kwargs={"name": "never"}, countdown=3600)
    shop.client.handle(task_of(shop, cancelled, "delayed").id).cancel()
    for each in (early, expired, far, cancelled):
        with pytest.raises(TaskRevokedError):
            each.get(WAIT_S)
    task_of(shop, early, "executed")
    eventually("the signal", lambda: shop.effects(expired.id) == ["revoked terminated=False expired=True"])
    assert shop.effects("never") == []


def test_running_tasks_are_listed_and_can_be_terminated(shop: Shop):
    results = [shop.wait.delay(name) for name in ("one", "two")]
    eventually("as many run as worker_concurrency", lambda: shop.effects("one") and shop.effects("two"))
    assert shop.app.control.inspect().ping() == {shop.hostname: {"ok": "pong"}}
    active = shop.app.control.inspect().active()[shop.hostname]
    assert {(each["id"], each["name"], *each["args"]) for each in active} == {
        (results[0].id, "wait", "one"),
        (results[1].id, "wait", "two"),
    }
    third = shop.held.delay(name="third")
    results[0].revoke(terminate=True)
    results[1].revoke(terminate=True, signal="SIGUSR1")
    with pytest.raises(TaskRevokedError):
        results[0].get(WAIT_S)
    assert (results[1].get(WAIT_S), third.get(WAIT_S)) == ("soft", "third")
    assert shop.effects("signal").count("worker_process_init") == 3  # the I/O worker, and two for tasks


def test_health_checks_learn_the_queues_and_that_a_worker_is_up(shop: Shop):
    inspect = shop.app.control.inspect([shop.hostname])
    assert "celery" in [queue["name"] for queue in inspect.active_queues()[shop.hostname]]
    pid = None if shop.is_remote else shop.client.request("GET", "/v1/node")["pid"]
    assert inspect.stats()[shop.hostname]["pid"] == pid


def test_a_task_that_exits_fails_once(shop: Shop):
    result = shop.leave.apply_async(link_error=shop.errback.si("left"))
    with pytest.raises(WorkerLostError, match="SystemExit"):
        result.get(WAIT_S)
    task = task_of(shop, result, "dead")
    assert shop.client.has_key(f"{task.id}/failed/0", queue="celery")
    assert not shop.client.has_key(f"{task.id}/failed/1", queue="celery")
    eventually("the errback runs", lambda: shop.effects("left") == ["[]"])


def test_why_and_task_show_take_celerys_id(shop: Shop):
    done = shop.echo.delay(1)
    later = shop.echo.apply_async([2], countdown=3600)
    executed = task_of(shop, done, "executed")
    delayed = task_of(shop, later, "delayed")
    assert shop.command("why", done.id)["id"] == executed.id
    assert shop.command("task", "show", later.id)["id"] == delayed.id
    shop.client.handle(delayed.id).cancel()


def test_a_retry_and_a_dead_letter_hold_back_only_their_account(shop: Shop):
    shop.post.delay("a", retries=2)
    failed = shop.post.delay("b", "main", fails=True)
    last = shop.post.delay(account="main", entry="c")
    dead = task_of(shop, failed, "dead")
    assert shop.post.delay("d", "other").get(WAIT_S) == "d"
    assert shop.effects("main") == ["a0", "a1", "a2", "b0"]
    shop.set("mended b")
    shop.command("task", "retry", dead.id)
    assert last.get(WAIT_S) == "c"
    assert shop.effects("main")[4:] == ["b0", "c0"]


def test_equal_calls_are_merged_but_neither_a_retry_nor_a_step_of_a_chain(shop: Shop):
    shop.index.delay("unique")
    eventually("it runs", lambda: shop.effects("unique"))
    merged = shop.index.apply_async(kwargs={"depth": 1, "name": "unique"}, delivery_tag="tag")
    handle = shop.client.handle(keyed_id("celery", f"{merged.id}/tag"))
    eventually("it is merged", lambda: handle.info().merged_into)
    assert merged.get(WAIT_S) is None
    chain = (shop.index.si("unique") | shop.echo.si("end")).delay()
    eventually("the step runs, too", lambda: len(shop.effects("unique")) == 2)
    shop.set("go unique")
    assert chain.get(WAIT_S) == "end"
    eventually("both were retried", lambda: shop.effects("unique").count("1/1") == 2)
    assert sorted(shop.effects("unique")) == ["1/0", "1/0", "1/1", "1/1"]


@pytest.mark.nightly
def test_a_revoke_by_stamped_headers_drops_and_terminates_tasks(shop: Shop):
    def send(signature, batch, **options):
        signature.stamp(batch=batch)
        return signature.apply_async(**options)

    running = send(shop.wait.s("stamped"), "7")
    eventually("it runs", lambda: shop.effects("stamped"))
    shop.client.request("POST", "/v1/queues/celery/pause")
    waiting = send(shop.held.s(name="never-stamped"), ["6", "7"])
    other = send(shop.held.s(name="other-stamp"), "8")
    shop.app.control.revoke_by_stamped_headers({"batch": "7"}, terminate=True)
    shop.client.request("POST", "/v1/queues/celery/resume")
    for each in (running, waiting):
        with pytest.raises(TaskRevokedError):
            each.get(WAIT_S)
    assert (other.get(WAIT_S), shop.effects("never-stamped")) == ("other-stamp", [])


def test_a_call_that_was_merged_into_a_revoked_one_runs_unless_it_is_revoked_too(shop: Shop):
    def send(text):
        sent = shop.refresh.apply_async(["refreshed", text], delivery_tag="tag")
        return sent, shop.client.handle(keyed_id("celery", f"{sent.id}/tag"))

    shop.client.request("POST", "/v1/queues/celery/pause")
    first, _ = send("first")
    first.revoke()
    merged = [send(text) for text in ("second", "third")]
    eventually("they are merged", lambda: all(handle.info().merged_into for _, handle in merged))
    merged[0][0].revoke()
    shop.client.request("POST", "/v1/queues/celery/resume")
    eventually("a call runs", lambda: shop.effects("refreshed"))
    assert shop.effects("refreshed") == ["third"]


@pytest.mark.nightly
def test_an_account_keeps_its_order_through_crashes_requeues_chords_and_other_tasks(shop: Shop):
    shop.set("trap posting crashes")
    shop.post.delay("crashes", "mixed")
    shop.post.delay("requeued", "mixed", requeues=True)
    broken = shop.audit.delay("mixed", is_broken=True)
    members = [shop.post.si("x", "mixed", retries=1), shop.post.si("y", "mixed")]
    assert (chord(members, shop.echo.s()) | shop.post.si("z", "mixed")).delay().get(WAIT_S) == "z"
    before = ["crashes0", "crashes1", "requeued0", "requeued1", *["audit"] * 4]
    assert shop.effects("mixed") == [*before, "x0", "x1", "y0", "z0"]
    assert (broken.state, type(broken.result)) == ("FAILURE", OSError)


@pytest.mark.nightly
def test_a_revoked_retry_and_a_countdown_let_their_account_go_on(shop: Shop):
    late = shop.post.apply_async(["late", "countdown"], countdown=3600)
    first = shop.post.delay("a", "revokes", retries=1000, options={"countdown": 2, "max_retries": 1000})
    last = shop.post.delay("b", "revokes")
    eventually("it is retried", lambda: first.state == "RETRY")
    first.revoke()
    assert (last.get(WAIT_S), first.state, shop.effects("revokes")[-1]) == ("b", "REVOKED", "b0")
    assert (shop.post.delay("early", "countdown").get(WAIT_S), late.state) == ("early", "PENDING")


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("how", "error"),
    [
        ({"replaces": True}, "does not support replace in post"),
        ({"retries": 1, "options": {"kwargs": {}}}, r"does not support retry\(kwargs=…\) in post"),
        ({"retries": 1, "options": {"queue": "slow"}}, r"does not support retry\(queue=…\) in post"),
        ({"retries": 99, "options": {"countdown": 0, "max_retries": 99}}, "only a higher max_retries"),
    ],
)
def test_an_ordered_task_fails_if_it_cannot_keep_its_place(shop: Shop, how: dict[str, Any], error: str):
    with pytest.raises(Exception, match=error):
        shop.post.delay("a", error, **how).get(WAIT_S)


@pytest.mark.nightly
def test_a_burst_runs_once_with_the_newest_arguments(shop: Shop):
    for text in ("first", "second", "third"):
        shop.draft.delay("burst", text)
    assert shop.draft.delay(text="last", name="burst").get(WAIT_S) is None
    eventually("it runs", lambda: "last" in shop.effects("burst"))
    assert shop.effects("burst") == ["last"]


@pytest.mark.nightly
def test_a_limit_holds_also_for_a_sender_that_lacks_the_task(shop: Shop):
    first = shop.export.delay(7, "one")
    eventually("it runs", lambda: shop.effects("exports"))
    send = (
        f"import celery; celery.Celery(broker={shop.app.conf.broker_url!r}).send_task('export', ['7', 'two'])"
    )
    subprocess.run([sys.executable, "-c", send], check=True)
    shop.set("go other")
    shop.export.delay(8, "other").get(WAIT_S)
    assert shop.effects("exports") == ["one", "other"]
    shop.set("go one")
    shop.set("go two")
    first.get(WAIT_S)
    eventually("the second runs", lambda: shop.effects("exports") == ["one", "other", "two"])


def rule(shop: Shop, result: Any, verdict: str) -> None:
    task = task_of(shop, result, "suspect")
    eventually("it waits for a person", lambda: shop.client.task(shop.client.handle(task.id).task_id)["held"])
    shop.client.request("POST", "/v1/suspects/rule", json={"ids": [task.id], "verdict": verdict})


def test_a_chain_goes_on_once_when_a_person_rules_that_its_task_was_executed(shop: Shop):
    shop.set("trap ended ruled")
    result = (shop.held.s(name="ruled") | shop.held.s(name="ruled-next")).delay()
    rule(shop, result.parent, "executed")
    assert result.get(WAIT_S) == "ruled-next"
    assert (shop.effects("ruled"), shop.effects("ruled-next")) == (["[]"], ["['ruled']"])


def test_a_chord_ends_once_if_its_last_member_dies_after_it_was_counted(shop: Shop):
    shop.set("trap ended last")
    result = chord([shop.late.s(name="last")], shop.held.s(name="callback")).delay()
    assert result.get(WAIT_S) == "callback"
    task_of(shop, result.parent.results[0], "executed")
    assert (len(shop.effects("last")), shop.effects("callback")) == (2, ["[['last']]"])


@pytest.mark.nightly
def test_a_check_of_one_line_decides_and_the_chain_goes_on(shop: Shop):
    shop.set("trap before unwritten")
    shop.set("trap after written")
    steps = shop.checked.s(name="unwritten") | shop.checked.s(name="written") | shop.held.s(name="end")
    assert steps.delay().get(WAIT_S) == "end"
    assert [shop.effects(name) for name in ("unwritten", "written", "end")] == [
        ["[]"],
        ["['unwritten']"],
        ["[None]"],
    ]


@pytest.mark.nightly
def test_a_task_that_a_person_lets_run_again_continues_its_chain_once(shop: Shop):
    shop.set("trap sent again-next")
    result = (shop.held.s(name="again") | shop.held.s(name="again-next")).delay()
    rule(shop, result.parent, "not_executed")
    assert result.get(WAIT_S) == "again-next"
    task_of(shop, result.parent, "executed")
    assert (len(shop.effects("again")), len(shop.effects("again-next"))) == (2, 1)


@pytest.mark.nightly
def test_a_retry_and_an_errback_are_sent_once_if_the_worker_dies_at_the_end(shop: Shop):
    shop.set("trap ended dying")
    shop.set("trap ended failing")
    assert shop.flaky.delay(name="dying").get(WAIT_S) == 2
    failed = shop.fail.apply_async(kwargs={"name": "failing"}, link_error=shop.errback.si("failing-errback"))
    task_of(shop, failed, "dead")
    eventually("the errback runs", lambda: shop.effects("failing-errback"))
    assert (shop.effects("dying"), len(shop.effects("failing"))) == (["0", "0", "1", "2"], 2)
    assert shop.effects("failing-errback") == ["[]"]


@pytest.mark.nightly
@pytest.mark.parametrize(("trap", "member"), each_once(["sending", "sent"], ["late", "held"]))
def test_a_chord_ends_once_if_its_last_member_dies_with_the_claim(shop: Shop, trap: str, member: str):
    name = f"{trap}-{member}"
    shop.set(f"trap {trap} {name}")
    result = chord([shop.app.tasks[member].s(name=f"{name}-member")], shop.held.s(name=name)).delay()
    if member == "held":
        rule(shop, result.parent.results[0], "executed")
    assert result.get(120) == name
    eventually(
        "the chord is cleaned up",
        lambda: (
            shop.app.backend.client.get(shop.app.backend.get_key_for_group(result.parent.id, ".c")) == b"done"
        ),
        120,
    )
    assert shop.effects(name) == [f"[['{name}-member']]"]


@pytest.mark.nightly
def test_a_time_limit_and_a_revoke_spare_the_programs_of_earlier_tasks(shop: Shop):
    shop.launch.delay("earlier").get(WAIT_S)
    try:
        task_of(shop, shop.wait.apply_async(["overdue"], time_limit=0.1), "dead")
        terminated = shop.wait.delay("unwanted")
        eventually("it runs", lambda: shop.effects("unwanted"))
        terminated.revoke(terminate=True)
        task_of(shop, terminated, "executed")
    finally:
        shop.set("go earlier")
    eventually("the earlier program goes on", lambda: shop.effects("earlier"))


@pytest.mark.nightly
def test_a_task_that_ignores_terminate_is_killed(shop: Shop):
    result = shop.wait.delay("stubborn", stubborn=True)
    eventually("it runs", lambda: shop.effects("stubborn"))
    result.revoke(terminate=True)
    with pytest.raises(TaskRevokedError):
        result.get(WAIT_S)
    task_of(shop, result, "suspect")


@pytest.mark.nightly
@pytest.mark.parametrize("backend", ["database", "counter"])
def test_chords_of_other_backends_end_once_if_members_die(tmp_path: Path, backend: str):
    url = {
        "database": f"db+sqlite:///{tmp_path}/results.db",
        "counter": f"tests.support.celery_tasks:CountingFiles+file://{tmp_path}",
    }[backend]
    with running_shop(tmp_path, result_backend=url, worker_concurrency=2) as shop:
        shop.echo.delay(1).get(WAIT_S)
        for trap in ("ended start", "ended a", "ended b", "sent all"):
            shop.set(f"trap {trap}")
        members = [shop.late.si(name="a"), shop.late.si(name="b")]
        result = (shop.late.s(name="start") | chord(members, shop.held.s(name="all"))).delay()
        assert result.get(WAIT_S) == "all"
        shop.command("wait", "--idle", "--timeout", "60")
        assert ([len(shop.effects(name)) for name in "ab"], shop.effects("all")) == ([2, 2], ["[['a', 'b']]"])
    assert shop.effects("signal").count("worker_shutdown") == 1


@pytest.mark.nightly
@pytest.mark.parametrize("is_remote", searches.first(1, [False, True]))
def test_threads_run_pickled_tasks_if_the_application_asks_for_both(tmp_path: Path, is_remote: bool):
    settings = {"worker_pool": "threads", "accept_content": ["json", "pickle"]}
    with running_shop(tmp_path, None, is_remote, result_backend=f"file://{tmp_path}", **settings) as shop:
        assert shop.describe.apply_async([{1}], serializer="pickle").get(WAIT_S) == "{1}"
        result = shop.wait.delay("thread")
        eventually("it runs", lambda: shop.effects("thread"))
        assert shop.effects("signal").count("worker_process_init") == 1
        result.revoke(terminate=True)
        with pytest.raises(TaskRevokedError):
            result.get(WAIT_S)


@pytest.mark.nightly
def test_a_task_that_always_crashes_fails_and_calls_its_errback(shop: Shop):
    result = shop.crash.apply_async(link_error=shop.errback.si("crash-errback"))
    with pytest.raises(WorkerLostError):
        result.get(120)
    eventually("the errback runs", lambda: shop.effects("crash-errback"))
    assert (len(shop.effects("crash")), shop.effects("crash-errback")) == (4, ["[]"])


@pytest.mark.nightly
def test_a_program_with_addresses_and_a_submitters_token_sends_revokes_and_pings(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
):
    variables = shop.command("cluster", "env")
    addresses = variables.pop("ONCEKEEPER_CLUSTER").replace("https://", "")
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    with Celery(
        broker=f"oncekeeper://{addresses}", backend=shop.app.conf.result_backend, set_as_current=False
    ) as app:
        assert app.send_task("echo", ["far"]).get(WAIT_S) == "far"
        (later := app.send_task("echo", ["never"], countdown=3600)).revoke()
        with pytest.raises(TaskRevokedError):
            later.get(WAIT_S)
        assert app.control.inspect().ping() == {shop.hostname: {"ok": "pong"}}


@pytest.mark.nightly
@pytest.mark.parametrize("is_remote", searches.first(1, [True, False]))
def test_tasks_survive_kills_with_the_log_in_postgresql(tmp_path: Path, is_remote: bool):
    with (
        running_postgres() as port,
        running_shop(
            tmp_path, {"log": log_url(port)}, is_remote, result_backend=f"file://{tmp_path}"
        ) as shop,
    ):
        survives_kills_and_revokes(shop)


def test_a_task_can_wait_for_the_flow_of_a_celery_task(shop: Shop):
    first = shop.app.signature("echo", ["first"]) | shop.app.signature(
        "held", kwargs={"name": "flow"}, countdown=0.3
    )
    parent = shop.client.handle(task_of(shop, first.delay().parent, "executed").id)
    body = {"args": [], "kwargs": {"name": "flow"}}
    shop.client.submit("celery.held", body, after=parent.with_children).result(WAIT_S, default=None)
    assert shop.effects("flow") == ["['first']", "[]"]
