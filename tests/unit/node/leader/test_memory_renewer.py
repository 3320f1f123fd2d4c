"""A task that waits for months still finds what it needs: how the tasks before it ended, and their results."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from oncekeeper.dedup.ids import Ids, TaskId, ids_of, united
from oncekeeper.log.children import child_of, children_of, links_of
from oncekeeper.log.memory import MemoryLog
from oncekeeper.log.port import ParkedTask, TaskResult
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.flows import with_flows
from oncekeeper.message.wire import encode_task
from oncekeeper.node.leader.memory_renewer import MemoryRenewer
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.commands import (
    Cancel,
    Claim,
    Command,
    Join,
    PutQueue,
    Renew,
    Result,
    Settle,
    Settlement,
)
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.ledger.settings import LedgerSettings
from oncekeeper.raft.ledger.versions import NEW_COMMANDS, NEWEST
from oncekeeper.submits.owned_records import _early_id, mark_of, note_id
from oncekeeper.worker.messages import Ended, Work
from tests.support.coordinated import PARTITIONS, World, handler

DAY_MS = 86_400_000
KEPT_MS = 35_000
"""In the ledger of these tests a second stands for a day."""
PAID = b"p" * 16
PICKED = b"i" * 16


class Months:
    def __init__(self, renews: bool = True) -> None:
        self.day = 1
        settings = LedgerSettings(keyed_retention_ms=KEPT_MS, closed_retention_ms=KEPT_MS)
        self.log = MemoryLog(PARTITIONS, lambda: self.day * DAY_MS)
        handlers = {name: handler(name) for name in ("pay", "send")}
        self.world = World(3, handlers, self.log, Ledger(1, settings))
        self.node = self.world.start("n1")
        while self.world.ledger.version < NEW_COMMANDS[Renew]:
            self.world.raise_version()
        self.renewer = MemoryRenewer(
            self.world.ledger,
            self,  # type: ignore[arg-type]
            self._propose,
            lambda: renews,
            lambda: self.day * DAY_MS,
            step_ms=0,
        )

    async def run(self, work: Callable[[Any], Any]) -> Any:
        return work(self.log)

    query = run

    async def _propose(self, commands: tuple[Command, ...]) -> None:
        self.world.propose(commands)

    def pass_days(self, days: int) -> None:
        for _ in range(days):
            self.day += 1
            self.world.work_for_a_moment()
            self.world.pass_time(900)
            asyncio.run(self.renewer.renew_all())
            self.log.retain(DAY_MS, self.day * DAY_MS)

    def outcomes(self, ids: Ids) -> list[Outcome]:
        return [span.outcome for span in self.world.ledger.classify(ids)]


@pytest.mark.parametrize("renews", [True, False])
def test_a_delayed_dependent_runs_after_the_ledger_would_have_forgotten(renews: bool) -> None:
    months = Months(renews)
    paid = months.world.submit_keys("pay", [PAID])
    (renewal,) = months.world.submit("send", 1, after=paid, due_ms=130_000)
    months.pass_days(140)
    assert months.world.effects == ({PAID: 1, renewal: 1} if renews else {PAID: 1}), "unknown is no evidence"


def test_what_ended_first_is_remembered_while_a_task_waits_for_the_last_and_then_forgotten() -> None:
    months = Months()
    world = months.world
    paid = world.submit_keys("pay", [PAID])
    alone = world.submit_keys("pay", [PICKED])
    dropped = world.submit("pay", 1, due_ms=DAY_MS)
    last = world.submit("pay", 1, due_ms=130_000)
    world.propose((Cancel(dropped, "eve"),))
    world.log.keep_results([TaskResult(each, "pay", b"1") for each in (PAID, PICKED)])
    before = united(Ids((*dropped.runs, *last.runs), paid.keys))
    (packed,) = world.submit("send", 1, after=before, if_fails="run")
    months.pass_days(125)
    assert [months.outcomes(ids) for ids in (paid, dropped, alone)] == [
        [Outcome.EXECUTED],
        [Outcome.CANCELLED],
        [Outcome.NEW],
    ]
    assert world.log.kept_results(Ids((), (PAID, PICKED))) == [TaskResult(PAID, "pay", b"1")]
    months.pass_days(120)
    assert world.effects == dict.fromkeys((PAID, PICKED, *last, packed), 1)
    assert (months.outcomes(paid), world.log.kept_results(paid)) == ([Outcome.NEW], [])


@pytest.mark.parametrize("place", ["dead", "suspect", "log"])
def test_the_task_before_a_parked_or_unread_one_is_remembered(place: str) -> None:
    months = Months()
    paid = months.world.submit_keys("pay", [PAID])
    months.pass_days(2)
    batch = TaskBatch(queue="default", handler="send", ids=Ids((), (PICKED,)), bodies=(b"{}",), after=paid)
    if place == "log":
        months.node.kill()
        months.log.append([batch])
    else:
        months.log.park([ParkedTask(place, PICKED, encode_task(batch), "it failed", 1)])
    months.pass_days(125)
    assert months.outcomes(paid) == [Outcome.EXECUTED]


@pytest.mark.parametrize("is_clock_ahead", [False, True])
def test_tasks_that_have_ended_do_not_start_after_a_long_pause_of_their_partition(
    is_clock_ahead: bool,
) -> None:
    months = Months()
    world = months.world
    months.node.queues = dict.fromkeys(range(PARTITIONS), "default")  # so they are not read during the pause
    months.node.assign()
    world.propose((PutQueue("default", True, "ann"),))
    months.pass_days(1)
    months.day += 1_000 * is_clock_ahead  # of the producer
    cancelled, dead, waiting = (world.submit("pay", 1) for _ in range(3))
    months.day -= 1_000 * is_clock_ahead
    world.propose((Cancel(cancelled, "ann"), Claim(months.node.session, dead)))
    world.propose((Settle(months.node.session, (Settlement(world.index, dead, Result.DEAD),)),))
    months.pass_days(125)
    world.propose((PutQueue("default", False, "ann"),))
    months.pass_days(3)
    assert set(world.starts) == set(waiting)


def test_a_renewal_makes_no_unknown_task_known_and_survives_a_snapshot() -> None:
    months = Months(renews=False)
    both = Ids((), (*months.world.submit_keys("pay", [PAID]).keys, PICKED))
    months.pass_days(40)
    ledger = months.world.ledger
    assert ledger.is_fading(both)
    months.world.propose((Renew(both), Renew(both)))
    copy = Ledger(1)
    copy.load(b"".join(ledger.freeze()))()
    assert not copy.is_fading(both)
    assert [span.outcome for span in copy.classify(both)] == [Outcome.EXECUTED, Outcome.NEW]


def test_a_retry_that_waits_for_months_keeps_its_number_and_what_its_handler_has_submitted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    months = Months()
    world = months.world
    attempts = []

    def fail(work: Work, task_id: TaskId) -> Ended:
        attempts.append(work.attempt)
        if len(attempts) == 2:
            world.propose((PutQueue("default", True, "ann"),))
        return Ended.RAISED

    monkeypatch.setattr(months.node, "_run", fail)
    (task_id,) = ids = world.submit("pay", 1)
    record = TaskResult(_early_id("", task_id, 0), "pay", b"[]")
    world.log.keep_results([record])
    months.pass_days(130)
    assert (attempts, world.log.kept_results(ids_of([record.id]))) == ([1, 2], [record])
    world.propose((PutQueue("default", False, "ann"),))
    months.pass_days(10)
    assert (attempts, months.outcomes(ids)) == ([1, 2, 3, 4], [Outcome.DEAD])


def test_what_a_suspect_or_a_dead_task_has_submitted_is_kept_until_a_person_decides() -> None:
    months = Months()
    world = months.world
    months.node.kill()
    session = world.propose((Join("n2", 1, 3_000, speaks=NEWEST),))[0].session  # type: ignore[union-attr]
    fence = world.propose((Claim(session, Ids((), (PAID,))),))[0].spans[0].fence  # type: ignore[union-attr]
    for kind, key in (("suspect", PAID), ("dead", PICKED)):
        batch = TaskBatch(queue="default", handler="pay", ids=Ids((), (key,)), bodies=(b"{}",))
        months.log.park([ParkedTask(kind, key, encode_task(batch), "it failed", 1)])
    needed = [note_id(PAID, fence, 0), note_id(PAID, fence, 70), mark_of(PICKED, "pay").id]
    needed += [_early_id("", PICKED, 0), _early_id("", PICKED, 1)]
    all_ids = ids_of([*needed, mark_of(17, "pay").id])
    months.log.keep_results([TaskResult(each, "pay", b"[]") for each in all_ids])
    months.pass_days(80)
    assert {each.id for each in months.log.kept_results(all_ids)} == set(needed)


def test_a_flow_is_remembered_while_a_task_waits_for_it() -> None:
    months = Months()
    world = months.world
    paid = months.world.submit_keys("pay", [PAID])
    world.log.append([child_of(PAID, TaskBatch(handler="pay", ids=ids_of([PICKED]), bodies=(b"{}",)))])
    slow = TaskBatch(handler="pay", ids=ids_of([b"s" * 16]), bodies=(b"{}",), due_ms=100_000)
    world.log.append([child_of(PICKED, slow)])
    (end,) = world.submit("send", 1, after=with_flows(paid, paid), due_ms=60_000)
    months.pass_days(90)
    assert world.effects == {PAID: 1, PICKED: 1}
    months.pass_days(60)
    assert world.effects == {PAID: 1, PICKED: 1, b"s" * 16: 1, end: 1}
    assert children_of([PAID, PICKED], world.log).listed == []


def test_the_lead_of_a_merged_task_is_remembered_while_a_task_waits_for_its_flow() -> None:
    months = Months()
    world = months.world
    merged = months.world.submit("pay", 1)
    world.log.keep_lists(links_of(dict.fromkeys(merged, PAID)))
    slow = TaskBatch(handler="pay", ids=ids_of([PICKED]), bodies=(b"{}",), due_ms=100_000)
    world.log.append([child_of(PAID, slow)])
    world.submit("send", 1, after=with_flows(merged, merged), due_ms=60_000)
    months.pass_days(90)
    assert [*world.effects] == [*merged]
