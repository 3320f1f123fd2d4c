"""How much a node reads in one turn, and which rows make it read less often (node/effects/wake_pacer.py)."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from oncekeeper.chaos.simulation.machines.loop import ProcessLoop, Scheduler, SimulatedClock, current
from oncekeeper.dedup.ids import Ids
from oncekeeper.log.memory import MemoryLog
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.effects.bulk_turns import BulkTurns
from oncekeeper.node.effects.log_reader import LogReader


@pytest.mark.parametrize(("submits", "tasks", "load"), [(5, 1, 5), (5, 10, 5), (2, 1_000, 0)])
async def test_a_flood_of_one_value_does_not_make_the_others_wait(
    submits: int, tasks: int, load: int
) -> None:
    log = MemoryLog(1)
    pacer = Mock()
    for number in range(submits):
        ids = Ids(((1 + number * tasks, tasks),))
        bodies = (b'{"account":7}',) * tasks
        log.append([TaskBatch(handler="pay", ids=ids, bodies=bodies, per="account concurrency=2")])
    reads = SimpleNamespace(read=lambda wanted, answer, _: answer(log.read(*wanted)))

    LogReader(reads, Mock(), Mock(), {}, lambda _: True, Mock(), pacer, Mock()).perform(
        m.Read(0, 1, 0, 8_192)
    )

    pacer.count.assert_called_once_with(load)


@pytest.mark.parametrize(
    ("per", "accounts", "wanted"),
    [
        ("", 2_048, (2_048, True)),
        ("account concurrency=2", 2_048, (512, False)),
        ("account concurrency=2", 1, (2_048, True)),
        ("account unique=waiting", 1, (2_048, True)),
        ("account unique=waiting", 2_048, (512, False)),
    ],
)
async def test_a_read_ends_early_only_if_its_tasks_enter_lines_one_by_one(
    per: str, accounts: int, wanted: tuple[int, bool]
) -> None:
    log = MemoryLog(1)
    fed = asyncio.Queue()
    bodies = tuple(b'{"account":%d}' % (number % accounts) for number in range(2_048))
    log.append([TaskBatch(handler="pay", ids=Ids(((1, 2_048),)), bodies=bodies, per=per)])
    reads = SimpleNamespace(read=lambda wanted, answer, _: answer(log.read(*wanted)))
    reader = LogReader(
        reads,
        Mock(),
        Mock(),
        {},
        lambda _: True,
        fed.put_nowait,
        Mock(),
        BulkTurns(lambda: False, asyncio.create_task),
    )

    reader.perform(m.Read(0, 1, 0, 65_536))

    answer = await fed.get()
    assert (answer.next_offset, answer.exhausted) == wanted


@pytest.mark.parametrize("tasks_max", [1, 12, 512, 2_048, 2_050, 8_192])
@pytest.mark.parametrize("sizes", [(), (1,), (8, 20, 8, 20), (1, 2_048, 63, 2_048), (2_048,) * 5, (1,) * 600])
async def test_a_read_that_stops_before_a_large_batch_is_not_taken_for_the_end(
    tasks_max: int, sizes: tuple[int, ...]
) -> None:
    log = MemoryLog(1)
    fed = asyncio.Queue()
    for number, size in enumerate(sizes):
        log.append([TaskBatch(handler="pay", ids=Ids(((1 + 2_048 * number, size),)), bodies=(b"{}",) * size)])
    reads = SimpleNamespace(read=lambda wanted, answer, _: answer(log.read(*wanted)))
    reader = LogReader(reads, Mock(), Mock(), {}, lambda _: True, fed.put_nowait, Mock(), Mock())

    offset = 0
    for _ in range(len(sizes) + 1):
        reader.perform(m.Read(0, 1, offset, tasks_max))
        answer = await fed.get()
        offset = answer.next_offset
        if answer.exhausted:
            break

    assert (offset, answer.exhausted) == (sum(sizes), True)


async def test_a_message_that_needs_several_turns_waits_for_one_piece_of_bulk_work() -> None:
    turns = BulkTurns(lambda: False, asyncio.create_task)
    done = []
    ended = asyncio.Event()
    for number in range(3):
        turns.add(lambda number=number: done.append(number))
    turns.add(ended.set)
    for _ in range(5):
        await asyncio.sleep(0)
    done.append("heartbeat")
    await ended.wait()
    assert done == [0, "heartbeat", 1, 2]


@pytest.mark.parametrize(("late_s", "second_s"), [(0, 1), (3, 3), (100, 9)])
def test_bulk_work_rests_while_a_heartbeat_is_late_but_not_for_ever(late_s: int, second_s: int) -> None:
    scheduler = Scheduler(0)
    began = []
    loop = ProcessLoop(scheduler, SimulatedClock(scheduler, 1.0, 0), 1, "n1", Mock())
    turns = BulkTurns(lambda: scheduler.now < late_s, loop.create_task)

    def work() -> None:
        began.append(round(scheduler.now))
        scheduler.wait(loop, 1.0)

    loop.call_soon(turns.add, work)
    loop.call_soon(turns.add, work)
    scheduler.run(20.0)
    current.end()
    assert began == [0, second_s]
