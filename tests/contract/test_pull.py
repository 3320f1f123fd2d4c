"""Programs that ask for tasks: each task goes to one of them, and stays in doubt if its end is unknown."""

from __future__ import annotations

import asyncio
import os
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from uuid import NAMESPACE_URL, uuid5

import msgspec
import playwright
import pytest

from oncekeeper.chaos.harness.waiting import eventually_async
from oncekeeper.connection.discovery import role_token
from oncekeeper.dedup.ids import Ids
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.pools.evidence import read_testimony
from oncekeeper.raft.ledger.commands import AllocateIds, Fact, RaiseVersion, Result
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.worker.messages import WITHHELD, Ended, Mode
from tests.support.http_node import TOKEN, Caller, FakeNode, one
from tests.support.worker_pool import Bench, bench, body

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "any_language"
NODE_JS = Path(playwright.__file__).parent / "driver" / "node"
SEND = "letters.send"


@asynccontextmanager
async def pulling(node: FakeNode, folder: Path) -> AsyncIterator[Bench]:
    """Gives the example's application to this node."""
    async with bench(folder / "work", app="pulled:app", app_dir=EXAMPLE) as it:
        node.handlers, node.pulled = it.pools.handlers, it.pools.pulled
        yield it


def named(request: str) -> str:
    return str(uuid5(NAMESPACE_URL, request))


async def pull(call: Caller, request: str, **more: Any) -> list[dict[str, Any]]:
    answer = await call.post("/v1/pull", {"handlers": [SEND], "request": named(request), **more})
    assert answer.status == 200, answer.body
    tasks: list[dict[str, Any]] = answer.body["tasks"]
    return tasks


async def asking(
    node: FakeNode, call: Caller, request: str, **more: Any
) -> asyncio.Task[list[dict[str, Any]]]:
    """Returns when the node has the request, so that it wants tasks."""
    waiting = asyncio.create_task(pull(call, request, **more))
    await is_asked(node)
    return waiting


async def is_asked(node: FakeNode) -> None:
    await eventually_async("a request is open", lambda: node.pulled._wanted[SEND])


async def test_a_task_goes_to_one_program_and_ends_as_it_says(
    node: FakeNode, call: Caller, tmp_path: Path
) -> None:
    async with pulling(node, tmp_path) as it:
        waiting = await asking(node, call, "the first", tasks_max=5)
        number = it.submit(SEND, [body(to=name) for name in "abcde"])
        tasks = await waiting
        assert 0 < tasks[0].pop("ttr_ms") <= 10_000
        assert tasks[0] == {
            "mode": "run", "task": "1", "handler": SEND, "attempt": 1, "fence": 5, "arguments": {"to": "a"},
        }  # fmt: skip
        assert [task["task"] for task in tasks] == ["1", "2", "3", "4", "5"]
        await asyncio.sleep(0.01)  # the rest of their time is told in whole milliseconds
        again = await pull(call, "the first")
        assert [task["task"] for task in again] == ["1", "2", "3", "4", "5"], "the answer was lost"
        assert again[1]["ttr_ms"] < tasks[1]["ttr_ms"], "it has less time now"
        assert await pull(call, "the second", wait_ms=0) == []
        ends = [
            {"ended": "done", "result": {"receipt": 7}},
            {"ended": "failed", "again_ms": 7000},
            {"ended": "refused", "error": "no address" * 1000},
            {"ended": "doubt", "error": "the post office does not answer"},
        ]
        said = [{"task": task["task"], "fence": 5, **end} for task, end in zip(tasks, ends, strict=False)]
        assert (await call.post("/v1/pull/answers", {"answers": said})).body == {"late": []}
        assert [task["task"] for task in await pull(call, "the first")] == ["5"]
        more = {"task": "5", "fence": 5, "ttr_ms": 60_000}
        assert (await call.post("/v1/pull/extend", more)).body == {"extended": True}
        it.pools.stop_task(5)  # somebody cancels it
        assert (await call.post("/v1/pull/extend", more)).body == {"extended": False}
        ended = await it.ends(number, 5)
        assert [(part.ended, part.error) for part in ended] == [
            (Ended.DONE, ""),
            (Ended.RAISED, "the program that pulled the task gave no reason"),
            (Ended.INVALID, ("no address" * 1000)[:1999] + "…"),
            (Ended.CRASHED, "the post office does not answer"),
            (Ended.TIMED_OUT, "it was cancelled while a program had it"),
        ]
        assert ended[0].results == (b'{"receipt":7}',)
        assert [part.again_ms for report in it.reports for part in report.parts if part.again_ms] == [
            7000,
            60_000,
        ]


