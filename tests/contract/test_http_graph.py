"""The graph of a task: how it groups, and that it says when it may be incomplete."""

from __future__ import annotations

from typing import Any

import pytest

from oncekeeper.cli.task_graph import graph_lines
from oncekeeper.dedup.ids import Ids
from oncekeeper.errors import LogUnusable
from oncekeeper.handle import program
from oncekeeper.log.children import child_of, lists_of
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.flows import with_flows
from oncekeeper.message.times import wall_ms
from oncekeeper.node.history.model import Attempt, Ending
from oncekeeper.node.views.graph import graph, related_tasks
from oncekeeper.raft.ledger.commands import AllocateIds, Result
from tests.support.http_node import NOW_MS, Caller, FakeNode, one


def put(node: FakeNode, handler: str, first: int, count: int = 1, by: str = "", **more: Any) -> None:
    ids = Ids(((first, count),))
    bodies = (b"{}",) * count
    more.setdefault("submitted_ms", wall_ms())
    node.log.append([TaskBatch(handler=handler, ids=ids, bodies=bodies, submitted_by=by, **more)])


async def graph_of(call: Caller, task: int) -> dict[str, Any]:
    return (await call.get(f"/v1/tasks/{task}/graph")).body


async def drawn(call: Caller, task: int) -> list[str]:
    return list(graph_lines(await graph_of(call, task)))


