"""Only the task log has gone back. The lists still have each task that the ledger counts."""

from __future__ import annotations

import itertools

import pytest
from msgspec.structs import replace

from oncekeeper.dedup.ids import TaskId, id_text, ids_of, keyed_id
from oncekeeper.log.port import ParkedTask
from oncekeeper.message.times import wall_ms
from oncekeeper.message.wire import encode_task
from oncekeeper.node.history.model import Attempt, Ending
from oncekeeper.raft.ledger.commands import (
    AllocateIds,
    Cancel,
    DoubtRuns,
    RaiseVersion,
    Result,
    Settle,
    Settlement,
)
from oncekeeper.raft.ledger.versions import NEWEST
from tests.support.http_node import NOW_MS, Caller, FakeNode, one

TASK = {"handler": "shop.charge", "body": {"order_id": 4711}}
KEYED = [keyed_id("default", key) for key in "abc"]


async def listed(call: Caller, query: str, limit: int = 50) -> list[str]:
    ids = []
    after = ""
    while after is not None:
        page = (await call.get(f"/v1/tasks?{query}&limit={limit}&after={after}")).body
        assert len(page["tasks"]) <= limit
        ids += [row["id"] for row in page["tasks"]]
        after = page["next"]
    return ids


def join_newest(node: FakeNode) -> int:
    session = node.join()
    for version in range(2, NEWEST + 1):
        node.apply(RaiseVersion(version, (session,)))
    return session


def end(node: FakeNode, session: int, task_id: TaskId, result: Result, ending: Ending) -> None:
    """The ledger and the history know of the attempt, and the log does not."""
    ids = ids_of([task_id])
    fence = node.settle(session, ids, result)
    attempt = Attempt(
        ids, "default", "shop.mail", "n1", fence, 1, 1, 1, NOW_MS, ending, None, "OSError: full"
    )
    node.records.add_attempts([attempt])
    node.records.flush()


@pytest.mark.parametrize("limit", [1, 2, 50])
@pytest.mark.parametrize("bound", [1, 2, 500])
async def test_each_dead_letter_is_listed_once_whether_it_is_parked_or_not(
    node: FakeNode, call: Caller, monkeypatch: pytest.MonkeyPatch, limit: int, bound: int
) -> None:
    monkeypatch.setattr("oncekeeper.node.views.search.search_dead.LOOKED_AT", bound)
    monkeypatch.setattr("oncekeeper.node.views.search.search_dead.ENTRIES_MAX", bound)
    await call.post("/v1/tasks", {"tasks": [TASK] * 6})
    session = node.join()
    node.log.park([ParkedTask("dead", 3, encode_task(node.log.find(3)[0].batch), "closed", NOW_MS)])
    node.apply(Cancel(ids_of([1, KEYED[1]]), "ann"))
    node.settle(session, ids_of([2, 3, 4, 5]), Result.DEAD)
    keyed = sorted(KEYED[::2])
    for task_id in keyed:
        end(node, session, task_id, Result.DEAD, Ending.DEAD)
    assert await listed(call, "state=dead", limit) == ["3", "2", "4", "5", *map(id_text, keyed)]
    assert await listed(call, "state=dead&handler=shop.charge", limit) == ["3", "2", "4", "5"]
    assert await listed(call, "state=dead&handler=shop.mail&error=full", limit) == [*map(id_text, keyed)]


async def test_a_dead_letter_that_is_not_parked_is_retried_or_else_closed(
    node: FakeNode, call: Caller
) -> None:
    session = join_newest(node)
    await call.post("/v1/tasks", TASK)
    for task_id in (1, KEYED[0]):
        end(node, session, task_id, Result.DEAD, Ending.DEAD)
    ids = await listed(call, "state=dead")
    (refused,) = (await call.post("/v1/tasks/retry", {"ids": ids})).body["refused"]
    assert (refused["id"], "submit a new task" in refused["error"]) == (id_text(KEYED[0]), True)
    assert await listed(call, "state=dead") == [refused["id"]]
    await call.post("/v1/tasks/close", {"ids": [refused["id"]], "reason": "lost"})
    assert await listed(call, "state=dead") == []


async def test_a_search_finds_a_dead_letter_that_is_not_parked(node: FakeNode, call: Caller) -> None:
    session = join_newest(node)
    await call.post("/v1/tasks", {"tasks": [TASK] * 2})
    node.settle(session, one(1), Result.DEAD)
    node.apply(DoubtRuns(wall_ms()))
    assert await listed(call, "state=dead&text=4711") == ["1"]


