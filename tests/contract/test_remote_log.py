"""The task log as the handlers of a remote worker see it, through a node's real HTTP server."""

from __future__ import annotations

import json
import os
import re
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from oncekeeper import App, Client, InvalidTask, KeyConflict, Refused, SubmitFailed, UnknownSubmit
from oncekeeper.connection import api_client, discovery
from oncekeeper.connection.discovery import role_token
from oncekeeper.dedup.ids import Ids, ids_of, keyed_id
from oncekeeper.errors import LogUnusable
from oncekeeper.log.children import child_of
from oncekeeper.log.finding import handlers_of
from oncekeeper.log.generation import RESTORE_MARK
from oncekeeper.log.memory import MemoryLog
from oncekeeper.log.plugins import LogAddress, open_place
from oncekeeper.log.port import ParkedTask, TaskResult, TooLarge, UnknownAppend, Unsent
from oncekeeper.log.run_port import HistoryRecord, PageWrite
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.rows import encode_batch
from oncekeeper.message.wire import encode_task
from oncekeeper.node.http.requests import HEALTH
from oncekeeper.node.http.routes import ROUTES
from oncekeeper.node.operations import worker_log
from oncekeeper.raft.ledger.commands import AllocateIds, Claim, Enlist, RaiseVersion, Result
from oncekeeper.runs.draft import Draft
from oncekeeper.runs.entries import Opened
from oncekeeper.runs.history import RunHistory, page_id
from oncekeeper.runs.step_records import KeptError, error_record, kept_error
from oncekeeper.sql.mark_table import cluster_of_marks
from oncekeeper.storing import remote_log
from oncekeeper.submits.owned_records import erase_notes, mark_of, note_of, noted
from oncekeeper.worker.remote_cluster import learn_cluster
from tests.support.http_node import TOKEN, Caller, FakeNode, one
from tests.support.key_files import write_keys
from tests.support.postgres import running_postgres
from tests.support.remote_log import Answer, LogNode, log_node

WORKER = role_token(TOKEN, "worker")
MAIL = role_token(TOKEN, "worker", ["mail"])


