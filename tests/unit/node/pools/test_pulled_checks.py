"""Checks that wait for a program to pull them."""

from __future__ import annotations

from oncekeeper.dedup.ids import Ids, keyed_id
from oncekeeper.node.pools.pulled import RESOLVED, PulledTasks
from oncekeeper.worker.messages import WITHHELD, Ended, HandlerInfo, Mode, Part, Report, Work

INFO = HandlerInfo("t.act", "pulled", "short", False, 60_000, 0, 0, 0, "check", "default")


async def test_a_task_that_is_twice_in_one_check_is_withheld_once() -> None:
    """Kafka stores every submit, also if one batch repeats a key."""
    reports: list[Report] = []
    pulled = PulledTasks(lambda *_: None, lambda _, report: reports.append(report), lambda: True, print)
    key = keyed_id("default", "a")
    pulled.put(Work(1, Mode.CHECK, "t.act", Ids(keys=(key, key)), 5, 1, 0, (b"{}",) * 2), INFO)
    pulled.withhold(key)
    assert pulled.waiting == 0
    assert [report.parts for report in reports] == [(Part(0, 2, Ended.NOT_STARTED, None, WITHHELD),)]


async def test_only_checks_about_a_resolved_attempt_are_withdrawn_with_the_rest_of_their_work() -> None:
    reports: list[Report] = []
    pulled = PulledTasks(lambda *_: None, lambda _, report: reports.append(report), lambda: True, print)
    pulled.put(Work(1, Mode.CHECK, "t.act", Ids(((1, 3),)), 5, 1, 0, (b"{}",) * 3), INFO)
    pulled.put(Work(2, Mode.CHECK, "t.act", Ids(((4, 1),)), 6, 1, 0, (b"{}",)), INFO)
    pulled.withdraw_checks({(5, 2), (5, 3), (5, 4)})
    assert pulled.waiting == 1
    assert [report.number for report in reports] == [1]
    parts = reports[0].parts
    assert sorted(at for part in parts for at in range(part.at, part.at + part.count)) == [0, 1, 2]
    assert {(part.ended, part.error) for part in parts} == {(Ended.NOT_STARTED, RESOLVED)}
