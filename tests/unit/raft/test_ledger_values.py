"""The places that tasks hold for their values: raft/ledger/values.py."""

from __future__ import annotations

import pytest

from oncekeeper.dedup.ids import ids_of
from oncekeeper.dedup.submits import SubmitTimes
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.raft.ledger.answers import Outcome, Rejected
from oncekeeper.raft.ledger.commands import (
    Admit,
    Cancel,
    ChangeRule,
    Claim,
    Close,
    Leave,
    PutQueue,
    Result,
    Revive,
    Rule,
    Verdict,
)
from oncekeeper.raft.ledger.events import ValuesFreed
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.ledger.value_table import IN_TURNS_SINCE, SUBMITS_SINCE, UNCLAIMED_MAX, VALUES_SINCE
from tests.support.ledger_driver import Driver

A = b"a" * 16
B = b"b" * 16
ORDERED = ValueRule("account", ordered="account")
DEBOUNCED = ValueRule("doc", debounce_ms=1_000, debounce_max_ms=2_500)
PLACED = Outcome.SETTLED
LIMITED = Outcome.LIMITED
MERGED = Outcome.MERGED
GRANTED = Outcome.GRANTED


class Values(Driver):
    """After each entry, the ledger is replaced by one from its snapshot."""

    def __init__(self, rule):
        super().__init__()
        self.rule = rule
        self.session = self.join(timeout_ms=600_000)
        self.raise_version(VALUES_SINCE)
        self.allocate()

    def apply(self, *commands, **token):
        effects = super().apply(*commands, **token)
        restored = Ledger(3)
        restored.restore(self.ledger.snapshot())
        assert restored.digest() == self.ledger.digest()
        self.ledger = restored
        return effects

    def each(self, command):
        return [outcome for count, outcome in self.outcomes(command) for _ in range(count)]

    def admit(self, *ids, key=A, at_ms=0, parents=(), queue=""):
        times = (at_ms,) * len(ids) if self.rule.debounce_ms else ()
        return self.each(Admit(ids_of(ids), "h", self.rule, key * len(ids), 0, ids, times, parents, queue))

    def start(self, *ids):
        return self.each(Claim(self.session, ids_of(ids), needs_permit=True))

    def end(self, task_id, result=Result.DONE):
        self.settle(self.session, self.ledger.describe(task_id).fence, ids_of([task_id]), result)

    def states(self, *ids):
        return [self.ledger.describe(each).state for each in ids]


@pytest.mark.parametrize("rule", [ValueRule("doc", unique="waiting"), DEBOUNCED])
def test_after_a_change_of_the_rule_no_submit_is_swallowed_by_a_run_of_the_old_one(rule):
    it = Values(ValueRule("doc", unique="unfinished"))
    assert it.admit(1) + it.start(1) == [PLACED, GRANTED]
    it.rule = rule
    it.admit(2, 3)
    it.end(1)
    assert sorted(it.states(2, 3)) == ["merged", "new"]


@pytest.mark.parametrize(("at_ms", "states"), [(210, ["merged", "new"]), (190, ["new", "merged"])])
def test_a_debounced_task_of_another_partition_is_compared_with_the_leads_own_submit(at_ms, states):
    """The first task's message has no time, so it counts as submitted when it asks."""
    it = Values(DEBOUNCED)
    it.raise_version(SUBMITS_SINCE)
    for task_id, partition, ms in ((1, 0, 900), (2, 0, 200), (3, 1, at_ms)):
        submits = (SubmitTimes(ms, ms),)
        it.each(Admit(ids_of([task_id]), "h", DEBOUNCED, A, partition, (task_id,), (ms,), submits=submits))
    assert it.states(2, 3) == states