async def test_one_answer_has_not_more_than_some_megabytes(
    node: FakeNode, call: Caller, tmp_path: Path
) -> None:
    async with pulling(node, tmp_path) as it:
        large = body(to="a" * 250_000)
        waiting = await asking(node, call, "the first", tasks_max=100)
        numbers = [it.submit(SEND, [large] * 5, start=first) for first in range(1, 21, 5)]
        assert len(await waiting) == 16
        assert [part.ended for part in await it.ends(numbers[-1], 4)] == [Ended.NOT_STARTED] * 4


async def test_tasks_that_were_claimed_for_a_request_that_has_ended_are_given_back(
    node: FakeNode, call: Caller, tmp_path: Path
) -> None:
    async with pulling(node, tmp_path) as it:
        assert await pull(call, "the first", wait_ms=0) == []
        assert await it.states(SEND, body(to="ann")) == [Ended.NOT_STARTED]


async def test_a_late_answer_decides_about_a_task_in_doubt(
    node: FakeNode, call: Caller, tmp_path: Path
) -> None:
    async with pulling(node, tmp_path) as it:
        node.apply(AllocateIds(2))
        session = node.join()
        fence = node.settle(session, Ids(((1, 2),)), Result.DOUBT)
        late = [
            {"task": "1", "fence": fence, "ended": "done"},
            {"task": "2", "fence": fence + 1, "ended": "done"},
        ]
        assert (await call.post("/v1/pull/answers", {"answers": late})).body == {
            "late": [{"task": "1", "outcome": "ruled"}, {"task": "2", "outcome": "lost again"}]
        }
        assert [node.ledger.describe(task).state for task in (1, 2)] == ["executed", "suspect"]
        # The same answer also counts if a program is being asked just then whether the task took effect.
        number = it.submit(SEND, [body(to="b")], mode=Mode.CHECK, start=2, fence=fence)
        (task,) = await pull(call, "the check")
        assert (task["mode"], task["fence"]) == ("check", fence)
        await call.post("/v1/pull/answers", {"answers": [{"task": "2", "fence": fence, "ended": "done"}]})
        assert [part.ended for part in await it.ends(number, 1)] == [Ended.TRUE]


async def test_two_checks_of_one_task_each_get_an_answer_of_their_own(node, call, tmp_path):
    async with pulling(node, tmp_path) as it:
        numbers = [it.submit(SEND, [body(to="a"), body(to="b")], mode=Mode.CHECK) for _ in range(2)]
        firsts = await pull(call, "the first", tasks_max=5)
        assert [task["task"] for task in firsts] == ["1", "2"]
        waiting = await asking(node, call, "the second", tasks_max=5, wait_ms=20_000)
        answers = [{"task": task["task"], "fence": task["fence"], "ended": "failed"} for task in firsts]
        await call.post("/v1/pull/answers", {"answers": answers})
        assert [task["task"] for task in await waiting] == ["1", "2"]
        await call.post("/v1/pull/answers", {"answers": [each | {"ended": "done"} for each in answers]})
        ends = [{part.ended for part in await it.ends(number, 2)} for number in numbers]
        assert ends == [{Ended.FALSE}, {Ended.TRUE}]


@pytest.mark.thinned(3)
@pytest.mark.parametrize(
    ("ended", "on_doubt", "is_last"),
    [
        ("failed", "hold", [True, False]),
        ("failed", "check", [False, False]),
        ("refused", "hold", [True, True]),
    ],
)
async def test_a_late_failure_uses_up_a_retry_as_one_in_time_does(
    node, call, tmp_path, ended, on_doubt, is_last
):
    async with pulling(node, tmp_path):
        node.apply(AllocateIds(1))
        session = node.join()
        task = one(1)
        node.handlers = {SEND: msgspec.structs.replace(node.handlers[SEND], on_doubt=on_doubt)}
        node.log.append([TaskBatch(queue="default", handler=SEND, ids=task, bodies=(b"{}",))])
        for version in range(2, NEWEST + 1):
            node.apply(RaiseVersion(version, (session,)))
        fence = node.settle(session, task, Result.DOUBT)
        await call.post("/v1/pull/answers", {"answers": [{"task": "1", "fence": fence, "ended": ended}]})
        ((_, past),) = node.ledger.pasts(task)
        assert [past.is_given_up(retries) for retries in (0, 1)] == is_last


