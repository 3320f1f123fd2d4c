"""A schedule with overlap "skip" makes no task while that of its last firing has not ended."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from oncekeeper.dedup.firing_ids import firing_id
from oncekeeper.dedup.ids import Ids
from oncekeeper.raft.ledger.answers import Done, Outcome, Rejected, Stale
from oncekeeper.raft.ledger.commands import (
    Advance,
    Cancel,
    DeleteSchedule,
    Fire,
    Launched,
    PauseSchedule,
    PutSchedule,
    Result,
    Revive,
    Timetable,
)
from oncekeeper.raft.ledger.ledger import Ledger, LedgerSettings
from oncekeeper.raft.ledger.records import Overlap
from tests.support.ledger_driver import Driver

TICK = Timetable("every 1s", "", "shop.tick", "default", b"{}")
FIRST = Ids((), (firing_id("tick", 1000),))


class Ticks(Driver):
    """A schedule that has fired once."""

    def __init__(self, overlap: str = "skip", version: int = 6) -> None:
        super().__init__(
            LedgerSettings(keyed_retention_ms=1000, closed_retention_ms=1000, advance_ms_max=1 << 40)
        )
        self.raise_version(version)
        self.at_ms = 0
        self.put(overlap)
        assert self.fires()

    def put(self, overlap: str, timetable: Timetable = TICK) -> None:
        assert self.do(PutSchedule("tick", timetable, "hand", "ann", 1, overlap)) == Done()

    def fires(self) -> bool:
        self.at_ms += 1000
        assert self.do(Fire("tick", self.ledger.schedules["tick"].revision, self.at_ms)) == Done()
        has_task = ("tick", self.at_ms) in self.ledger.firings
        self.do(Launched("tick", self.at_ms))
        return has_task

    def run_first(self, result: Result | None) -> None:
        session = self.join()
        fence = self.claim(session, FIRST)
        if result is not None:
            self.settle(session, fence, FIRST, result)

    def forget(self) -> None:
        for _ in range(3):
            self.do(Advance("t", 40 * 86_400_000))


@pytest.mark.parametrize("result", [None, *Result])
def test_only_a_task_that_has_ended_lets_the_next_time_fire(result: Result | None) -> None:
    ticks = Ticks()
    assert not ticks.fires()
    ticks.run_first(result)
    assert ticks.fires() == (result in (Result.DONE, Result.DEAD))


def test_times_that_are_left_out_are_counted_once_and_outlast_a_snapshot() -> None:
    ticks = Ticks()
    ticks.pass_ms(500)
    ticks.fires()
    ticks.pass_ms(500)
    ticks.fires()
    assert ticks.do(Fire("tick", ticks.ledger.schedules["tick"].revision, 3000)) == Stale()
    copy = Ledger(3)
    copy.restore(ticks.ledger.snapshot())
    (task,) = FIRST.keys
    assert copy.held_schedules() == {"tick": Overlap("skip", task, 1000, False, 2, 500, 2, 3000, task)}
    assert (copy.schedules["tick"].fired, copy.schedules["tick"].missed) == (1, 0)
    ticks.do(PauseSchedule("tick", True, "ann", 1))
    assert ticks.ledger.held_schedules() == {}


@pytest.mark.parametrize("result", [Result.DONE, Result.DEAD])
def test_a_task_that_ended_and_was_forgotten_holds_nothing_back(result: Result) -> None:
    ticks = Ticks()
    ticks.run_first(result)
    ticks.forget()
    assert ticks.ledger.describe(FIRST.keys[0]).state == "new"
    assert ticks.fires()


def test_a_task_that_nobody_claims_holds_back_until_it_is_cancelled() -> None:
    ticks = Ticks()
    ticks.forget()
    assert not ticks.fires()
    ticks.do(Cancel(FIRST))
    assert ticks.ledger.held_schedules() == {}
    assert ticks.fires()


def test_a_task_that_a_person_retries_holds_back_again() -> None:
    ticks = Ticks()
    ticks.do(Advance("t", 59_900))
    ticks.do(Cancel(FIRST))
    ticks.do(Advance("t", 200))  # the ledger notes the end
    assert ticks.ledger.overlap("tick").has_ended
    assert ticks.outcomes(Revive(FIRST)) == [(1, Outcome.SETTLED)]
    ticks.forget()
    assert not ticks.fires()


def test_a_changed_schedule_keeps_its_last_task_and_a_deleted_one_does_not() -> None:
    ticks = Ticks("allow")
    before = ticks.ledger.schedules["tick"].revision
    ticks.put("skip")
    assert ticks.do(Fire("tick", before, 2000)) == Stale()
    assert not ticks.fires()
    ticks.put("skip", replace(TICK, handler="shop.other"))
    assert not ticks.fires()
    ticks.do(DeleteSchedule("tick", "hand"))
    ticks.put("skip")
    assert [ticks.fires(), ticks.fires()] == [True, False]
    ticks.put("allow")
    assert ticks.fires()


def test_version_5_ignores_overlap_and_version_6_sees_the_task_that_runs_from_before() -> None:
    ticks = Ticks("skip", 5)
    plain = Ticks("allow", 5)
    assert ticks.ledger.digest() == plain.ledger.digest()
    ticks.run_first(None)
    ticks.raise_version(6)
    ticks.put("skip")
    assert not ticks.fires()


def test_a_wrong_or_contradicting_overlap_is_rejected() -> None:
    ticks = Ticks()
    assert ticks.apply(
        PutSchedule("tick", TICK, "hand", "", 1, "never"),
        PutSchedule("tick", replace(TICK, catch_up="all"), "hand", "", 1, "skip"),
    ).answers == (
        Rejected("overlap must be one of allow, skip"),
        Rejected("overlap skip contradicts catch_up all"),
    )