@pytest.mark.parametrize(
    ("state", "result", "ending"),
    [("suspect", Result.DOUBT, Ending.DOUBT), ("executed", Result.DONE, Ending.DONE)],
)
async def test_a_task_without_a_message_is_listed_in_its_state(
    node: FakeNode, call: Caller, state: str, result: Result, ending: Ending
) -> None:
    node.apply(AllocateIds(1))
    end(node, node.join(), 1, result, ending)
    assert await listed(call, f"state={state}") == ["1"]


@pytest.mark.parametrize("limit", [1, 2, 50])
async def test_a_retry_without_a_message_is_listed_as_waiting(
    node: FakeNode, call: Caller, limit: int
) -> None:
    session = join_newest(node)
    await call.post("/v1/tasks", {"tasks": [TASK] * 2})
    for task_id in (1, *KEYED):
        end(node, session, task_id, Result.RETRY, Ending.RETRY)
    node.apply(DoubtRuns(wall_ms()))
    lost = [*map(id_text, sorted(KEYED))]
    assert await listed(call, "state=waiting", limit) == ["1", "2", *lost]
    assert await listed(call, "state=waiting&handler=shop.mail", limit) == lost


@pytest.mark.parametrize("state", ["dead", "cancelled"])
async def test_a_retry_is_advised_only_if_the_log_has_the_task(
    node: FakeNode, call: Caller, state: str
) -> None:
    session = join_newest(node)
    await call.post("/v1/tasks", TASK)
    for task_id in (1, KEYED[0]):
        if state == "dead":
            end(node, session, task_id, Result.DEAD, Ending.DEAD)
        else:
            node.apply(Cancel(ids_of([task_id]), "ann"))
    for name, can_be_retried in (("1", True), (id_text(KEYED[0]), False)):
        shown = (await call.get(f"/v1/tasks/{name}?ended=1")).body["summary"]
        story = (await call.get(f"/v1/tasks/{name}/why")).body["story"]
        assert (f"oncekeeper task retry {name}" in shown[-1]) == can_be_retried
        assert ["cannot be retried" in each[-1] for each in (shown, story)] == [not can_be_retried] * 2
        assert (await call.post(f"/v1/tasks/{name}/retry")).status == (200 if can_be_retried else 409)


@pytest.mark.parametrize("has_index", [True, False])
@pytest.mark.parametrize(("limit", "bound"), [(1, 2), (2, 1), (50, 2), (50, 2000)])
async def test_the_lists_have_each_open_task_that_the_status_counts(
    node: FakeNode, call: Caller, monkeypatch: pytest.MonkeyPatch, limit: int, bound: int, has_index: bool
) -> None:
    monkeypatch.setattr("oncekeeper.node.views.search.search_lost.LOOKED_AT", bound)
    monkeypatch.setattr("oncekeeper.node.views.search.search_lost.SORTED_AT_ONCE", bound)
    if not has_index:
        monkeypatch.setattr(node.log, "costs", replace(node.log.costs, has_index=False))
    session = join_newest(node)
    await call.post("/v1/tasks", {"tasks": [TASK] * 3})
    node.apply(AllocateIds(6))
    first = node.ledger.counts().allocated - 5
    due = [first, first + 1, KEYED[0]]
    later = [first + 2, first + 3, KEYED[1]]
    running = [first + 4, first + 5, KEYED[2]]
    node.settle(session, ids_of([1, *due]), Result.RETRY)
    node.settle(session, ids_of([2, *later]), Result.RETRY, delay_ms=3_600_000)
    node.claim(session, ids_of([3, *running]))
    node.apply(DoubtRuns(wall_ms()))
    expected = {"waiting": [1, *due], "delayed": [2, *later], "running": [3, *running]}
    for state, ids in expected.items():
        assert await listed(call, f"state={state}", limit) == [*map(id_text, ids)]
    assert await listed(call, "state=retrying", limit) == [*map(id_text, expected["delayed"])]
    counts = (await call.get("/v1/status")).body["tasks"]
    assert {state: counts[state] for state in expected} == dict.fromkeys(expected, 4)


async def test_a_task_that_ends_while_it_is_looked_for_is_not_taken_for_lost(
    node: FakeNode, call: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another node has run it, and has moved the position past it. This node's ledger learns that only later."""
    session = join_newest(node)
    await call.post("/v1/tasks", TASK)
    fence = node.claim(session, one(1))
    node.apply(DoubtRuns(wall_ms()))
    node.log.commit(node.log.ends())
    barriers = itertools.count()

    async def catch_up(timeout_ms: int) -> None:
        if next(barriers) == 1:
            node.apply(Settle(session, (Settlement(fence, one(1), Result.DONE),)))

    monkeypatch.setattr(node, "barrier", catch_up)
    assert await listed(call, "state=running") == []
