"""The leader deletes old tasks. If it cannot, it says so, and nothing waits for it."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from oncekeeper.log.memory import MemoryLog
from oncekeeper.log.port import ReturnMark, Unsent
from oncekeeper.node.cluster.settings import DAY_MS
from oncekeeper.node.leader.log_cleaner import RISKS_TURNS, LogCleaner
from oncekeeper.raft.ledger.ledger import Ledger, LedgerSettings


class Stage:
    def __init__(self) -> None:
        self.is_leader = self.has_log = self.may_delete = True
        self.found: list[str] = []
        self.retained: list[tuple[int, int]] = []
        self.notes: dict[str, str] = {}
        parts: list[Any] = [Ledger(1), 5, SimpleNamespace(wall_ms=lambda: 70)]
        self.cleaner = LogCleaner(self, lambda: self.is_leader, lambda: self.has_log, self.notes, *parts)

    async def run(self, work: Callable[[Any], object]) -> object:
        return work(self)

    query = run

    def retain(self, keep_ms: int, now_ms: int) -> None:
        if not self.may_delete:
            raise Unsent("no permission")
        self.retained.append((keep_ms, now_ms))

    def risks(self) -> list[str]:
        return self.found

    async def after(self, turns: int) -> list[str]:
        for _ in range(turns):
            await self.cleaner.turn()
        return list(self.notes.values())


async def test_a_lasting_failure_is_one_note_until_it_is_over() -> None:
    stage = Stage()
    stage.may_delete = False
    assert await stage.after(1) == []
    assert await stage.after(1) == ["old tasks cannot be deleted, so the task log grows: no permission"]
    stage.may_delete = True
    assert await stage.after(1) == []
    assert stage.retained == [(5, 70)]


async def test_a_new_risk_is_found_in_time_and_its_note_goes_at_the_next_turn() -> None:
    stage = Stage()
    assert await stage.after(1) == []
    stage.found = ["a risk"]
    assert await stage.after(RISKS_TURNS) == ["a risk"]
    stage.found = []
    assert await stage.after(1) == []


async def test_a_node_that_does_not_lead_or_has_no_log_does_and_says_nothing() -> None:
    for what in ("is_leader", "has_log"):
        stage = Stage()
        stage.found = ["a risk"]
        assert await stage.after(1) == ["a risk"]
        setattr(stage, what, False)
        assert await stage.after(3) == []
        assert len(stage.retained) == 1


@pytest.mark.parametrize(("keep_days", "day", "is_new"), [(7, 6, False), (7, 7, True), (35, 34, False)])
async def test_a_task_whose_key_is_forgotten_may_submit_anew(keep_days: int, day: int, is_new: bool) -> None:
    log = MemoryLog(1, lambda: 0)

    async def run(work: Callable[[Any], object]) -> object:
        return work(log)

    log.append_once([], ReturnMark(bytes(16), "pay", b'"first"'))
    ledger = Ledger(1, LedgerSettings(keyed_retention_ms=keep_days * DAY_MS))
    part: Any = SimpleNamespace(run=run, query=run, wall_ms=lambda: day * DAY_MS)
    await LogCleaner(part, lambda: True, lambda: True, {}, ledger, DAY_MS, part).turn()
    assert (log.append_once([], ReturnMark(bytes(16), "pay", b'"second"')) is not None) is is_new
