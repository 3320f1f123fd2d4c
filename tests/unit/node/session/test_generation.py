"""A node compares its ledger with the log. tests/chaos/test_generations.py tries whole clusters."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from types import MappingProxyType, SimpleNamespace
from typing import Any, cast
from unittest.mock import patch

import pytest

from oncekeeper.dedup.ids import Ids
from oncekeeper.errors import LogUnusable
from oncekeeper.log.generation import Generation, decode_generation
from oncekeeper.log.memory import MemoryLog
from oncekeeper.log.port import Costs, Unsent
from oncekeeper.log.reach import OFFSETS_MAX, Front, Reach, stream_of
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.cluster.restored import RestoreNote
from oncekeeper.node.coordinator.base.slices import TaskSlice
from oncekeeper.node.session import generation
from oncekeeper.node.session.generation import (
    HORIZONS_SINCE,
    LEASE_MS,
    GenerationGuard,
    LedgerBehind,
    LogIsNew,
    progress_of,
    put_restored_ids,
)
from oncekeeper.node.session.reach import ReachKeeper
from oncekeeper.raft.ledger.commands import Advance, AllocateIds
from oncekeeper.raft.ledger.versions import NEWEST
from tests.support.ledger_driver import Driver

NOW_MS = 1_800_000_000_000


class LogWithLives(MemoryLog):
    life = "first"
    bases: Any = MappingProxyType({})


class Node:
    def __init__(self, log: MemoryLog, *, has_run: bool = True, version: int = 1) -> None:
        self.driver = Driver()
        self.lease_ms = 0
        self.has_majority = True
        if has_run:
            self.driver.join("n1")
            self.driver.do(AllocateIds(10))
        self.driver.raise_version(version)

        async def call(work: Callable[[MemoryLog], Any]) -> Any:
            return work(log)

        async def barrier() -> bool:
            return self.has_majority

        part = cast(Any, SimpleNamespace(run_urgent=call, costs=Costs()))
        clock = cast(Any, SimpleNamespace(lease_ms=lambda: self.lease_ms, wall_ms=lambda: NOW_MS))
        clock.monotonic_ms = clock.lease_ms
        note = RestoreNote(Path("/nonexistent"))
        self.guard = GenerationGuard(part, True, self.driver.ledger, clock, note, barrier, {}, "n1:8001")
        self.reach = ReachKeeper(self.guard, clock)

    async def starts(self, offset: int, count: int = 1, partition: int = 0) -> bool:
        batch = TaskBatch(
            queue="q", handler="h", ids=Ids(((1, count),)), bodies=(b"{}",) * count, submitted_ms=NOW_MS
        )
        writing = asyncio.ensure_future(self.reach.run())
        try:
            return await self.reach.may_start([TaskSlice(partition, 1, offset, batch, 0, count)])
        finally:
            await asyncio.sleep(0)
            writing.cancel()


def log_with_a_task(*, is_settled: bool) -> MemoryLog:
    log = LogWithLives(1)
    log.append([TaskBatch(queue="q", handler="h", ids=Ids(keys=(b"k" * 16,)), bodies=(b"{}",))])
    log.commit({0: int(is_settled)})
    return log


async def test_the_log_of_an_older_release_gets_its_record_from_the_ledger_that_worked_with_it() -> None:
    log = log_with_a_task(is_settled=True)
    node = Node(log)
    await node.guard._compare()
    assert node.guard.is_admitted
    assert log.generation() == Generation(progress=progress_of(node.driver.ledger), ledger_version=1)


async def test_without_a_record_a_new_ledger_is_refused_only_if_tasks_were_settled() -> None:
    await Node(log_with_a_task(is_settled=False), has_run=False).guard._compare()
    with pytest.raises(LedgerBehind, match=r"ledger is empty.*oncekeeper cluster recover"):
        await Node(log_with_a_task(is_settled=True), has_run=False).guard._compare()


async def test_a_ledger_that_has_worked_with_a_log_refuses_a_new_one_also_if_programs_have_submitted() -> (
    None
):
    node = Node(log := log_with_a_task(is_settled=False), version=NEWEST)
    with pytest.raises(LogIsNew, match=r"bring it back.*oncekeeper cluster recover"):
        await node.guard._compare()
    assert (node.guard.is_admitted, log.generation()) == (False, None)


@pytest.mark.parametrize(("version", "is_settled"), [(HORIZONS_SINCE - 1, False), (NEWEST, True)])
async def test_a_log_that_may_be_of_a_release_without_records_is_not_new(
    version: int, is_settled: bool
) -> None:
    node = Node(log_with_a_task(is_settled=is_settled), version=version)
    await node.guard._compare()
    assert node.guard.is_admitted


async def test_no_node_joins_a_new_cluster_before_the_log_has_its_record() -> None:
    node = Node(log := MemoryLog(1), has_run=False, version=NEWEST)
    with patch.object(log, "put_generation", side_effect=Unsent("full")), pytest.raises(Unsent):
        await node.guard._compare()
    assert not node.guard.is_admitted
    await node.guard._compare()
    assert node.guard.is_admitted


async def test_a_log_is_not_new_if_another_node_has_begun_to_work_with_it_during_our_look() -> None:
    log = MemoryLog(1)
    with patch.object(log, "generation", side_effect=[None, Generation(), Generation()]):
        node = Node(log, version=NEWEST)
        await node.guard._compare()
        await node.guard._compare()
    assert node.guard.is_admitted


async def test_a_replica_that_may_lack_the_first_session_does_not_take_a_new_log_into_use() -> None:
    node = Node(log := MemoryLog(1), has_run=False)
    node.has_majority = False
    await node.guard._compare()
    assert (node.guard.is_admitted, log.generation()) == (False, None)


async def test_the_mark_of_a_restore_by_an_older_release_ends_the_nodes_of_before() -> None:
    log = LogWithLives(1)
    node = Node(log)
    await node.guard._compare()
    put_restored_ids(log, 1 << 50)
    with pytest.raises(LedgerBehind, match="the restored one takes the tasks now"):
        await node.guard._compare()


async def test_a_replica_that_may_only_be_behind_the_others_waits_and_does_not_end() -> None:
    log = MemoryLog(1)
    await Node(log).guard._compare()
    late = Node(log, has_run=False)
    late.has_majority = False
    await late.guard._compare()
    assert (late.guard.is_admitted, late.guard.is_sure) == (False, False)


async def test_a_node_claims_nothing_when_its_last_look_is_too_old(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(generation, "CLAIM_WAIT_S", 0)
    node = Node(MemoryLog(1))
    await node.guard._compare()
    node.lease_ms = LEASE_MS - 1
    assert await node.guard.may_claim()
    node.lease_ms = LEASE_MS
    assert not await node.guard.may_claim()


async def test_the_horizon_is_past_a_task_before_it_is_claimed_whatever_its_programs_clock_says() -> None:
    node = await working(log := LogWithLives(1))
    node.guard.has_read(NOW_MS + 3_600_000)
    claiming = asyncio.ensure_future(node.guard.may_claim())
    await asyncio.sleep(0)
    assert not claiming.done()
    await node.guard._compare()
    assert await claiming
    assert (log.generation() or Generation()).horizon_ms > NOW_MS + 3_600_000


async def test_a_claim_that_comes_during_a_write_gets_its_horizon_from_the_next_one() -> None:
    node = await working(log := LogWithLives(1))
    node.driver.join("n2")  # the log must learn of the new session
    claims = []

    async def call(work: Callable[[MemoryLog], Any]) -> Any:
        if isinstance(done := work(log), Generation):
            claims.append(asyncio.ensure_future(node.guard.may_claim()))
            await asyncio.sleep(0)
        return done

    with patch.object(node.guard._log, "run_urgent", call):
        await node.guard._compare()
    await node.guard._compare()
    assert await asyncio.gather(*claims) == [True]


def test_a_record_of_a_newer_format_is_refused() -> None:
    with pytest.raises(LogUnusable, match="format=2 is newer"):
        decode_generation('{"format": 2, "progress": "otherwise"}')


async def working(log: MemoryLog) -> Node:
    if log.generation() is None:
        log.put_generation(Generation())
    node = Node(log, version=NEWEST)
    await node.guard._compare()
    return node


def end_in(log: MemoryLog, submitted_ms: int = NOW_MS) -> float:
    return (log.generation() or Generation()).reach.end(stream_of("q", "h"), 0, submitted_ms)


async def test_the_front_of_a_quiet_line_is_exact() -> None:
    node = await working(log := LogWithLives(1))
    for offset in (0, 2, 4):
        assert (await node.starts(offset, 2), end_in(log)) == (True, offset + 2)
    assert end_in(log, NOW_MS + 1000) == 0


async def test_a_busy_line_seldom_writes_and_is_ahead_by_a_second() -> None:
    node = await working(log := LogWithLives(1))
    ends = set()
    for claim in range(500):
        node.lease_ms = claim * 10
        assert await node.starts(claim * 100, 100)
        ends.add(end_in(log))
    assert len(ends) < 30
    assert 50_000 <= end_in(log) <= 60_000


async def test_a_line_that_is_busy_in_many_partitions_writes_no_more_often() -> None:
    node = await working(log := LogWithLives(12))
    records = set()
    for claim in range(1200):
        node.lease_ms = claim * 5
        assert await node.starts(claim // 12, partition=claim % 12)
        if node.lease_ms >= 2000:
            records.add(repr(log.generation()))
    assert len(records) <= 10  # in four seconds


async def test_a_task_that_was_read_in_a_former_life_is_covered_wherever_it_is_now() -> None:
    log = LogWithLives(1)
    log.bases = {0: 1000}
    assert await (await working(log)).starts(7)
    assert (end_in(log), end_in(log, NOW_MS + 1)) == (float("inf"), 0)


async def test_no_task_starts_beyond_its_front_once_a_recovery_has_begun(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(generation, "CLAIM_WAIT_S", 0.01)
    node = await working(log := LogWithLives(1))
    log.put_generation(Generation(number=1, is_recovering=True))
    assert (await node.starts(0), end_in(log)) == (False, 0)


async def test_after_a_new_life_the_reach_counts_only_for_ledgers_that_have_all_starts_of_the_former(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(generation, "CLAIM_WAIT_S", 0)
    log = LogWithLives(1)
    late = await working(log)
    noticing = await working(log)
    await late.starts(0)
    assert (log.generation() or Generation()).reach.is_whole_for(0, 0)
    log.life = "second"
    await noticing.guard._compare()
    reach = (log.generation() or Generation()).reach
    while await late.starts(0):
        assert not reach.is_whole_for(10, late.driver.ledger.now_ms + 1000)
        late.driver.do(Advance("n1", 1000))
    assert 0 < late.driver.ledger.now_ms <= LEASE_MS


def test_very_many_lines_take_bounded_room_and_stay_covered() -> None:
    fronts = {str(number): Front(number + 1, {0: number + 1, 1: 5}) for number in range(OFFSETS_MAX)}
    reach = Reach().merged(Reach(fronts))
    assert len(reach.fronts) == OFFSETS_MAX // 2 + 1
    assert all(reach.end(str(number), 0, number) > number for number in range(OFFSETS_MAX))
    assert reach.end("another", 0, OFFSETS_MAX) == 0


async def test_no_task_starts_long_after_the_ledgers_time_in_the_record(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(generation, "CLAIM_WAIT_S", 0)
    node = await working(log := LogWithLives(1))
    node.guard.has_read(NOW_MS + 3_600_000)
    await node.guard.may_claim()
    await node.guard._compare()
    node.guard._newest_ms = 0  # as on another node, for which this horizon is far ahead
    await node.starts(0)
    assert await node.starts(0)
    while node.driver.ledger.now_ms < LEASE_MS:
        node.driver.do(Advance("n1", 1000))
    await node.guard._compare()
    assert not await node.starts(0)
    assert await node.guard.may_claim()
    assert node.guard._hurry.is_set()
    await node.guard._compare()
    assert await node.starts(0)
    assert (log.generation() or Generation()).progress.now_ms == LEASE_MS
