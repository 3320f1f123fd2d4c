"""What a program that sends Celery's tasks stores, and what it is refused. No node runs."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from uuid import UUID

import celery
import msgspec
import pytest
from celery import Celery
from celery.beat import Scheduler
from celery.schedules import crontab
from kombu import Connection, Exchange, Queue
from kombu.common import Broadcast
from kombu.exceptions import EncodeError, OperationalError

from oncekeeper import App, Client, ClusterUnreachable, CurrentTask, KeyConflict, NoCluster, UnknownSubmit
from oncekeeper.celery import beat, beat_runs, bindings, clients, own_beat, revokes
from oncekeeper.celery.clients import client_of
from oncekeeper.celery.consumers import Consumers
from oncekeeper.celery.errors import NotSupported
from oncekeeper.celery.message import CeleryCall, message_of
from oncekeeper.celery.names import fit
from oncekeeper.celery.runner import TaskRunner
from oncekeeper.celery.sends import Sends
from oncekeeper.handlers import Running
from oncekeeper.message.envelope import NAME, TaskBatch
from oncekeeper.node.cluster.directory import create
from oncekeeper.node.cluster.first_use import open_log


@pytest.fixture
def app(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Celery]:
    open_log(create(tmp_path / "data", nodes=1, app="shop:app", app_dir=tmp_path))
    with Celery(broker=f"oncekeeper://{tmp_path}/data", set_as_current=False) as made:
        monkeypatch.setattr(bindings, "current_app", made)
        yield made
        client_of(made.conf.broker_url).close()


def stored(app: Celery) -> list[TaskBatch]:
    def read(log: Any) -> list[TaskBatch]:
        return [each.batch for partition in range(12) for each in log.read(partition, 0, 100, 1 << 20)]

    return client_of(app.conf.broker_url).with_log(read)


def test_kombu_knows_the_scheme_without_an_import():
    program = "import celery; print(celery.Celery(broker='oncekeeper://').connection().transport.driver_name)"
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "oncekeeper\n"


def test_every_name_gets_one_of_its_own_that_is_allowed():
    names = [
        "a b",
        "a/b",
        "a_b",
        "",
        ".a",
        "x" * 300,
        "x" * 301,
        "ü",
        "on_dead",
        "a.on_held",
        "oncekeeper:revoke",
    ]
    assert len({fit(name) for name in names}) == len(names)
    assert [
        name for name in names if not NAME.fullmatch(f"celery.{fit(name)}") or not NAME.fullmatch(fit(name))
    ] == []
    assert [name for name in names if fit(name) == name] == ["a_b"]


@pytest.mark.parametrize("lost_answers", [1, 100])
def test_a_publish_that_is_repeated_stores_one_task(
    app: Celery, monkeypatch: pytest.MonkeyPatch, lost_answers: int
):
    put = Client._put
    tries = []

    def lose_answer(client: Client, batches: Any, *more: Any) -> Any:
        tries.append(batches)
        if len(tries) > lost_answers:
            return put(client, batches, *more)
        # A later repeat has another time in its body, and so is a conflict. That answer is lost, too.
        with suppress(KeyConflict):
            put(client, batches, *more)
        raise UnknownSubmit("no answer", batches[0].ids)

    monkeypatch.setattr(Client, "_put", lose_answer)
    if lost_answers == 1:
        app.send_task("add")
    else:
        with pytest.raises(OperationalError, match="no answer"):
            app.send_task("add")
    assert (len(tries) > 1, len(stored(app))) == (True, 1)


def test_options_of_a_call_become_those_of_its_task(app: Celery):
    app.conf.broker_transport_options = {"priority_steps": list(range(10))}
    eta = datetime.now(UTC).timestamp() + 100
    app.send_task("add", eta=datetime.fromtimestamp(eta, UTC), time_limit=10, priority=9, queue="slow")
    (task,) = stored(app)
    assert (task.handler, task.queue, task.ttr_ms, task.priority) == ("celery.add", "slow", 15_000, -90)
    assert task.due_ms >= int(eta * 1000) - 1


def test_a_topic_exchange_gives_each_bound_queue_a_task(app: Celery):
    news = Exchange("news", "topic")
    patterns = {"all": "#", "eu": "eu.*", "us": "us.*", "deep": "eu.*.*"}
    app.conf.task_queues = [Queue(name, news, pattern) for name, pattern in patterns.items()]
    app.send_task("tell", exchange="news", routing_key="eu.sport")
    assert sorted(task.queue for task in stored(app)) == ["all", "eu"]


def test_a_message_that_is_too_large_is_refused_when_it_is_sent(app: Celery):
    with pytest.raises(EncodeError, match=r"add: the message has \d+ bytes, the most is 16777216"):
        app.send_task("add", ["x" * (16 << 20)])


@pytest.mark.parametrize(
    ("act", "named"),
    [
        (
            lambda app: app.send_task("add", exchange="everybody", routing_key="all"),
            "fanout exchange 'everybody'",
        ),
        (lambda app: app.send_task("add", exchange="x", routing_key="y"), "routing key 'y'"),
        (lambda app: app.connection().Producer().publish({}, routing_key="q"), "task_protocol=2"),
    ],
)
def test_what_is_not_supported_is_refused_by_name(app: Celery, act: Any, named: str):
    app.conf.task_queues = [Queue("celery"), Broadcast("everybody")]
    with pytest.raises(NotSupported, match=named):
        act(app)
    assert stored(app) == []


def test_without_a_node_nobody_replies_and_no_number_is_made_up(app: Celery):
    assert app.control.ping() == []
    with pytest.raises(OperationalError, match="is stopped"):
        app.control.shutdown()
    with app.connection() as connection, pytest.raises(OSError, match="is stopped"):
        connection.channel().client.llen("celery")


def test_a_revoke_is_stored_without_a_node(app: Celery):
    app.control.revoke(["a", "b"])
    client = client_of(app.conf.broker_url)
    now = datetime.now(UTC)
    found = [client.has_key(f"revoke/{each}", queue="celery.oncekeeper", since=now) for each in "abc"]
    assert found == [True, True, False]


def test_a_revoke_by_stamped_headers_is_stored_without_a_node(app: Celery):
    sent = datetime.now(UTC)
    app.control.revoke_by_stamped_headers({})
    with pytest.raises(ValueError, match="must be a dict"):
        app.control.revoke_by_stamped_headers(["batch"])
    replies = app.control.revoke_by_stamped_headers({"batch": 7}, reply=True, timeout=0.01)
    said = "headers {'batch': 7} flagged as revoked" if celery.VERSION >= (5, 5) else []
    assert replies == [{"celery@oncekeeper": {"ok": said}}]
    tasks = ({"stamped_headers": ["batch"], "stamps": {"batch": each}} for each in (7, 8))
    client = client_of(app.conf.broker_url)
    assert [revokes.exists_by_headers(client, "revoke", each, sent) for each in tasks] == [True, False]
    assert not revokes.exists(client, "revoke", "7", sent)


@pytest.mark.parametrize(
    ("given", "text"), [(17, "17"), (UUID(int=1), str(UUID(int=1))), (b"abc", "abc"), ("ü" * 300, "ü" * 300)]
)
def test_an_id_of_any_type_is_sent_and_revoked_as_its_text(app: Celery, given: Any, text: str):
    app.send_task("add", task_id=given)
    (task,) = stored(app)
    app.control.revoke(given)
    call = msgspec.json.decode(task.bodies[0], type=CeleryCall)
    assert (call.id, revokes.exists(client_of(app.conf.broker_url), "revoke", text, call.since)) == (
        text,
        True,
    )


@pytest.mark.parametrize(
    ("signal", "kinds"),
    [
        ("HUP", {"terminate"}),
        ("SIGUSR2", {"terminate"}),
        (9, {"terminate"}),
        ("USR1", {"interrupt"}),
        ("CONT", set()),
        ("kill", set()),
        ("NONE", set()),
    ],
)
def test_a_revoke_takes_every_signal(app: Celery, signal: Any, kinds: set[str]):
    app.control.revoke("a", terminate=True, signal=signal)
    found = {json.loads(body)["kind"] for task in stored(app) for body in task.bodies}
    assert found == {"revoke", "stamp", *kinds}


@pytest.mark.parametrize("ask", [Connection.connect, Connection.channel, Connection.ensure_connection])
def test_a_program_that_opens_a_connection_learns_whether_the_cluster_answers(
    app: Celery, ask: Any, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("kombu.utils.functional.sleep", lambda _: None)
    options = {"max_retries": 1} if ask is Connection.ensure_connection else {}
    with app.connection() as connection:
        ask(connection, **options)  # the folder needs no node
    monkeypatch.setenv("ONCEKEEPER_TOKEN", "token")
    monkeypatch.setattr(clients, "_clients", {})
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{deaf.getsockname()[1]}"
        for cluster in (f"http://{address}", f"postgresql://ann@{address}/shop"):
            monkeypatch.setenv("ONCEKEEPER_CLUSTER", cluster)
            clients._clients.clear()
            with (
                Connection("oncekeeper://", connect_timeout=0.01) as connection,
                pytest.raises((OperationalError, ClusterUnreachable), match="refuse"),
            ):
                ask(connection, **options)


@pytest.mark.parametrize("url", ["oncekeeper://ann:hidden@host:5672//", "oncekeeper://:hidden@host"])
def test_a_password_in_the_url_is_refused_and_not_shown(url: str):
    with Celery(broker=url, set_as_current=False) as app, pytest.raises(NoCluster) as raised:
        app.send_task("add")
    assert "hidden" not in f"{raised.value} {app.connection().as_uri()}"
    assert "ONCEKEEPER_TOKEN" in str(raised.value)


def test_a_periodic_task_is_stored_once_if_its_sender_runs_again(app: Celery):
    """On Kafka no mark keeps the sender from running again, so only the key can."""
    app.conf.beat_schedule = {"a": {"task": "report", "schedule": 10}}
    ours = App("celery")
    ours.use(client_of(app.conf.broker_url))
    beat.declare(app, ours)
    handler = ours.handlers["celery.beat:a"]
    for task_id, attempt in ((7, 1), (7, 2), (8, 1)):
        with Running(CurrentTask(task_id, handler.name, attempt), None):
            handler.function()
    assert len({batch.keys for batch in stored(app)}) == 2


NOON = datetime(2020, 5, 4, 12, tzinfo=UTC)


@pytest.fixture
def new_beat(app: Celery, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Makes a beat, as a function that sends the entry "a" so many seconds after noon."""

    def make(hosted_release: str = "0.3.0") -> Any:
        monkeypatch.setattr(own_beat, "consumers_of", lambda _: Consumers({}, [], {hosted_release}))
        own_beat.attach(SimpleNamespace(app=app, scheduler=(scheduler := Scheduler(app))))

        def send(seconds: int) -> None:
            now_ns = (int(NOON.timestamp()) + seconds) * 10**9
            monkeypatch.setattr(beat_runs, "time", SimpleNamespace(time_ns=lambda: now_ns))
            entry = scheduler.schedule["a"]
            entry.last_run_at = NOON + timedelta(seconds=seconds - 3600)
            scheduler.reserve(entry)
            scheduler.apply_async(entry, advance=False)

        return send

    return make


