"""A node with hundreds of partitions never does something for all of their delayed tasks at once."""

from __future__ import annotations

import itertools

from oncekeeper.log.delay_port import WaitRow
from oncekeeper.node.coordinator.base.messages import DueLoaded
from oncekeeper.node.coordinator.base.partitions import Partitions
from oncekeeper.node.coordinator.base.settings import CoordinatorSettings
from oncekeeper.node.coordinator.base.store_requests import LoadDue
from oncekeeper.node.coordinator.waiting.delays import RELOAD_MS, RELOAD_ROWS, Delays
from oncekeeper.node.coordinator.waiting.dependents import Dependents
from oncekeeper.node.coordinator.waiting.due_queue import DueQueue, DueSettings
from oncekeeper.node.coordinator.waiting.resumed import is_scan
from oncekeeper.node.coordinator.waiting.row_look_ups import RowLookUps
from oncekeeper.node.coordinator.waiting.store_writer import StoreWriter
from oncekeeper.raft.ledger.ledger import Ledger

WALL_MS = 1_800_000_000_000
PARTITIONS = 60
ROWS = 500


def test_pages_are_loaded_anew_a_few_partitions_at_a_time() -> None:
    partitions = Partitions(CoordinatorSettings(node="n1"))
    partitions.assign(dict.fromkeys(range(PARTITIONS), 0))
    ledger = Ledger(1)
    dues = DueQueue(DueSettings(), WALL_MS)
    numbers = itertools.count(1)
    dependents = Dependents(ledger, partitions)
    writer = StoreWriter(partitions, numbers, dues, dependents, ledger)
    delays = Delays(partitions, dues, dependents, writer, RowLookUps(partitions, numbers))
    delays.assign()

    def poll(now_ms: int) -> set[int]:
        """The partitions whose pages are loaded at this moment."""
        effects = delays.poll(now_ms, WALL_MS, True, 1_000)
        asked = [each for each in effects if isinstance(each, LoadDue) and not is_scan(each)]
        for load in asked:
            rows = tuple(WaitRow(WALL_MS + 30_000 + at, load.partition, at) for at in range(ROWS))
            delays.loaded(DueLoaded(load, rows))
        return {load.partition for load in asked}

    assert poll(RELOAD_MS + 1) == set(range(PARTITIONS))  # there is nothing to give up yet
    pages = [poll(2 * RELOAD_MS + 2 + n) for n in range(PARTITIONS)]
    assert max(map(len, pages)) == RELOAD_ROWS // ROWS
    assert sorted(itertools.chain(*pages)) == list(range(PARTITIONS))
