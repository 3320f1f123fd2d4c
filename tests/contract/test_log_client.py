"""The client against a real log file, real sockets, and nodes that answer from a script."""

from __future__ import annotations

import json
import socket
from collections.abc import Callable, Mapping
from contextlib import closing, nullcontext
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

from oncekeeper import (
    App,
    Client,
    ClusterUnreachable,
    InvalidTask,
    KeyConflict,
    Refused,
    UnknownSubmit,
)
from oncekeeper.connection.discovery import Cluster
from oncekeeper.dedup.ids import Ids, TaskId, keyed_id
from oncekeeper.encryption.keyring import keys_in
from oncekeeper.log.embedded.log import open_log
from oncekeeper.log.port import Fetched
from oncekeeper.text.hints import IS_NEW
from tests.support.key_files import key_ring
from tests.support.log_cluster import (
    TOKEN,
    Answer,
    Route,
    ScriptedNode,
    answering,
    closed_port,
    data_directory,
    working,
)

Start = Callable[[Route], ScriptedNode]


def stored(directory: Path) -> dict[TaskId, bytes]:
    log = open_log(directory)
    found: dict[TaskId, bytes] = {}
    for partition in range(log.partitions):
        for fetched in log.read(partition, 0, 10**6, 10**9):
            assert isinstance(fetched, Fetched)
            found.update(zip(fetched.batch.ids, fetched.batch.bodies, strict=True))
    log.close()
    return found


def shop(cluster: object) -> App:
    app = App("shop", cluster=str(cluster))

    @app.task(queue="mail")
    def charge(order_id: int, cents: int = 5) -> str:
        return ""

    return app


def submitter(app: App) -> Any:
    """The task of ``app`` that ``shop`` declared."""
    from oncekeeper.app import SyncTask

    return SyncTask(app, app.handlers["shop.charge"])


# --- on the machine of the cluster ----------------------------------------------------------------------------


def test_a_client_encrypts_when_its_cluster_begins_to(tmp_path: Path, start: Start) -> None:
    directory = data_directory(tmp_path / "d", [start(working).address])
    with Client(directory) as client:
        client.send("shop.charge", [b'{"text":"before"}'])
        ring = key_ring(tmp_path / "ring")
        file = directory / "cluster.json"
        content = json.loads(file.read_text()) | {"encryption_keys": f"file:{tmp_path / 'ring'}"}
        file.write_text(json.dumps(content))
        client._watch._poll_at = 0.0  # it looks once a second
        client.send("shop.charge", [b'{"text":"after"}'])
        with closing(open_log(directory, ring=ring)) as log:
            assert keys_in(log.heads()) == {ring.writes}
    assert not any(b"after" in each.read_bytes() for each in directory.rglob("tasks.db*"))


def test_a_submit_is_in_the_log_when_it_returns_and_wakes_the_nodes(tmp_path: Path, start: Start) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as wake:
        wake.bind(("127.0.0.1", 0))
        wake.settimeout(10)
        directory = data_directory(tmp_path / "d", [start(working).address], [wake.getsockname()[1]])
        handle = submitter(shop(directory)).submit(1, cents=7)
        assert stored(directory) == {1: b'{"order_id":1,"cents":7}'}
        assert handle.id == "1"
        named = wake.recv(10)
    log = open_log(directory)
    (found,) = log.find(1)
    assert named == found.partition.to_bytes(2, "little"), "the nodes need not look at the other partitions"
    assert (found.batch.handler, found.batch.queue) == ("shop.charge", "mail")
    assert found.batch.submitted_by
    assert found.batch.submitted_ms > 1_700_000_000_000
    log.close()


def test_submitting_survives_with_all_nodes_down(tmp_path: Path) -> None:
    directory = data_directory(tmp_path / "d", [f"127.0.0.1:{closed_port()}"], [closed_port()])
    handle = submitter(shop(directory)).submit(1)
    assert handle.id.startswith("k")
    assert list(stored(directory)) == [handle.task_id]


def test_many_tasks_make_a_lazy_sequence_of_handles_in_their_order(tmp_path: Path, start: Start) -> None:
    directory = data_directory(tmp_path / "d", [start(working).address])
    handles = submitter(shop(directory)).submit_many({"order_id": n} for n in range(70_000))
    assert len(handles) == 70_000
    assert [handle.id for handle in handles[69_998:]] == [handles[69_998].id, handles[-1].id]
    assert [int(handle.id) for handle in handles] == sorted(int(handle.id) for handle in handles)
    found = stored(directory)
    assert len(found) == 70_000
    for at in (0, 1, 65_535, 65_536, 69_999):
        assert found[handles[at].task_id] == b'{"order_id":%d}' % at
    with pytest.raises(IndexError):
        handles[70_000]