@pytest.mark.parametrize("hourly", [3600, crontab("0")])
def test_two_beats_and_a_hosted_worker_store_each_run_once(app: Celery, new_beat: Any, hourly: Any):
    app.conf.beat_schedule = {"a": {"task": "report", "schedule": hourly, "args": (1,)}}
    beat.declare(app, ours := App("celery"))
    task = CurrentTask(7, "celery.beat:a", 1, scheduled_ms=int(NOON.timestamp()) * 1000)
    with Running(task, None):
        ours.handlers[task.handler].function()
    first = new_beat()
    second = new_beat()
    counts = []
    for send, seconds in ((first, 1), (second, 3599), (first, 3601), (new_beat(), 3700), (second, 7200)):
        send(seconds)
        counts.append(len(stored(app)))
    assert counts == [1, 1, 2, 2, 3]


def test_a_run_that_was_sent_late_counts_for_the_interval_in_which_it_was_sent(app: Celery, new_beat: Any):
    app.conf.beat_schedule = {"a": {"task": "report", "schedule": 3600}}
    send = new_beat()
    send(1)
    send(3599)
    assert len(stored(app)) == 1


def test_a_scheduler_may_send_an_entry_for_each_tenant(app: Celery, new_beat: Any):
    app.conf.beat_schedule = {"a": {"task": "report", "schedule": 3600}}
    for send in [new_beat(), new_beat()] * 3:
        send(1)
    assert len(stored(app)) == 3