async def test_a_program_cannot_decide_about_tasks_that_the_nodes_run_themselves(
    node: FakeNode, call: Caller, tmp_path: Path
) -> None:
    async with pulling(node, tmp_path):
        node.apply(AllocateIds(2))
        node.log.append(
            [
                TaskBatch(queue="default", handler=name, ids=one(number), bodies=(b"{}",))
                for number, name in enumerate(("shop.charge", SEND), 1)
            ]
        )
        fence = node.settle(node.join(), Ids(((1, 2),)), Result.DOUBT)
        said = [{"task": task, "fence": fence, "ended": "failed"} for task in ("1", "2")]
        answer = await call.post("/v1/pull/answers", {"answers": said}, token=role_token(TOKEN, "pull"))
        assert answer.body["late"] == [
            {"task": "1", "outcome": "shop.charge has no kind='pulled'"},
            {"task": "2", "outcome": "ruled"},
        ]
        assert [node.ledger.describe(task).state for task in (1, 2)] == ["suspect", "waiting"]


async def test_after_the_death_of_a_node_only_tasks_that_were_fetched_are_in_doubt(
    node: FakeNode, call: Caller, tmp_path: Path
) -> None:
    async with pulling(node, tmp_path) as it:
        waiting = await asking(node, call, "the first", tasks_max=2)
        it.submit(SEND, [body(to=name) for name in "abc"])
        assert len(await waiting) == 2
        await call.post("/v1/pull/answers", {"answers": [{"task": "1", "fence": 5, "ended": "done"}]})
        it.pools.kill_all()
        assert await pull(call, "the second", wait_ms=0) == []
    evidence = read_testimony(tmp_path / "work", 1)
    facts = {fact.fact: fact.ids for fact in evidence.facts}
    assert (evidence.complete, facts.get(Fact.FINISHED), facts.get(Fact.STARTED)) == (True, one(1), one(2))


async def test_bad_requests_name_the_field_and_the_rule(node: FakeNode, call: Caller, tmp_path: Path) -> None:
    async with pulling(node, tmp_path):
        wrong = await call.post("/v1/pull", {"handlers": ["letters.burn"], "request": named("any")})
        assert (wrong.status, wrong.body["field"]) == (400, "handlers")
        assert "'letters.burn' is no handler with kind=\"pulled\"" in wrong.body["error"]
        wrong = await call.post("/v1/pull", {"handlers": [SEND], "request": "1"})
        assert (wrong.status, wrong.body["field"]) == (400, "request")
        node.takes_work = False
        assert (await call.post("/v1/pull", {"handlers": [SEND], "request": named("any")})).status == 503


@pytest.mark.nightly
async def test_the_example_in_javascript_writes_each_letter_once(
    node: FakeNode, call: Caller, tmp_path: Path
) -> None:
    async with pulling(node, tmp_path) as it:
        access = {
            "ONCEKEEPER_CLUSTER": f"http://127.0.0.1:{call.port}",
            "ONCEKEEPER_TOKEN": role_token(TOKEN, "pull"),
        }
        (tmp_path / "letters").mkdir()
        program = subprocess.Popen(
            [NODE_JS, EXAMPLE / "pull.js", tmp_path / "letters"], env=os.environ | access
        )
        try:
            await is_asked(node)
            parts = await it.run(SEND, body(to="ann"), body(to=""), body(to="bob"))
            assert [part.ended for part in parts] == [Ended.DONE, Ended.INVALID, Ended.DONE]
            assert parts[0].results == (b'"sent to ann"',)
            assert await it.states(SEND, body(to="ann"), mode=Mode.CHECK) == [Ended.TRUE]
        finally:
            program.kill()
            program.wait()
        assert sorted(path.name for path in (tmp_path / "letters").iterdir()) == ["1.letter", "3.letter"]


async def test_a_withheld_task_goes_to_no_program_and_a_pulled_one_goes_on(
    node: FakeNode, call: Caller, tmp_path: Path
) -> None:
    async with pulling(node, tmp_path) as it:
        waiting = await asking(node, call, "the first")
        pulled = it.submit(SEND, [body(to="a")])
        assert [task["task"] for task in await waiting] == ["1"]
        waiting = await asking(node, call, "the second")
        withheld = it.submit(SEND, [body(to="b")], start=2)
        it.pools.withhold([1, 2])
        it.submit(SEND, [body(to="c")], start=3)
        assert [task["task"] for task in await waiting] == ["3"]
        await call.post("/v1/pull/answers", {"answers": [{"task": "1", "fence": 5, "ended": "done"}]})
        ends = [*await it.ends(pulled, 1), *await it.ends(withheld, 1)]
        assert [(each.ended, each.error) for each in ends] == [
            (Ended.DONE, ""),
            (Ended.NOT_STARTED, WITHHELD),
        ]
