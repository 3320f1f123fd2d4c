"""Requests that arrive together share a validation and a commit, and each gets its own outcome."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import pytest

from oncekeeper.dedup.ids import Ids, keyed_id
from oncekeeper.errors import KeyConflict
from oncekeeper.log.group_commit import Batches, Outcome, store_together
from oncekeeper.log.memory import MemoryLog
from oncekeeper.log.port import UnknownAppend, Unsent
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.api import Unavailable
from oncekeeper.node.operations import shared_calls
from oncekeeper.node.operations.shared_submits import SMALL_TASKS, SharedSubmits, WrongBody


class Parts:
    """A worker and a log. The disk syncs only while ``syncs`` is set."""

    def __init__(self) -> None:
        self.log = MemoryLog(3)
        self.questions: list[tuple[str, str, int]] = []
        self.commits: list[int] = []
        self.error: Exception | None = None
        self.syncs = asyncio.Event()
        self.syncs.set()
        self.shared = SharedSubmits(self.validate, self.store)

    async def validate(self, handler: str, queue: str, bodies: Sequence[bytes]) -> WrongBody:
        self.questions.append((handler, queue, len(bodies)))
        if b"hangs" in bodies:
            await asyncio.Event().wait()
        if b"crashes" in bodies:
            raise Unavailable("no worker could validate")
        return (bodies.index(b"wrong"), "no fit") if b"wrong" in bodies else None

    async def store(self, submits: list[Batches]) -> list[Outcome]:
        self.commits.append(len(submits))
        await self.syncs.wait()
        if self.error is not None:
            raise self.error
        return store_together(self.log, submits).outcomes

    def append(self, *batches: TaskBatch) -> asyncio.Task[None]:
        return asyncio.create_task(self.shared.append(batches))

    async def until_commits(self, count: int) -> None:
        async with asyncio.timeout(60):
            while len(self.commits) < count:
                await asyncio.sleep(0)


def task(number: int, count: int = 1) -> TaskBatch:
    return TaskBatch(handler="f", ids=Ids(((number, count),)), bodies=(b"{}",) * count)


def keyed(body: bytes) -> TaskBatch:
    return TaskBatch(handler="f", ids=Ids(keys=(keyed_id("default", "k"),)), bodies=(body,), keys=("k",))


async def test_requests_share_one_question_for_each_handler_and_queue() -> None:
    it = Parts()
    kinds = [("f", "mail"), ("g", "mail"), ("f", "mail"), ("f", "pay")]
    found = await asyncio.gather(*(it.shared.validate(*kind, [b"{}", b"{}"]) for kind in kinds))
    assert (found, it.questions) == ([None] * 4, [("f", "mail", 4), ("g", "mail", 2), ("f", "pay", 2)])


async def test_a_body_that_is_wrong_or_ends_the_worker_fails_only_its_own_request() -> None:
    it = Parts()
    requests = [("f", [b"{}"]), ("g", [b"crashes"]), ("f", [b"{}", b"wrong"]), ("g", [b"{}"])]
    found = await asyncio.gather(
        *(it.shared.validate(name, "mail", bodies) for name, bodies in requests), return_exceptions=True
    )
    assert (found[0], type(found[1]), found[2], found[3]) == (None, Unavailable, (1, "no fit"), None)


async def test_a_question_that_hangs_does_not_hold_up_later_ones() -> None:
    it = Parts()
    hanging = asyncio.create_task(it.shared.validate("f", "mail", [b"hangs"]))
    while not it.questions:
        await asyncio.sleep(0)
    assert await asyncio.wait_for(it.shared.validate("f", "mail", [b"{}"]), 60) is None
    hanging.cancel()


async def test_nobody_is_answered_before_the_sync_and_those_that_came_meanwhile_share_the_next(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(shared_calls, "OVERDUE_S", 600)
    it = Parts()
    it.syncs.clear()
    requests = [it.append(task(1))]
    await it.until_commits(1)
    for number in (2, 3, 4):
        requests.append(it.append(task(number)))
        await asyncio.sleep(0)
    assert not any(each.done() for each in requests)
    requests.pop().cancel()  # its client has gone
    it.syncs.set()
    await asyncio.gather(*requests)
    assert (it.commits, sum(it.log.ends().values())) == ([1, 3], 4)


async def test_a_commit_waits_for_the_clients_of_the_last_one_but_a_lone_client_for_nobody(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def client(pause_s: float, *numbers: int) -> None:
        for number in numbers:
            await it.shared.append([task(number)])
            await asyncio.sleep(pause_s)

    monkeypatch.setattr(shared_calls, "COMPANY_S", 600)
    monkeypatch.setattr(shared_calls, "COMPANY_S_MAX", 600)
    it = Parts()
    async with asyncio.timeout(60):
        await client(0, 1, 2, 3)
        await asyncio.gather(client(0, 11, 12, 13), client(0.02, 21, 22, 23))
    assert it.commits == [1, 1, 1, 2, 2, 2]


async def test_a_request_with_a_conflicting_key_stores_nothing_and_fails_alone() -> None:
    it = Parts()
    requests = [it.append(keyed(b"{}")), it.append(task(1), keyed(b'{"a":1}')), it.append(task(2))]
    found = await asyncio.gather(*requests, return_exceptions=True)
    assert (found[0], type(found[1]), found[2], it.commits) == (0, KeyConflict, 0, [3])
    assert [len(it.log.find(number)) for number in (1, 2)] == [0, 1]


@pytest.mark.parametrize("error", [Unsent("the disk is full"), UnknownAppend("the commit did not return")])
async def test_all_requests_of_a_commit_learn_what_is_known_of_it(error: Exception) -> None:
    it = Parts()
    it.error = error
    requests = [it.append(task(1)), it.append(task(2)), it.append(task(3, SMALL_TASKS + 1))]
    assert await asyncio.gather(*requests, return_exceptions=True) == [error] * 3
    assert sorted(it.commits) == [1, 2]
    it.error = None
    await it.append(task(1))
    assert len(it.log.find(1)) == 1
