"""Which rows count as the load that makes a node read less often (node/effects/wake_pacer.py)."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from oncekeeper.dedup.ids import Ids
from oncekeeper.log.memory import MemoryLog
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.coordinator import messages as m
from oncekeeper.node.effects.log_reader import LogReader


@pytest.mark.parametrize(("submits", "tasks", "load"), [(5, 1, 5), (5, 10, 5), (2, 1_000, 0)])
async def test_a_flood_of_one_value_does_not_make_the_others_wait(
    submits: int, tasks: int, load: int
) -> None:
    log, pacer = MemoryLog(1), Mock()
    for number in range(submits):
        ids, bodies = Ids(((1 + number * tasks, tasks),)), (b'{"account":7}',) * tasks
        log.append([TaskBatch(handler="pay", ids=ids, bodies=bodies, per="account concurrency=2")])
    reads = SimpleNamespace(read=lambda wanted, answer, _: answer(log.read(*wanted)))

    LogReader(reads, Mock(), Mock(), {}, lambda _: True, Mock(), pacer).perform(m.Read(0, 1, 0, 8_192))

    pacer.count.assert_called_once_with(load)
