"""Each checker sees what it is for: one good history, and for each invariant the same one with one thing wrong."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from oncekeeper.chaos.invariants import check as checkers
from oncekeeper.chaos.invariants.task_life import TaskLife
from oncekeeper.chaos.recording import events as h
from oncekeeper.chaos.recording import file as lines
from oncekeeper.chaos.recording.events import History
from oncekeeper.chaos.scenarios.gather import Said, operations_of
from oncekeeper.dedup.ids import Ids
from oncekeeper.raft.ledger import commands as c
from oncekeeper.raft.ledger.answers import Answered, Outcome, Span
from oncekeeper.raft.ledger.codec import encode_proposal
from oncekeeper.raft.ledger.commands import Fact, Result, Verdict
from oncekeeper.raft.ledger.state import LEASES_FROM

S = 1_000_000_000


def good() -> History:
    """Task 1 runs on n1; 2 is lost with n1 after its effect, and found by a check; 3 is lost before its start, and
    runs on n2; 4 is cancelled; 5 is delayed; 6 dies."""
    history = History()
    for number in range(1, 7):
        history.submit([number], "check", t_ns=S, due_ns=8 * S if number == 5 else 0)
    history.cancels = [h.CancelTold(4, 2 * S)]
    history.decisions = [
        h.Claimed(10, 1, 10, 1, 101, 2 * S),
        h.Claimed(10, 2, 10, 1, 101, 2 * S),
        h.Claimed(10, 3, 10, 1, 101, 2 * S),
        h.Cancelled(11, 4, 2 * S),
        h.Settled(12, 1, 10, Result.DONE, 4 * S),
        h.Suspected(13, 2, 10, "n1", 1, "lapsed", 6 * S),
        h.Suspected(13, 3, 10, "n1", 1, "lapsed", 6 * S),
        h.Testified(14, 2, 10, "n1", Fact.STARTED, 6 * S + 1),
        h.Testified(14, 3, 10, "n1", Fact.NEVER_STARTED, 6 * S + 1),
        h.Ruled(14, 3, 10, Verdict.NOT_EXECUTED, "testimony", 6 * S + 1),
        h.Ruled(15, 2, 10, Verdict.EXECUTED, "check", 6 * S + 2),
        h.Claimed(16, 3, 16, 1, 102, 7 * S),
        h.Claimed(17, 6, 17, 1, 102, 7 * S),
        h.Settled(18, 3, 16, Result.DONE, 8 * S),
        h.Settled(18, 6, 17, Result.DEAD, 8 * S),
        h.Claimed(19, 5, 19, 1, 102, 8 * S),
        h.Settled(20, 5, 19, Result.DONE, 9 * S),
    ]
    for number, fence, at_ns in ((1, 10, 3 * S), (2, 10, 5 * S), (3, 16, 7 * S + 2), (5, 19, 8 * S + 2)):
        history.starts.append(h.Started(number, fence, 1, at_ns))
        history.effects.append(h.Effect(number, fence, 1, at_ns + 1))
    history.sessions = [
        h.SessionChanged(5, 101, "n1", 1, "", S),
        h.SessionChanged(6, 102, "n2", 1, "", S),
        h.SessionChanged(13, 101, "n1", 1, "lapsed", 6 * S),
    ]
    granted = Outcome.GRANTED
    settled = Outcome.SETTLED
    history.operations = [
        *(
            h.Operation("n1/1", 1, "CLAIM", n, 101, 2 * S - 9, 2 * S, 10, None, granted, 10)
            for n in (1, 2, 3)
        ),
        h.Operation("n1/1", 2, "SETTLE", 1, 101, 4 * S - 9, 4 * S, 10, Result.DONE, settled, 12),
        h.Operation("n1/1", 3, "SETTLE", 2, 101, 5 * S + 9, 0, 10, Result.DONE, None),
        h.Operation("n2/2", 1, "CLAIM", 1, 102, 5 * S, 5 * S + 1, 0, None, Outcome.EXECUTED, 12),
        h.Operation("n2/2", 2, "CLAIM", 3, 102, 7 * S - 9, 7 * S, 16, None, granted, 16),
        h.Operation("n2/2", 3, "SETTLE", 3, 102, 8 * S - 9, 8 * S, 16, Result.DONE, settled, 18),
        h.Operation("n2/2", 4, "RULE", 2, 0, 6 * S, 6 * S + 3, 10, Verdict.EXECUTED, settled, 15),
        h.Operation("n2/2", 5, "CANCEL", 4, 0, 2 * S - 1, 2 * S, 0, None, settled, 11),
    ]
    history.leases = [h.Lease(S, "n1/1", 101, 6 * S, 5 * S), h.Lease(6 * S, "n2/2", 102, 12 * S, 11 * S)]
    history.placed = [h.Placed(0, number - 1, number) for number in range(1, 7)]
    history.positions = [h.Position(0, 1, 4 * S), h.Position(0, 6, 9 * S)]
    history.digests = [h.Digest("n1", 20, "aa"), h.Digest("n2", 20, "aa"), h.Digest("n1", 19, "bb")]
    history.counted = h.Counted(executed=4, dead=1, cancelled=1, suspect=0)
    history.kept = h.Kept(100, 50, 20, 20)
    history.faults = [h.Fault(5 * S, "FAULT", "killed", ("n1",)), h.Fault(6 * S, "HEAL", "killed", ("n1",))]
    history.leaders = [h.Led(S, "n1", 3), h.Led(6 * S, "n2", 4)]
    history.memory = [h.Memory(9 * S, "n1", 100)]
    history.promises = [h.Promise(6 * S, 5 * S, 2, 1000)]
    return history


def wrong(history: History) -> dict[int, int]:
    """How many sentences each violated invariant has."""
    return {found.invariant.number: len(found.wrong) for found in checkers.judge(history) if found.wrong}


def test_a_right_history_is_found_right() -> None:
    assert wrong(good()) == {}


@pytest.mark.parametrize(
    ("asleep_ns", "awake_ns", "is_right"),
    [(4 * S - 1, 5 * S, True), (4 * S + 1, 5 * S, False), (3 * S, 4 * S, False)],
)
def test_a_start_may_be_noted_after_the_lease_only_if_the_machine_fell_asleep_within_it(
    asleep_ns: int, awake_ns: int, is_right: bool
) -> None:
    history = good()
    started_after_the_lease(history)
    history.faults = [h.Fault(asleep_ns, "FAULT", h.ASLEEP), h.Fault(awake_ns, "HEAL", h.ASLEEP)]
    assert (wrong(history) == {}) is is_right


def test_an_empty_history_is_found_right() -> None:
    assert wrong(History()) == {}


def drop_last(history: History, task: int) -> None:
    last = max(at for at, each in enumerate(history.decisions) if each.id == task)
    del history.decisions[last]


def acknowledged_and_never_ended(history: History) -> None:
    history.submit([7], "check")
    history.placed.append(h.Placed(0, 6, 7))


def effect_of_a_stranger(history: History) -> None:
    del history.submitted[6]
    history.effects.append(h.Effect(6, 17, 1, 7 * S + 3))


def effect_twice(history: History) -> None:
    history.effects.append(h.Effect(3, 10, 1, 3 * S))


def effect_lost(history: History) -> None:
    del history.effects[0]


def fence_goes_back(history: History) -> None:
    history.decisions[11] = h.Claimed(16, 3, 9, 1, 102, 7 * S)
    history.operations[6:8] = []
    history.starts[2] = h.Started(3, 9, 1, 7 * S + 2)
    history.effects[2] = h.Effect(3, 9, 1, 7 * S + 2)
    history.decisions[13] = h.Settled(18, 3, 9, Result.DONE, 8 * S)


def claimed_while_held(history: History) -> None:
    history.operations.append(
        h.Operation("n2/2", 9, "CLAIM", 1, 102, 3 * S, 3 * S + 1, 0, None, Outcome.EXECUTED, 11)
    )


def started_without_a_claim(history: History) -> None:
    history.effects[0] = h.Effect(1, 11, 1, 3 * S)


def started_before_the_claim_was_answered(history: History) -> None:
    history.starts[0] = h.Started(1, 10, 1, 2 * S - 1)


def started_after_the_lease(history: History) -> None:
    history.leases[0] = h.Lease(S, "n1/1", 101, 4 * S, 3 * S)


def a_zombie_acts(history: History) -> None:
    history.effects[1] = h.Effect(2, 10, 1, 6 * S + 5)


def an_old_fence_settles(history: History) -> None:
    history.decisions.insert(12, h.Settled(17, 3, 10, Result.DONE, 7 * S))


def position_passes_something_open(history: History) -> None:
    history.positions = [h.Position(0, 7, 9 * S)]
    history.placed.append(h.Placed(0, 6, 7))


def position_goes_back(history: History) -> None:
    history.positions.insert(1, h.Position(0, 7, 5 * S))


def executed_ids_are_forgotten_too_soon(history: History) -> None:
    history.kept = h.Kept(89, 50, 20, 20)


def testified_twice(history: History) -> None:
    history.decisions.insert(8, h.Testified(14, 3, 10, "n1", Fact.FAILED, 6 * S + 1))


def testimony_lies(history: History) -> None:
    history.starts.append(h.Started(3, 10, 1, 3 * S))


def a_suspect_is_left(history: History) -> None:
    del history.decisions[10]
    del history.operations[8]
    history.counted = h.Counted(executed=3, dead=1, cancelled=1, suspect=1)
    del history.submitted[2]
    history.submit([2], "rerun", acknowledged=False)
    history.placed = []


def replicas_differ(history: History) -> None:
    history.digests.append(h.Digest("n3", 19, "cc"))


def two_leaders_of_a_term(history: History) -> None:
    history.leaders.append(h.Led(7 * S, "n3", 4))


def an_acknowledged_settle_is_gone(history: History) -> None:
    history.operations.append(
        h.Operation("n3/3", 1, "SETTLE", 6, 103, 7 * S + 5, 9 * S, 99, Result.DONE, Outcome.SETTLED, 18)
    )


def answered(history: History, at: int, outcome: Outcome, **changes: Any) -> None:
    history.operations[at] = msgspec.structs.replace(history.operations[at], outcome=outcome, **changes)


def a_taken_settle_is_answered_fenced(history: History) -> None:
    answered(history, 3, Outcome.FENCED)


def a_taken_settle_is_answered_lapsed(history: History) -> None:
    answered(history, 3, Outcome.LAPSED)


def a_grant_is_answered_held(history: History) -> None:
    answered(history, 0, Outcome.HELD, fence=0)


def a_taken_ruling_is_answered_fenced(history: History) -> None:
    answered(history, 8, Outcome.FENCED)


def a_claim_is_granted_to_two_sessions(history: History) -> None:
    history.decisions.insert(4, h.Claimed(11, 1, 10, 1, 102, 2 * S))


def a_claim_is_granted_to_an_ended_session(history: History) -> None:
    history.sessions.append(h.SessionChanged(18, 102, "n2", 1, "left", 8 * S))


def a_wrong_attempt_is_granted(history: History) -> None:
    history.decisions[11] = h.Claimed(16, 3, 16, 2, 102, 7 * S)


def the_log_contradicts_time(history: History) -> None:
    answered(history, 7, Outcome.SETTLED, called_ns=7 * S - 99, returned_ns=7 * S - 98)


def a_session_lapses_inside_its_lease(history: History) -> None:
    history.leases[0] = h.Lease(S, "n1/1", 101, 8 * S, 7 * S)


def an_effect_follows_its_own_settle(history: History) -> None:
    history.effects[0] = h.Effect(1, 10, 1, 4 * S + 1)


def a_failed_attempt_took_effect(history: History) -> None:
    history.effects.append(h.Effect(6, 17, 1, 7 * S + 1))


def every_failure_of_what_a_person_must_rule_on_took_effect(history: History) -> None:
    """The effects of a task that is tried again each time that its worker dies, though only a person may say so."""
    history.submitted[3] = h.Submitted(3, "hold", True, S)
    history.decisions[9] = h.Ruled(14, 3, 10, Verdict.NOT_EXECUTED, "human:ann", 6 * S + 1)
    del history.decisions[8]
    history.decisions[10] = h.Claimed(16, 3, 16, 2, 102, 7 * S)
    history.decisions[12] = h.Settled(18, 3, 16, Result.RETRY, 8 * S)
    history.operations[7] = msgspec.structs.replace(history.operations[7], result=Result.RETRY)
    history.decisions += [
        h.Claimed(21, 3, 21, 3, 102, 9 * S),
        h.Settled(22, 3, 21, Result.DONE, 9 * S + 9),
    ]
    history.effects += [h.Effect(3, 10, 1, 3 * S), h.Effect(3, 21, 1, 9 * S + 1)]


def an_acknowledged_submit_is_gone(history: History) -> None:
    history.submit([7], "check")


def a_cancelled_task_starts(history: History) -> None:
    history.starts.append(h.Started(4, 10, 1, 3 * S))


def a_delayed_task_is_early(history: History) -> None:
    history.submitted[5] = h.Submitted(5, "check", True, S, 9 * S)


def no_progress(history: History) -> None:
    history.promises = [h.Promise(9 * S, S, 1)]


def a_fault_is_left_standing(history: History) -> None:
    del history.faults[1]


def memory_grows(history: History) -> None:
    history.memory.append(h.Memory(9 * S, "n1", 2000))


def counters_lie(history: History) -> None:
    history.counted = h.Counted(executed=5, dead=1, cancelled=1, suspect=0)


PLANTED: dict[Callable[[History], None], set[int]] = {
    acknowledged_and_never_ended: {1},
    effect_of_a_stranger: {1},
    effect_twice: {2, 9},
    effect_lost: {2},
    fence_goes_back: {3, 5},
    claimed_while_held: {3},
    started_without_a_claim: {4},
    started_before_the_claim_was_answered: {4},
    started_after_the_lease: {4},
    a_zombie_acts: {5},
    an_old_fence_settles: {3, 5},
    position_passes_something_open: {6},
    position_goes_back: {7},
    executed_ids_are_forgotten_too_soon: {8},
    testified_twice: {9},
    testimony_lies: {9},
    a_suspect_is_left: {9},
    replicas_differ: {10},
    two_leaders_of_a_term: {10},
    an_acknowledged_settle_is_gone: {3, 11},
    an_acknowledged_submit_is_gone: {1, 11},
    a_taken_settle_is_answered_fenced: {3},
    a_taken_settle_is_answered_lapsed: {3},
    a_grant_is_answered_held: {3},
    a_taken_ruling_is_answered_fenced: {3},
    a_claim_is_granted_to_two_sessions: {3},
    a_claim_is_granted_to_an_ended_session: {3},
    a_wrong_attempt_is_granted: {3},
    the_log_contradicts_time: {3},
    a_session_lapses_inside_its_lease: {4},
    an_effect_follows_its_own_settle: {5},
    a_failed_attempt_took_effect: {2},
    every_failure_of_what_a_person_must_rule_on_took_effect: {2},
    a_cancelled_task_starts: {12},
    a_delayed_task_is_early: {12},
    no_progress: {13},
    a_fault_is_left_standing: {13},
    memory_grows: {13},
    counters_lie: {14},
}


@pytest.mark.parametrize("plant", PLANTED, ids=lambda each: each.__name__)
def test_what_is_wrong_is_seen_by_its_invariant_and_by_no_other(plant: Callable[[History], None]) -> None:
    history = good()
    plant(history)
    found = wrong(history)
    assert found.keys() == PLANTED[plant], found


def test_every_invariant_is_violated_by_some_history() -> None:
    assert (
        set().union(*PLANTED.values()) == {each.number for each in checkers.INVARIANTS} == set(range(1, 15))
    )


def test_a_history_that_was_written_down_is_read_back_whole(tmp_path: Path) -> None:
    history = good()
    history.refused = [h.SubmitFailed(3 * S, "nobody answers", (9, 10), 4 * S)]
    history.submit(
        [b"0123456789abcdef"], "rerun", acknowledged=False, t_ns=S, returned_ns=2 * S, handler="mail"
    )
    history.decisions.append(h.Postponed(21, 5, 2500, 9 * S))
    history.parked = {b"0123456789abcdef"}
    history.sink_is_exact = False
    path = tmp_path / "history.jsonl"
    lines.write(history, path)
    again = lines.read(path)
    for name, told in vars(history).items():
        found = vars(again)[name]
        if isinstance(told, list):
            assert sorted(map(repr, found)) == sorted(map(repr, told)), name
        else:
            assert found == told, name
    assert again.decisions == history.decisions
    assert again.positions == history.positions


def test_a_history_that_was_read_back_is_judged_alike(tmp_path: Path) -> None:
    path = tmp_path / "history.jsonl"
    for plant in PLANTED:
        history = good()
        plant(history)
        lines.write(history, path)
        assert wrong(lines.read(path)) == wrong(history), plant.__name__


def test_a_claim_that_was_asked_for_twice_may_start_after_its_first_answer() -> None:
    history = good()
    again = h.Operation("n1/1", 8, "CLAIM", 1, 101, 2 * S + 1, 3 * S + 9, 10, None, Outcome.GRANTED)
    history.operations.append(again)
    assert wrong(history) == {}


@pytest.mark.parametrize(
    ("index", "is_right"), [(21, False), (22, True), (23, True), (24, True), (25, False)]
)
def test_a_reschedule_must_wait_for_its_turn_only_while_another_one_holds_the_task(index, is_right):
    history = good()
    history.decisions += [h.Postponed(22, 7, 2500, 10 * S), h.Postponed(24, 7, 0, 10 * S)]
    history.operations.append(
        h.Operation("n2/2", 9, "HOLD", 7, 0, 10 * S, 10 * S, 0, None, Outcome.HELD, index)
    )
    assert (wrong(history) == {}) == is_right


def test_what_is_revived_twice_held_back_or_cancelled_and_revived_is_no_violation() -> None:
    """Task 4 was cancelled. It is revived by two clients, held back by a reschedule, and runs after all."""
    history = good()
    history.decisions += [
        h.Revived(21, 4, 10 * S),
        h.Revived(22, 4, 10 * S),
        h.Postponed(23, 4, 2500, 10 * S),
        h.Claimed(25, 4, 25, 1, 102, 11 * S),
        h.Settled(26, 4, 25, Result.DONE, 12 * S),
        h.Postponed(27, 7, 2500, 12 * S),
    ]
    history.starts.append(h.Started(4, 25, 1, 11 * S + 1))
    history.effects.append(h.Effect(4, 25, 1, 11 * S + 2))
    for index, task in ((24, 4), (28, 7)):  # the second one has never been claimed
        at_ns = 10 * S + 1 if index == 24 else 12 * S
        early = h.Operation("n2/2", index, "CLAIM", task, 102, at_ns, at_ns, 0, None, Outcome.EARLY, index)
        history.operations.append(early)
    history.counted = h.Counted(executed=5, dead=1, cancelled=0, suspect=0)
    assert wrong(history) == {}


def test_a_settlement_may_be_repeated_after_its_session_has_ended() -> None:
    history = good()
    history.sessions.append(h.SessionChanged(21, 102, "n2", 1, "left", 10 * S))
    history.decisions.append(h.Settled(22, 6, 17, Result.DEAD, 11 * S))
    again = h.Operation("n2/2", 9, "SETTLE", 6, 102, 11 * S, 11 * S, 17, Result.DEAD, Outcome.SETTLED, 22)
    history.operations.append(again)
    assert wrong(history) == {}


def with_merged_task(into: int, is_executed: bool) -> History:
    """Task 7 is merged into another one, and ends in the entry in which task 3 is executed and task 6 dies."""
    history = good()
    history.submit([7], "check", t_ns=S)
    history.decisions += [h.Merged(10, 7, into, 2 * S), h.MergeEnded(18, 7, into, is_executed, 8 * S)]
    history.decisions.sort(key=lambda each: each.index)
    history.counted = None
    return history


def test_a_merged_task_needs_no_effect_but_must_end_like_the_task_that_stands_for_it() -> None:
    assert wrong(with_merged_task(3, is_executed=True)) == wrong(with_merged_task(6, is_executed=False)) == {}
    for into, is_executed in ((6, True), (3, False), (1, True)):
        found = checkers.violations(with_merged_task(into, is_executed))
        assert list(found) == ["merged_tasks_end_with_the_task_that_stands_for_them"]


@pytest.mark.parametrize(
    ("result", "is_late", "is_allowed"),
    [
        (Result.RETRY, True, True),
        (Result.RETRY, False, False),
        (Result.DOUBT, True, False),
        (Result.DONE, True, False),
    ],
)
def test_after_its_start_only_a_late_debounced_task_that_has_failed_may_be_merged(
    result, is_late, is_allowed
):
    life = TaskLife(7)
    life.on(h.Claimed(10, 7, 10, 1, 1))
    life.on(h.Suspected(11, 7, 10, "n1", 1, "") if result is Result.DOUBT else h.Settled(11, 7, 10, result))
    assert life.wrong == []
    life.on(h.Merged(12, 7, 3, is_late=is_late))
    assert (life.wrong == []) is is_allowed


LEASE = LEASES_FROM + 1


def with_a_worker() -> History:
    """n1 claims task 7 for a remote worker, and is lost. Then the worker starts it, and n2 settles it."""
    history = good()
    history.submit([7], "check", t_ns=S)
    history.placed.append(h.Placed(0, 6, 7))
    history.sessions.insert(2, h.SessionChanged(7, LEASE, "w/1", 0, "", S))
    history.decisions.insert(0, h.Claimed(10, 7, 10, 1, LEASE, 2 * S))
    history.decisions.append(h.Settled(21, 7, 10, Result.DONE, 10 * S))
    history.starts.append(h.Started(7, 10, 1, 7 * S))
    history.effects.append(h.Effect(7, 10, 1, 7 * S + 1))
    history.operations += [
        h.Operation("n1/1", 1, "CLAIM", 7, 101, 2 * S - 9, 2 * S, 10, None, Outcome.GRANTED, 10, LEASE),
        h.Operation("n2/2", 6, "CLAIM", 7, 102, 7 * S - 9, 7 * S, 0, None, Outcome.HELD, 16, LEASE),
        h.Operation("n2/2", 7, "SETTLE", 7, LEASE, 10 * S - 9, 10 * S, 10, Result.DONE, Outcome.SETTLED, 21),
    ]
    history.counted = h.Counted(executed=5, dead=1, cancelled=1, suspect=0)
    return history


def test_the_task_of_a_remote_worker_may_outlive_the_node_that_has_claimed_it() -> None:
    assert wrong(with_a_worker()) == {}


def test_a_claim_for_a_remote_worker_must_not_be_granted_twice() -> None:
    history = with_a_worker()
    history.decisions.insert(-1, h.Claimed(21, 7, 10, 1, LEASE, 10 * S))
    assert wrong(history) == {3: 1}


def test_the_end_of_a_node_must_not_put_the_task_of_a_remote_worker_in_doubt() -> None:
    history = with_a_worker()
    history.decisions.insert(6, h.Suspected(13, 7, 10, "n1", 1, "lapsed", 6 * S))
    assert checkers.violations(history)["only_the_holder_causes_doubt"] == [
        "7 under 10: in doubt because of n1 (lapsed) at index 13, and was claimed for w/1"
    ]


def test_two_claims_of_one_proposal_keep_their_own_answers() -> None:
    """And the answers count for the first entry of a proposal that was asked twice."""
    proposal = c.Proposal(9, 1, (c.Claim(101, Ids(((1, 2),))), c.Claim(101, Ids(((7, 1),)))))
    granted = Answered((Span(1, Outcome.GRANTED, 4, 1), Span(1, Outcome.HELD, 0, 102)))
    executed = Answered((Span(1, Outcome.EXECUTED),))
    said = [
        Said(5, "n1/1", "call", op=1, commands=proposal.commands),
        Said(6, "n1/1", "call", op=2, commands=(c.Cancel(Ids(((9, 1),))),)),
        Said(8, "n1/1", "return", op=1, token=(9, 1), answers=(granted, executed)),
    ]
    entry = Said(7, "n1/1", "applied", payload=encode_proposal(proposal))
    assert list(operations_of(said, {4: entry, 5: entry})) == [
        h.Operation("n1/1", 1, "CLAIM", 1, 101, 5, 8, 4, None, Outcome.GRANTED, 4),
        h.Operation("n1/1", 1, "CLAIM", 2, 101, 5, 8, 0, None, Outcome.HELD, 4),
        h.Operation("n1/1", 1, "CLAIM", 7, 101, 5, 8, 0, None, Outcome.EXECUTED, 4),
        h.Operation("n1/1", 2, "CANCEL", 9, 0, 6),
    ]


def test_where_the_sink_stands_around_a_handler_an_effect_may_be_untold() -> None:
    history = good()
    effect_lost(history)
    history.sink_is_exact = False
    assert wrong(history) == {}
    del history.starts[0]
    assert wrong(history) == {2: 1}
