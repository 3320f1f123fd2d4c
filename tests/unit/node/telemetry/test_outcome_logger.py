"""The node's log tells of each task that failed, and does not drown when thousands fail at once."""

from __future__ import annotations

import asyncio
import logging

import pytest
from msgspec.structs import replace

from oncekeeper.dedup.ids import Ids
from oncekeeper.log.port import ParkedTask
from oncekeeper.node.history.model import Attempt, Ending
from oncekeeper.node.telemetry import outcome_logger
from oncekeeper.node.telemetry.outcome_logger import OutcomeLogger


def attempt(first: int, count: int, ending: Ending, handler: str = "shop.charge") -> Attempt:
    ids = Ids(((first, count),))
    return Attempt(ids, "default", handler, "n1", 1, 2, 0, 0, 0, ending, error="ValueError: no such card")


async def test_thousands_of_failures_are_a_few_lines_and_a_number(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outcome_logger, "COUNT_AFTER_S", 0.0)
    log = OutcomeLogger()
    with caplog.at_level(logging.WARNING):
        log.ended([attempt(1, 5, Ending.DONE)])
        log.ended(attempt(n, 1, Ending.RETRY) for n in range(1, 3001))
        log.ended([attempt(1, 2000, Ending.DEAD), attempt(5000, 1, Ending.DEAD, "shop.mail")])
        log.park([ParkedTask("suspect", 9, b"", "the handler asks for a person", 0)], "shop.pay")
        while "more tasks" not in caplog.text:  # pytest ends the test if this never comes
            await asyncio.sleep(0)
    said = [record.getMessage() for record in caplog.records]
    assert said == [
        *(f"task {n} failed, and will run again: ValueError: no such card" for n in range(1, 11)),
        *(f"task {n} became a dead letter: ValueError: no such card" for n in range(1, 11)),
        "task 5000 became a dead letter: ValueError: no such card",
        "task 9 is in doubt, and waits for a person: the handler asks for a person",
        "2990 more tasks of shop.charge: failed, and will run again",
        "1990 more tasks of shop.charge: became a dead letter",
    ]
    assert vars(caplog.records[0])["about"] == {
        "task": "1", "handler": "shop.charge", "attempt": 2, "exception": ""
    }  # fmt: skip


async def test_the_log_of_a_cluster_with_keys_has_no_texts_of_errors(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with caplog.at_level(logging.WARNING):
        OutcomeLogger(tells_errors=False).ended([attempt(1, 1, Ending.DEAD)])
    [record] = caplog.records
    assert record.getMessage() == (
        "task 1 became a dead letter: its error is encrypted; `oncekeeper task show` has it"
    )
    assert "no such card" not in str(vars(record))


async def test_an_error_that_puts_thousands_in_doubt_is_a_few_tracebacks_and_a_number(caplog, monkeypatch):
    monkeypatch.setattr(outcome_logger, "COUNT_DOUBTS_AFTER_S", 0.0)
    killed = attempt(9000, 1, Ending.DOUBT)
    raised = [replace(attempt(n, 1, Ending.DOUBT), trace="Traceback") for n in range(1, 3001)]
    OutcomeLogger().ended([killed, *raised])
    while "more tasks" not in caplog.text:
        await asyncio.sleep(0)
    told = "raised an error, and is in doubt whether it took effect"
    assert caplog.messages == [
        *(f"task {n} {told}: ValueError: no such card" for n in range(1, 11)),
        f"2990 more tasks of shop.charge: {told}",
    ]
    assert vars(caplog.records[0])["about"]["exception"] == "Traceback"
