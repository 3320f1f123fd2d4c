"""A holder that was frozen reports on a task which was resolved as "not executed" meanwhile."""

import pytest

from oncekeeper.raft.ledger import commands as c
from oncekeeper.raft.ledger import late_reports
from oncekeeper.raft.ledger.answers import Outcome, Rejected
from oncekeeper.raft.ledger.commands import Fact, Lost, Result, Verdict
from oncekeeper.raft.ledger.ledger import Ledger, LedgerSettings
from tests.support.ledger_driver import Driver, run_of

TASK = run_of(1)


class Frozen(Driver):
    """Node n1 has claimed the task and lost its session. A check has said "not executed"."""

    def __init__(self, version=8, may_repeat=False, ids=TASK):
        super().__init__(LedgerSettings(closed_retention_ms=120_000))
        self.raise_version(version)
        self.allocate()
        self.session = self.join("n1", timeout_ms=1000)
        self.other = self.join("n2", timeout_ms=600_000)
        self.fence = self.claim(self.session, ids)
        self.pass_ms(3000)
        self.do(c.Rule(ids, Verdict.NOT_EXECUTED, "check", fence=self.fence, may_repeat=may_repeat))

    def run_again(self, result):
        fence = self.claim(self.other, TASK)
        if result is not None:
            self.settle(self.other, fence, TASK, result)

    def by_settlement(self, ids=TASK):
        self.settle(self.session, self.fence, ids, Result.DONE)

    def by_testimony(self, fact=Fact.FINISHED, node="n1"):
        self.do(c.Testify(node, 2, (c.Testimony(self.fence, TASK, fact),)))

    @property
    def told(self):
        return self.ledger.describe(1).state, [each for ids, _ in self.ledger.late_effects() for each in ids]


each_way = pytest.mark.parametrize("report", [Frozen.by_settlement, Frozen.by_testimony])


@each_way
def test_a_task_that_has_not_run_again_counts_as_executed_also_if_the_report_is_repeated(report):
    frozen = Frozen()
    report(frozen)
    report(frozen)
    assert frozen.told == ("executed", [])


@each_way
@pytest.mark.parametrize("may_repeat", [False, True])
@pytest.mark.parametrize(
    ("second", "state", "is_twice"),
    [
        (None, "claimed", True),
        (Result.DONE, "executed", True),
        (Result.DOUBT, "executed", True),
        (Result.DEAD, "dead", True),
        (Result.RETRY, "executed", False),
        (Result.RELEASED, "executed", False),
    ],
)
def test_a_second_attempt_that_may_have_taken_effect_makes_it_a_late_effect(
    report, may_repeat, second, state, is_twice
):
    frozen = Frozen(may_repeat=may_repeat)
    frozen.run_again(second)
    report(frozen)
    assert frozen.told == (state, [1] if is_twice and not may_repeat else [])


@pytest.mark.parametrize("fact", [Fact.NEVER_STARTED, Fact.STARTED, Fact.FAILED, Fact.GAVE_UP])
def test_an_attempt_that_had_stopped_in_time_is_forgotten(fact):
    frozen = Frozen()
    frozen.run_again(Result.DONE)
    frozen.by_testimony(fact)
    assert (frozen.told, frozen.ledger.overruled_of("n1")) == (("executed", []), ())


def test_a_task_that_was_killed_too_late_is_a_late_effect_and_decides_nothing():
    frozen = Frozen()
    frozen.do(c.Settle(frozen.session, (c.Settlement(frozen.fence, TASK, Result.DOUBT, lost=Lost.RAN_ON),)))
    assert (frozen.told, frozen.ledger.late_effect(1).has_finished) == (("waiting", [1]), False)


def test_only_the_holder_of_that_claim_is_believed_and_also_after_it_knew_nothing():
    frozen = Frozen()
    frozen.by_testimony(node="n2")
    frozen.settle(frozen.other, frozen.fence, TASK, Result.DONE)
    frozen.settle(frozen.session, frozen.fence + 1, TASK, Result.DONE)
    frozen.by_testimony(Fact.UNKNOWN)
    frozen.settle(frozen.session, frozen.fence, TASK, Result.DOUBT)
    assert frozen.told == ("waiting", [])
    frozen.by_settlement()
    assert frozen.told == ("executed", [])


def test_the_rules_of_version_7_ignore_the_report():
    frozen = Frozen(version=7)
    frozen.by_settlement()
    assert frozen.told == ("waiting", [])
    assert isinstance(frozen.do(c.Testify("n1", 2, (c.Testimony(1, TASK, Fact.RAN_ON),))), Rejected)


def test_a_snapshot_has_overruled_claims_and_late_effects():
    frozen = Frozen(ids=run_of(1, 2))
    frozen.run_again(Result.DONE)
    frozen.by_settlement()
    copy = Ledger(3)
    copy.restore(frozen.ledger.snapshot())
    assert copy.late_effects() == frozen.ledger.late_effects() != []
    assert [run.ids for run in copy.overruled_of("n1")] == [run_of(2)]


def test_a_late_effect_stays_until_a_person_has_dismissed_it():
    frozen = Frozen(ids=run_of(1, 2))
    frozen.run_again(Result.DONE)
    frozen.by_settlement()
    frozen.pass_ms(200_000)
    assert (frozen.told, frozen.ledger.overruled_of("n1")) == (("executed", [1]), ())
    assert frozen.outcomes(c.Dismiss(run_of(1, 2), "ada", "refunded")) == [
        (1, Outcome.SETTLED),
        (1, Outcome.NEW),
    ]
    assert (frozen.told, frozen.ledger.late_effect(1).reason) == (("executed", []), "refunded")
    frozen.pass_ms(200_000)
    assert frozen.ledger.late_effect(1) is None


def test_only_so_many_overruled_claims_are_kept(monkeypatch):
    monkeypatch.setattr(late_reports, "ENTRIES_MAX", 2)
    frozen = Frozen(ids=c.Ids(((1, 1), (3, 1), (5, 1))))
    frozen.pass_ms(60_000)
    assert len(frozen.ledger.overruled_of("n1")) == 2