def test_a_permit_counts_for_its_queue_until_its_claim_and_an_older_one_for_all():
    it = Values(DEBOUNCED)

    def counts():
        return [it.ledger.values.unclaimed_in(0, "h", queue) for queue in ("old", "new")]

    it.raise_version(IN_TURNS_SINCE)
    it.admit(1, key=B)
    it.raise_version(SUBMITS_SINCE)
    it.admit(2, queue="old")
    assert counts() == [2, 1]
    it.admit(3, queue="new")
    assert counts() == [1, 2]
    assert it.start(1, 3) == [GRANTED, GRANTED]
    assert counts() == [0, 0]


@pytest.mark.parametrize("cause", ["stop", "successor"])
@pytest.mark.parametrize("version", [VALUES_SINCE, IN_TURNS_SINCE])
def test_an_unfinished_task_that_cannot_stand_for_a_submit_is_followed_by_it(cause, version):
    it = Values(ValueRule("feed", unique="unfinished"))
    it.raise_version(version)
    assert it.admit(1) + it.start(1) + it.admit(2, parents=(77,)) == [PLACED, GRANTED, MERGED]
    if cause == "stop":
        it.do(Cancel(ids_of([1]), "ann", running=True))
    answers = it.admit(3, 4, parents=(1, 1) if cause == "successor" else ())
    if version == VALUES_SINCE:
        assert answers == [MERGED, MERGED]
        return
    assert answers + it.start(3) == [PLACED, MERGED, LIMITED]
    it.end(1)
    assert (it.start(3), it.states(2, 4)) == ([GRANTED], ["executed", "merged"])


@pytest.mark.parametrize(("version", "outcome"), [(VALUES_SINCE, MERGED), (IN_TURNS_SINCE, PLACED)])
def test_a_submit_to_a_running_queue_is_not_merged_into_a_task_of_a_paused_one(version, outcome):
    it = Values(ValueRule("doc", unique="waiting"))
    it.raise_version(version)
    assert it.admit(1, queue="slow") + it.admit(2, queue="fast") == [PLACED, MERGED]
    it.apply(PutQueue("slow", True))
    assert it.admit(3, queue="slow") + it.admit(4, queue="fast") == [MERGED, outcome]
    assert it.admit(5, queue="fast") == [MERGED]


def test_a_waiting_place_takes_a_new_rule_of_its_own_kind():
    it = Values(ORDERED)
    it.raise_version(IN_TURNS_SINCE)
    passing = ChangeRule(ids_of([1]), ValueRule("account", ordered="account", if_dead="run"))
    assert it.admit(1) + it.start(1) == [PLACED, GRANTED]
    it.apply(passing)
    it.end(1, Result.DEAD)
    it.apply(ChangeRule(ids_of([1]), ValueRule("account", ordered="another", if_dead="run")))
    assert it.admit(2) == [LIMITED]
    assert ValuesFreed((A, A)) in it.apply(passing).events
    assert it.admit(2) == [PLACED]


def test_too_many_recent_starts_hold_back_only_tasks_with_a_rate(monkeypatch):
    monkeypatch.setattr("oncekeeper.raft.ledger.value_table.STARTS_MAX", 1)
    it = Values(ValueRule("tenant", 0, 5, 60_000))
    assert it.admit(1) + it.start(1) + it.admit(2) == [PLACED, GRANTED, LIMITED]
    it.rule = ORDERED
    assert it.admit(3, key=B) == [PLACED]


def test_a_value_has_as_many_places_as_its_concurrency_and_a_claim_needs_one():
    it = Values(ValueRule("tenant", concurrency=2))
    assert it.admit(1, 2, 3) + it.admit(4, key=B) + it.admit(2) == [PLACED, PLACED, LIMITED, PLACED, PLACED]
    assert it.start(1, 2, 3, 4) == [GRANTED, GRANTED, LIMITED, GRANTED]
    it.end(1, Result.RETRY)
    assert ValuesFreed((A,)) in it.events
    assert it.start(1) + it.admit(3, 1) == [LIMITED, PLACED, LIMITED]