@pytest.fixture(autouse=True)
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine a client would repeat a slow call, and the tests count what is stored."""
    monkeypatch.setattr(remote_log, "QUICK_S", 60.0)


@pytest.fixture(scope="module")
def postgres() -> Iterator[int]:
    with running_postgres() as port:
        yield port


@pytest.fixture(params=["embedded", "encrypted", "postgresql"])
def on_each_log(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[LogNode]:
    url = "embedded"
    keys = ""
    if request.param == "postgresql":
        port = request.getfixturevalue("postgres")
        url = f"postgresql://postgres@127.0.0.1:{port}/postgres?schema=log_{os.urandom(4).hex()}"
    elif request.param == "encrypted":
        keys = f"file:{write_keys(tmp_path / 'keys', os.urandom(32).hex())}"
    place = LogAddress(url=url, directory=tmp_path, partitions=3, encryption_keys=keys)
    with log_node(tmp_path, open_place(place, create=True)) as made:
        made.apply(AllocateIds(10_000))
        yield made
    if keys:
        assert not any(b"secret" in file.read_bytes() for file in tmp_path.iterdir() if file.is_file())


@pytest.fixture
def served(tmp_path: Path) -> Iterator[LogNode]:
    with log_node(tmp_path, MemoryLog(3)) as made:
        made.apply(AllocateIds(10_000))
        yield made


def tasks(first: int, count: int = 1, queue: str = "mail") -> TaskBatch:
    bodies = tuple(b'{"secret":%d}' % number for number in range(first, first + count))
    return TaskBatch(queue=queue, handler="shop.charge", ids=Ids(((first, count),)), bodies=bodies)


def running(task_id: int, fence: int = 7) -> Any:
    return SimpleNamespace(id=task_id, fence=fence, handler="shop.charge")


def log_of(client: Client) -> Any:
    return client.with_log(lambda log: log)


# --- the contract -----------------------------------------------------------------------------------------------


def test_tasks_are_stored_once_with_their_mark_which_replaces_the_notes(on_each_log: LogNode) -> None:
    client = on_each_log.client()
    log = log_of(client)
    parent = running(1)
    log.keep_results([note_of(parent, 0, [tasks(2, 2)]), note_of(parent, 70, [tasks(4)])])
    assert (noted(log, 1, 7), noted(log, 1, 8), client.has_returned(1)) == (
        [
            child_of(1, each)
            for each in (
                tasks(2, 2),
                tasks(4),
            )
        ],
        [],
        False,
    )
    assert client.put_owned([tasks(2, 2), tasks(4)], mark_of(1, "shop.charge", fence=7, notes=71))
    assert not client.put_owned([tasks(5)], mark_of(1, "shop.charge")), "another attempt"
    assert (noted(log, 1, 7), client.has_returned(1)) == ([], True)
    assert on_each_log.bodies() == list(tasks(2, 3).bodies)
    assert on_each_log.woken == {place.partition for at in (2, 3, 4) for place in on_each_log.log.find(at)}


def test_a_late_copy_of_a_note_does_not_bring_back_what_was_erased(on_each_log: LogNode) -> None:
    log = log_of(on_each_log.client())
    parent = running(1)
    log.keep_results([note_of(parent, 0, [tasks(2)])])
    erase_notes(log, parent)
    log.keep_results(
        [note_of(parent, 0, [tasks(2)]), note_of(parent, 1, [tasks(3)]), TaskResult(1, "f", b"1")]
    )
    assert noted(log, 1, 7) == [child_of(1, tasks(3))]


def test_results_come_back_byte_for_byte_also_in_pages(
    on_each_log: LogNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker_log, "PAGE_BYTES", 1)
    log = log_of(on_each_log.client())
    results = [TaskResult(at, "f", b'["secret",%d.10,"\xc3\xa9"]' % at) for at in range(1, 40)]
    results.append(TaskResult(b"k" * 16, "g", b'"%b"' % (b"x" * 300_000)))
    log.keep_results([TaskResult(1, "f", b"0")])
    log.keep_results(results)
    assert log.kept_results(Ids(((1, 50),), (b"k" * 16,))) == results


def test_keys_blocks_and_delays_work_as_on_a_node(on_each_log: LogNode) -> None:
    client = on_each_log.client()
    on_each_log.wrong_body = (0, "no worker must be asked")
    assert not client.has_key("a")
    first = client.submit("shop.charge", {"secret": 1}, key="a", delay=60)
    assert (first.was_new, client.submit("shop.charge", {"secret": 1}, key="a").was_new) == (True, False)
    assert client.has_key("a")
    assert on_each_log.log.find(first.task_id)[0].batch.due_ms > client.wall_ms()
    with ExitStack() as block:
        block.enter_context(client.together())
        client.submit("shop.charge", {"secret": 2})
        client.submit("shop.charge", {"secret": 3}, key="a")
        with pytest.raises(KeyConflict) as conflict:
            block.close()
    assert conflict.value.standing == {"a": b'{"secret":1}'}
    assert on_each_log.bodies() == [b'{"secret":1}']
    on_each_log.log.append([tasks(1, 3)])
    asked = [2, 3, 9, first.task_id]
    assert handlers_of(asked, log_of(client)) == dict.fromkeys([2, 3, first.task_id], "shop.charge")


def test_a_result_that_comes_after_its_task_was_executed_changes_nothing(served: LogNode) -> None:
    log = log_of(served.client())
    log.keep_results([TaskResult(1, "f", b"1")])
    served.settle(served.join(), one(1), Result.DONE)
    log.keep_results([TaskResult(1, "f", b"2")])
    assert log.kept_results(one(1)) == [TaskResult(1, "f", b"1")]


# --- errors, and lost answers -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("of_node", "of_worker"),
    [(Unsent, Unsent), (LogUnusable, Unsent), (UnknownAppend, UnknownAppend), (TooLarge, TooLarge)],
)
def test_the_errors_of_the_log_reach_the_worker(
    served: LogNode, of_node: type[Exception], of_worker: type[Exception]
) -> None:
    log = log_of(served.client())
    served.append_raises = of_node("the disk is full")
    for write in _writes(log):
        with pytest.raises(of_worker, match="the disk is full") as raised:
            write()
        assert raised.type is of_worker


def _writes(log: Any) -> list[Callable[[], object]]:
    return [
        lambda: log.append_new([tasks(2)]),
        lambda: log.append_once([tasks(3)], mark_of(1, "f")),
        lambda: log.keep_results([TaskResult(1, "f", b"1")]),
    ]


@pytest.mark.parametrize("instead", [None, (503, b"upstream reset"), (502, b"<html>"), (504, {})])
def test_a_lost_answer_is_unknown_whatever_the_next_node_says(
    served: LogNode, instead: Answer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(api_client, "BALANCED_TRIES", 2)
    losing = served.proxy(lambda pass_on: pass_on() and instead)
    refusing = served.proxy(lambda _: (429, b"too many requests"))
    client = served.client(losing)
    for write in [*_writes(log_of(client)), _writes(log_of(served.client(losing, refusing)))[0]]:
        with pytest.raises(UnknownAppend):
            write()
    with pytest.raises(UnknownSubmit):
        client.submit("shop.charge", {})
    with pytest.raises(LogUnusable):
        client.has_returned(1)
    with pytest.raises(SubmitFailed):
        served.client(refusing).submit("shop.charge", {})


def test_another_node_confirms_a_mark_whose_answer_was_lost(served: LogNode) -> None:
    losing = served.proxy(lambda pass_on: pass_on() and None)
    assert served.client(losing, served.address).put_owned([tasks(2)], mark_of(1, "f"))
    # The key is known, but only because of this very submit. Celery would send a task again if it were told so.
    assert served.client(losing, served.address).submit("shop.charge", {}, key="a").was_new is None
    assert served.bodies().count(b"{}") == 1
    with pytest.raises(KeyConflict):
        served.client(losing, served.address).submit("shop.charge", {"other": 1}, key="a")


@pytest.mark.parametrize("path", ["/v1/ids", "/v1/log"])
def test_a_submit_gets_through_a_balancer_that_chooses_a_dead_node_ten_times(
    served: LogNode, path: str
) -> None:
    dead = iter([(503, b"<html>no server</html>")] * 10)
    balancer = served.proxy(lambda pass_on: next(dead, None) or pass_on(), path)
    served.client(balancer).submit("shop.charge", {})
    assert (served.bodies(), list(dead)) == ([b"{}"], [])


@pytest.mark.parametrize("is_balanced", [False, True])
def test_a_silent_node_is_passed_over(
    served: LogNode, monkeypatch: pytest.MonkeyPatch, is_balanced: bool
) -> None:
    monkeypatch.setattr(remote_log, "QUICK_S", 0.05)
    ended = threading.Event()
    turns = iter([True])
    proxy = served.proxy(lambda pass_on: ended.wait() and None if next(turns, not is_balanced) else pass_on())
    with ExitStack() as stack:
        stack.callback(ended.set)
        client = served.client(*([proxy] if is_balanced else [proxy, served.address]))
        log_of(client).keep_results([TaskResult(1, "f", b"1")])
    assert served.log.kept_results(one(1)) == [TaskResult(1, "f", b"1")]


# --- what the node checks ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("change", "field"),
    [
        ({"id": "20000"}, "id"),
        ({"id": None, "ids": ["k" + "0" * 32], "keys": ["a"]}, "id"),
        ({"count": 2}, "bodies"),
        ({"bodies": [[]]}, "body"),
        ({"queue": "+returned"}, "queue"),
        ({"handler": 7}, "handler"),
        ({"attempt": 2}, "attempt"),
        ({"then": "enqueued"}, "then"),
        ({"due": "9999-01-01T00:00:00Z"}, "due"),
        ({"ttr_ms": -1}, "ttr_ms"),
        ({"traceparent": "x"}, "traceparent"),
    ],
)
async def test_wrong_tasks_are_refused_also_in_notes(
    node: FakeNode, call: Caller, change: dict[str, Any], field: str
) -> None:
    node.apply(AllocateIds(10))
    rows = [json.loads(encode_batch(tasks(1))), json.loads(encode_batch(tasks(2))) | change]
    text = msgspec.to_builtins(json.dumps(rows).encode())
    mark, note = ({"name": {"kind": kind, "task": 9}, "handler": "f"} for kind in ("returned", "submitted"))
    for body in (
        {"call": "append", "batches": rows},
        {"call": "append_once", "batches": rows, "text": "MQ==", **mark},
        {"call": "keep", "results": [], "notes": [{"text": text, **note}]},
    ):
        answer = await call.post("/v1/log", body, token=WORKER)
        assert (answer.status, answer.body["field"]) == (400, field)
    assert node.log.ends() == {0: 0, 1: 0, 2: 0}


@pytest.mark.parametrize(
    "body",
    [
        {"call": "read"},
        {"call": "keep", "results": [{"id": RESTORE_MARK, "handler": "f", "text": "MQ=="}], "notes": []},
        {"call": "results", "ids": [0]},
        {"call": "results", "ids": ["AA=="]},
        {"call": "handlers", "ids": [1] * 2049},
        {"call": "keep", "results": [{"id": 1, "handler": "f", "text": "ew=="}], "notes": []},
        {"call": "keep", "results": [{"id": 1, "handler": "f", "text": "Iv8i"}], "notes": []},
        {
            "call": "keep",
            "results": [],
            "notes": [{"name": {"kind": "returned", "task": 1}, "handler": "f", "text": "W10="}],
        },
        {
            "call": "append_once",
            "batches": [],
            "name": {"kind": "submitted", "task": 1},
            "handler": "f",
            "text": "MQ==",
        },
    ],
)
async def test_a_wrong_call_is_refused(call: Caller, body: dict[str, Any]) -> None:
    assert (await call.post("/v1/log", msgspec.to_builtins(body), token=WORKER)).status == 400


def test_a_worker_gets_a_clear_error_for_an_id_that_was_never_given_out(served: LogNode) -> None:
    with pytest.raises(InvalidTask, match="id: 10001 is outside every allocated range"):
        log_of(served.client()).append_new([tasks(10_000, 2)])


# --- what a token may do ----------------------------------------------------------------------------------------


async def test_these_are_all_routes_that_a_workers_token_opens(call: Caller) -> None:
    opened = set()
    for route in ROUTES:
        path = re.sub("{(id|name|queue)}", "1", route.path)
        if route.path != HEALTH and (await call.ask(route.method, path, token=MAIL, data=b"{")).status != 403:
            opened.add(f"{route.method} {route.path}")
    assert opened == {
        "GET /v1/me",
        "GET /v1/broker/consumers",
        "GET /v1/broker/queues/{queue}",
        "POST /v1/broker/listen",
        "POST /v1/broker/publish",
        "GET /v1/handlers",
        "GET /v1/tasks/{id}",
        "GET /v1/tasks/{id}/result",
        "POST /v1/ids",
        "POST /v1/log",
        "POST /v1/streams/items",
        "POST /v1/tasks",
        "POST /v1/tasks/check",
        "POST /v1/tasks/first",
        "POST /v1/tasks/states",
        "POST /v1/tasks/{id}/cancel",
        "POST /v1/tasks/{id}/close",
        "GET /v1/runs/{id}/result",
        "POST /v1/runs/{id}/steps",
        "GET /v1/runs/{id}/stream",
        "GET /v1/runs/{id}/values",
        "POST /v1/workflows/{name}/messages",
    }
    assert (await call.get("/v1/tasks/1?local=1", token=WORKER)).status == 403


def test_a_token_writes_only_the_records_of_its_own_queues(served: LogNode) -> None:
    served.log.append([tasks(1), tasks(2, queue="pay"), tasks(3, queue="pay")])
    served.log.park([ParkedTask("suspect", 5, encode_task(tasks(5)), "it waits for a person", 1)])
    log = log_of(served.client(queues=["mail"]))
    log.append_new([tasks(3)])  # a second task with this id does not make the first one ours

    def acts(task_id: int) -> list[Callable[[], object]]:
        return [
            lambda: log.keep_results([TaskResult(1, "f", b"1"), TaskResult(task_id, "f", b"1")]),
            lambda: log.keep_results([note_of(running(task_id), 0, [tasks(9, queue="pay")])]),
            lambda: noted(log, task_id, 7),
            lambda: log.append_once([tasks(9, queue="pay")], mark_of(task_id, "f")),
        ]

    forged = TaskResult(mark_of(2, "f").id, "f", b"1")
    for act in (*acts(2), *acts(3), *acts(4), lambda: log.keep_results([forged])):
        with pytest.raises(Refused, match="this token is only for the queues mail, and they have no task"):
            act()
    assert served.log.kept_results(Ids(((1, 9),), (forged.id,))) == []
    for task_id in (1, 5):
        assert [act() for act in acts(task_id)] == [
            None,
            None,
            [child_of(task_id, tasks(9, queue="pay"))],
            [],
        ]


def test_only_a_token_for_all_queues_reaches_histories_and_closes_only_steps(served: LogNode) -> None:
    page = HistoryRecord(page_id("7", "", 0), b'{"v":1,"entries":[{"is":"failuretold"}]}', 1)
    limited = served.client(queues=["mail"])
    whole = served.client()
    for act in (lambda log: log.append_pages([PageWrite(page)]), lambda log: log.run_records([page.id])):
        with pytest.raises(Refused, match="needs one for all queues"):
            act(log_of(limited))
    log = log_of(whole)
    assert [log.append_pages([PageWrite(page)])[0] for _ in range(2)] == [[True], [False]]
    assert log.run_records([page.id]) == [page]
    with pytest.raises(InvalidTask, match="is damaged"):
        log.append_pages([PageWrite(HistoryRecord(page_id("8", "", 0), b"{}", 1))])
    served.log.park([ParkedTask("dead", 5, encode_task(tasks(5)), "it has failed", 1)])
    for client in (limited, whole):
        with pytest.raises(Refused, match="workflows"):
            client.close_letter(5)


def test_a_token_for_some_queues_stores_only_the_items_of_their_steps(on_each_log: LogNode) -> None:
    node = on_each_log
    key = "workflow-step:2/b/1/1"
    draft = Draft(RunHistory("2"), 1, lambda: one(1))
    draft.add(Opened("2", "b", "shop.flow", "orders", 1))
    node.log.append_pages([draft.write()])
    for version in range(2, 7):
        node.apply(RaiseVersion(version, ()))
    (lease,) = node.apply(Enlist("host", 1, 15_000, 0, ("mail",), b"c" * 16, b"[]"))
    node.apply(Claim(node.join(), Ids((), (keyed_id("mail", key),)), lease=lease.session))
    step = {"key": key, "queue": "mail", "fence": node.ledger.describe(keyed_id("mail", key)).fence}

    def store(queue: str, **more: object) -> object:
        answer = node.client(queues=[queue]).request(
            "POST", "/v1/streams/items", json={"steps": [step | more]}
        )
        return answer["positions"][0]

    position = store("mail")
    for values in (["a"], ["a", "b"], ["a"]):
        store("mail", position=position, values=values)
    assert store("mail", position=position, values=["stale"], fence=1) is None
    with pytest.raises(Refused, match="only for the queues pay"):
        store("pay", position=position, first=2, values=["c"])
    with pytest.raises(Refused, match="must be that of a step"):
        store("mail", key="order-7")
    assert [each["value"] for each in node.client().request("GET", "/v1/runs/2/stream")["items"]] == [
        "a",
        "b",
    ]


def lease_tasks(node: LogNode, queues_of: dict[int, tuple[str, ...]]) -> None:
    """Claims each task for a worker of its own, which takes these queues."""
    for version in range(2, 7):
        node.apply(RaiseVersion(version, ()))
    session = node.join()
    for task_id, queues in queues_of.items():
        (lease,) = node.apply(Enlist(f"host/{task_id}", 1, 15_000, 0, queues, b"c" * 16, b"[]"))
        node.apply(Claim(session, one(task_id), lease=lease.session))
        assert node.ledger.describe(task_id).session == lease.session


def test_a_lease_for_the_tokens_queues_saves_the_look_into_the_log(served: LogNode) -> None:
    lease_tasks(served, {1: ("mail",), 2: (), 3: ("mail", "pay")})  # the log has none of them
    log = log_of(served.client(queues=["mail", "video"]))
    log.keep_results([TaskResult(1, "f", b"1")])
    for task_id in (2, 3):
        with pytest.raises(Refused, match="only for the queues mail, video"):
            log.keep_results([TaskResult(task_id, "f", b"1")])
    assert served.log.kept_results(Ids(((1, 3),))) == [TaskResult(1, "f", b"1")]


def test_a_token_stops_only_tasks_of_its_queues_that_run_on_remote_workers(served: LogNode) -> None:
    served.log.append([tasks(1), tasks(2, queue="pay"), tasks(3), tasks(4)])
    lease_tasks(served, {1: (), 2: ()})
    served.apply(Claim(served.join("n3"), one(3)))
    stopped: list[object] = []
    served.on_stop = stopped.append
    client = served.client(queues=["mail"])
    for task_id, is_running in ((1, False), (2, True), (3, True), (4, True), (4, False)):
        with pytest.raises(Refused) as refused:
            client.cancel(task_id, is_running)
        assert refused.value.status == 403
    client.cancel(1, True)
    assert stopped == [1]


def test_a_revoke_learns_whether_celerys_task_runs(served: LogNode) -> None:
    handlers = ["celery.mail", "celery.mail", "celery.oncekeeper:revoke", "shop.charge"]
    for at, name in enumerate(handlers, 1):
        served.log.append([TaskBatch(handler=name, ids=one(at), bodies=(b'{"id":"%d"}' % at,))])
    lease_tasks(served, {1: (), 3: (), 4: ()})
    client = served.client(queues=["mail"])
    answers = [
        client.request("POST", "/v1/log", json={"call": "running", "celery_id": each}) for each in "1234"
    ]
    assert answers == [{"is_running": True}, {}, {}, {}]


def test_a_token_stores_the_errors_of_its_own_steps_and_reads_none(served: LogNode) -> None:
    served.log.append([tasks(1), tasks(2, queue="pay")])
    limited = log_of(served.client(queues=["mail"]))
    for fence in (7, 9):
        limited.keep_results([error_record(running(1, fence), KeyError("secret"))])
    with pytest.raises(Refused, match="only for the queues mail"):
        limited.keep_results([error_record(running(2), KeyError("secret"))])
    assert kept_error(1, log_of(served.client())) == KeptError(9, "KeyError: 'secret'", "builtins.KeyError")
    assert kept_error(1, limited) is None


def test_a_token_reads_results_but_no_bodies_of_other_queues(served: LogNode) -> None:
    admin = served.client()
    client = served.client(queues=["mail"])
    served.log.append([tasks(1), tasks(2, queue="pay")])
    note = note_of(running(2), 0, [tasks(3, queue="pay")])
    served.log.keep_results([TaskResult(2, "f", b"[1]"), note])
    assert log_of(client).kept_results(ids_of([2, note.id])) == [TaskResult(2, "f", b"[1]")]
    assert [client.task(at)["body"] for at in (1, 2)] == [{"secret": 1}, None]
    assert admin.task(2)["body"] == {"secret": 2}

    admin.submit("shop.charge", {"secret": 3}, queue="pay", key="unguessable:a")
    assert client.task(keyed_id("pay", "unguessable:a"))["body"] is None
    with Client(msgspec.structs.replace(client.cluster, own=None)) as of_a_subprocess:
        for each in (client, of_a_subprocess):
            with pytest.raises(KeyConflict) as conflict:
                each.submit("shop.charge", {}, queue="pay", key="unguessable:a")
            assert ("secret" in str(conflict.value), conflict.value.standing) == (False, {})


# --- which clients use it ---------------------------------------------------------------------------------------


def test_only_clients_with_the_workers_token_use_the_log_through_nodes(
    served: LogNode, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    request.addfinalizer(discovery.own_clusters.clear)
    monkeypatch.setenv("ONCEKEEPER_CLUSTER", f"http://{served.address}")
    monkeypatch.setenv("ONCEKEEPER_TOKEN", "b" * 64)
    with pytest.raises(LogUnusable, match="with this cluster's token"):
        learn_cluster()
    monkeypatch.setenv("ONCEKEEPER_TOKEN", MAIL)
    assert (Client().has_marks, Client().cluster_id) == (False, "")
    learn_cluster()
    assert (App("shop").client.has_marks, Client().cluster_id, cluster_of_marks()) == (
        True,
        "c" * 32,
        "c" * 32,
    )
    monkeypatch.setenv("ONCEKEEPER_TOKEN", role_token(TOKEN, "submit"))
    assert (Client().has_marks, Client().cluster_id) == (False, "")