def test_beat_does_not_start_beside_hosted_workers_that_use_other_keys(new_beat: Any, caplog: Any):
    with pytest.raises(SystemExit):
        new_beat("0.2.0")
    assert "Upgrade them first" in caplog.text


@pytest.mark.parametrize(
    ("options", "queue", "ours"),
    [
        ({}, {}, [None, 10, 30, 50, 90, 100]),
        ({}, {"max_priority": 3}, [None, 10, 30, 30, 30, 30]),
        ({}, {"queue_arguments": {"x-max-priority": 50}}, [None, 2, 6, 10, 18, 40]),
        ({"queue_order_strategy": "priority"}, {}, [None, None, -30, -30, -90, -90]),
        ({"priority_steps": [0, 5]}, {}, [None, None, None, -50, -50, -50]),
    ],
)
def test_priorities_are_equal_or_differ_as_on_the_former_broker(app: Celery, options, queue, ours):
    app.conf.update(broker_transport_options=options, task_queues=[Queue("celery", **queue)])
    for priority in (0, 1, 3, 5, 9, 20):
        app.send_task("add", priority=priority, task_id=f"{priority:02}")
    assert [task.priority for task in sorted(stored(app), key=lambda task: task.keys)] == ours


def test_a_task_without_a_priority_reads_it_as_zero(app: Celery):
    app.send_task("add")
    (task,) = stored(app)
    message = message_of("add", msgspec.json.decode(task.bodies[0], type=CeleryCall), None)
    assert (message.properties["priority"], task.priority) == (0, None)