def test_one_value_cannot_take_many_places_before_its_tasks_start():
    it = Values(ValueRule("tenant", concurrency=500))
    assert it.admit(*range(1, 100)).count(PLACED) == UNCLAIMED_MAX
    it.start(1)
    assert ValuesFreed((A,)) in it.events
    assert it.admit(100, 101) == [PLACED, LIMITED]


def test_a_start_counts_for_a_whole_window_unless_it_was_given_back():
    it = Values(ValueRule("tenant", starts=2, window_ms=3_000))
    assert it.admit(1, 2, 3) + it.start(1, 2) == [PLACED, PLACED, LIMITED, GRANTED, GRANTED]
    it.end(1)
    it.end(2, Result.RELEASED)
    assert it.admit(3) + it.start(2) == [LIMITED, GRANTED]
    it.end(2)
    for _ in range(4):  # the first two steps do not count
        it.pass_ms(1_000)
        assert it.admit(3) == [LIMITED]
    it.pass_ms(1_000)
    assert it.admit(3, 4, 5) == [PLACED, PLACED, LIMITED]
    assert it.ledger.values.starts.total == 0


def test_an_ordered_task_keeps_its_place_through_retries_doubt_and_death():
    it = Values(ORDERED)
    it.admit(1)
    for result in (Result.RETRY, Result.DEAD):
        assert it.start(1) == [GRANTED]
        it.end(1, result)
        assert it.admit(2) == [LIMITED]
    it.do(Revive(ids_of([1])))
    assert it.start(1) == [GRANTED]
    it.do(Leave(it.session))
    assert it.admit(2) == [LIMITED]
    it.do(Rule(ids_of([1]), Verdict.EXECUTED, "check"))
    assert it.admit(2) == [PLACED]


@pytest.mark.parametrize(("version", "outcome"), [(6, GRANTED), (7, LIMITED)])
def test_a_task_that_a_recovery_has_parked_waits_for_the_earlier_place_of_its_value(version, outcome):
    it = Values(ORDERED)
    it.raise_version(version)
    it.admit(1)
    it.start(1)
    it.end(1, Result.RETRY)
    it.each(Claim(it.session, ids_of([2])))
    it.end(2, Result.DEAD)
    it.admit(2)
    it.do(Revive(ids_of([2])))
    assert it.start(2) == [outcome]


@pytest.mark.parametrize("if_dead", ["wait", "run"])
def test_the_next_task_goes_on_after_a_dead_letter_that_is_closed_or_may_be_passed(if_dead):
    it = Values(ValueRule("account", ordered="account", if_dead=if_dead))
    it.admit(1)
    it.start(1)
    it.end(1, Result.DEAD)
    assert it.admit(2) == [LIMITED if if_dead == "wait" else PLACED]
    it.do(Close(ids_of([1])))
    assert it.admit(2) == [PLACED]


@pytest.mark.parametrize(("unique", "later"), [("waiting", PLACED), ("unfinished", MERGED)])
def test_a_task_is_merged_only_into_one_that_is_open(unique, later):
    it = Values(ValueRule("*", unique=unique))
    assert it.admit(1, 2, 3) + it.start(2, 1) == [PLACED, MERGED, MERGED, MERGED, GRANTED]
    assert it.ledger.describe(3).into == 1
    assert it.admit(4) == [later]
    it.end(1)
    assert it.states(1, 2, 3, 4) == ["executed"] * 3 + ["executed" if later is MERGED else "new"]


@pytest.mark.parametrize("how", ["dead", "cancelled"])
def test_merged_tasks_are_cancelled_if_the_one_for_them_fails_and_a_retry_of_one_runs(how):
    it = Values(ValueRule("*", unique="waiting"))
    it.admit(1, 2)
    assert it.each(Cancel(ids_of([2]))) == [MERGED]
    if how == "dead":
        it.start(1)
        it.end(1, Result.DEAD)
    else:
        it.do(Cancel(ids_of([1])))
    assert it.states(1, 2) == [how, "cancelled"]
    it.do(Revive(ids_of([2])))
    assert it.admit(3, 2) + it.start(2) == [PLACED, PLACED, GRANTED]


