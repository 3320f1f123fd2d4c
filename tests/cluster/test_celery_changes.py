"""What happens to one task, id or queue of Celery's own worker does not harm the others."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import pytest

from oncekeeper.celery import bindings
from oncekeeper.chaos.harness.waiting import WAIT_S, eventually
from oncekeeper.connection.discovery import role_token
from oncekeeper.dedup.ids import keyed_id
from oncekeeper.raft.ledger.leases import MANY_QUEUES_SINCE
from tests.support.own_workers import OwnShop, own_shop

pytestmark = [pytest.mark.nightly, pytest.mark.slow]

ONE_REPLY = {"reply": True, "limit": 1, "timeout": WAIT_S}


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[OwnShop]:
    with own_shop(tmp_path_factory.mktemp("celery")) as shop:
        shop.held.apply_async(kwargs={"name": "cancelled"}, task_id="export-7").revoke()
        shop.held.apply_async(kwargs={"name": "again"}, task_id="export-7")
        for name in ("once", "twice"):
            shop.held.apply_async(kwargs={"name": name}, task_id="export-8").revoke()
        for name, batch in (("stamped", 7), ("other-stamp", 8)):
            (signature := shop.held.s(name=name)).stamp(batch=batch)
            signature.delay()
        shop.app.control.revoke_by_stamped_headers({"batch": [6, 7]})
        worker = shop.start("-c", "1").ready()
        yield shop
        assert worker.end() == 0


def test_a_revoke_drops_only_what_was_sent_before_it(shop: OwnShop):
    shop.command("wait", "--idle", "--timeout", "60")
    assert [len(shop.effects(each)) for each in ("cancelled", "again", "once", "twice")] == [0, 1, 0, 0]


def test_a_revoke_by_stamped_headers_reaches_a_worker_that_starts_later(shop: OwnShop):
    shop.command("wait", "--idle", "--timeout", "60")
    assert [len(shop.effects(each)) for each in ("stamped", "other-stamp")] == [0, 1]


@pytest.mark.parametrize("by", ["id", "header"])
def test_a_call_that_was_merged_into_one_that_the_worker_knows_as_revoked_runs(shop: OwnShop, by: str):
    def send(text):
        (signature := shop.refresh.s(f"refreshed-by-{by}", text)).stamp(**{by: text})
        sent = signature.apply_async(delivery_tag="tag")
        return sent.id, shop.client.handle(keyed_id("celery", f"{sent.id}/tag"))

    shop.client.request("POST", "/v1/queues/celery/pause")
    first, _ = send("first")
    _, second = send("second")
    eventually("it is merged", lambda: second.info().merged_into)
    if by == "id":
        shop.app.control.revoke(first, **ONE_REPLY)
    else:
        shop.app.control.broadcast("revoke_by_stamped_headers", {"headers": {by: "first"}}, **ONE_REPLY)
    shop.client.request("POST", "/v1/queues/celery/resume")
    shop.command("wait", "--idle", "--timeout", "60")
    assert shop.effects(f"refreshed-by-{by}") == ["second"]


def test_a_kill_spares_the_programs_of_earlier_tasks(shop: OwnShop):
    eventually("it has succeeded", shop.launch.delay("earlier").successful)
    killed = shop.delegate.delay("killed")
    eventually("it runs", lambda: shop.effects("killed-began"))
    killed.revoke(terminate=True)
    shop.command("wait", "--idle", "--timeout", "60")
    shop.set("go killed")
    shop.set("go earlier")
    eventually("the earlier program goes on", lambda: shop.effects("earlier"))
    assert shop.effects("killed") == []


def test_a_result_that_cannot_be_serialized_is_logged_as_one_error(shop: OwnShop):
    result = shop.unserializable.delay("unserializable")
    eventually("it is executed", lambda: result.id in shop.in_state("executed"))
    lines = [line for line in shop.workers[0].log.read_text().splitlines() if result.id in line]
    assert len([line for line in lines if "ERROR" in line]) == 1
    assert (result.state, shop.effects("unserializable")) == ("FAILURE", ["done"])


def test_a_task_with_a_uuid_is_terminated_by_any_signal(shop: OwnShop):
    shop.wait.apply_async(("by-uuid",), task_id=(task_id := uuid4()))
    eventually("it runs", lambda: shop.effects("by-uuid"))
    shop.app.control.revoke(task_id, terminate=True, signal="SIGUSR2")
    eventually("it is revoked", lambda: shop.app.AsyncResult(str(task_id)).state == "REVOKED")
    shop.command("wait", "--idle", "--timeout", "60")
    assert shop.effects("by-uuid") == ["waits"]


def test_a_sender_finds_an_exchange_that_only_the_worker_declares(shop: OwnShop, monkeypatch):
    monkeypatch.setattr(bindings, "current_app", shop.app)
    shop.app.control.add_consumer("eu", "news", "topic", "eu.*", **ONE_REPLY)
    eventually("it is served", shop.echo.apply_async((1,), queue="eu").ready)
    shop.app.amqp.queues.pop("eu")
    routed = shop.held.apply_async(kwargs={"name": "routed"}, exchange="news", routing_key="eu.sport")
    eventually("it has run", routed.ready)
    shop.app.control.cancel_consumer("eu", **ONE_REPLY)
    assert shop.effects("routed") == ["[]"]


def test_a_worker_serves_many_queues_and_goes_on_if_one_is_too_many(shop: OwnShop):
    worker = shop.start("-Q", ",".join(f"tenant{number}" for number in range(1022))).ready()
    to_it = {"destination": [worker.name], **ONE_REPLY}
    assert "ok" in shop.app.control.add_consumer("last", **to_it)[0][worker.name]
    (reply,) = shop.app.control.add_consumer("extra", **to_it)
    assert "at most 1,023 queues" in reply[worker.name]["error"]
    sent = [shop.echo.apply_async((1,), queue=each) for each in ("tenant0", "tenant1021", "last")]
    eventually("the others are served", lambda: all(each.ready() for each in sent))
    shop.app.control.cancel_consumer("tenant0", **to_it)
    eventually(
        "there is room", lambda: "ok" in shop.app.control.add_consumer("extra", **to_it)[0][worker.name]
    )
    eventually("it is served", shop.echo.apply_async((1,), queue="extra").ready)
    assert worker.end() == 0


def test_a_queue_that_the_cluster_refuses_is_dropped_and_the_worker_goes_on(shop: OwnShop, tmp_path: Path):
    """The worker adds the queue in its own code, so that only the cluster can refuse it."""
    (tmp_path / "adding.py").write_text(
        "from celery import signals\n"
        "signals.worker_ready.connect(lambda sender, **_: sender.add_task_queue('forbidden'), weak=False)\n"
    )
    cluster = shop.client.cluster
    env = {
        "PYTHONPATH": str(tmp_path),
        "CELERY_BROKER_URL": "oncekeeper://",
        "ONCEKEEPER_CLUSTER": ",".join(cluster.urls),
        "ONCEKEEPER_TOKEN": role_token(cluster.token, "worker", ["mail"]),
        "ONCEKEEPER_CA": cluster.ca,
    }
    worker = shop.start("-Q", "mail", "-I", "adding", **env).ready()
    eventually("it says so", lambda: "does not serve the queues forbidden" in worker.log.read_text())
    (reply,) = shop.app.control.add_consumer("other", destination=[worker.name], **ONE_REPLY)
    assert "allows mail, and not other" in reply[worker.name]["error"]
    eventually("its own queue is served", shop.echo.apply_async((1,), queue="mail").ready)
    assert worker.end() == 0


def test_a_worker_goes_on_if_the_ledger_is_too_old_for_its_many_queues(tmp_path: Path):
    with own_shop(tmp_path, {"ledger_version_max": MANY_QUEUES_SINCE - 1}) as shop:
        worker = shop.start("-Q", ",".join(f"tenant{number}" for number in range(63))).ready()
        shop.app.control.add_consumer("extra")
        eventually("it says so", lambda: "does not serve the queues extra" in worker.log.read_text())
        assert "oncekeeper cluster upgrade --finish" in worker.log.read_text()
        eventually("the others are served", shop.echo.apply_async((1,), queue="tenant62").ready)
        assert worker.end() == 0