def test_a_task_cannot_wait_for_a_task_of_another_cluster(tmp_path: Path, start: Start) -> None:
    address = start(working).address
    charge = submitter(shop(data_directory(tmp_path / "ours", [address])))
    other = submitter(shop(data_directory(tmp_path / "theirs", [address], cluster_id="c-other")))
    strange = other.submit(1)
    strangers = other.submit_many([{"order_id": 2}])
    for after in (strange, strangers, [charge.submit(1), strange]):
        with pytest.raises(InvalidTask, match="another one"):
            charge.options(after=after)


def test_tasks_that_are_submitted_together_exist_all_or_not_at_all(tmp_path: Path, start: Start) -> None:
    directory = data_directory(tmp_path / "d", [start(working).address])
    app = shop(directory)
    charge = submitter(app)
    with app.together() as batch:
        paid = charge.submit(1)
        parts = charge.options(after=paid).submit_many([{"order_id": 2}, {"order_id": 3}])
        last = charge.options(after=[paid, parts], key="last", if_fails="cancel").submit(4)
        assert stored(directory) == {}
        assert len(batch) == 4
    assert set(stored(directory)) == {paid.task_id, *parts.ids(), last.task_id}
    log = open_log(directory)
    (found,) = log.find(last.task_id)
    log.close()
    assert (found.batch.after, found.batch.if_fails) == (Ids(((1, 3),)), "cancel")

    def fail() -> None:
        with app.together():
            charge.submit(5)
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        fail()
    assert len(stored(directory)) == 4


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"after": "17"}, "after: must be a handle, or several, not str"),
        ({"after": [17]}, "after: must have handles, not int"),
        ({"if_fails": "run"}, "if_fails: needs after"),
    ],
)
def test_wrong_options_of_a_dependent_are_named(tmp_path: Path, options: dict[str, Any], said: str) -> None:
    with pytest.raises(InvalidTask, match=said):
        submitter(shop(tmp_path)).options(**options)


@pytest.mark.parametrize(
    "refused", [None, "tasks[0].handler", "is_new"], ids=["waits", "unknown", "old node"]
)
def test_a_task_of_an_unknown_handler_is_offered_again_as_new(start: Start, refused: str | None) -> None:
    first = 400, {"error": "any words", "field": "tasks[0].handler"}
    route, seen = answering(first, (400, first[1] | {"field": refused}) if refused else (201, {}))
    with (
        Client(Cluster(directory=None, urls=(f"http://{start(route).address}",), token=TOKEN)) as client,
        pytest.raises(InvalidTask, match="handler: any words") if refused else nullcontext(),
    ):
        client.store("shop.new", [b"{}"], keys=["k"])
    assert len(seen) == 2


def test_the_words_that_released_clients_search_for_stay() -> None:
    assert (
        IS_NEW
        == "If it is new, start a remote worker that has it, or name its queue and say --new (is_new=true)."
    )


def test_a_bad_item_of_a_sequence_stores_nothing(tmp_path: Path, start: Start) -> None:
    directory = data_directory(tmp_path / "d", [start(working).address])
    with pytest.raises(InvalidTask, match="task 69999: order_id: expected int, got str"):
        submitter(shop(directory)).submit_many([{"order_id": n} for n in range(69_999)] + [{"order_id": "x"}])
    assert stored(directory) == {}


def test_equal_keys_make_equal_ids_within_a_queue(tmp_path: Path, start: Start) -> None:
    directory = data_directory(tmp_path / "d", [start(working).address])
    charge = submitter(shop(directory))
    one, two = (charge.options(key="order-1").submit(1) for _ in range(2))
    assert one == two
    assert one.task_id == keyed_id("mail", "order-1")
    assert charge.options(key="order-1", queue="other").submit(1) != one
    handles = charge.submit_many([(1,), (2,)], keys=["order-1", "order-2"])
    assert [handle.task_id for handle in handles] == [keyed_id("mail", f"order-{n}") for n in (1, 2)]
    with pytest.raises(InvalidTask, match="keys: are fewer than the tasks"):
        charge.submit_many([(1,), (2,)], keys=["order-1"])


def test_options_travel_with_the_task(tmp_path: Path, start: Start) -> None:
    directory = data_directory(tmp_path / "d", [start(working).address])
    submitter(shop(directory)).options(ttr=2.5, queue="slow").submit(1)
    log = open_log(directory)
    (found,) = log.find(1)
    log.close()
    assert (found.batch.ttr_ms, found.batch.queue) == (2500, "slow")


