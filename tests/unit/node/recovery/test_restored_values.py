"""What a recovery does with the places of values, if the ledger and the log are of different times."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.log.delay_port import RUN, Deferral
from oncekeeper.log.port import ParkedTask
from oncekeeper.message.envelope import TaskBatch, encode_task
from oncekeeper.message.value_keys import value_keys
from oncekeeper.raft.ledger.commands import Admit, AllocateIds, Claim, Leave, Outcome, Result, Rule, Verdict
from oncekeeper.raft.ledger.versions import NEWEST
from tests.support.ledger_driver import run_of
from tests.unit.node.recovery.test_restored import COPIED_MS, RESTORED_MS, Restored, batch

ORDERED, UNIQUE = ValueRule("v", ordered="v"), ValueRule("v", unique="waiting")
FIRST, SECOND = 10, 11


@pytest.fixture
def restored(tmp_path: Path) -> Restored:
    made = Restored(tmp_path, 1)
    made.driver.raise_version(NEWEST)
    made.driver.do(AllocateIds(2))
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
    driver, rule = restored.driver, ValueRule("v", debounce_ms=1, debounce_max_ms=1)
    session = driver.join("n1")
    driver.claim(session, run_of(FIRST, 2))
    driver.do(Leave(session))
    for task in (SECOND, FIRST):
        assert driver.outcomes(Admit(run_of(task), "h", rule, bytes(16), 0, (task,), (1,))) == [
            (1, Outcome.SUSPECT)
        ]
    driver.do(Rule(run_of(FIRST, 2), Verdict.NOT_EXECUTED, "check", "no effect"))
    claim = Claim(driver.join("n2"), run_of(FIRST, 2), needs_place=True)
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