@pytest.fixture(autouse=True)
def _no_hurry(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a busy machine would answer with a part of the graph."""
    monkeypatch.setattr("oncekeeper.node.views.graph.related_tasks.READ_S", 3600.0)


@pytest.fixture(autouse=True)
def _ids(node: FakeNode) -> None:
    node.apply(AllocateIds(200_000))


async def test_a_large_group_is_one_box_and_a_task_in_it_has_its_own(node: FakeNode, call: Caller) -> None:
    put(node, "split", 1)
    put(node, "part", 2, 100_000, "task 1 on host:1 -c")
    put(node, "join", 100_002, by="task 1 on host:1 -c", after=Ids(((2, 100_000),)))
    put(node, "stranger", 100_003, by="task 1 of cluster other on host:1 -c")
    session = node.join()
    node.settle(session, one(1), Result.DONE)
    node.settle(session, Ids(((2, 10),)), Result.DONE)
    node.settle(session, one(50), Result.DEAD)
    assert await drawn(call, 50) == [
        "1 split: executed",
        "├─ submitted 50 part: dead letter  ← this task",
        "│  └─ then 100002 join: blocked",
        "├─ submitted 100002 join (see above)",
        "└─ submitted 99,999 tasks (2-49, …) part: 10 executed, 99,989 waiting",
        "   └─ then 100002 join (see above)",
    ]
    put(node, "last", 100_004, after=one(100_002))
    boxes = (await graph_of(call, 1))["boxes"]
    assert {box["handlers"][0]: box["examples"] or box["states"] for box in boxes[1:]} == {
        "part": {"executed": "2", "waiting": "12", "dead": "50"},
        "join": {"blocked": 1},
        "last": {"waiting": 1},  # as in lists: only the task right behind the failed one is blocked
    }


async def test_a_dependent_of_a_flow_is_blocked_by_a_failed_child(node: FakeNode, call: Caller) -> None:
    put(node, "split", 1)
    put(node, "part", 2, by="task 1 on host:1 -c")
    node.log.keep_lists(lists_of([child_of(1, TaskBatch(handler="part", ids=one(2), bodies=()))]))
    put(node, "join", 3, after=with_flows(one(1), one(1)))
    put(node, "tidy", 4, after=with_flows(one(1), one(1)), if_fails="run")
    session = node.join()
    node.settle(session, one(1), Result.DONE)
    node.settle(session, one(2), Result.DEAD)
    assert {box["handlers"][0]: box["states"] for box in (await graph_of(call, 1))["boxes"][1:]} == {
        "part": {"dead": 1},
        "join": {"blocked": 1},
        "tidy": {"waiting": 1},
    }


async def test_a_group_without_relations_of_its_own_names_its_handlers(node: FakeNode, call: Caller) -> None:
    put(node, "one", 1, 50)
    put(node, "two", 51, 50)
    assert await drawn(call, 7) == [
        "7 one: waiting  ← this task",
        "It is in no chain or group, and it has submitted none.",
    ]
    put(node, "join", 101, after=Ids(((1, 100), (999, 1))))
    assert [(box["count"], box["handlers"]) for box in (await graph_of(call, 7))["boxes"]][:2] == [
        (1, ["one"]),
        (1, ["join"]),
    ]
    put(node, "end", 102, after=Ids(((101, 1), (998, 1))))
    boxes = (await graph_of(call, 102))["boxes"]
    assert (boxes[2]["ids"], boxes[2]["handlers"], boxes[2]["states"]) == (["998"], [], {"unknown": 1})
    assert boxes[3]["handlers"] == ["one", "two"]


async def test_a_long_chain_is_cut_and_says_so(node: FakeNode, call: Caller) -> None:
    for number in range(1, 200):
        put(node, "link", number, after=one(number - 1) if number > 1 else Ids())
    answer = await graph_of(call, 100)
    assert sorted(int(box["ids"][0]) for box in answer["boxes"]) == list(range(70, 130))
    assert [gap for gap in answer["gaps"] if f"nearest {graph.BOXES_MAX}" in gap] == answer["gaps"] != []


async def test_a_bounded_look_begins_near_the_task_and_says_how_far_it_went(
    node: FakeNode, call: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(related_tasks, "BLOCK", 4)
    monkeypatch.setattr(related_tasks, "BLOCKS_MAX", 12)
    for number in range(1, 600):
        at_ms = NOW_MS + number
        monkeypatch.setattr(node.log, "_clock_ms", lambda at_ms=at_ms: at_ms)
        put(node, "any", number, after=one(300) if number in (302, 590) else Ids(), submitted_ms=at_ms)
    answer = await graph_of(call, 300)
    assert [box["ids"] for box in answer["boxes"]] == [["300"], ["302"]]
    assert (answer["gaps"][0][:48], answer["reading"]) == (
        "Only 48 of the log's 599 tasks were searched: th",
        False,
    )


async def test_the_next_look_goes_on_where_the_time_ran_out(
    node: FakeNode, call: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(related_tasks, "READ_S", 1e-9)  # one read
    put(node, "first", 1)
    put(node, "part", 2, 6000, "task 1 on host:1 -c")
    answers = [await graph_of(call, 1)]
    while answers[-1]["reading"]:
        assert "searched so far" in answers[-1]["gaps"][0]
        answers.append(await graph_of(call, 1))
    assert len(answers) > 1
    assert (answers[-1]["boxes"][1]["count"], answers[-1]["gaps"]) == (6000, [])


async def test_it_says_when_the_log_has_deleted_tasks_of_that_time(node: FakeNode, call: Caller) -> None:
    put(node, "old", 1, submitted_ms=NOW_MS)
    put(node, "child", 2, by="task 1 on host:1 -c", submitted_ms=NOW_MS)
    node.settle(node.join(), Ids(((1, 2),)), Result.DONE)
    node.records.add_attempts(
        [Attempt(one(1), "default", "old", "n1", 5, 1, NOW_MS, NOW_MS, NOW_MS, Ending.DONE)]
    )
    node.records.flush()
    node.log.commit(node.log.ends())
    assert node.log.retain(0, NOW_MS + 1) == 2
    put(node, "new", 3)
    assert await drawn(call, 1) == [
        "1 old: executed  ← this task",
        "May be incomplete: The message of task 1 was not found, so it is unknown what came before.",
        "May be incomplete: The log has deleted tasks of that time (log_keep_ms), so some may be missing.",
    ]
    assert (await graph_of(call, 3))["gaps"] == []


async def test_it_says_when_a_worker_of_an_older_release_has_submitted(node: FakeNode, call: Caller) -> None:
    put(node, "parent", 1, submitted_ms=NOW_MS)
    put(node, "child", 2, by="host:1 -c", submitted_ms=NOW_MS + 5)
    put(node, "later", 3)
    node.settle(node.join(), Ids(((1, 1), (3, 1))), Result.DONE)
    for task in 1, 2:
        (gap,) = (await graph_of(call, task))["gaps"]
        assert "older release" in gap
    assert (await graph_of(call, 3))["gaps"] == []


async def test_a_script_of_this_release_is_not_taken_for_an_older_worker(
    node: FakeNode, call: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.argv", ["-c"])
    put(node, "script", 1, by=f"host:1 {program()}", submitted_ms=NOW_MS)
    assert (await graph_of(call, 1))["gaps"] == []


async def test_it_says_that_a_running_task_may_hold_submits_back(node: FakeNode, call: Caller) -> None:
    put(node, "parent", 1)
    node.claim(node.join(), one(1))
    assert (await drawn(call, 1))[1:] == [
        "May be incomplete: It may have submitted tasks that are stored only when it is executed."
    ]


async def test_it_says_when_the_log_cannot_be_read(
    node: FakeNode, call: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise LogUnusable("a key is missing")

    put(node, "first", 1)
    put(node, "second", 2, after=one(1))
    monkeypatch.setattr(node.log, "read", refuse)
    assert await drawn(call, 2) == [
        "1 first: waiting",
        "└─ then 2 second: waiting  ← this task",
        "May be incomplete: The log could not be read: a key is missing",
    ]
