"""When a node asks the store for rows: not for hundreds of partitions at once, and with no needless pause."""

from __future__ import annotations

import itertools

from oncekeeper.log.delay_port import ENQUEUE, WaitRow
from oncekeeper.node.coordinator.base.messages import DueEnqueued, DueLoaded
from oncekeeper.node.coordinator.base.partitions import Partitions
from oncekeeper.node.coordinator.base.settings import CoordinatorSettings
from oncekeeper.node.coordinator.base.store_requests import EnqueueDue, FetchDue, LoadDue
from oncekeeper.node.coordinator.waiting.delays import RELOAD_MS, RELOAD_ROWS, Delays
from oncekeeper.node.coordinator.waiting.dependents import Dependents
from oncekeeper.node.coordinator.waiting.due_queue import DueQueue, DueSettings
from oncekeeper.node.coordinator.waiting.expiry_notes import ExpiryNotes
from oncekeeper.node.coordinator.waiting.resumed import is_scan
from oncekeeper.node.coordinator.waiting.row_look_ups import RowLookUps
from oncekeeper.node.coordinator.waiting.store_writer import StoreWriter
from oncekeeper.raft.ledger.ledger import Ledger

WALL_MS = 1_800_000_000_000
PARTITIONS = 60
ROWS = 500


def new_delays() -> Delays:
    partitions = Partitions(CoordinatorSettings(node="n1"))
    partitions.assign(dict.fromkeys(range(PARTITIONS), 0))
    ledger = Ledger(1)
    dues = DueQueue(DueSettings(), WALL_MS)
    numbers = itertools.count(1)
    dependents = Dependents(ledger, partitions)
    writer = StoreWriter(partitions, numbers, dues, dependents, ledger, ExpiryNotes(ledger, lambda _: None))
    delays = Delays(partitions, dues, dependents, writer, RowLookUps(partitions, numbers))
    delays.assign()
    return delays


def test_pages_are_loaded_anew_a_few_partitions_at_a_time() -> None:
    delays = new_delays()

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


def test_a_row_that_had_no_room_and_is_enqueued_does_not_hold_up_the_others() -> None:
    delays = new_delays()
    stream = ("default", "charge", None, True)
    enqueued, fetched = WaitRow(WALL_MS - 2, 0, 0, 1, ENQUEUE), WaitRow(WALL_MS - 1, 0, 1)
    for row in enqueued, fetched:
        delays.left.leave(stream, row)

    def next_request():
        delays.fetch_left(lambda *_: 1)
        return [each for each in delays.poll(1, WALL_MS, True, 1_000) if not isinstance(each, LoadDue)]

    assert next_request() == [EnqueueDue((enqueued,))]
    delays.enqueued(DueEnqueued(EnqueueDue((enqueued,)), frozenset({0})))
    assert next_request() == [FetchDue((fetched,))]