def test_a_task_submitted_by_name_goes_to_its_handlers_own_queue(tmp_path: Path, start: Start) -> None:
    node = start(working)
    client = Client(data_directory(tmp_path / "d", [node.address]))
    assert client.submit("shop.charge", {}, key="k").task_id == keyed_id("mail", "k")
    assert client.submit("shop.charge", {}, key="k", queue="other").task_id == keyed_id("other", "k")
    (two,) = client.submit_many("shop.charge", [{}], keys=["k"])
    assert two.task_id == keyed_id("mail", "k")
    assert node.calls.count(("GET", "/v1/handlers")) == 1
    with pytest.raises(InvalidTask, match=r"'shop\.none' is not registered; the application has: shop"):
        client.submit("shop.none", {})


def test_a_queue_is_not_guessed_while_no_node_can_be_asked(tmp_path: Path) -> None:
    directory = data_directory(tmp_path / "d", [f"127.0.0.1:{closed_port()}"], [closed_port()])
    with pytest.raises(ClusterUnreachable):
        Client(directory).submit("shop.charge", {}, key="k")
    Client(directory).submit("shop.charge", {}, key="k", queue="mail")
    assert list(stored(directory)) == [keyed_id("mail", "k")]


# --- by addresses ---------------------------------------------------------------------------------------------


def test_tasks_are_sent_to_a_node(start: Start, token: None) -> None:
    node = start(working)
    handles = submitter(shop(node.url)).submit_many([{"order_id": n} for n in range(4500)])
    assert [task["id"] for task in node.tasks] == [handle.id for handle in handles]
    assert node.tasks[3]["body"] == {"order_id": 3}
    assert node.calls.count(("POST", "/v1/tasks")) == 3


def test_the_next_address_is_tried(start: Start, token: None) -> None:
    def sick(node: ScriptedNode, call: str, body: bytes, query: Mapping[str, str]) -> Answer | None:
        return 503, {"error": "no leader", "field": None}

    dead = f"http://127.0.0.1:{closed_port()}"
    ill = start(sick)
    well = start(working)
    client = Client(f"{dead},{ill.url},{well.url}")
    client.submit("shop.charge", {"order_id": 1})
    calls = len(ill.calls)
    client.submit("shop.charge", {"order_id": 2})
    assert len(well.tasks) == 2
    assert len(ill.calls) == calls  # the address that answered is the first to be asked


def test_a_lost_answer_is_unknown_and_the_same_ids_may_be_sent_again(start: Start, token: None) -> None:
    silent = True

    def route(node: ScriptedNode, call: str, body: bytes, query: Mapping[str, str]) -> Answer | None:
        answer = working(node, call, body, query)
        return None if silent and call == "POST /v1/tasks" else answer

    node = start(route)
    client = Client(node.url)
    with pytest.raises(UnknownSubmit, match="sending the same ids again is safe") as caught:
        client.send("shop.charge", [b"{}", b"{}"])
    silent = False
    assert isinstance(caught.value.ids, Ids)
    assert client.send("shop.charge", [b"{}", b"{}"], ids=caught.value.ids) == caught.value.ids
    assert [task["id"] for task in node.tasks] == ["1", "2", "1", "2"]


@pytest.mark.parametrize(
    "second", [None, (429, {"error": "too many requests"})], ids=["alone", "then a refusal"]
)
def test_a_proxys_503_after_the_node_has_stored_the_task_is_unknown(
    start: Start, token: None, second
) -> None:
    def lost(node: ScriptedNode, call: str, body: bytes, query: Mapping[str, str]) -> Answer | None:
        answer = working(node, call, body, query)
        return (503, {"error": "upstream reset"}) if call == "POST /v1/tasks" else answer

    nodes = [start(lost), *([start(lambda *asked: second)] if second else [])]
    with pytest.raises(UnknownSubmit) as caught:
        Client(",".join(node.url for node in nodes)).send("shop.charge", [b"{}"])
    assert [task["id"] for task in nodes[0].tasks] == ["1"]
    assert len(caught.value.ids) == 1


def test_a_refusal_names_the_field(start: Start, token: None) -> None:
    def route(node: ScriptedNode, call: str, body: bytes, query: Mapping[str, str]) -> Answer | None:
        if call == "POST /v1/tasks":
            return 400, {"error": "handler: 'shop.none' is not registered", "field": "handler"}
        return working(node, call, body, query)

    with pytest.raises(InvalidTask) as caught:
        Client(start(route).url).submit("shop.none", {})
    assert caught.value.field == "handler"
    assert str(caught.value).count("handler:") == 1