def test_a_priority_that_is_no_number_counts_as_none(app: Celery):
    app.send_task("add", priority="high")
    assert [task.priority for task in stored(app)] == [None]


@pytest.mark.parametrize("name", ["mail", "mail out"])
def test_a_message_that_is_sent_again_keeps_its_priority(app: Celery, name):
    app.conf.update(task_queues=[Queue(name, max_priority=50)])
    app.send_task("add", queue=name, priority=9)
    (first,) = stored(app)
    message = message_of("add", msgspec.json.decode(first.bodies[0], type=CeleryCall), None)
    client = client_of(app.conf.broker_url)

    @app.task(name="add", shared=False)
    def task(): ...

    runner = TaskRunner(SimpleNamespace(client=client), SimpleNamespace(app=app), task)
    sends = Sends(client, "1", NOON, False)
    runner._send_again(SimpleNamespace(message=message), sends, first.queue)
    sends.store()
    assert [task.priority for task in stored(app)] == [18, 18]
    # A revoke that came while the task ran must count for it.
    assert NOON in [msgspec.json.decode(task.bodies[0], type=CeleryCall).since for task in stored(app)]


def test_a_retry_goes_to_the_end_of_its_queue_and_another_delayed_task_does_not(app: Celery):
    for retries in (0, 1):
        app.send_task("add", countdown=5, retries=retries, task_id=str(retries))
    assert [task.then for task in sorted(stored(app), key=lambda task: task.keys)] == ["", "enqueue"]
