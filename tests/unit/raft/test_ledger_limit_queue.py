"""The line in which sessions wait for limits."""

from __future__ import annotations

import itertools

from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.commands import Claim, PutLimit, Result
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.ledger.limit_queue import TICKET_MS
from oncekeeper.raft.ledger.limits import Limit
from oncekeeper.raft.ledger.versions import NEWEST
from tests.support.ledger_driver import Driver, run_of

QUEUE = "queue:q"
HANDLER = "handler:h"
BOTH = (QUEUE, HANDLER)
DAILY = Limit(1, 86_400_000)


class Sessions:
    """Three sessions, 1 to 3, under a limit of a queue and one of a handler."""

    def __init__(self, queue: Limit, handler: Limit, version: int = NEWEST) -> None:
        self.driver = Driver()
        assert [self.driver.join(f"n{number}", timeout_ms=60_000) for number in (1, 2, 3)] == [1, 2, 3]
        self.driver.allocate(100)
        self.driver.raise_version(version)
        self.driver.do(PutLimit(QUEUE, queue))
        self.driver.do(PutLimit(HANDLER, handler))
        self._ids = itertools.count(1)
        self._running: list[tuple[int, int, int]] = []

    def gets(self, session: int, scopes: tuple[str, ...], since_ms: int) -> bool:
        task = next(self._ids)
        revision = self.driver.ledger.limits.revision
        claim = Claim(session, run_of(task, 1), 0, scopes, revision, since_ms=since_ms)
        ((_, outcome, fence, _),) = self.driver.said(claim)
        if outcome is Outcome.GRANTED:
            self._running.append((session, fence, task))
        return outcome is Outcome.GRANTED

    def all_end(self) -> None:
        while self._running:
            session, fence, task = self._running.pop()
            self.driver.settle(session, fence, run_of(task, 1), Result.DONE)


def crossed(version: int) -> list[bool]:
    """Session 2 is refused first in the queue, and session 3 first in the handler. Then all is free, and both ask
    for a task of the handler."""
    it = Sessions(Limit(running=1), Limit(running=1), version)
    assert it.gets(1, BOTH, 1)
    assert not any((it.gets(2, (QUEUE,), 4), it.gets(3, BOTH, 3), it.gets(2, BOTH, 2)))
    it.all_end()
    return [it.gets(3, BOTH, 3), it.gets(2, BOTH, 2)]


def test_sessions_that_wait_for_two_limits_do_not_wait_for_each_other() -> None:
    assert crossed(NEWEST) == [False, True]


def test_version_5_still_answers_by_a_line_for_each_scope() -> None:
    assert crossed(5) == [False, False]


def test_an_older_task_goes_ahead_of_sessions_that_asked_before() -> None:
    it = Sessions(Limit(running=1), Limit(running=1))
    assert [it.gets(1, BOTH, 1), it.gets(2, BOTH, 9), it.gets(3, BOTH, 2)] == [True, False, False]
    it.all_end()
    assert [it.gets(2, BOTH, 9), it.gets(3, BOTH, 2)] == [False, True]


def test_tasks_that_wait_for_their_handlers_rate_take_no_place_of_their_queue() -> None:
    it = Sessions(Limit(running=1), DAILY)
    assert [it.gets(session, BOTH, session) for session in (1, 2, 3)] == [True, False, False]
    it.all_end()
    assert it.gets(1, (QUEUE,), 9)


def test_a_place_for_tomorrow_ends_soon_when_the_rate_is_raised_and_its_session_does_not_ask() -> None:
    it = Sessions(Limit(running=1), DAILY)
    assert [it.gets(1, BOTH, 1), it.gets(2, BOTH, 2)] == [True, False]
    it.all_end()
    it.driver.do(PutLimit(HANDLER, Limit(100, 1_000)))
    assert not it.gets(3, BOTH, 3)
    it.driver.pass_ms(100)
    it.driver.pass_ms(TICKET_MS)
    assert it.gets(3, BOTH, 3)


def test_a_snapshot_keeps_the_line() -> None:
    it = Sessions(Limit(running=1), Limit(running=1))
    assert [it.gets(1, BOTH, 1), it.gets(2, BOTH, 9), it.gets(3, (QUEUE,), 2)] == [True, False, False]
    restored = Ledger(3)
    restored.restore(it.driver.ledger.snapshot())
    assert [place.waiter.session for place in restored.limits.queue.tickets] == [3, 2]
    assert restored.digest() == it.driver.ledger.digest()


def test_a_rate_counts_the_slowest_of_the_claims_of_one_entry() -> None:
    driver = Driver()
    session = driver.join(timeout_ms=600_000)
    driver.allocate(100)
    driver.raise_version(NEWEST)
    driver.do(PutLimit(QUEUE, Limit(3, 60_000)))

    def claim(first: int, count: int, within_ms: int) -> Claim:
        return Claim(session, run_of(first, count), 0, (QUEUE,), driver.ledger.limits.revision, within_ms)

    driver.apply(claim(1, 2, 5_000), claim(3, 1, 100))
    for _ in range(64):
        driver.pass_ms(1_000)
    assert driver.outcomes(claim(4, 3, 100)) == [(3, Outcome.LIMITED)]  # two may have started 59 s ago
    for _ in range(4):
        driver.pass_ms(1_000)
    assert driver.outcomes(claim(4, 3, 100)) == [(3, Outcome.GRANTED)]
