"""A node gives its partitions away if it lacks the log or workers for a while, unless it is the last one."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

from oncekeeper.errors import LogUnusable
from oncekeeper.node.pools.events import WorkerFailed, WorkerStarted
from oncekeeper.node.session.assignment import assignment_of
from oncekeeper.node.session.fitness import FAILED_CHECKS, SILENT_CHECKS, Fitness


class Judged:
    def __init__(self, *others: str, group: Any = None) -> None:
        self.group = group
        self.log_is = "well"
        self.ready_workers = 1
        self.notes = dict[str, str]()
        self.session = SimpleNamespace(is_aside=False, correct_ledger=lambda known: asyncio.sleep(0))
        parts: list[Any] = [
            SimpleNamespace(node_id="n1"),
            self,
            True,
            SimpleNamespace(slots=lambda kind: self.ready_workers, return_waiting=lambda why: None),
            SimpleNamespace(
                served_queues=lambda: dict.fromkeys(("n1", *others)), session_of=lambda node: None
            ),
            self.session,
            self.notes,
        ]
        assignment = assignment_of(parts[0], self, parts[4], self.session, self.notes, lambda event: None)
        assignment.assign = lambda: None
        self.fitness = Fitness(*parts, assignment)

    async def query(self, work: object) -> None:
        while self.log_is == "silent":
            await asyncio.sleep(0)
        if self.log_is == "refused":
            raise LogUnusable("connection\n refused")

    async def after(self, looks: int) -> tuple[str, bool]:
        for _ in range(looks):
            await self.fitness.check()
            await asyncio.sleep(0)
        return self.fitness.lacks, self.session.is_aside


async def test_a_short_outage_moves_no_partition_and_a_long_one_does_until_it_is_over() -> None:
    node = Judged("n2")
    node.log_is = "refused"
    assert await node.after(FAILED_CHECKS) == ("", False)
    assert await node.after(1) == ("log", True)
    assert node.notes == {"unfit": "the task log cannot be reached: connection refused"}
    node.log_is = "well"
    assert (await node.after(2), node.notes) == (("", False), {})


async def test_a_log_that_does_not_answer_counts_as_lost() -> None:
    node = Judged("n2")
    node.log_is = "silent"
    assert await node.after(SILENT_CHECKS) == ("", False)
    assert (await node.after(1), node.fitness.is_log_silent) == (("log", True), True)
    node.log_is = "well"
    assert (await node.after(2), node.fitness.is_log_silent) == (("", False), False)


async def test_the_last_node_keeps_its_partitions() -> None:
    node = Judged()
    node.log_is = "refused"
    assert await node.after(20) == ("log", False)


async def test_a_node_outside_of_its_group_goes_on_trying_to_join_it() -> None:
    node = Judged("n2", group=SimpleNamespace(outside="the consumer group: not authorized"))
    assert await node.after(20) == ("log", False)


async def test_a_worker_that_cannot_start_counts_only_if_no_other_is_ready() -> None:
    node = Judged("n2")
    node.fitness.noticed(WorkerFailed("io", "ImportError: shop\nTraceback", 1.0))
    assert await node.after(20) == ("", False)
    node.ready_workers = 0
    assert await node.after(FAILED_CHECKS) == ("workers", True)
    node.fitness.noticed(WorkerStarted(17, "io"))
    assert await node.after(1) == ("", False)
