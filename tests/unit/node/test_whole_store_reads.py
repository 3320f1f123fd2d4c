"""Readers of the whole store decode a batch once for all its rows, and miss no task."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from oncekeeper.encryption.keyring import KeyMissing
from oncekeeper.log.delay_port import RUN, WHEN_ADMITTED_MS, Deferral, LogPosition, WaitRow
from oncekeeper.log.memory import MemoryLog
from oncekeeper.log.pages import StoreCursor
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.leader.delay_cleaner import DelayCleaner
from oncekeeper.node.leader.memory_renewer import MemoryRenewer
from oncekeeper.node.recovery.lost_merges import LostMerges
from oncekeeper.node.views.counts.census import Budget, take_census
from oncekeeper.raft.ledger.commands import AllocateIds
from tests.support.ledger_driver import run_of
from tests.unit.node.recovery.test_restored import COPIED_MS, Restored

VALUES = 20
IDS = range(10, 10 + 4 * VALUES)


def store_lines(log: MemoryLog) -> MemoryLog:
    """Stores four large batches. Each has one task of each value."""
    bodies = (b'"%s"' % (b"x" * 4000),) * VALUES
    for first in IDS[::VALUES]:
        batch = TaskBatch(handler="h", ids=run_of(first, VALUES), bodies=bodies, submitted_ms=COPIED_MS)
        (at,) = log.append([batch])
        for value in range(VALUES):
            line = WHEN_ADMITTED_MS + 2 * value
            log.delays.defer([Deferral(at.partition, at.base + value, line, RUN, batch.part(value, 1))])
    log.commit(log.ends())
    return log


def read_ids(cursor, log) -> list[int]:
    found = []
    while cursor is not None:
        page, cursor = cursor.read(log)
        found += [task_id for item, _ in page for task_id in item.batch.ids]
    return found


@pytest.mark.parametrize("reader", ["cleaner", "renewer", "census", "merges", "recovery"])
def test_a_batch_is_not_decoded_again_for_each_row(reader, tmp_path, monkeypatch):
    restored = Restored(tmp_path, 2)
    restored.driver.do(AllocateIds(len(IDS)))
    ledger = restored.driver.ledger
    log = store_lines(restored.log)
    monkeypatch.setattr(log, "_decoded", decode := Mock(wraps=log._decoded))

    async def run(work):
        return work(log)

    async def merges():
        return [each async for each in LostMerges(ledger, node, None)._waiting(log.committed())]

    node = SimpleNamespace(ledger=ledger, run=run, query=run, with_log=run)
    if reader == "recovery":
        restored.recover()
        assert {ledger.describe(each).state for each in IDS} == {"suspect"}
    else:
        readers = {
            "cleaner": DelayCleaner(ledger, node, lambda: True, None, 0).sweep,
            "renewer": MemoryRenewer(ledger, node, None, lambda: True, lambda: COPIED_MS, 0).renew_all,
            "census": lambda: take_census(node, {}, Budget(1000, 1 << 30, 600)),
            "merges": merges,
        }
        asyncio.run(readers[reader]())
    assert 4 <= decode.call_count <= VALUES


@pytest.mark.parametrize("rows_max", [1, 7, 100])
@pytest.mark.parametrize("with_bodies", [False, True])
def test_any_order_gives_the_same_tasks_and_keeps_the_order_before_it(rows_max, with_bodies, monkeypatch):
    monkeypatch.setattr("oncekeeper.log.delay_port.PAGE_BYTES", 10_000)
    log = store_lines(MemoryLog(2))
    cursor = StoreCursor(
        rows_max, None, WaitRow(WHEN_ADMITTED_MS + 1, 0, 0), WHEN_ADMITTED_MS + 30, with_bodies
    )
    by_time = read_ids(cursor, log)
    found = read_ids(cursor._replace(any_order_from_ms=WHEN_ADMITTED_MS + 6), log)
    assert (found[:8], sorted(found)) == (by_time[:8], sorted(by_time))


def test_a_task_that_moves_between_listing_and_fetch_is_found_once(monkeypatch):
    log = store_lines(MemoryLog(1))
    fetch = log.delays.fetch

    def move_and_fetch(*given):
        log.delays.move([LogPosition(0, 3)], COPIED_MS)
        return fetch(*given)

    monkeypatch.setattr(log.delays, "fetch", move_and_fetch)
    assert read_ids(StoreCursor(100, any_order_from_ms=0), log) == [*IDS]


def test_a_missing_encryption_key_is_an_error_in_any_order(monkeypatch):
    log = store_lines(MemoryLog(1))
    monkeypatch.setattr(log, "_decoded", Mock(side_effect=KeyMissing("the key is missing")))
    with pytest.raises(KeyMissing):
        StoreCursor(100, any_order_from_ms=0).read(log)


def test_a_store_with_a_message_for_each_task_gets_no_further_request():
    """On Kafka, each request may be a round trip to the broker."""
    delays = store_lines(MemoryLog(2)).delays
    store = Mock(spec=["due", "fetch", "rows_from"], wraps=delays)
    found = read_ids(StoreCursor(100, [0, 1], any_order_from_ms=0), SimpleNamespace(delays=store))
    assert (sorted(found), [name for name, _, _ in store.mock_calls]) == ([*IDS], ["due", "fetch"])