def test_an_unreachable_cluster_says_which_addresses_were_tried(token: None) -> None:
    ports = [closed_port(), closed_port()]
    client = Client(",".join(f"http://127.0.0.1:{port}" for port in ports))
    with pytest.raises(ClusterUnreachable) as caught:
        client.submit("shop.charge", {})
    assert all(str(port) in str(caught.value) for port in ports)
    assert not caught.value.maybe


def test_a_wrong_token_is_refused(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ONCEKEEPER_TOKEN", "wrong")
    with pytest.raises(Refused, match="a token is wanted") as caught:
        Client(start(working).url).task(1)
    assert caught.value.status == 401


# --- idempotency keys -----------------------------------------------------------------------------------------


def test_arguments_that_mean_the_same_are_no_conflict(tmp_path: Path, start: Start) -> None:
    app = App("shop", cluster=str(data_directory(tmp_path / "d", [start(working).address])))

    @app.task
    def tag(names: set[str], at: datetime, price: Decimal = Decimal(1)) -> None: ...

    noon = datetime(2026, 12, 17, 12, tzinfo=UTC)
    keyed = tag.options(key="k")
    assert keyed.submit({"a"}, noon).was_new
    assert (
        keyed.submit({"a"}, noon.astimezone(timezone(timedelta(hours=1))), Decimal("1.00")).was_new is False
    )
    for other in ({"b"}, noon), ({"a"}, noon, Decimal(2)), ({"a"}, noon + timedelta(seconds=1)):
        with pytest.raises(KeyConflict):
            keyed.submit(*other)
    # Sets are written in an order that differs from process to process.
    Client(app.client.cluster).submit(
        "shop.tag", {"names": ["x", "z", "y"], "at": noon}, key="s", queue="default"
    )
    items = [({"a"}, noon, Decimal("1.0")), ({"z", "y", "x"}, noon), ({"new"}, noon)]
    assert len(tag.submit_many(items, keys=["k", "s", "n"])) == 3
    assert tag.options(key="n").submit({"new"}, noon).was_new is False


def test_a_conflict_after_some_were_stored_says_so(
    tmp_path: Path, start: Start, token: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("oncekeeper.submitter.SUBMIT_TASKS_MAX", 1)
    monkeypatch.setattr("oncekeeper.submitter._ENCODE_TASKS", 1)
    charge = submitter(shop(data_directory(tmp_path / "d", [start(working).address])))
    charge.options(key="2").submit(2)
    with pytest.raises(KeyConflict) as raised:
        charge.submit_many([(1,), (3,)], keys=["1", "2"])
    assert [each.task_id for each in raised.value.submitted] == [keyed_id("mail", "1")]

    monkeypatch.setattr("oncekeeper.storing.posting.POST_TASKS", 1)
    route, _ = answering(
        (200, {"handlers": []}),
        (200, {"ids": ["1"]}),
        (409, {"error": "key '2': nothing was stored", "field": "key"}),
    )
    with pytest.raises(KeyConflict, match=r"^1 of 2 tasks were stored, and then: key '2'"):
        Client(start(route).url).submit_many("shop.charge", [{}, {}], keys=["1", "2"], queue="mail")


def test_a_key_that_is_used_for_something_else_is_refused_and_stores_nothing(
    tmp_path: Path, start: Start
) -> None:
    directory = data_directory(tmp_path / "d", [start(working).address])
    charge = submitter(shop(directory))
    keyed = charge.options(key="order-1")
    assert [keyed.submit(1, cents=7).was_new for _ in range(2)] == [True, False]
    assert charge.submit(1).was_new
    with pytest.raises(KeyConflict, match=r"key 'order-1': nothing was stored, .* it has other arguments$"):
        keyed.submit(1, cents=8)
    with pytest.raises(KeyConflict, match="order-1"):
        charge.submit_many([(2,), (3,)], keys=["order-2", "order-1"])
    # Arguments in another order are the same arguments.
    client = Client(directory)
    client.submit("shop.charge", {"cents": 7, "order_id": 1}, key="order-1", queue="mail")
    assert charge.options(key="order-2").submit(2).was_new, "the refused call stored none of its tasks"


@pytest.mark.nightly
def test_many_keys_of_one_batch_are_looked_up_in_one_reading(tmp_path: Path, start: Start) -> None:
    directory = data_directory(tmp_path / "d", [start(working).address])
    client = Client(directory)
    keys = [f"order-{n}" for n in range(20_000)]
    bodies = [b'{"order_id":%d}' % n for n in range(20_000)]
    assert client.store("shop.charge", bodies, keys=keys).known == 0
    assert client.store("shop.charge", bodies, keys=keys).known == 20_000
