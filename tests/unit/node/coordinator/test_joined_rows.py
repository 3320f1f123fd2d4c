"""Single submits that have waited in the store for their queue share a slice, and each keeps its own row."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec
import pytest

from oncekeeper.dedup.ids import Ids, TaskId, ids_of
from oncekeeper.log.delay_port import LogPosition, WaitRow, when_executed, when_resumed
from oncekeeper.log.port import Fetched
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.slices import JoinedSlice, TaskSlice
from oncekeeper.raft.ledger.commands import Cancel, PutQueue
from oncekeeper.worker.messages import Ended
from tests.support.coordinated import FakeNode, World, handler, run_schedule, settle_all
from tests.support.searches import tries
from tests.unit.node.coordinator.test_joined_slices import (
    INTERLEAVED,
    ROWS,
    claimed,
    joined,
    parked,
    read,
    run_all,
    single,
    world_with,
)

RESUMED_MS = when_resumed("default")


def pause(world: World, is_paused: bool) -> None:
    world.propose((PutQueue("default", is_paused, "test"),))
    for node in world.nodes.values():
        node.feed(m.Tick())


def stored(rows: Sequence[TaskBatch] = ROWS, seed: int = 1, **more: Any) -> tuple[World, FakeNode]:
    """Returns a cluster of one node, whose paused queue has these rows in the store."""
    world = world_with([], seed, **more)
    node = world.start("n1")
    world.raise_version()
    pause(world, True)
    world.log.append_to([(0, row) for row in rows])
    for _ in range(5):
        world.work_for_a_moment()
    assert world.log.delays.counts() == {0: len(rows)}
    return world, node


def in_store(world: World) -> dict[TaskId, int]:
    """Returns the due time of each task that has a row."""
    found = world.log.delays.fetch(world.log.delays.standing(LogPosition(0, 0, 1000)))
    return {task: row.due_ms for row, item in found if isinstance(item, Fetched) for task in item.batch.ids}


def fetched(*rows: WaitRow) -> list[TaskSlice]:
    pieces = read([single(number) for number in range(1, len(rows) + 1)])
    for piece, row in zip(pieces, rows, strict=True):
        piece.partition, piece.offset, piece.row, piece.ready_ms = row.partition, row.offset, row, 0
    return pieces


@pytest.mark.parametrize(
    "other", [WaitRow(RESUMED_MS, 1, 6), WaitRow(RESUMED_MS + 1, 0, 6)], ids=["partition", "may have run"]
)
def test_only_rows_of_one_partition_and_due_time_are_joined(other: WaitRow) -> None:
    first = WaitRow(RESUMED_MS, 0, 7)
    last = WaitRow(RESUMED_MS, 0, 5)
    both, alone = joined(fetched(first, other, last))
    assert (both.places(), both.offset, alone.row) == (((5, 1), (7, 1)), 5, other)
    assert [part.row for part in both.unjoined()] == [last, first]


@pytest.mark.parametrize("due_ms", [5_000, when_executed(7, False)])
def test_rows_that_waited_for_a_time_or_a_task_are_not_joined(due_ms: int) -> None:
    assert [piece.count for piece in joined(fetched(WaitRow(due_ms, 0, 0), WaitRow(due_ms, 0, 1)))] == [1, 1]


def test_resumed_tasks_are_claimed_as_few_runs() -> None:
    world, node = stored()
    pause(world, False)
    assert claimed(node) == [Ids(((1, 3), (11, 3), (21, 3)))]


@pytest.mark.parametrize("running", [(1,), (12,), (2, 3, 21), (1, 2, 3, 11, 12, 13, 21)])
def test_only_the_rows_of_tasks_that_have_ended_are_deleted(running: tuple[int, ...]) -> None:
    world, node = stored()
    pause(world, False)
    run_all(node, dict.fromkeys(running))
    assert set(in_store(world)) == set(running)


def test_a_second_pause_leaves_each_row_for_the_next_resume() -> None:
    rows = [single(1 + 30 * program + at) for at in range(30) for program in range(3)]
    world, node = stored(rows, slots={"cpu": 1})
    pause(world, False)
    assert any(isinstance(piece, JoinedSlice) for piece in node.coordinator.in_hand())
    pause(world, True)
    first = run_all(node, {})
    assert in_store(world) == {task: RESUMED_MS for task in range(1, 91) if task not in first} != {}
    assert list(node.coordinator.in_hand()) == []
    pause(world, False)
    assert sorted(first + run_all(node, {})) == list(range(1, 91))
    assert world.unsettled() == 0


def test_cancelled_tasks_are_left_out_and_lose_their_rows() -> None:
    world, node = stored()
    world.propose((Cancel(ids_of([2, 3, 11])),))
    pause(world, False)
    assert sorted(run_all(node, {22: None})) == [1, 12, 13, 21, 22, 23]
    assert set(in_store(world)) == {22}


def test_tasks_that_fail_are_parked_with_their_own_headers() -> None:
    world, node = stored()
    pause(world, False)
    run_all(node, {12: Ended.RAISED, 13: Ended.RAISED})
    assert (parked(world, "dead"), world.unsettled()) == ([single(12), single(13)], 0)


def test_a_late_retry_moves_the_rows_of_its_own_tasks() -> None:
    late = msgspec.structs.replace(handler("send"), retry_delay_ms=600_000, retry_delay_ms_max=600_000)
    world, node = stored(handlers={"send": late})
    pause(world, False)
    run_all(node, {11: Ended.RAISED, 12: Ended.RAISED, 2: None})
    rows = in_store(world)
    assert (rows.pop(2), set(rows)) == (RESUMED_MS, {11, 12})
    assert all(world.wall_ms < due_ms < RESUMED_MS for due_ms in rows.values())


def test_an_early_retry_fetches_its_own_rows_again() -> None:
    world, node = stored(handlers={"send": handler("send")})
    pause(world, False)
    assert sorted(run_all(node, {11: Ended.RAISED, 12: Ended.RAISED})) == sorted(INTERLEAVED)
    assert set(in_store(world)) == {11, 12}
    world.pass_time(1_000)
    assert (sorted(run_all(node, {})), world.unsettled()) == ([11, 12], 0)


def run_with_faults(seed: int) -> None:
    tasks: list[int | str] = [1 + 20 * program + at for at in range(15) for program in range(3)]
    rows = [single(task, "flaky" if at % 4 == 3 else "send") for at, task in enumerate((*tasks, *"abcdef"))]
    handlers = {name: handler(name, retries=50) for name in ("send", "flaky")}
    world, _ = stored(rows, seed, handlers=handlers, slots={"cpu": 2}, ready_max=16 if seed % 3 else 1000)
    for turn in range(9):
        pause(world, turn % 2 == 1)
        if turn == 4:
            world.start("n0")  # it gets the partition
        for _ in range(6):
            run_schedule(world, 10, kills=0.01)
            if world.random.random() < 0.2:
                world.random.choice(list(world.nodes.values())).feed(m.DelaysChanged(frozenset({0})))
            gone = {task for row in rows for task in row.ids} - set(in_store(world))
            assert all(world.ledger.describe(task).state == "executed" for task in gone), "deleted too early"
    settle_all(world)
    assert world.effects == {task_id: 1 for row in rows for task_id in row.ids}


@pytest.mark.parametrize("seed", range(tries(12)))
def test_each_task_takes_effect_once_and_keeps_its_row_until_then(seed: int) -> None:
    run_with_faults(seed)


@pytest.mark.nightly
def test_that_finds_a_part_that_deletes_the_rows_of_its_neighbours(monkeypatch: pytest.MonkeyPatch) -> None:
    places = JoinedSlice.places
    monkeypatch.setattr(
        JoinedSlice, "places", lambda piece: (TaskSlice.places if piece.row else places)(piece)
    )
    with pytest.raises(AssertionError, match="deleted too early"):
        list(map(run_with_faults, range(12)))
