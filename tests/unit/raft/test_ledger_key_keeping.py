"""For how long the ledger remembers keys, when nodes have the setting ``keys_keep_ms``."""

from __future__ import annotations

import pytest

from oncekeeper.dedup.ids import ids_of
from oncekeeper.node.cluster.settings import KEYS_KEEP_MS, SETTINGS
from oncekeeper.raft.ledger.answers import Rejected
from oncekeeper.raft.ledger.commands import Advance, KeepKeys, Renew, Result
from oncekeeper.raft.ledger.key_keeping import DAY_MS, KEEP_MS_MAX, KEEP_MS_MIN
from oncekeeper.raft.ledger.ledger import LedgerSettings
from oncekeeper.raft.ledger.state import LedgerState
from tests.support.ledger_driver import KEY, Driver

STEP_MS = DAY_MS // 8


class Days(Driver):
    def wish(self, node: str, days: int, nodes: str = "") -> None:
        self.do(KeepKeys(node, days * DAY_MS, tuple(nodes.split())))
        self.ledger.restore(self.ledger.snapshot())

    def kept_after(self, days: int) -> float:
        for _ in range(days * DAY_MS // STEP_MS):
            self.do(Advance("t", STEP_MS))
        return self.ledger.settings.keyed_retention_ms / DAY_MS

    def execute(self, *keys: bytes) -> None:
        session = self.join()
        self.settle(session, self.claim(session, ids_of(keys)), ids_of(keys), Result.DONE)


@pytest.fixture
def it(monkeypatch: pytest.MonkeyPatch) -> Days:
    monkeypatch.setattr(LedgerState, "FORGET_STEP_MS", STEP_MS)
    days = Days(LedgerSettings(advance_ms_max=STEP_MS))
    days.raise_version(7)
    return days


def test_the_longest_time_of_all_present_nodes_counts(it: Days) -> None:
    it.wish("n1", 7, "n1 n2")
    assert it.kept_after(9) == 35
    it.wish("n2", 10, "n1 n2")
    assert it.kept_after(9) == 10
    it.wish("n1", 7, "n1")
    assert it.kept_after(9) == 7
    it.wish("n1", 7, "n1 n3")
    assert it.kept_after(0) == 35


def test_a_shorter_time_leaves_two_days_for_each_renewal(it: Days) -> None:
    it.execute(KEY, b"o" * 16)
    it.kept_after(17)
    it.wish("n1", 7)
    for _ in range(10):
        it.do(Renew(ids_of([KEY])))
        it.kept_after(2)
    assert [it.ledger.describe(key).state for key in (KEY, b"o" * 16)] == ["executed", "new"]


def test_a_longer_time_keeps_keys_and_does_not_vouch_for_those_that_are_forgotten(it: Days) -> None:
    it.kept_after(50)
    it.execute(KEY)
    it.wish("n1", 100)
    sure = []
    for days in (0, 30, 60):
        it.kept_after(days)
        sure.append(it.ledger.keys_kept_ms / DAY_MS)
    assert (sure, it.ledger.describe(KEY).state) == ([35, 65, 100], "executed")


def test_the_setting_has_the_default_and_the_bounds_of_the_ledger(it: Days) -> None:
    setting = SETTINGS["keys_keep_ms"]
    assert (setting.low, KEYS_KEEP_MS, setting.high) == (
        KEEP_MS_MIN,
        LedgerSettings().keyed_retention_ms,
        KEEP_MS_MAX,
    )
    assert it.do(KeepKeys("n1", 5, ())) == Rejected(f"keep_ms=5 must be from {KEEP_MS_MIN} to {KEEP_MS_MAX}")
