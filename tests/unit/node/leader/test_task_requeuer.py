"""The leader judges parked tasks only by a ledger that has caught up."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest

from oncekeeper.dedup.ids import ids_of
from oncekeeper.log.memory import MemoryLog
from oncekeeper.log.port import ParkedTask, TaskLog
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.wire import encode_task
from oncekeeper.node.effects.retrying_log import RetryingLog
from oncekeeper.node.leader.task_requeuer import TaskRequeuer
from oncekeeper.raft.ledger.ledger import Ledger, LedgerSettings, TaskState

RETRIED = TaskState("waiting", why="retry")
REVIVED = TaskState("waiting", why="revived")
DEAD = TaskState("dead", why="")


@pytest.mark.parametrize(
    ("old", "new", "barriers", "leads", "is_appended"),
    [
        pytest.param(RETRIED, DEAD, [True], True, False, id="it has died since"),
        pytest.param(RETRIED, DEAD, [False, True], True, False, id="the first barrier fails"),
        pytest.param(RETRIED, DEAD, [False], False, False, id="the leader is deposed"),
        pytest.param(DEAD, REVIVED, [True], True, True, id="it was revived since"),
    ],
)
def test_a_parked_task_is_judged_after_the_ledger_has_caught_up(
    old: TaskState, new: TaskState, barriers: list[bool], leads: bool, is_appended: bool
) -> None:
    log = MemoryLog()
    ids = ids_of([7])
    message = encode_task(TaskBatch(queue="default", handler="pay", ids=ids, bodies=(b"{}",)))
    log.park([ParkedTask("dead", 7, message, "why", 1)])
    ledger = SimpleNamespace(describe=lambda _: old, now_ms=0, settings=LedgerSettings())
    answers = iter(barriers)

    async def barrier() -> bool:
        if has_caught_up := next(answers):
            ledger.describe = lambda _: new
        return has_caught_up

    class Here:
        async def run(self, work: Callable[[TaskLog], Any]) -> Any:
            return work(log)

    sweeping = TaskRequeuer(
        cast(Ledger, ledger), cast(RetryingLog, Here()), lambda: leads, barrier, lambda _: None
    )
    asyncio.run(sweeping.all())
    assert len(log.find(7)) == is_appended
    assert bool(log.find_parked(ids)) != is_appended


@pytest.mark.parametrize(
    ("standing", "copies"),
    [
        (TaskState("claimed"), [1, 1]),
        (TaskState("suspect"), [1, 2]),
        (TaskState("suspect", held_by="a"), [0, 0]),
    ],
)
def test_a_freed_task_that_a_former_owner_has_claimed_meanwhile_is_appended_and_stays_parked(
    standing, copies
):
    log = MemoryLog()
    ids = ids_of([7])
    found = []
    message = encode_task(TaskBatch(queue="default", handler="pay", ids=ids, bodies=(b"{}",)))
    log.park([ParkedTask("suspect", 7, message, "why", 1)])
    ledger = SimpleNamespace(describe=lambda _: standing, now_ms=0, settings=LedgerSettings())
    disk = SimpleNamespace(run=AsyncMock(side_effect=lambda work: work(log)))
    requeuer = TaskRequeuer(ledger, disk, lambda: True, AsyncMock(), lambda _: None)
    for look in (requeuer.those(ids), requeuer.all()):
        asyncio.run(look)
        found.append(len(log.find(7)))
    assert (found, len(log.find_parked(ids))) == (copies, 1)
