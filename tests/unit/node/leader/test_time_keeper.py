"""In which steps a leader moves the ledger's clock."""

from __future__ import annotations

import asyncio
from itertools import pairwise
from types import SimpleNamespace

import pytest

from oncekeeper.dedup.ids import ids_of
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.node.api import OutcomeUnknown
from oncekeeper.node.leader.time_keeper import ADVANCE_MS, TimeKeeper
from oncekeeper.raft.ledger.commands import Admit, Claim
from oncekeeper.raft.ledger.value_table import VALUES_SINCE
from tests.support.ledger_driver import Driver

KEY = b"a" * 16
ONE_A_SECOND = ValueRule("account", starts=1, window_ms=1_000)


class Leader:
    """Runs for 20 s of a time that passes only while it sleeps. In each sleep a task starts if its rate allows."""

    def __init__(self, monkeypatch, tasks):
        self.driver = Driver()
        self.session = self.driver.join(timeout_ms=600_000)
        self.driver.raise_version(VALUES_SINCE)
        self.driver.allocate()
        self.tasks = list(tasks)
        self.now_ms = 0
        self.starts_ms = []
        self.steps_ms = []
        monkeypatch.setattr(TimeKeeper, "_wait", self.sleep)
        with pytest.raises(asyncio.CancelledError):
            asyncio.run(TimeKeeper("n1", self.driver.ledger, self, self, lambda: True, None).run())

    def monotonic_ms(self):
        return self.now_ms

    async def sleep(self, seconds):
        if self.tasks and self.driver.ledger.values.free(KEY, ONE_A_SECOND):
            ids = ids_of([self.tasks.pop()])
            self.driver.do(Admit(ids, "h", ONE_A_SECOND, KEY, 0, (0,), ()))
            self.driver.do(Claim(self.session, ids, start_within_ms=100, needs_permit=True))
            self.starts_ms.append(self.now_ms)
        self.now_ms += round(seconds * 1000)
        if self.now_ms > 20_000:
            raise asyncio.CancelledError

    async def propose(self, commands, timeout_ms):
        self.driver.apply(*commands)
        self.steps_ms += [each.elapsed_ms for each in commands]


def test_steps_stay_short_between_two_windows_of_a_values_rate_and_not_for_ever(monkeypatch):
    leader = Leader(monkeypatch, range(1, 7))
    # The window, the time to start, and two steps. The first task starts in a long step.
    assert [after - before for before, after in pairwise(leader.starts_ms[1:])] == [1_200] * 4
    assert leader.steps_ms[-10:] == [ADVANCE_MS] * 10


def test_no_further_step_is_proposed_while_the_last_one_waits_for_the_disks():
    answers = [False, False, True]

    async def propose(commands, timeout_ms):
        raise OutcomeUnknown("the disks stall")

    async def barrier():
        return answers.pop(0)

    keeper = TimeKeeper("n1", Driver().ledger, SimpleNamespace(propose=propose), None, lambda: True, barrier)
    asyncio.run(keeper._advance(ADVANCE_MS))
    assert answers == []
