"""Celery's own worker and beat need nothing but the database's URL, and workers may serve different queues."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import psycopg
import pytest
from celery import chord

from oncekeeper import Client
from oncekeeper.celery import clients
from oncekeeper.chaos.harness.process_trees import family, freeze, signal_all
from oncekeeper.chaos.harness.waiting import WAIT_S, eventually
from tests.support.celery_tasks import HOME
from tests.support.own_workers import OwnShop, OwnWorker, own_shop
from tests.support.postgres import running_postgres
from tests.support.programs import ROOT

pytestmark = [pytest.mark.nightly, pytest.mark.slow]

BEAT = {"tick": {"task": "held", "schedule": 1, "kwargs": {"name": "tick"}}}


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[OwnShop]:
    with running_postgres() as port:
        monkeypatch.setenv("ONCEKEEPER_CLUSTER", f"postgres://postgres:hush-hush@127.0.0.1:{port}/postgres")
        monkeypatch.setenv(HOME, str(tmp_path))
        for name, value in (("GRACE_MS", "500"), ("GRACE_MS_MAX", "500"), ("WORKER_LEASE_MS", "8000")):
            monkeypatch.setenv(f"ONCEKEEPER_{name}", value)
        with (
            closing(Client()) as client,
            own_shop(tmp_path, broker_url="oncekeeper://", beat_schedule=BEAT) as shop,
        ):
            monkeypatch.setitem(clients._clients, "oncekeeper://", client)
            shop.client = client
            yield shop
            assert not any("hush-hush" in worker.log.read_text() for worker in shop.workers)


def start(shop: OwnShop, queues: str) -> OwnWorker:
    (disk := shop.home / f"disk{len(shop.workers)}").mkdir()
    return shop.start("-Q", queues, TMPDIR=str(disk)).ready()


def test_each_of_two_workers_runs_the_tasks_of_its_own_queue(shop: OwnShop) -> None:
    sent = {
        queue: [shop.held.apply_async(kwargs={"name": f"{queue}{n}"}, queue=queue) for n in range(20)]
        for queue in ("celery", "mail", "late")
    }
    workers = {queue: start(shop, queue) for queue in ("celery", "mail")}
    joined = chord([shop.echo.s(1).set(queue="mail"), shop.echo.s(2)], shop.held.s(name="joined")).delay()
    eventually("all have run", lambda: all(each.ready() for each in (joined, *sent["celery"], *sent["mail"])))
    rows = shop.client.request("GET", "/v1/workers")["workers"]
    assert [(row["state"], row["slots"] > 0) for row in rows] == [("working", True)] * 2
    assert len(shop.app.control.ping(timeout=WAIT_S, limit=2)) == 2
    assert shop.client.request("GET", "/v1/status")["unserved_queues"] == ["late"]

    shop.app.control.add_consumer("late", destination=["w2@test"])
    eventually("the added queue is served", lambda: all(each.ready() for each in sent["late"]))
    assert [worker.end() for worker in workers.values()] == [0, 0]
    for queue, results in sent.items():
        log = workers.get(queue, workers["mail"]).log.read_text()
        assert all(f"[{each.id}] succeeded" in log for each in results)
        assert [len(shop.effects(f"{queue}{n}")) for n in range(20)] == [1] * 20
    assert shop.effects("joined") == ["[[1, 2]]"]


def test_a_task_outlasts_a_sigterm_to_all_processes_and_beat_sends(shop: OwnShop) -> None:
    worker = shop.start("--pool", "threads").ready()
    command = [sys.executable, "-m", "celery", "-A", "tests.support.celery_tasks", "beat"]
    with subprocess.Popen([*command, "-s", shop.home / "beat"], cwd=ROOT) as beat:
        try:
            eventually("beat has sent two runs", lambda: len(shop.effects("tick")) >= 2)
        finally:
            beat.kill()
    shop.delegate.delay("slow")
    eventually("it runs", lambda: shop.effects("slow-began"))
    signal_all([worker.process.pid, *family(worker.reaper)], signal.SIGTERM)
    successor = start(shop, "celery")
    shop.set("go slow")
    assert worker.process.wait(WAIT_S) == 0
    eventually("all is done", lambda: shop.client.request("GET", "/v1/status")["idle"])
    assert successor.end() == 0
    assert [len(shop.effects(each)) for each in ("slow-began", "slow")] == [1, 1]


def test_a_worker_of_another_queue_asks_the_check_of_a_lost_task(shop: OwnShop) -> None:
    lost = start(shop, "mail")
    other = start(shop, "celery")
    result = shop.delegate.apply_async(("slow",), queue="mail")
    eventually("it runs", lambda: shop.effects("slow-began"))
    (task,) = shop.in_state("running").values()
    signal_all(freeze(lost.process.pid), signal.SIGKILL)
    eventually("its check has decided", lambda: shop.client.handle(task).status() == "waiting")
    shop.set("go slow")
    successor = start(shop, "mail")
    eventually("it has run", result.ready)
    assert (other.end(), successor.end()) == (0, 0)
    assert [len(shop.effects(each)) for each in ("slow-began", "slow")] == [2, 1]


def test_ordered_tasks_keep_their_order_in_the_partitions_of_another_worker(shop: OwnShop) -> None:
    workers = [start(shop, "celery"), start(shop, "mail")]
    accounts = [f"account{n}" for n in range(8)]
    sent = [shop.post.apply_async((entry, each)) for entry in "abcde" for each in accounts]
    eventually("all have run", lambda: all(each.ready() for each in sent))
    assert [worker.end() for worker in workers] == [0, 0]
    assert [shop.effects(each) for each in accounts] == [["a0", "b0", "c0", "d0", "e0"]] * 8


def test_short_tasks_that_were_prefetched_behind_a_slow_one_run_on_another_worker(shop: OwnShop) -> None:
    for number in range(2):
        (disk := shop.home / f"disk{number}").mkdir()
        shop.start("-c", "1", TMPDIR=str(disk)).ready()
    for _ in range(60):  # so that the nodes learn that they are short
        shop.quick.delay("warm")
    eventually("they have run", lambda: len(shop.effects("warm")) == 60)
    shop.command("queue", "pause", "celery")
    shop.set("trap slow")
    for _ in range(41):
        shop.quick.delay("behind")
    shop.command("queue", "resume", "celery")
    eventually("all others run while the slow one does", lambda: len(shop.effects("behind")) == 40)
    shop.set("go slow")
    eventually("it has ended", lambda: shop.effects("slow"))
    assert [len(shop.effects(each)) for each in ("slow-began", "slow", "behind")] == [1, 1, 40]


@pytest.mark.parametrize("start_method", ["fork", "spawn"])
def test_a_large_pool_needs_no_more_connections_than_a_small_one(shop: OwnShop, start_method: str) -> None:
    settings = shop.home / "settings.json"
    settings.write_text(
        json.dumps(json.loads(settings.read_text()) | {"worker_pool_start_method": start_method})
    )
    slots = 8 if start_method == "fork" else 3
    worker = shop.start("-c", str(slots), ONCEKEEPER_CLUSTER=named("worker")).ready()
    for queue in ("celery", "added"):  # the second one has another lease, and another node
        shop.app.control.add_consumer(queue, reply=True, limit=1, timeout=WAIT_S)
        steps = (shop.wait.s(queue) | shop.held.si(name=f"{queue}-next")).set(queue=queue)
        sent = [steps.clone().delay() for _ in range(slots)]
        eventually("each process has a task", lambda: len(shop.effects(queue)) == slots)  # noqa: B023
        shop.set(f"go {queue}")
        eventually("all have ended", lambda: all(each.ready() for each in sent))  # noqa: B023
        eventually("it has six connections at most", lambda: 0 < connections_of("worker") <= 6)
        assert len(shop.effects(f"{queue}-next")) == slots
    assert worker.end() == 0


def named(application: str) -> str:
    return f"{os.environ['ONCEKEEPER_CLUSTER']}?application_name={application}"


def connections_of(application: str) -> int:
    with psycopg.connect(os.environ["ONCEKEEPER_CLUSTER"]) as database:
        query = "SELECT count(*) FROM pg_stat_activity WHERE application_name = %s"
        return database.execute(query, (application,)).fetchall()[0][0]


def test_the_first_worker_can_purge(shop: OwnShop) -> None:
    for queue in ("celery", "mail"):
        shop.held.apply_async(kwargs={"name": "old"}, queue=queue)
    worker = shop.start("--purge", "-Q", "celery,mail").ready()
    eventually("a new task has run", shop.held.delay(name="new").ready)
    eventually("all is done", lambda: shop.client.request("GET", "/v1/status")["idle"])
    assert (worker.end(), shop.effects("old"), shop.effects("new")) == (0, [], ["[]"])
    assert "Erased 2 messages" in worker.log.read_text()


@pytest.mark.parametrize(("pool", "number"), [("prefork", signal.SIGKILL), ("threads", signal.SIGTERM)])
def test_a_fork_can_send_after_its_worker_has_ended(shop: OwnShop, pool: str, number: int) -> None:
    worker = shop.start("--pool", pool).ready()
    result = shop.daemonize.delay("fork")
    try:
        eventually("its first task has run", lambda: result.ready() and shop.effects("fork-early"))
        worker.process.send_signal(number)
        eventually("the worker has ended", lambda: worker.process.poll() is not None)
        eventually("its companion has ended", lambda: not Path(f"/proc/{worker.companion}").exists())
    finally:
        shop.set("go fork")
    eventually("it has sent another", lambda: shop.effects("fork"))
    successor = start(shop, "celery")
    eventually("that has run", lambda: shop.effects("fork-late"))
    assert successor.end() == 0
    assert [shop.effects(each) for each in ("fork-early", "fork-late")] == [["done"], ["done"]]


def test_the_log_names_the_task_that_is_in_doubt(shop: OwnShop) -> None:
    worker = shop.start().ready()
    shop.set("trap after lost")
    shop.for_a_person.delay(name="lost")
    eventually("it says so", lambda: "waits for a person" in worker.log.read_text())
    (task,) = shop.in_state("suspect").values()
    assert f"celery.for_a_person: task {task} is in doubt" in worker.log.read_text()
    assert (worker.end(), len(shop.effects("lost"))) == (0, 1)