def test_the_newest_task_of_a_burst_stands_for_all_until_the_longest_wait():
    it = Values(DEBOUNCED)
    for task_id, at_ms, due_ms in ((2, 10_000, 11_000), (3, 10_900, 11_900), (4, 11_800, 12_500)):
        assert it.admit(task_id, at_ms=at_ms) == [PLACED]
        assert it.ledger.values.permits[task_id].due_ms == due_ms
    assert it.admit(1, at_ms=99_000) == [MERGED]  # it stands earlier in the log
    assert [it.ledger.describe(each).into for each in (1, 2, 3)] == [4, 4, 4]
    assert it.start(3, 4) == [MERGED, GRANTED]
    it.end(4)
    assert it.states(1, 2, 3, 4) == ["executed"] * 4


def test_a_debounced_task_waits_until_the_run_before_it_has_ended_for_good():
    it = Values(DEBOUNCED)
    assert it.admit(1) + it.start(1) + it.admit(2) + it.start(2) == [PLACED, GRANTED, PLACED, LIMITED]
    it.end(1, Result.RETRY)
    assert it.start(2, 1) == [LIMITED, GRANTED]
    it.end(1)
    assert it.start(2) == [GRANTED]


@pytest.mark.parametrize(
    ("command", "cause"),
    [
        (Admit(ids_of([1, 2]), "h", ORDERED, A, 0, (1, 2)), "an entry for each id"),
        (Admit(ids_of([1]), "h", DEBOUNCED, A, 0, (1,)), "an entry for each id"),
        (Admit(ids_of([1]), "h", ValueRule("account"), A, 0, (1,)), "per needs one of"),
    ],
)
def test_a_wrong_request_changes_nothing(command, cause):
    it = Values(ORDERED)
    answer = it.do(command)
    assert isinstance(answer, Rejected)
    assert cause in answer.reason
    assert not it.ledger.values.permits


def two_in_doubt():
    """Task 1 was merged into 2. Then a recovery has put 2 and the newer task 3 in doubt."""
    it = Values(DEBOUNCED)
    it.raise_version(SUBMITS_SINCE)

    def admit(task_id):
        submits = (SubmitTimes(task_id, task_id),)
        it.do(Admit(ids_of([task_id]), "h", DEBOUNCED, A, 0, (task_id,), (task_id,), submits=submits))

    admit(1)
    admit(2)
    recovery = it.join("recovery")
    it.claim(recovery, ids_of([2, 3]))
    it.do(Leave(recovery))
    admit(3)
    return it


@pytest.mark.parametrize("first", [2, 3])
@pytest.mark.parametrize(
    ("newer", "result", "states"),
    [
        (Verdict.EXECUTED, None, ["executed"] * 3),
        (Verdict.NOT_EXECUTED, Result.DONE, ["executed"] * 3),
        (Verdict.NOT_EXECUTED, Result.DEAD, ["cancelled", "cancelled", "dead"]),
    ],
)
def test_a_debounced_task_that_did_not_run_ends_with_a_newer_one_that_may_have(first, newer, result, states):
    it = two_in_doubt()
    for task_id in (first, 5 - first):
        it.do(Rule(ids_of([task_id]), newer if task_id == 3 else Verdict.NOT_EXECUTED, "ann"))
        it.ledger.check_invariants()
    if result is not None:
        assert it.start(2, 3) == [MERGED, GRANTED]
        it.end(3, result)
    it.ledger.check_invariants()
    assert (it.states(1, 2, 3), it.ledger.values.permits) == (states, {})


def test_the_newest_run_of_a_value_is_remembered_although_an_older_one_is_resolved_later():
    it = two_in_doubt()
    for task_id in (3, 2):
        it.do(Rule(ids_of([task_id]), Verdict.EXECUTED, "ann"))
    assert it.ledger.values.last_runs.of(A).id == 3
