"""Tasks that will not move without a person are shown, each cause once. Tasks that only wait their turn are not."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from typing import Any
from unittest.mock import AsyncMock

import msgspec
import pytest

from oncekeeper.context import TaskProgress
from oncekeeper.dedup.ids import Ids, TaskId, id_text, ids_of
from oncekeeper.errors import LogUnusable
from oncekeeper.log.children import child_of, lists_of
from oncekeeper.log.delay_port import LogPosition
from oncekeeper.log.port import TaskResult
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.flows import with_flows
from oncekeeper.node.coordinator.base.messages import Assigned, Reported
from oncekeeper.node.coordinator.base.partitions import Partitions
from oncekeeper.node.coordinator.scheduling.limit_gate import LimitGate
from oncekeeper.node.coordinator.waiting import value_cache
from oncekeeper.node.coordinator.waiting.delays import RELOAD_MS
from oncekeeper.node.pools.events import AtWork, AwaitedItems, Frozen, Lengthy
from oncekeeper.node.telemetry.node_counts import NodeCounts
from oncekeeper.node.telemetry.stall import Stall, by_cause
from oncekeeper.node.views.attention import blocked, stalls
from oncekeeper.node.views.attention.needs import KnownCause, NodeSummary, Queue, Status, name_of, needs
from oncekeeper.node.views.attention.stalls import StallWatch
from oncekeeper.raft.ledger.commands import (
    AllocateIds,
    Cancel,
    Claim,
    Close,
    Join,
    Leave,
    PutLimit,
    PutQueue,
    Result,
    Revive,
    Rule,
    Settle,
    Settlement,
    Verdict,
)
from oncekeeper.raft.ledger.limits import Limit
from oncekeeper.raft.ledger.value_table import VALUES_SINCE
from oncekeeper.sql.outbox_look import OutboxLook, OutboxRows
from oncekeeper.submits.owned_records import mark_of
from oncekeeper.worker.messages import Ended, Mode, Part, Report
from tests.support.coordinated import RescheduleCaller, World, handler, settle_all
from tests.support.counted_lines import lines_of

STALL_MS = 3_000
NEVER_SUBMITTED = Ids((), (b"k" * 16,))


class Watched(RescheduleCaller):
    """One node whose workers get tasks, and end none unless they are told to."""

    def __init__(self, per: str = "", version: int = 2) -> None:
        super().__init__(
            World(1, {name: msgspec.structs.replace(handler(name), per=per) for name in ("pay", "send")})
        )
        self.node, self.ledger = self.world.start("n1"), self.world.ledger
        for _ in range(version - 1):
            self.world.raise_version()
        self.outbox: OutboxLook | None = None
        self.at_work: Callable[[], AtWork] = lambda: AtWork(
            frozenset(work.handler for work, _ in self.node.works)
        )
        self.watch = StallWatch(
            self, self.node.coordinator, NodeCounts(), lambda: self.at_work(), STALL_MS, self._outbox
        )

    async def _outbox(self, timeout_s: float) -> OutboxLook | None:
        return self.outbox

    def after(
        self, ms: int = 3 * STALL_MS, each_step: Callable[[], Any] = lambda: None
    ) -> list[tuple[str, int]]:
        """Lets time pass. Returns each cause, and how many tasks it has."""

        async def steps() -> None:
            for _ in range(ms // 500):
                self.world.read()
                self.node.answer_all()
                each_step()
                self.node.commit()
                self.world.pass_time(500)
                await self.watch.scan(self.world.now_ms, self.world.wall_ms)

        asyncio.run(steps())
        return [(stall.cause, stall.tasks) for stall in self.watch.stalls]


@pytest.fixture
def one() -> Watched:
    return Watched()


# --- waiting one's turn -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("limit", [None, Limit(running=1), Limit(starts=1, window_ms=86_400_000)])
def test_a_backlog_behind_tasks_that_run_or_behind_a_limit_is_not_stuck(
    one: Watched, limit: Limit | None
) -> None:
    one.world.propose((PutLimit("queue:default", limit),))
    for name in ("pay", "send"):
        one.world.submit(name, 40_000)  # more than a node keeps in memory
    assert one.after() == []
    assert one.node.works


def test_a_check_that_does_not_tell_is_shown_long_before_a_person_must_decide(one: Watched) -> None:
    def answer(check: Ended) -> None:
        while one.node.works:
            work, _ = one.node.works.popleft()
            part = Part(0, 1, check if work.mode is Mode.CHECK else Ended.CRASHED)
            one.node.feed(
                Reported((Report(work.number, (part,), one.world.now_ms, one.world.now_ms, 100, 1),))
            )

    one.world.submit("pay", 1)
    assert one.after(each_step=lambda: answer(Ended.UNSURE)) == [("unsure", 1)]
    assert one.after(each_step=lambda: answer(Ended.TRUE)) == []


@pytest.mark.parametrize("away_ms", [0, 10_000])
def test_a_check_that_no_program_pulls_is_shown_once_no_program_may_run_the_task(away_ms):
    one = Watched(version=VALUES_SINCE)
    one.world.submit("pay", 1)
    one.after(500)
    work, _ = one.node.works.popleft()
    one.node.coordinator.lanes.know({"pay": msgspec.structs.replace(handler("pay"), kind="pulled")})
    one.node.feed(
        Reported((Report(work.number, (Part(0, 1, Ended.TIMED_OUT, again_ms=away_ms),), 0, 0, 100, 1),))
    )
    one.at_work = AtWork
    assert one.after(away_ms) == []
    assert one.after() == [("pulled_check", 1)]
    one.at_work = lambda: AtWork(frozenset({"pay"}))
    assert one.after() == []


@pytest.mark.parametrize("verdict", [Verdict.EXECUTED, Verdict.NOT_EXECUTED])
def test_a_task_in_doubt_is_not_shown_as_stuck_once_a_person_has_resolved_it(verdict):
    one = Watched(version=VALUES_SINCE)
    lost: list[TaskId] = []
    for _ in range(2):
        one.world.submit("pay", 1)
        one.after(500)
        work = next(work for work, _ in one.node.works if work.mode is Mode.RUN)
        one.node.works.clear()
        one.node.feed(Reported((Report(work.number, (Part(0, 1, Ended.TIMED_OUT),), 0, 0, 100, 1),)))
        lost += work.ids
    first, second = lost
    one.node.coordinator.lanes.know({"pay": msgspec.structs.replace(handler("pay"), kind="pulled")})
    one.at_work = AtWork
    assert one.after() == [("pulled_check", 2)]
    one.world.propose((Rule(ids_of([first]), verdict, "human:ada"),))
    assert [stall.cause for stall in one.watch.stalls] == ["pulled_check"]
    assert [one.watch.stall_of(task_id) is None for task_id in (first, second)] == [True, False]
    one.world.propose((Rule(ids_of([second]), verdict, "human:ada"),))
    assert (one.watch.stalls, one.watch.stall_of(second)) == ((), None)


def test_a_line_behind_a_running_task_of_its_value_is_not_stuck_but_one_with_a_free_place_is(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    one = Watched(per="n ordered=n")
    one.world.submit("pay", 3)
    assert one.after(STALL_MS + 1000) == [("step", 3)]
    assert "oncekeeper cluster upgrade --finish" in one.watch.stalls[0].detail
    one = Watched(per="n ordered=n", version=VALUES_SINCE)
    one.world.submit("pay", 3)
    assert (one.after(STALL_MS + 1000), len(one.node.works)) == ([], 1)
    one = Watched(per="n ordered=n", version=VALUES_SINCE)
    monkeypatch.setattr(value_cache.ValueCache, "_go_on", lambda *_: None)  # no line gets its turn
    one.world.submit("pay", 3)
    assert one.after(STALL_MS + 1000) == [("step", 3)]


def test_each_node_shows_a_blocked_value_also_without_its_partition_and_it_counts_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    one = Watched(per="n ordered=n", version=VALUES_SINCE)
    monkeypatch.setattr(one.node, "_run", lambda *_: Ended.INVALID)
    one.world.submit("pay", 2)
    one.after(500)
    one.node.work_one()
    assert one.after(500) == [("dead_first", 1)]
    one.node.feed(Assigned({}))
    asyncio.run(one.watch.scan(one.world.now_ms, one.world.wall_ms))
    assert [(each.cause, each.tasks) for each in by_cause(one.watch.stalls * 3)] == [("dead_first", 1)]
    one.world.propose((Close(ids_of(one.world.ledger.values.permits)),))
    assert one.watch.stalls == ()


@pytest.mark.parametrize(("tasks", "scans"), [(0, 2), (1, 6)])
def test_a_container_leaves_out_no_scan_while_a_task_has_a_permit(monkeypatch, tasks, scans):
    one = Watched(per="n ordered=n", version=VALUES_SINCE)
    for _ in range(tasks):
        one.world.submit("pay", 1)
    one.world.read()
    one.node.answer_all()
    one.watch.rest_scans, one.watch.scan = 2, AsyncMock()
    monkeypatch.setattr(asyncio, "sleep", AsyncMock(side_effect=[None] * 6 + [EOFError]))
    with pytest.raises(EOFError):
        asyncio.run(one.watch.run(int, int))
    assert one.watch.scan.call_count == scans


def test_a_task_that_a_bug_loses_from_its_line_is_shown_and_never_overtaken() -> None:
    one = Watched(per="n ordered=n", version=VALUES_SINCE)
    first, *_ = ids = one.world.submit("pay", 4)
    one.after(500)
    (line,) = one.node.coordinator.value_lines()
    one.node.coordinator._state.lines.take(line, [next(line.present())])
    one.node.work_one()
    one.after(20 * STALL_MS)
    assert any("has lost track of the task at offset 1" in stall.detail for stall in one.watch.stalls)
    assert ([*one.world.starts], len(one.node.works)) == ([first], 0)
    one.world.start("n1")
    settle_all(one.world)
    assert [*one.world.starts] == [*ids]


def with_lines(count: int) -> Watched:
    one = Watched(per="n ordered=n", version=VALUES_SINCE)
    for first in range(0, count, 100):
        (answer,) = one.world.propose((AllocateIds(100),))
        ids = Ids(((answer.start, 100),))
        bodies = tuple(b'{"n":%d}' % (first + at) for at in range(100))
        one.world.log.append_to([(0, TaskBatch(handler="pay", ids=ids, bodies=bodies))])
    assert one.after(2_000) == []
    assert len(one.node.coordinator.value_lines()) > count // 2
    return one


def longest_turn(one: Watched) -> int:
    """Returns how many lines of code a look runs at most before the event loop may do other work."""
    look = one.watch.scan(one.world.now_ms, one.world.wall_ms)
    turns = []
    while look.cr_frame is not None:
        turns.append(lines_of(next, look.__await__(), None))
    return max(turns)


@pytest.mark.nightly
def test_no_turn_of_a_look_grows_with_the_lines_of_values(monkeypatch: pytest.MonkeyPatch) -> None:
    # Four times as many lines, since 512 tasks have a place.
    few = with_lines(1_500)
    many = with_lines(4_500)
    assert longest_turn(many) < 1.5 * longest_turn(few)
    monkeypatch.setattr(stalls, "LINES_AT_ONCE", 1 << 30)
    assert longest_turn(many) > 1.5 * longest_turn(few)


@pytest.mark.nightly
def test_idle_lines_leave_the_memory_a_few_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(value_cache, "LEAVING_MAX", 100)
    one = with_lines(1_500)
    lines = one.node.coordinator.value_lines()
    for line in lines:
        line.active_ms -= 10**7
    left = [0]
    for _ in range(40):
        one.world.pass_time(500)
        left.append(sum(line.is_leaving or not line.count for line in lines))
    assert (max(after - before for before, after in itertools.pairwise(left)), left[-1]) == (100, len(lines))


def test_tasks_that_wait_for_a_time_a_pause_or_a_known_task_are_not_stuck(one: Watched) -> None:
    one.world.propose((PutQueue("mail", True),))
    tomorrow = one.world.submit("pay", 2, due_ms=86_400_000)
    paused = one.world.submit("pay", 2, queue="mail")
    running = one.world.submit("pay", 1)
    for before in (tomorrow, paused, running):
        one.world.submit("send", 1, after=before)
    assert one.after() == []


# --- the rule knows no causes -----------------------------------------------------------------------------------


def test_due_tasks_that_nothing_starts_are_one_stall_until_they_move(
    one: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as fault:
        fault.setattr(LimitGate, "room", lambda *_: 0)  # as if two limits waited for each other
        (first,) = one.world.submit("pay", 1)
        one.world.submit("send", 4)
        assert one.after(STALL_MS - 500) == []
        assert one.after() == [("start", 5)]
        assert one.watch.stalls[0].handlers == ("pay", "send")
        assert getattr(one.watch.stall_of(first), "handlers", None) == ("pay",)
    assert one.after(1_000) == []


def test_tasks_that_no_node_reads_are_stuck(one: Watched, monkeypatch: pytest.MonkeyPatch) -> None:
    one.after(500)
    monkeypatch.setattr(Partitions, "reads", lambda *_: [])
    one.world.submit("pay", 1)
    assert one.after() == [("start", 1)]


def test_delayed_tasks_that_no_node_takes_from_the_store_are_stuck(
    one: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    one.world.submit("pay", 1, due_ms=9_000)
    assert one.after(1_000) == []
    monkeypatch.setattr("oncekeeper.node.coordinator.waiting.due_queue.DueQueue.poll", lambda *_: [])
    assert one.after(15_000) == [("start", 1)]


def test_tasks_that_no_worker_takes_or_that_outrun_their_time_are_stuck(one: Watched) -> None:
    (task,) = one.world.submit("pay", 1)
    one.at_work = AtWork
    assert one.after() == [("worker", 1)]
    one.at_work = lambda: AtWork(overdue={"pay": [task]})
    assert one.after() == [("overdue", 1)]
    (second,) = one.world.submit("pay", 1)
    one.at_work = lambda: AtWork(overdue={"pay": [task, second]})
    assert one.after() == [("overdue", 2)]
    assert one.watch.stall_of(second).cause == "overdue"


def test_a_task_that_runs_far_longer_than_usual_is_shown_unless_it_reports_progress(one: Watched) -> None:
    (task,) = one.world.submit("pay", 1)
    steps = itertools.count()

    def at_work(done: int) -> AtWork:
        return AtWork(frozenset({"pay"}), lengthy=(Lengthy("pay", task, 9000, 5, TaskProgress(done)),))

    one.at_work = lambda: at_work(next(steps))
    assert one.after() == []
    one.at_work = lambda: at_work(7)
    assert one.after() == [("lengthy", 1)]


def test_steps_that_wait_for_their_items_are_shown_unless_they_get_answers(one: Watched) -> None:
    steps = list(one.world.submit("pay", 2))
    answers = itertools.count()

    def at_work(since_ns: int) -> AtWork:
        awaited = tuple(AwaitedItems("pay", step, since_ns, "no node answers") for step in steps)
        return AtWork(frozenset({"pay"}), awaited_items=awaited)

    one.at_work = lambda: at_work(next(answers))
    assert one.after() == []
    one.at_work = lambda: at_work(-1)
    assert one.after() == [("items", 2)]
    assert [one.watch.stall_of(step).detail for step in steps] == ["The last error was: no node answers"] * 2


def test_tasks_in_a_process_that_stands_still_are_shown_unless_it_goes_on(one: Watched) -> None:
    cause, behind = one.world.submit("pay", 2)
    turns = itertools.count()

    def at_work(turn_ns: int) -> AtWork:
        frozen = Frozen(812, "it blocks", turn_ns, frozenset({cause, behind}), (("pay", cause),))
        return AtWork(frozenset({"pay"}), frozen=(frozen,))

    one.at_work = lambda: at_work(next(turns))
    assert one.after() == []
    one.at_work = lambda: at_work(-1)
    assert one.after() == [("frozen", 2)]
    stall = one.watch.stall_of(behind)
    assert stall is not None
    assert stall.detail == f"Process 812 stands still, because it blocks: task {cause} of pay"


def test_tasks_that_a_process_has_got_and_does_not_start_are_shown(one: Watched) -> None:
    (task,) = one.world.submit("pay", 1)
    frozen = Frozen(812, "it starts nothing", 5, frozenset({task}), (), worker="w1")
    one.at_work = lambda: AtWork(frozenset({"pay"}), frozen=(frozen,))
    assert one.after() == [("unresponsive", 1)]
    stall = one.watch.stall_of(task)
    assert stall is not None
    assert (stall.task, stall.detail) == (str(task), "It is process 812 of worker w1")


def test_a_log_that_cannot_be_read_is_the_only_cause(one: Watched, monkeypatch: pytest.MonkeyPatch) -> None:
    async def away(work: object) -> None:
        raise LogUnusable("connection refused")

    one.world.submit("pay", 1)
    one.at_work = AtWork
    monkeypatch.setattr(one, "with_log", away)
    assert one.after() == [("log", 0)]


# --- tasks that wait for others ---------------------------------------------------------------------------------


def test_dependents_of_a_cancelled_task_are_stuck_until_it_is_retried(one: Watched) -> None:
    paid = one.world.submit("pay", 1, due_ms=86_400_000)
    sent = one.world.submit("send", 1, after=paid)
    one.world.submit("send", 2, after=paid)
    one.world.submit("send", 1, after=sent)
    assert one.after() == []
    one.world.propose((Cancel(paid, "eve"),))
    assert one.after(1_000) == [("cancelled", 3)]
    one.world.propose((Revive(paid, "eve"),))
    assert one.after(1_000) == []


def test_the_example_of_blocked_tasks_is_one_that_still_waits(one: Watched) -> None:
    sent = one.world.submit("send", 2, after=NEVER_SUBMITTED)
    one.after()
    one.world.propose((Cancel(sent.part(0, 1), "eve"),))
    one.after(1_000)
    assert [stall.task for stall in one.watch.stalls] == [id_text(list(sent)[1])]


def test_a_dependent_of_an_unknown_task_is_stuck_until_it_is_cancelled(one: Watched) -> None:
    sent = one.world.submit("send", 1, after=NEVER_SUBMITTED)
    assert one.after(STALL_MS) == [], "its transaction may still commit"
    assert one.after() == [("unknown", 1)]
    one.world.propose((Cancel(sent, "eve"),))
    assert one.after(1_000) == []


def test_dependents_are_stuck_when_a_task_that_was_found_in_the_log_is_gone(
    one: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blocked, "CHECKED_AGAIN", 2)
    parents = [one.world.submit("pay", 1, due_ms=86_400_000) for _ in range(5)]
    for parent in parents:
        one.world.submit("send", 1, after=parent)
    assert one.after() == []
    rows = [row for (parent,) in parents[1:] for row in one.world.log.delays.find(parent)]
    assert one.world.log.delays.drop(LogPosition(row.partition, row.offset) for row in rows) == 4
    assert one.after(3 * blocked.TRUSTED_SCANS * 500 + 2 * STALL_MS) == [("unknown", 4)]


@pytest.mark.parametrize("is_last_known", [True, False])
def test_a_failure_cancels_a_dependent_that_waits_for_another_task_just_then(
    one: Watched, is_last_known: bool
) -> None:
    first, last = (one.world.submit("pay", 1, due_ms=86_400_000) for _ in range(2))
    after = Ids((*first.runs, *last.runs)) if is_last_known else Ids(first.runs, NEVER_SUBMITTED.keys)
    (sent,) = one.world.submit("send", 1, after=after, if_fails="cancel")
    one.after(2 * RELOAD_MS)
    assert one.ledger.describe(sent).state == "new"
    one.world.propose((Cancel(first, "eve"),))
    assert one.after(RELOAD_MS + 2_000) == []
    assert one.ledger.describe(sent).by == "the failure of task 1"


def test_blocked_tasks_are_found_among_more_dependents_than_one_look_reads(
    one: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blocked, "ROWS", 4)
    monkeypatch.setattr(blocked, "AWAITED", 2)
    parents = [one.world.submit("pay", 1, due_ms=86_400_000) for _ in range(7)]
    for parent, dependents in zip(parents, (1, 6, 1, 2, 1, 1, 3), strict=True):
        for _ in range(dependents):
            one.world.submit("send", 1, after=parent)
    one.world.propose((Cancel(parents[3], "eve"), Cancel(parents[6], "eve")))
    assert one.after() == [("cancelled", 5)]
    assert [one.after(500) for _ in range(5)] == [[("cancelled", 5)]] * 5


# --- the outbox -------------------------------------------------------------------------------------------------


def test_rows_of_the_outbox_are_stuck_only_if_the_oldest_stays(one: Watched) -> None:
    def next_rows() -> None:
        one.outbox = OutboxLook((OutboxRows("shop", 1000, str(one.world.now_ms), is_ours=True),))

    assert one.after(each_step=next_rows) == []
    assert one.after() == [("outbox", 1000)]


# --- one cause is one entry -------------------------------------------------------------------------------------


def entries(*stalls: Stall, notes: tuple[str, ...] = (), dead: int = 0, **more: Any) -> list[Any]:
    nodes = tuple(NodeSummary(name, takes_work=True, notes=notes) for name in ("n1", "n2"))
    status = Status({"dead": dead}, 0, True, nodes, (), stuck=tuple(by_cause(stalls)))
    return list(needs(status, [], more.get("causes", []), more.get("queues", [])))


def test_a_stall_on_two_nodes_is_one_entry_and_its_queue_is_not_also_late() -> None:
    here = Stall("start", 2, ("pay",), ("partner",), "17", for_ms=700_000)
    there = msgspec.structs.replace(here, tasks=3, task="9", for_ms=600_000)
    (need,) = entries(here, there, queues=[Queue("partner", False, oldest_ms_ago=700_000)])
    assert (need.kind, need.count, need.since, need.search) == ("stuck", 5, 700_000, "17")
    assert name_of(need) == name_of(entries(there)[0]), "otherwise the webhook would tell of it again"


def test_rows_that_all_nodes_see_are_counted_once() -> None:
    assert [(need.kind, need.count) for need in entries(*[Stall("outbox", 4)] * 2)] == [("outbox", 4)]


def test_a_log_that_is_away_is_one_entry() -> None:
    notes = tuple(f"the task log cannot be {what}: refused" for what in ("read", "written", "asked"))
    (need,) = entries(Stall("log", 0), Stall("outbox", 4), notes=notes)
    assert (need.title, need.detail) == ("The task log cannot be used by n1, n2", notes[0])


def test_the_entry_of_dead_tasks_tells_of_those_that_wait_for_them() -> None:
    (need,) = entries(
        Stall("dead", 2, task="5"), dead=1, causes=[KnownCause("v1:aa", "refused", ("pay",), 1)]
    )
    assert need.detail == "pay. Dead letters block at least 2 tasks: oncekeeper task list --state blocked"


def test_the_first_of_several_causes_is_not_blamed_for_the_tasks_that_wait() -> None:
    causes = [KnownCause("v1:aa", "refused", ("pay",), 1), KnownCause("v1:bb", "closed", ("pack",), 1)]
    first, second = entries(Stall("dead", 2, task="5"), dead=2, causes=causes)
    assert first.detail.startswith("pay. Dead letters of this or another cause block at least 2 tasks")
    assert second.detail == "pack"


# --- flows ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("cause", ["cancelled", "unknown", "unlisted", "circle"])
def test_the_task_that_blocks_a_flow_is_named(one: Watched, cause: str) -> None:
    world = one.world
    (parent,) = parents = world.submit("pay", 1)
    (end,) = ends = world.submit("send", 1, after=with_flows(parents, parents))
    if cause == "unlisted":
        world.log.keep_results([TaskResult(mark_of(parent, "").id, "pay", b'"0123456789abcdef"')])
        named = parents
    else:
        # In a circle the child has a key that existed, so its list does not say that it waits.
        options = {"after": ends} if cause == "circle" else {"due_ms": 86_400_000}
        named = NEVER_SUBMITTED if cause == "unknown" else world.submit("pay", 1, **options)
        world.log.keep_lists(lists_of([child_of(parent, TaskBatch(handler="pay", ids=named, bodies=()))]))
    if cause == "cancelled":
        world.propose((Cancel(named, "a test"),))
    assert one.after(each_step=world.work_for_a_moment) == [(cause, 1)]
    assert one.watch.stalls[0].detail == f"Task {end} waits for task {id_text(next(iter(named)))}."
    assert world.effects == {parent: 1}


def test_a_partition_without_a_node_is_reported_only_if_that_lasts() -> None:
    watched = Watched()
    unowned = {7: "mail"}
    watched.watch._unowned = lambda: unowned
    assert watched.after(STALL_MS - 500) == []
    assert watched.after(1_000) == [("no_owner", 0)]
    assert watched.watch.stalls[0].queues == ("mail",)
    unowned.clear()
    assert watched.after(500) == []


async def test_a_scan_that_hangs_in_the_log_is_reported_until_the_log_answers() -> None:
    watched = Watched()
    answers = asyncio.Event()
    with_log = watched.with_log

    async def slowly(work: Any) -> Any:
        await answers.wait()
        return await with_log(work)

    async def until_causes_are(causes: list[str]) -> None:
        async with asyncio.timeout(30):
            while [stall.cause for stall in watched.watch.stalls] != causes:
                await asyncio.sleep(0.005)

    watched.with_log = slowly
    watched.watch._stall_ms = 24
    watching = asyncio.create_task(watched.watch.run(lambda: 0, lambda: watched.world.wall_ms))
    await until_causes_are(["log"])
    answers.set()
    await until_causes_are([])
    watching.cancel()


# --- tasks that the log has lost --------------------------------------------------------------------------------


def attempted(one: Watched, ids: Ids, result: Result) -> None:
    """Another node has tried these tasks."""
    (joined,) = one.world.propose((Join("other", one.world.index, 60_000, consumes=False, speaks=2),))
    (claimed,) = one.world.propose((Claim(joined.session, ids),))
    settle = Settle(joined.session, (Settlement(claimed.spans[0].fence, ids, result),))
    one.world.propose((settle, Leave(joined.session)))


def keys(count: int, letter: bytes = b"k") -> Ids:
    return Ids((), tuple(letter + b"%015d" % number for number in range(count)))


def test_tasks_in_doubt_that_the_log_lacks_are_shown_until_they_are_resolved_or_submitted_again(
    one: Watched,
) -> None:
    attempted(one, ids := keys(164), Result.DOUBT)
    assert one.after() == [("missing", 164)]
    assert all(one.watch.stall_of(each) for each in ids)
    assert [(stall.cause, stall.tasks) for stall in by_cause(one.watch.stalls * 3)] == [("missing", 164)]
    one.world.propose((Rule(ids.part(0, 162), Verdict.EXECUTED, "ann", "seen"),))
    one.world.propose((Rule(ids.part(162, 2), Verdict.NOT_EXECUTED, "ann", "seen"),))
    assert one.after(500) == [("missing", 2)]
    one.world.propose((Cancel(ids.part(162, 1), "ann"),))
    one.world.submit_keys("pay", [ids.keys[163]])
    assert (one.after(500), len(one.node.works)) == ([], 1)


@pytest.mark.nightly
def test_a_lost_retry_is_found_among_many_that_wait_in_a_paused_queue(one: Watched) -> None:
    one.world.propose((PutQueue("default", True),))
    attempted(one, one.world.submit_keys("pay", list(keys(250, b"a").keys)), Result.RETRY)
    assert one.after() == []
    attempted(one, keys(1), Result.RETRY)
    assert one.after() == [("missing", 1)]


def test_a_task_in_doubt_that_is_not_due_is_shown_and_keeps_its_time_when_it_is_resolved(
    one: Watched,
) -> None:
    attempted(one, ids := keys(3), Result.DOUBT)
    attempted(one, keys(1, b"m"), Result.DOUBT)
    now_ms = one.world.wall_ms
    batch = TaskBatch(
        queue="default",
        handler="pay",
        ids=ids,
        bodies=(b"{}",) * 3,
        submitted_ms=now_ms,
        due_ms=now_ms + 10**9,
    )
    one.world.log.append([batch])
    assert one.after() == [("missing", 1), ("not_due", 3)]
    assert [one.watch.stall_of(each).cause for each in ids] == ["not_due"] * 3
    one.world.propose((Rule(ids.part(0, 2), Verdict.EXECUTED, "ann", "seen"),))
    one.world.propose((Rule(ids.part(2, 1), Verdict.NOT_EXECUTED, "ann", "seen"),))
    assert (one.after(), len(one.node.works)) == ([("missing", 1)], 0)


def test_a_task_in_doubt_that_no_node_has_read_yet_is_not_missing(one: Watched) -> None:
    attempted(one, ids := keys(3), Result.DOUBT)
    one.node.feed(Assigned({}))
    one.world.submit_keys("pay", list(ids.keys))
    assert one.after() == []


def test_a_log_without_an_index_is_searched_for_lost_tasks_only_while_that_is_cheap(one: Watched) -> None:
    attempted(one, keys(1), Result.DOUBT)
    one.world.log.find_cost = lambda: 1_000_000
    assert one.after() == []
    one.world.log.find_cost = lambda: 1_000
    assert one.after() == [("missing", 1)]
