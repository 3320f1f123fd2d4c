"""What a recovery does with the places of values, if the ledger and the log are of different times."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from oncekeeper.dedup.ids import NO_IDS, Ids, TaskId, ids_of, keyed_id
from oncekeeper.dedup.submits import SubmitTimes
from oncekeeper.dedup.suspects import WAS_OVERTAKEN
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.log.children import child_of, children_of
from oncekeeper.log.delay_port import RUN, Deferral, when_executed
from oncekeeper.log.port import ParkedTask
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.flows import with_flows
from oncekeeper.message.value_keys import value_keys
from oncekeeper.message.wire import decode_task, encode_task
from oncekeeper.node.cluster.restored import RestoreNote
from oncekeeper.node.coordinator.base.flow_walk import FlowWalk, before_as_walked
from oncekeeper.node.coordinator.waiting.dependents import look_before
from oncekeeper.node.coordinator.waiting.flows import flow_of
from oncekeeper.node.recovery.task_recovery import TaskRecovery
from oncekeeper.node.views.task.state import BROUGHT_BACK
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.commands import (
    Admit,
    AllocateIds,
    Cancel,
    Claim,
    Leave,
    NoteLostMerges,
    Result,
    Revive,
    Rule,
    Verdict,
)
from oncekeeper.raft.ledger.lost_leads import LostMerge
from oncekeeper.raft.ledger.versions import NEWEST
from tests.support.ledger_driver import run_of
from tests.unit.node.recovery.test_restored import COPIED_MS, RESTORED_MS, Restored, batch

ORDERED = ValueRule("v", ordered="v")
UNIQUE = ValueRule("v", unique="waiting")
HOUR_MS = 3_600_000
DEBOUNCED = ValueRule("v", debounce_ms=HOUR_MS, debounce_max_ms=HOUR_MS)
FIRST = 10
SECOND = 11
PARENT = 12
DEPENDENT = 13
OTHER = 14


@pytest.fixture
def restored(tmp_path: Path) -> Restored:
    made = Restored(tmp_path, 1)
    made.driver.raise_version(NEWEST)
    made.driver.do(AllocateIds(5))
    return made


def message(rule: ValueRule) -> TaskBatch:
    return replace(batch(run_of(FIRST), COPIED_MS), per=rule.text)


def admit(restored: Restored, task: int, rule: ValueRule) -> Outcome:
    (key,) = value_keys(rule, "h", [b"{}"])
    ((_, outcome),) = restored.driver.outcomes(Admit(run_of(task), "h", rule, key, 0, (task,)))
    return outcome


@pytest.mark.parametrize(
    ("kind", "if_dead", "answer"),
    [
        ("dead", "wait", Outcome.LIMITED),
        ("dead", "run", Outcome.SETTLED),
        ("suspect", "run", Outcome.LIMITED),
    ],
)
def test_a_task_that_was_parked_in_the_lost_time_holds_back_its_value(
    restored: Restored, kind: str, if_dead: str, answer: Outcome
) -> None:
    rule = replace(ORDERED, if_dead=if_dead)
    restored.log.park([ParkedTask(kind, FIRST, encode_task(message(rule)), "it failed", COPIED_MS)])
    restored.recover()
    assert admit(restored, SECOND, rule) is answer


@pytest.mark.parametrize(("reason", "if_dead"), [(BROUGHT_BACK, "wait"), ("it failed", "run")])
def test_a_retry_that_was_on_its_way_to_the_end_of_its_line_passes_no_task(restored, reason, if_dead):
    rule = replace(ORDERED, if_dead=if_dead)
    restored.log.park([ParkedTask("dead", FIRST, encode_task(message(rule)), reason, COPIED_MS)])
    restored.driver.do(Cancel(run_of(FIRST), "a person"))
    restored.driver.do(Revive(run_of(FIRST)))
    restored.recover()
    assert (restored.driver.ledger.describe(FIRST).state, admit(restored, SECOND, rule)) == (
        "suspect",
        Outcome.SETTLED,
    )


def test_a_parked_task_that_a_person_frees_during_the_recovery_stays_free(
    restored: Restored, monkeypatch
) -> None:
    driver = restored.driver
    task = message(ORDERED)
    (place,) = restored.log.append([task])
    restored.log.commit({place.partition: place.base + 1})
    restored.log.park([ParkedTask("suspect", FIRST, encode_task(task), "in doubt", COPIED_MS)])
    restore_parked = TaskRecovery._restore_parked

    async def then_rule(*given):
        stand_ins = await restore_parked(*given)
        driver.do(Rule(run_of(FIRST), Verdict.NOT_EXECUTED, "ann"))
        return stand_ins

    monkeypatch.setattr(TaskRecovery, "_restore_parked", then_rule)
    restored.recover()
    assert driver.ledger.describe(FIRST).state == "waiting"


@pytest.mark.parametrize(("rule", "is_dead"), [(ORDERED, False), (ORDERED, True), (UNIQUE, False)])
def test_a_task_that_the_log_has_lost_gives_up_its_place(
    restored: Restored, rule: ValueRule, is_dead: bool
) -> None:
    driver = restored.driver
    admit(restored, FIRST, rule)
    if is_dead:
        session = driver.join("n1")
        driver.settle(session, driver.claim(session, run_of(FIRST)), run_of(FIRST), Result.DEAD)
    restored.recover()
    assert (driver.ledger.describe(FIRST).state, admit(restored, SECOND, rule)) == (
        "cancelled",
        Outcome.SETTLED,
    )


def test_debounced_suspects_run_in_the_order_of_the_log_in_whichever_order_they_ask(
    restored: Restored,
) -> None:
    driver = restored.driver
    rule = ValueRule("v", debounce_ms=1, debounce_max_ms=1)
    session = driver.join("n1")
    driver.claim(session, run_of(FIRST, 2))
    driver.do(Leave(session))
    for task in (SECOND, FIRST):
        assert driver.outcomes(Admit(run_of(task), "h", rule, bytes(16), 0, (task,), (1,))) == [
            (1, Outcome.SUSPECT)
        ]
    driver.do(Rule(run_of(FIRST, 2), Verdict.NOT_EXECUTED, "check", "no effect"))
    claim = Claim(driver.join("n2"), run_of(FIRST, 2), needs_permit=True)
    assert driver.outcomes(claim) == [(1, Outcome.GRANTED), (1, Outcome.LIMITED)]


def test_a_task_that_is_only_in_the_store_keeps_its_place(
    restored: Restored, monkeypatch: pytest.MonkeyPatch
) -> None:
    admit(restored, FIRST, UNIQUE)
    (at,) = restored.log.append([message(UNIQUE)])
    restored.log.delays.defer(
        [Deferral(at.partition, at.base, RESTORED_MS + 3_600_000, RUN, message(UNIQUE))]
    )
    monkeypatch.setattr(restored.log, "read", lambda *_: [])  # as on Kafka, when the retention is over
    restored.recover()
    assert admit(restored, SECOND, UNIQUE) is Outcome.MERGED


def task(number: int, **options: object) -> TaskBatch:
    return replace(batch(run_of(number), COPIED_MS), **options)


def passed(restored: Restored, tasks: TaskBatch, stored_for_ms: int = 0) -> None:
    """Appends tasks, and moves the position over them. They wait in the store if they have a time."""
    (at,) = restored.log.append([tasks])
    if stored_for_ms:
        restored.log.delays.defer([Deferral(at.partition, at.base, stored_for_ms, RUN, tasks)])
    restored.log.commit({at.partition: at.base + at.count})


def recovered_dependent(restored: Restored) -> tuple[str, list[tuple[TaskBatch, str]]]:
    """Recovers. Returns who holds the dependent, and what is parked for a person."""
    restored.recover()
    parked = [(decode_task(each.message), each.reason) for _, each in restored.log.parked("suspect", 0, 10)]
    return restored.driver.ledger.describe(DEPENDENT).held_by, parked


def held_for(after: Ids, merged: int, lead: int) -> tuple[str, list[tuple[TaskBatch, str]]]:
    reason = (
        f"it waits for task {merged}, which may have been merged into task {lead} before the recovery: "
        "let it run when that task has done its work"
    )
    return "restore", [(task(DEPENDENT, after=after), reason)]


@pytest.mark.parametrize("lead_is", ["stored", "dead", "in the log"])
@pytest.mark.parametrize("is_child", [False, True])
def test_the_dependent_of_a_task_whose_merge_was_lost_waits_for_a_person(
    restored: Restored, lead_is: str, is_child: bool
) -> None:
    lead = task(FIRST, per=UNIQUE.text)
    passed(restored, task(PARENT))
    passed(restored, child_of(PARENT, task(SECOND, per=UNIQUE.text)))
    after = with_flows(run_of(PARENT), run_of(PARENT)) if is_child else run_of(SECOND)
    passed(restored, task(DEPENDENT, after=after), when_executed(SECOND, False))
    if lead_is == "in the log":
        restored.log.append([lead])
    else:
        passed(restored, lead, RESTORED_MS + 3_600_000 if lead_is == "stored" else 0)
    if lead_is == "dead":
        restored.log.park([ParkedTask("dead", FIRST, encode_task(lead), "it failed", COPIED_MS)])
    assert recovered_dependent(restored) == held_for(after, SECOND, FIRST)


def test_so_does_that_of_a_task_whose_lead_was_replaced_in_the_lost_time(restored: Restored) -> None:
    driver = restored.driver
    rule = ValueRule("v", debounce_ms=1, debounce_max_ms=1)
    (key,) = value_keys(rule, "h", [b"{}"])
    driver.do(Admit(run_of(FIRST, 2), "h", rule, key * 2, 0, (1, 2), (1, 1)))
    for number in (FIRST, SECOND):
        passed(restored, task(number, per=rule.text))
    passed(restored, task(OTHER, per=rule.text), RESTORED_MS + 3_600_000)
    passed(restored, task(DEPENDENT, after=run_of(FIRST)), when_executed(FIRST, False))
    assert recovered_dependent(restored) == held_for(run_of(FIRST), FIRST, OTHER)


def test_a_dependent_does_not_wait_for_a_person_if_all_tasks_of_the_value_have_ended(
    restored: Restored,
) -> None:
    for number in (FIRST, SECOND):
        passed(restored, task(number, per=UNIQUE.text))
    passed(restored, task(OTHER, per=UNIQUE.text, bodies=(b'{"v":2}',)), RESTORED_MS + 3_600_000)
    passed(restored, task(DEPENDENT, after=run_of(SECOND)), when_executed(SECOND, False))
    assert recovered_dependent(restored) == ("", [])


@pytest.mark.parametrize(
    ("rule", "is_carried", "has_permit", "due_ms", "state"),
    [
        (DEBOUNCED, True, False, 0, "suspect"),
        (DEBOUNCED, False, True, 0, "suspect"),
        (replace(UNIQUE, starts=1, window_ms=HOUR_MS), True, True, 0, "suspect"),
        (DEBOUNCED, True, False, RESTORED_MS + HOUR_MS, "new"),
        (ORDERED, True, False, 0, "new"),
    ],
)
def test_a_stored_task_is_in_doubt_if_a_deploy_may_have_ended_its_wait(
    restored: Restored, rule: ValueRule, is_carried: bool, has_permit: bool, due_ms: int, state: str
) -> None:
    if has_permit:
        times = (COPIED_MS,) if rule.debounce_ms else ()
        restored.driver.do(Admit(run_of(FIRST), "h", rule, *value_keys(rule, "h", [b"{}"]), 0, (1,), times))
    passed(restored, task(FIRST, per=rule.text if is_carried else "", due_ms=due_ms), RESTORED_MS + HOUR_MS)
    restored.recover()
    known = restored.driver.ledger.describe(FIRST)
    assert (known.state, known.held_by) == (state, "")


def awaited_by_new_dependent(restored: Restored, after: Ids) -> TaskId | None:
    ledger = restored.driver.ledger
    dependent = task(DEPENDENT, after=after)
    ledger.restore(ledger.snapshot())
    if (flow := flow_of(dependent)) is None:
        return look_before(ledger, dependent).awaited
    steps = FlowWalk(flow).round(ledger, is_full=True)
    try:
        wanted = next(steps)
        while True:
            wanted = steps.send(children_of(wanted, restored.log))
    except StopIteration as end:
        return before_as_walked(end.value, "", dependent.ids).awaited


def execute(restored: Restored, number: int) -> None:
    driver = restored.driver
    driver.do(Rule(run_of(number), Verdict.NOT_EXECUTED, "ann"))
    session = driver.join(f"n{number}")
    driver.settle(session, driver.claim(session, run_of(number)), run_of(number), Result.DONE)


def flow(number: int) -> Ids:
    return with_flows(run_of(number), run_of(number))


@pytest.mark.parametrize("rule", [UNIQUE, DEBOUNCED])
@pytest.mark.parametrize(
    "after", [run_of(SECOND), flow(SECOND), flow(PARENT), with_flows(ids_of([1, SECOND]), run_of(1))]
)
def test_a_later_dependent_of_a_task_whose_merge_was_lost_waits_for_the_lead(restored, rule, after):
    passed(restored, task(PARENT))
    passed(restored, child_of(PARENT, task(SECOND, per=rule.text)))
    restored.log.append([task(FIRST, per=rule.text), task(OTHER, per=rule.text, bodies=(b'{"v":2}',))])
    restored.recover()
    assert awaited_by_new_dependent(restored, after) == FIRST
    execute(restored, FIRST)
    assert awaited_by_new_dependent(restored, after) is None


def test_so_does_that_of_a_task_whose_known_lead_was_replaced_in_the_lost_time(restored):
    (key,) = value_keys(DEBOUNCED, "h", [b"{}"])
    restored.driver.do(Admit(run_of(FIRST, 2), "h", DEBOUNCED, key * 2, 0, (1, 2), (1, 1)))
    for number in (FIRST, SECOND):
        passed(restored, task(number, per=DEBOUNCED.text))
    restored.log.append([task(OTHER, per=DEBOUNCED.text)])
    restored.recover()
    assert awaited_by_new_dependent(restored, run_of(FIRST)) == OTHER


def test_the_flow_of_a_task_whose_merge_was_lost_has_the_children_of_a_lead_that_has_ended(restored):
    for number in (FIRST, SECOND):
        passed(restored, task(number, per=UNIQUE.text))
    passed(restored, child_of(FIRST, task(PARENT)))
    restored.log.append([child_of(PARENT, task(OTHER))])
    restored.recover()
    awaited = [awaited_by_new_dependent(restored, after) for after in (run_of(SECOND), flow(SECOND))]
    assert awaited == [None, OTHER]
    execute(restored, OTHER)
    assert awaited_by_new_dependent(restored, flow(SECOND)) is None


@pytest.mark.parametrize("after", [run_of(SECOND), flow(SECOND)])
def test_a_dependent_that_a_person_lets_run_does_not_wait_for_a_lead_that_waits_for_it(restored, after):
    passed(restored, task(SECOND, per=UNIQUE.text))
    restored.log.append([task(DEPENDENT, after=after), task(FIRST, per=UNIQUE.text, after=run_of(DEPENDENT))])
    assert recovered_dependent(restored) == held_for(after, SECOND, FIRST)
    restored.driver.do(Rule(run_of(DEPENDENT), Verdict.NOT_EXECUTED, "ann"))
    assert awaited_by_new_dependent(restored, after) is None


@pytest.mark.parametrize("lead", ["waits", "may have been replaced", "was executed", "ran in the lost time"])
def test_a_second_recovery_holds_a_dependent_that_waits_for_a_lost_lead(restored, tmp_path, lead):
    passed(restored, task(SECOND, per=DEBOUNCED.text))
    (at,) = restored.log.append([task(FIRST, per=DEBOUNCED.text)])
    restored.recover()
    if lead == "was executed":
        execute(restored, FIRST)
    elif lead != "waits":
        restored.log.commit({at.partition: at.base + 1})
    if lead == "may have been replaced":
        restored.log.append([task(OTHER, per=DEBOUNCED.text)])
    restored.log.append([task(DEPENDENT, after=run_of(SECOND))])
    RestoreNote(tmp_path).write(RESTORED_MS)
    awaited = {"waits": FIRST, "may have been replaced": OTHER}.get(lead)
    expected = held_for(run_of(SECOND), SECOND, awaited) if awaited else ("", [])
    assert recovered_dependent(restored) == expected


@pytest.mark.parametrize("lead", ["is not due", "is in doubt, and not in the log"])
def test_so_it_does_if_that_lead_is_not_among_the_tasks_that_are_ready(restored, lead):
    driver = restored.driver
    (key,) = value_keys(DEBOUNCED, "h", [b"{}"])
    execute(restored, SECOND)
    driver.do(NoteLostMerges((LostMerge(key, run_of(SECOND), run_of(FIRST)),)))
    if lead == "is not due":
        passed(restored, task(FIRST, per=DEBOUNCED.text), RESTORED_MS + HOUR_MS)
    else:
        session = driver.join("n1")
        driver.claim(session, run_of(FIRST))
        driver.do(Leave(session))
    restored.log.append([task(DEPENDENT, after=run_of(SECOND))])
    assert recovered_dependent(restored) == held_for(run_of(SECOND), SECOND, FIRST)


def test_lost_leads_are_forgotten_before_their_ends_are(restored):
    passed(restored, task(SECOND, per=UNIQUE.text))
    restored.log.append([task(FIRST, per=UNIQUE.text)])
    restored.recover()
    state = restored.driver.ledger._state
    state.now_ms += state.settings.keyed_retention_ms
    restored.driver.pass_ms(state.FORGET_STEP_MS + 1_000)
    assert len(restored.driver.ledger.values.lost_leads) == 0


@pytest.mark.parametrize("body", [b"{}", b'{"v":2}'])
def test_a_second_recovery_does_not_keep_the_leads_of_the_first_for_longer(restored, tmp_path, body):
    driver = restored.driver
    keyed = ids_of([keyed_id("q", "lead")])
    passed(restored, task(SECOND, per=UNIQUE.text))
    restored.log.append([task(FIRST, ids=keyed, per=UNIQUE.text)])
    restored.recover()
    driver.do(Rule(keyed, Verdict.EXECUTED, "ann"))
    settings = driver.ledger._state.settings
    kept_ms = min(settings.keyed_retention_ms, settings.closed_retention_ms)
    driver.ledger._state.now_ms += kept_ms - HOUR_MS
    passed(restored, task(PARENT, per=UNIQUE.text, bodies=(body,)))
    restored.log.append([task(OTHER, per=UNIQUE.text, bodies=(body,))])
    RestoreNote(tmp_path).write(RESTORED_MS)
    restored.recover()
    driver.ledger.restore(driver.ledger.snapshot())
    driver.ledger._state.now_ms += HOUR_MS
    driver.pass_ms(driver.ledger._state.FORGET_STEP_MS + 1_000)
    leads = [driver.ledger.values.lost_leads.of(run_of(each)) for each in (SECOND, PARENT)]
    assert leads == [NO_IDS, run_of(OTHER)]


@pytest.mark.parametrize("is_parked", [False, True])
@pytest.mark.parametrize("has_permit", [False, True])
def test_a_lead_still_runs_if_the_task_that_it_replaced_has_a_later_submit_time(
    restored, has_permit, is_parked
):
    """Their transactions overlapped, so the order of the log is not that of the clocks."""
    replaced = task(SECOND, per=DEBOUNCED.text, submitted_ms=COPIED_MS + 1)
    lead = task(FIRST, per=DEBOUNCED.text)
    (at,) = restored.log.append([replaced])
    restored.log.commit({at.partition: at.base + 1})
    restored.log.append([lead])
    if has_permit:
        (key,) = value_keys(DEBOUNCED, "h", [b"{}"])
        submits = (SubmitTimes(COPIED_MS + 1, COPIED_MS + 1),)
        place = at.partition, (at.base,)
        restored.driver.do(Admit(replaced.ids, "h", DEBOUNCED, key, *place, (COPIED_MS,), submits=submits))
    if is_parked:
        restored.log.park([ParkedTask("suspect", FIRST, encode_task(lead), "in doubt", COPIED_MS)])
    restored.recover()
    restored.driver.do(Rule(run_of(FIRST), Verdict.NOT_EXECUTED, "ann"))
    assert restored.driver.ledger.describe(FIRST).state == "waiting"


def test_a_delayed_task_waits_for_a_person_if_a_newer_one_may_have_been_cancelled(restored):
    later_ms = RESTORED_MS + HOUR_MS
    passed(restored, task(FIRST, per=DEBOUNCED.text, due_ms=later_ms), later_ms)
    passed(restored, task(SECOND, per=DEBOUNCED.text))
    restored.recover()
    ledger = restored.driver.ledger
    assert ledger.describe(FIRST).held_reason == WAS_OVERTAKEN
    assert (ledger.values.permits, len(ledger.values.last_runs)) == ({}, 0)


def test_an_id_that_was_submitted_for_two_values_is_the_last_run_of_neither(restored):
    for body in (b'{"v":1}', b'{"v":2}'):
        passed(restored, task(FIRST, per=DEBOUNCED.text, bodies=(body,)))
    restored.recover()
    assert len(restored.driver.ledger.values.last_runs) == 0


@pytest.mark.parametrize("wait", [{"due_ms": RESTORED_MS + HOUR_MS}, {"after": run_of(1)}])
def test_a_task_in_doubt_that_may_have_to_wait_gets_no_permit(restored, wait):
    driver = restored.driver
    session = driver.join("n2")
    driver.claim(session, run_of(FIRST))
    driver.do(Leave(session))
    restored.log.append([task(FIRST, per=DEBOUNCED.text, **wait)])
    restored.recover()
    assert (driver.ledger.describe(FIRST).state, driver.ledger.values.permits) == ("suspect", {})
