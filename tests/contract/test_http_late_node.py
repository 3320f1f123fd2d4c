"""A node that has not recorded some of the ledger's decisions answers like the others."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import AsyncExitStack
from dataclasses import dataclass
from itertools import cycle
from pathlib import Path
from typing import Any

import msgspec
import pytest

from oncekeeper.dedup.ids import Ids
from oncekeeper.node import fan_out
from oncekeeper.node.api import PeerAnswer
from oncekeeper.node.history.model import (
    Attempt,
    Ending,
    EventKind,
    OutputLine,
    RecordedEvent,
    TaskOutput,
    recorded,
)
from oncekeeper.node.views.search import search_decided
from oncekeeper.node.views.task import decisions
from oncekeeper.node.views.task.texts import when
from oncekeeper.raft.ledger.codec import encode_proposal
from oncekeeper.raft.ledger.commands import Cancel, Command, Proposal, Result, Revive, Rule, Verdict
from tests.support.http_node import NOW_MS, Caller, FakeNode, one, serving

TASK = {"handler": "shop.charge", "body": {"order_id": 1}}


@dataclass
class Pair:
    """Two nodes with one ledger and one log. What is done through a node is recorded only by that node."""

    n1: FakeNode
    n2: FakeNode
    calls: tuple[Caller, Caller]

    def decide(self, command: Command, **recorded_ms: int) -> None:
        """Applies a command. Only the named nodes record it, each with its time."""
        index = self.n1.ledger.applied_index + 1
        effects = self.n1.ledger.apply(index, encode_proposal(Proposal(100 + index, 1, (command,))))
        for name, at_ms in recorded_ms.items():
            getattr(self, name).records.add_events(recorded(effects, at_ms))

    async def get(self, path: str) -> Any:
        """Returns the answer, which both nodes must agree in."""
        first, second = [(await call.get(path)).body for call in self.calls]
        assert first == second
        return first

    async def listed(self, query: str, limit: int = 1) -> list[tuple[str, str]]:
        """Returns the id and the end of each task. The pages come from the nodes in turn."""
        rows = []
        after = ""
        calls = cycle(self.calls)
        while after is not None:
            page = (await next(calls).get(f"/v1/tasks?{query}&limit={limit}&after={after}")).body
            assert page["unreachable"] == []
            rows += [(row["id"], row["ended"]) for row in page["tasks"]]
            after = page["next"]
        return rows


def connect(node: FakeNode, name: str, call: Caller) -> None:
    async def ask_peer(peer: str, method: str, path: str, body: Any = None, **_: int) -> PeerAnswer:
        answer = await call.ask(method, path)
        return PeerAnswer(answer.status, answer.body)

    node.peers = {name: f"127.0.0.1:{call.port}"}
    node.ask_peer = ask_peer


@pytest.fixture
def pair(
    node: FakeNode, call: Caller, loop: asyncio.Runner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Pair]:
    monkeypatch.setattr(fan_out.ask_all, "__defaults__", (60_000,))  # a slow machine makes no node silent
    late = FakeNode(tmp_path, "n2", node.ledger)
    late.log = node.log
    served = AsyncExitStack()
    other = loop.run(served.enter_async_context(serving(late)))
    connect(node, "n2", other)
    connect(late, "n1", call)
    loop.run(call.post("/v1/tasks", {"tasks": [TASK] * 12}))
    yield Pair(node, late, (call, other))
    loop.run(served.aclose())


def cancel(first: int, count: int = 1) -> Cancel:
    return Cancel(Ids(((first, count),)), "ana")


@pytest.mark.parametrize(("limit", "looked_at"), [(1, 1000), (50, 2), (2, 3), (50, 4)])
async def test_each_cancel_is_listed_once_and_in_order_if_any_node_has_recorded_it(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, limit: int, looked_at: int
) -> None:
    for module in (decisions, search_decided):
        monkeypatch.setattr(module, "LOOKED_AT_MAX", looked_at)
    pair.decide(cancel(1), n2=NOW_MS + 1)
    pair.decide(cancel(2, 5), n1=NOW_MS + 2, n2=NOW_MS + 900)  # n2 ran an older program, and was down
    pair.decide(cancel(7, 2), n1=NOW_MS + 3)
    pair.decide(cancel(9), n2=NOW_MS + 4)
    pair.decide(Revive(one(1), "ana"), n1=NOW_MS + 5)
    pair.decide(cancel(1), n1=NOW_MS + 6)

    ends = {1: 6, 9: 4, 7: 3, 8: 3, 2: 2, 3: 2, 4: 2, 5: 2, 6: 2}
    expected = [(str(number), when(NOW_MS + after_ms)) for number, after_ms in ends.items()]
    assert await pair.listed("state=cancelled", limit) == expected
    assert await pair.listed(f"state=cancelled&since={when(NOW_MS + 3)}", limit) == expected[:4]
    assert await pair.listed(f"state=cancelled&until={when(NOW_MS + 4)}", limit) == expected[2:]


async def test_a_search_by_text_shows_when_a_task_was_cancelled(pair: Pair) -> None:
    pair.decide(cancel(3), n1=NOW_MS + 1)
    (row,) = (await pair.get("/v1/tasks?state=cancelled&text=charge"))["tasks"]
    assert (row["id"], row["ended"]) == ("3", when(NOW_MS + 1))


async def test_a_task_that_counts_as_executed_after_a_doubt_is_listed_once(pair: Pair) -> None:
    fence = pair.n1.settle(pair.n1.join(), one(1), Result.DOUBT)
    head = one(1), "default", "shop.charge", "n2", fence, 1
    pair.n2.records.add_attempts([Attempt(*head, NOW_MS, NOW_MS, NOW_MS, Ending.LAPSED)])
    pair.decide(Rule(one(1), Verdict.EXECUTED, "testimony", "", fence), n1=NOW_MS + 5)

    assert await pair.listed("state=executed") == [("1", when(NOW_MS + 5))]
    assert len((await pair.get("/v1/tasks?state=executed"))["tasks"]) == 1


async def test_a_merged_task_shows_the_output_of_its_last_lead(pair: Pair) -> None:
    pair.decide(cancel(1))
    merged = RecordedEvent(1, 0, EventKind.MERGED, one(1), NOW_MS, what="cancelled", by="2")
    pair.n2.records.add_events([merged])
    pair.n1.records.add_events([msgspec.structs.replace(merged, index=2, by="3")])
    pair.n1.records.add_output(TaskOutput("3", 5, 1, NOW_MS, (OutputLine(NOW_MS, 20, "it has begun"),)))
    pair.n1.records.flush()

    (attempt,) = (await pair.get("/v1/tasks/1/logs"))["attempts"]
    assert [line["text"] for line in attempt["lines"]] == ["it has begun"]


async def test_each_list_names_the_nodes_whose_records_it_lacks(node: FakeNode, call: Caller) -> None:
    await call.post("/v1/tasks", {"tasks": [TASK] * 3})
    await call.post("/v1/tasks/1/cancel")
    session = node.join()
    node.settle(session, one(2), Result.DOUBT)
    node.settle(session, one(3), Result.RETRY, 60_000)
    node.peers = {"n2": "127.0.0.1:9"}
    for path in ("tasks?state=cancelled", "tasks?state=suspect", "tasks?state=delayed", "suspects"):
        assert (await call.get(f"/v1/{path}")).body["unreachable"] == ["n2"], path


async def test_a_node_of_an_earlier_release_counts_as_having_no_decisions(
    node: FakeNode, call: Caller
) -> None:
    await call.post("/v1/tasks", TASK)
    await call.post("/v1/tasks/1/cancel")
    node.peers = {"n2": "127.0.0.1:9"}
    node.answers["n2"] = lambda method, path: PeerAnswer(404, {"error": f"{method} {path}: Not Found"})
    page = (await call.get("/v1/tasks?state=cancelled")).body
    assert ([row["id"] for row in page["tasks"]], page["unreachable"]) == (["1"], [])


@pytest.mark.parametrize(
    "query", ["state=cancelled&after=9.0.0", "state=waiting&after=0.0", "after=n1:9.0", "text=a"]
)
async def test_each_page_says_if_the_ledger_may_be_behind(node: FakeNode, call: Caller, query: str) -> None:
    for node.quorum in (True, False):
        assert (await call.get(f"/v1/tasks?{query}")).body["stale"] is not node.quorum


async def test_attempts_that_were_settled_together_are_listed_newest_first(pair: Pair) -> None:
    fence = pair.n1.settle(pair.n1.join(), Ids(((1, 3),)), Result.DONE)
    pair.n1.records.add_attempts(
        Attempt(
            one(number), "default", "shop.charge", "n1", fence, 1, NOW_MS, NOW_MS, NOW_MS + ms, Ending.DONE
        )
        for number, ms in ((1, 9000), (2, 1000), (3, 5000))
    )
    assert [number for number, _ in await pair.listed("state=executed")] == ["1", "3", "2"]
