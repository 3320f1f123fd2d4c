"""LimitTable of the ledger, under clocks and messages that are as late as they may be.

The test knows the true time. Claims reach the ledger late, ledger time comes in steps that were measured earlier,
and tasks start as late as their node may let them. Whatever happens, no window has too many starts, and there is no
moment at which too many tasks run.
"""

from __future__ import annotations

import heapq
import itertools
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import pytest

from oncekeeper.dedup.ids import Ids
from oncekeeper.raft.ledger import limits
from oncekeeper.raft.ledger.answers import Done, Outcome
from oncekeeper.raft.ledger.commands import Advance, Claim, PutLimit, Result, Settle, Settlement
from oncekeeper.raft.ledger.limits import Grants, Limit, LimitTable, usual_start_within_ms
from oncekeeper.raft.ledger.versions import NEWEST
from tests.support.ledger_driver import Driver, run_of

SCOPES = ("handler:h", "queue:q")
WINDOW_MS = 1_000
NODES = ("n1", "n2", "n3")


@dataclass
class Run:
    seed: int
    starts_max: int
    running_max: int
    now_ms: int = 0
    started: list[int] = field(default_factory=list)
    running: int = 0
    too_many: int = 0
    ended: int = 0

    def __post_init__(self) -> None:
        self.random = random.Random(self.seed)
        self.is_punctual = self.seed % 3 == 0  # a quick clock leaves less of a margin
        self._events: list[tuple[int, int, Callable[..., None], tuple[Any, ...]]] = []
        self._numbers = itertools.count()
        self.driver = Driver()
        self.driver.allocate(100_000)
        self.sessions = {node: self.driver.join(node, timeout_ms=60_000) for node in NODES}
        self.driver.raise_version(NEWEST if self.seed // 4 % 2 == 0 else 2)
        for scope, limit in zip(
            SCOPES, (Limit(self.starts_max, WINDOW_MS), Limit(running=self.running_max)), strict=True
        ):
            assert self.driver.do(PutLimit(scope, limit)) == Done()
        self._next_id = itertools.count(1, 10)
        self.check, self.driver.ledger.check_invariants = self.driver.ledger.check_invariants, lambda: None  # type: ignore[method-assign]
        self._measured_ms = 0

    def at(self, when_ms: int, does: Callable[..., None], *arguments: Any) -> None:
        heapq.heappush(self._events, (when_ms, next(self._numbers), does, arguments))

    def go(self, until_ms: int) -> None:
        self.at(0, self.measure)
        for node in NODES:
            self.at(0, self.ask, node)
        while self._events[0][0] < until_ms:
            self.now_ms, _, does, arguments = heapq.heappop(self._events)
            does(*arguments)
        self.check()

    def measure(self) -> None:
        """The leader measures the time that has passed. It proposes it at once, but others may come before."""
        elapsed_ms = self.now_ms - self._measured_ms
        self._measured_ms = self.now_ms
        late_ms = 0 if self.is_punctual else self.random.choice((0, 0, 20, 90))
        self.at(self.now_ms + late_ms, self.advance, elapsed_ms)

    def advance(self, elapsed_ms: int) -> None:
        self.driver.do(Advance("t", elapsed_ms))
        self.at(self.now_ms + (5 if self.is_punctual else self.random.randrange(10, 60)), self.measure)

    def ask(self, node: str) -> None:
        ids = run_of(next(self._next_id), self.random.randrange(1, 10))
        self.at(self.now_ms + self.random.choice((0, 5, 80)), self.claim, node, ids, self.now_ms)

    def claim(self, node: str, ids: Ids, asked_ms: int) -> None:
        session = self.sessions[node]
        revision = self.driver.ledger.limits.revision
        if len(ids) % 3 == 0:
            # The last task was given back before, so the ledger grants the claim in two parts.
            last = ids.part(len(ids) - 1, 1)
            ((_, _, fence, _),) = self.driver.said(Claim(session, last, 0, (), revision))
            self.driver.settle(session, fence, last, Result.RELEASED)
        at = 0
        # A node whose claims are answered slowly asks for more time.
        within_ms = usual_start_within_ms(WINDOW_MS) * (
            1 if self.is_punctual else self.random.choice((1, 1, 4))
        )
        claim = Claim(session, ids, 0, SCOPES, revision, within_ms)
        for count, outcome, fence, wait_ms in self.driver.said(claim):
            if outcome is Outcome.GRANTED:
                for place in range(at, at + count):
                    latest_ms = asked_ms + within_ms
                    starts_ms = self.random.choice((self.now_ms, latest_ms, latest_ms, latest_ms + 1))
                    task = ids.part(place, 1)
                    if self.now_ms <= starts_ms <= latest_ms:
                        self.at(starts_ms, self.start, session, fence, task)
                    else:
                        self.driver.settle(session, fence, task, Result.RELEASED)
            else:
                assert outcome is Outcome.LIMITED
                assert 0 <= wait_ms <= WINDOW_MS + 4 * usual_start_within_ms(WINDOW_MS)
            at += count
        self.at(self.now_ms + self.random.randrange(1, 40), self.ask, node)

    def start(self, session: int, fence: int, task: Ids) -> None:
        self.started.append(self.now_ms)
        self.running += 1
        self.too_many += self.running > self.running_max
        self.at(self.now_ms + self.random.choice((0, 1, 30, 700)), self.end, session, fence, task)

    def end(self, session: int, fence: int, task: Ids) -> None:
        self.running -= 1
        self.ended += 1
        self.driver.do(Settle(session, (Settlement(fence, task, Result.DONE),)))

    def fullest_window(self) -> int:
        """The most starts in any window of WINDOW_MS."""
        most = first = 0
        for last, start_ms in enumerate(self.started):
            while start_ms - self.started[first] >= WINDOW_MS:
                first += 1
            most = max(most, last - first + 1)
        return most


def runs(count: int) -> list[Run]:
    done = []
    for seed in range(count):
        run = Run(seed, starts_max=(5, 20)[seed % 2], running_max=(3, 100)[seed // 2 % 2])
        run.go(until_ms=4_000)
        done.append(run)
    return done


def test_no_window_has_more_starts_and_no_moment_more_tasks_than_the_limit_allows() -> None:
    for run in runs(12):
        assert (run.seed, run.too_many) == (run.seed, 0)
        assert run.fullest_window() <= run.starts_max, run.seed


def test_a_limit_holds_for_nodes_that_have_not_seen_it_yet() -> None:
    driver = Driver()
    driver.allocate(100)
    session = driver.join()
    driver.raise_version(2)
    assert driver.outcomes(Claim(session, run_of(1, 2))) == [(2, Outcome.GRANTED)]
    driver.do(PutLimit("handler:h", Limit(running=1)))
    assert driver.outcomes(Claim(session, run_of(3, 2))) == [(2, Outcome.LIMITED)]
    named = Claim(session, run_of(3, 2), scopes=("handler:h",), revision=driver.ledger.limits.revision)
    assert driver.outcomes(named) == [(1, Outcome.GRANTED), (1, Outcome.LIMITED)]
    driver.pass_ms(4_000)  # the session lapses: what it ran is stopped, and does not count any more
    assert driver.ledger.limits.usage == {}


def test_a_limit_is_used_well() -> None:
    """Nodes that always have work get most of what the limit allows."""
    run = Run(1, starts_max=20, running_max=1_000)
    run.go(until_ms=10_000)
    assert len(run.started) > 0.7 * 20 * 10


@pytest.mark.nightly
@pytest.mark.parametrize("bug", ["no time to start", "the first step counts", "closed claims count no more"])
def test_the_test_finds_planted_bugs(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if bug == "no time to start":
        monkeypatch.setattr(Grants, "remembered_ms", lambda grants, limit: limit.window_ms)
    elif bug == "the first step counts":
        grants = limits.Grants
        monkeypatch.setattr(
            limits,
            "Grants",
            lambda first, fence, count, at_ms=0, steps=2, within_ms=0: grants(
                first, fence, count, at_ms, 2, within_ms
            ),
        )
    else:
        monkeypatch.setattr(LimitTable, "room", lambda self, waiter, turn, now_ms, version: (2, 0))
    assert any(run.too_many or run.fullest_window() > run.starts_max for run in runs(12))
