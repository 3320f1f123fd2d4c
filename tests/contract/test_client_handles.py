"""What a program learns about its tasks from the nodes, which answer from a script."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Mapping
from typing import Any

import pytest

from oncekeeper import (
    App,
    Client,
    ClusterUnreachable,
    CurrentTask,
    Handle,
    InDoubt,
    Refused,
    ResultLost,
    ResultTimeout,
    TaskCancelled,
    TaskFailed,
    UnknownTask,
    context,
)
from oncekeeper.dedup.ids import keyed_id
from oncekeeper.handlers import Running
from oncekeeper.worker.results import KeptResults
from tests.support.log_cluster import Answer, Route, ScriptedNode, answering

Start = Callable[[Route], ScriptedNode]


def test_a_handle_asks_the_cluster(start: Start, token: None) -> None:
    route, seen = answering(
        (200, {"id": "7", "state": "waiting"}),
        (200, {"state": "cancelled"}),
        (200, {"state": "waiting"}),
        (200, {"story": []}),
        (200, {"id": "7", "state": "running"}),
        (200, {"state": "waiting"}),
        (200, {"story": []}),
        (200, {"id": "7", "state": "running"}),
    )
    app = App("shop")
    app.use(Client(start(route).url))
    handle = app.handle("7")
    told = "waiting", {"story": []}, None
    assert (handle.status(), handle.cancel()) == ("waiting", "cancelled")
    assert (handle.retry(), handle.why(), handle.progress()) == told

    async def use() -> object:
        return await handle.retry_async(), await handle.why_async(), await handle.progress_async()

    assert asyncio.run(use()) == told
    asked = ["POST /v1/tasks/7/retry", "GET /v1/tasks/7/why", "GET /v1/tasks/7"]
    assert seen == ["GET /v1/tasks/7", "POST /v1/tasks/7/cancel", *asked, *asked]


def test_a_handle_is_found_by_either_form_of_its_id_and_can_be_awaited(start: Start, token: None) -> None:
    route, _ = answering(
        (200, {"state": "waiting"}),
        (200, {"state": "cancelled"}),
        (503, {"error": "no leader", "field": None}),
        (200, {"state": "running"}),
        (200, {"state": "executed", "result": 5}),
    )
    client = Client(start(route).url)
    for task_id in (7, keyed_id("mail", "k")):
        assert client.handle(client.handle(task_id).id) == client.handle(task_id)
    with pytest.raises(ValueError, match="must be decimal digits"):
        client.handle("order-1")

    async def use() -> tuple[str, str, object]:
        handle = client.handle("7")
        return await handle.status_async(), await handle.cancel_async(), await handle.result_async(timeout=30)

    assert asyncio.run(use()) == ("waiting", "cancelled", 5)


def test_a_result_is_waited_for(start: Start, token: None) -> None:
    route, seen = answering(
        (200, {"id": "7", "state": "running"}), (200, {"id": "7", "state": "executed", "result": {"a": [1]}})
    )
    assert Client(start(route).url).handle(7).result(timeout=30) == {"a": [1]}
    assert len(seen) == 2


@pytest.mark.parametrize("of_run", [False, True])
def test_a_wait_with_a_timeout_outlasts_an_outage_of_which_the_nodes_tell(
    start: Start, token: None, monkeypatch: pytest.MonkeyPatch, of_run: bool
) -> None:
    monkeypatch.setattr("oncekeeper.connection.queries._UNREACHABLE_S", 0.0)
    monkeypatch.setattr("oncekeeper.runs.workflow_run._UNREACHABLE_S", 0.0)
    away = 503, {"error": "the log is out of reach", "field": None}
    route, _ = answering(
        away, away, away, (200, {"state": "succeeded" if of_run else "executed", "result": 5})
    )
    app = App("shop")
    app.use(Client(start(route).url))

    @app.workflow
    def flow() -> int:
        return 5

    handle = flow.run("7") if of_run else app.handle("7")
    with pytest.raises(ClusterUnreachable):
        handle.result()
    assert handle.result(timeout=30) == 5


def test_only_the_info_of_an_ended_task_lets_a_node_search_for_its_message(start: Start, token: None) -> None:
    bare = {"id": "7", "state": "executed", "body": None, "attempts": []}
    old_node = 400, {"error": "ended: is unknown", "field": "ended"}
    route, _ = answering((200, bare), (200, bare), (200, bare | {"body": {"n": 1}}), (200, bare), old_node)
    handle = Client(start(route).url).handle(7)
    assert (handle.status(), handle.info().arguments, handle.info().arguments) == ("executed", {"n": 1}, None)


def test_a_handler_that_waits_long_for_another_task_without_a_timeout_is_warned(
    start: Start, token: None, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("oncekeeper.connection.queries._QUIET_S", 0.0)
    waiting = (200, {"state": "waiting"})
    done = (200, {"state": "executed", "result": 5})
    route, _ = answering(waiting, waiting, done, waiting, done, waiting, done)
    handle = Client(start(route).url).handle(7)
    mine = context.enter(CurrentTask(1, "shop.order", 1))
    try:
        assert handle.result() == asyncio.run(handle.result_async()) == handle.result(timeout=30) == 5
        told = [text.partition(". If")[0] for text in caplog.messages if "waits" in text]
        assert told == ["shop.order waits for task 7, which is waiting"] * 2
    finally:
        context.leave(mine)


def test_only_a_handler_that_would_hold_up_a_stop_is_told_that_its_task_cannot_start(
    start: Start, token: None
) -> None:
    client = Client(start(lambda *_: (200, {"state": "waiting", "unserved": True})).url)
    handle = client.handle(7)
    with pytest.raises(ResultTimeout):
        handle.result(0.01)
    task = CurrentTask(1, "shop.order", 1, ttr_ms=30_000)
    context.attempt_of(task).host = context.TaskHost(KeptResults(lambda: client, {}))
    with Running(task, None):
        for wait in (handle.result, lambda: handle.result(30), lambda: asyncio.run(handle.result_async())):
            with pytest.raises(InDoubt, match="task 7, which cannot start because the cluster stops"):
                wait()
        with pytest.raises(ResultTimeout):
            handle.result(0.01)


def test_hundreds_who_wait_for_results_do_not_hold_up_others(start: Start, token: None) -> None:
    go_on = threading.Event()

    def route(node: ScriptedNode, call: str, body: bytes, query: Mapping[str, str]) -> Answer:
        if call.endswith("/result"):
            go_on.wait(30)
        return 200, {"state": "executed", "result": 1}

    client = Client(start(route).url, timeout_s=5)

    async def use() -> list[object]:
        waits = [asyncio.create_task(client.handle(7).result_async(30)) for _ in range(100)]
        await asyncio.sleep(0.1)
        assert await asyncio.wait_for(client.handle(8).status_async(), 5) == "executed"
        go_on.set()
        return await asyncio.gather(*waits)

    assert asyncio.run(use()) == [1] * 100
    go_on.clear()
    threads = [threading.Thread(target=client.result, args=(7, 30)) for _ in range(110)]
    for thread in threads:
        thread.start()
    try:
        assert client.handle(8).status() == "executed", "each wait holds a connection"
    finally:
        go_on.set()
        for thread in threads:
            thread.join()


def test_a_result_waits_through_an_election(start: Start, token: None) -> None:
    route, _ = answering(
        (503, {"error": "no leader", "field": None}), (200, {"id": "7", "state": "executed", "result": 1})
    )
    assert Client(start(route).url).handle(7).result(timeout=30) == 1


def test_a_result_whose_node_is_starting_again_is_waited_for(start: Start, token: None) -> None:
    route, seen = answering(
        (200, {"id": "7", "state": "executed", "result": None, "known": False, "unreachable": ["n2"]}),
        (200, {"id": "7", "state": "executed", "result": 5, "known": True}),
    )
    assert Client(start(route).url).handle(7).result(timeout=30) == 5
    assert len(seen) == 2


def test_a_result_that_nobody_recorded_is_told_apart_from_none(start: Start, token: None) -> None:
    lost: dict[str, Any] = {
        "state": "executed",
        "result": None,
        "known": False,
        "unreachable": [],
        "note": "it is gone",
    }
    node = start(answering((200, lost))[0])
    with pytest.raises(ResultLost, match="task 7 took effect; its result is lost: it is gone"):
        Client(node.url).handle(7).result(timeout=30)
    assert Client(node.url).handle(7).result(timeout=30, default="lost") == "lost"

    app = App("shop", cluster=node.url)

    @app.task
    def tidy() -> None: ...

    # What returns nothing loses nothing.
    assert Handle[None](app.client, 7, app.handlers["shop.tidy"].signature).result() is None


@pytest.mark.parametrize(
    ("answer", "kind", "text"),
    [
        (
            (200, {"state": "dead", "error": "ValueError: no"}),
            TaskFailed,
            "task 7 is a dead letter: ValueError: no",
        ),
        ((200, {"state": "cancelled"}), TaskCancelled, "task 7 was cancelled"),
        ((200, {"state": "suspect"}), ResultTimeout, "task 7 is in doubt after 0"),
        ((404, {"error": "no task 7", "field": "id"}), UnknownTask, "no task 7"),
        ((200, b"[1]"), Refused, "no JSON object"),
    ],
)
def test_a_task_without_a_result_raises(
    start: Start, token: None, answer: Answer, kind: type[Exception], text: str
) -> None:
    route, _ = answering(answer)
    with pytest.raises(kind, match=text):
        Client(start(route).url).handle(7).result(timeout=0)
