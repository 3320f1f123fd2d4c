"""Rows of delayed tasks that outlived their tasks, in the stores of one machine, by a real ledger's word."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from oncekeeper.dedup.ids import Ids
from oncekeeper.log.delay_port import RUN, Deferral, WaitRow
from oncekeeper.log.port import Fetched, Unsent
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.leader.delay_cleaner import DelayCleaner
from oncekeeper.raft.ledger import commands as c
from oncekeeper.raft.ledger.ledger import Ledger

DUE_MS = 1_900_000_000_000


class Book:
    """A ledger, and what has been proposed to it."""

    def __init__(self) -> None:
        self.ledger = Ledger(bloom_seed=1)
        self._index = 0
        self.propose(c.AllocateIds(100_000))
        self.session = self.propose(c.Join("n1", 1, 10_000)).session

    def propose(self, command: c.Command) -> Any:
        self._index += 1
        effects = self.ledger.apply_proposal(self._index, c.Proposal(1, self._index, (command,)))
        return effects.answers[0]

    def run(self, ids: Ids) -> None:
        fence = self.propose(c.Claim(self.session, ids)).spans[0].fence
        self.propose(c.Settle(self.session, (c.Settlement(fence, ids, c.Result.DONE),)))

    def cancel(self, ids: Ids) -> None:
        self.propose(c.Cancel(ids, "a test"))


class Direct:
    """A RetryingLog without threads."""

    def __init__(self, log: object) -> None:
        self.log: Any = log

    async def run(self, work: Callable[[Any], Any]) -> Any:
        return work(self.log)


def delay(log: Any, start: int, count: int) -> None:
    ids = Ids(((start, count),))
    batch = TaskBatch(queue="q", handler="h", ids=ids, bodies=(b"{}",) * count, due_ms=DUE_MS + start)
    (place,) = log.append([batch])
    log.delays.defer([Deferral(place.partition, place.base, DUE_MS + start, RUN, batch)])


def waiting(log: Any) -> list[int]:
    rows: list[WaitRow] = log.delays.due(range(4), 1 << 60, None, 10**6)
    items = [item for _, item in log.delays.fetch(rows) if isinstance(item, Fetched)]
    return sorted(int(task_id) for item in items for task_id in item.batch.ids)


def sweep(
    log: Any, book: Book, is_leader: Callable[[], bool] = lambda: True, catch_up=lambda: None
) -> tuple[bool, int]:
    async def barrier() -> bool:
        catch_up()
        return True

    leftovers = DelayCleaner(book.ledger, Direct(log), is_leader, barrier, step_ms=0)  # type: ignore[arg-type]
    return asyncio.run(leftovers.sweep()), leftovers.dropped


def test_what_is_closed_loses_its_rows_and_what_is_open_keeps_them(log: Any) -> None:
    book = Book()
    for start in (100, 200, 300, 400, 500):
        delay(log, start, 10)
    book.cancel(Ids(((103, 4),)))
    book.run(Ids(((200, 10),)))
    book.propose(c.Claim(book.session, Ids(((300, 10),))))  # it runs
    book.cancel(Ids(((400, 1),)))
    book.propose(c.Revive(Ids(((400, 1),))))
    assert sweep(log, book) == (True, 14)
    open_ones = [*range(100, 103), *range(107, 110), *range(300, 310), *range(400, 410), *range(500, 510)]
    assert waiting(log) == open_ones
    assert sweep(log, book) == (True, 0)


def test_a_dead_task_loses_its_row_unless_it_turns_out_to_be_retried(log: Any) -> None:
    book = Book()
    both = Ids(((1, 2),))
    delay(log, 1, 2)
    fence = book.propose(c.Claim(book.session, both)).spans[0].fence
    book.propose(c.Settle(book.session, (c.Settlement(fence, both, c.Result.DEAD),)))
    assert sweep(log, book, catch_up=lambda: book.propose(c.Revive(Ids(((2, 1),))))) == (True, 1)
    assert waiting(log) == [2]


def test_a_pass_goes_over_page_after_page(log: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("oncekeeper.node.leader.delay_cleaner.STEP_ROWS", 7)
    book = Book()
    for task_id in range(1, 401):
        delay(log, task_id, 1)
    book.cancel(Ids(((50, 300),)))
    assert sweep(log, book) == (True, 300)
    assert waiting(log) == [*range(1, 50), *range(350, 401)]


def test_who_leads_no_more_gives_up_and_whoever_leads_next_begins_anew(
    log: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("oncekeeper.node.leader.delay_cleaner.STEP_ROWS", 7)
    book = Book()
    for task_id in range(1, 100):
        delay(log, task_id, 1)
    book.cancel(Ids(((1, 99),)))
    asked = iter([True, True, False])
    assert sweep(log, book, lambda: next(asked)) == (False, 14)
    assert sweep(log, book)[0]
    assert waiting(log) == []


def test_a_store_that_cannot_be_written_is_left_to_the_next_pass(
    log: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    book = Book()
    delay(log, 1, 5)
    book.cancel(Ids(((1, 5),)))

    def full(*_: object) -> None:
        raise Unsent("the disk is full")

    with monkeypatch.context() as patch:
        patch.setattr(log.delays, "drop", full)
        assert sweep(log, book) == (False, 0)
    assert sweep(log, book) == (True, 5)
