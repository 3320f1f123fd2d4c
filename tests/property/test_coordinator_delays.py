"""Delayed tasks under seeded schedules of deaths, retries and a wall clock that jumps: never early, once, all."""

from __future__ import annotations

import pytest

from oncekeeper.dedup.ids import TaskId, ids_of
from oncekeeper.log.delay_port import RUN, Deferral, LogPosition, enqueued, when_resumed
from oncekeeper.message.wire import decode_task
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.slices import TaskSlice
from oncekeeper.node.coordinator.waiting import delay_rules
from oncekeeper.node.coordinator.waiting.delay_rules import always_goes_to_store, due_by_message
from oncekeeper.node.coordinator.waiting.store_answers import answer_of_store
from oncekeeper.node.operations.reschedule import (
    NoSuchTask,
    NotDelayed,
    Overdue,
    Rescheduled,
    TooLate,
    Untold,
)
from oncekeeper.raft.ledger.answers import Answered, Outcome
from oncekeeper.raft.ledger.commands import Advance, Cancel, Claim, Hold
from oncekeeper.worker.messages import HandlerInfo
from tests.support.coordinated import RescheduleCaller, World, handler, run_schedule, settle_all
from tests.support.seeds import nightly

HOUR_MS = 3_600_000
SLOW_RETRY = HandlerInfo("app.flaky", "cpu", "short", False, 10_000, 4, 61_000, 64_000, "check", "default")
HANDLERS = {"app.checked": handler("app.checked"), "app.flaky": SLOW_RETRY}


def started(seed: int = 1) -> World:
    world = World(seed, HANDLERS)
    for name in ("n1", "n2", "n3"):
        world.start(name)
    return world


def held(world: World, ids: object, hold_ms: int) -> Outcome:
    (answer,) = world.propose((Hold(ids, hold_ms),))  # type: ignore[arg-type]
    assert isinstance(answer, Answered)
    return answer.spans[0].outcome


def check(world: World, dues: dict[TaskId, int]) -> None:
    for task_id, wall_ms in world.started:
        assert wall_ms >= dues[task_id], f"seed {world.seed}: {task_id} is {dues[task_id] - wall_ms} ms early"
    for task_id in dues:
        state = world.ledger.describe(task_id).state
        effects = world.effects[task_id]
        assert (state, effects) in (("executed", 1), ("dead", 0), ("cancelled", 0)), (
            world.seed,
            task_id,
            state,
        )
    assert world.log.delays.counts() == {}
    world.ledger.check_invariants()


@pytest.mark.parametrize("block", nightly({0}, range(4)))
def test_every_delayed_task_runs_once_and_never_early_whatever_dies(block: int) -> None:
    for seed in range(block * 10, block * 10 + 10):
        world = started(seed)
        draw = world.random
        dues = {}
        for turn in range(6):
            name = sorted(HANDLERS)[turn % 2]
            due_ms = world.wall_ms + draw.choice((50, 1_500, 2_500, 4_000))
            for task_id in world.submit(name, 1 + 3 * turn, due_ms=due_ms, then=draw.choice(("", "enqueue"))):
                dues[task_id] = due_ms
            world.read()
            run_schedule(world, 120, 0.03)
            if draw.random() < 0.2:
                some = ids_of([draw.choice(sorted(dues))])  # type: ignore[type-var]
                world.propose((Cancel(some, "me"),))
        settle_all(world)
        check(world, dues)


def test_tasks_that_join_their_queues_when_due_share_no_write_with_those_of_another_queue(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """On Kafka one queue's topic may refuse to be written, and the write is repeated until it succeeds."""
    world = World(1, HANDLERS)
    node = world.start("n1")
    node.queues = {0: "a", 1: "b", 2: "a", 3: "b"}
    node.assign()
    ids = world.submit("app.checked", 256, due_ms=world.wall_ms + 5_000, then="enqueue")
    world.read()
    written: list[set[int]] = []
    perform = node.perform

    def performing(effect: m.Effect) -> None:
        if isinstance(effect, m.EnqueueDue):
            written.append({row.partition for row in effect.rows})
        perform(effect)

    monkeypatch.setattr(node, "perform", performing)
    world.pass_time(5_000)
    assert sorted(map(sorted, written)) == [[0, 2], [1, 3]]
    settle_all(world)
    assert {world.effects[task_id] for task_id in ids} == {1}


def test_a_clock_set_back_by_an_hour_makes_late_and_one_set_forward_is_seen() -> None:
    world = started()
    dues = dict.fromkeys(
        world.submit("app.checked", 5, due_ms=world.wall_ms + 10_000), world.wall_ms + 10_000
    )
    world.read()
    world.pass_time(100)
    assert sum(world.log.delays.counts().values()) == 5
    world.wall_ahead_ms -= HOUR_MS
    for _ in range(200):
        world.pass_time(100)
    assert not world.started, "by the clock that is shown now it is an hour too soon"
    world.wall_ahead_ms += 2 * HOUR_MS
    settle_all(world)
    check(world, dues)


def test_what_was_moved_away_while_it_was_held_runs_by_its_new_time_alone() -> None:
    """The steps of a reschedule (node/operations/reschedule.py), as its old time passes."""
    world = started()
    ids = world.submit("app.checked", 1, due_ms=world.wall_ms + 3_000)
    (task_id,) = ids
    world.read()
    world.pass_time(2_950)
    assert held(world, ids, 20_000) is Outcome.SETTLED
    for _ in range(10):  # it falls due, is fetched, and refused
        world.pass_time(20)
        for node in world.nodes.values():
            node.answer_all()
    later = world.wall_ms + 7_000
    (row,) = world.log.delays.find(task_id)
    assert world.log.delays.move([LogPosition(row.partition, row.offset)], later) == 1
    for node in world.nodes.values():
        node.feed(m.DelaysChanged(frozenset({row.partition})))
    assert held(world, ids, 0) is Outcome.SETTLED
    settle_all(world)
    check(world, {task_id: later})
    assert held(world, ids, 20_000) is Outcome.EXECUTED


def submit_soon(world: World, due_in_ms: int, then: str = "") -> tuple[TaskId, int]:
    """A task whose delay is so short that its owner keeps it in memory."""
    due_ms = world.wall_ms + due_in_ms
    (task_id,) = world.submit("app.checked", 1, due_ms=due_ms, then=then, submitted_ms=world.wall_ms)
    world.read()
    assert world.log.delays.counts() == {}
    return task_id, due_ms


@pytest.mark.parametrize("then", ["", "enqueue"])
@pytest.mark.parametrize("ahead_ms", [50, 900, 30_000])
def test_a_task_that_is_due_soon_waits_in_memory_and_is_rescheduled_all_the_same(
    then: str, ahead_ms: int
) -> None:
    world = started()
    task_id, _ = submit_soon(world, 1_000, then)
    due_ms = world.wall_ms + ahead_ms
    assert RescheduleCaller(world).reschedule(task_id, due_ms) == Rescheduled()
    settle_all(world)
    check(world, {task_id: due_ms})
    assert world.started[0][1] < due_ms + 1_000, "and not by the old time, nor when the hold would have ended"


def test_whoever_reads_the_message_later_finds_that_it_was_rescheduled() -> None:
    world = started()
    task_id, _ = submit_soon(world, 1_000)
    due_ms = world.wall_ms + 9_000
    assert RescheduleCaller(world).reschedule(task_id, due_ms) == Rescheduled()
    for name in ("n1", "n2"):  # before any position has passed it
        world.nodes[name].kill()
    settle_all(world)
    check(world, {task_id: due_ms})


def test_one_that_fell_due_while_it_was_held_is_looked_up_before_it_starts() -> None:
    world = started()
    task_id, _ = submit_soon(world, 1_000)
    world.pass_time(1_100)  # it waits for its claim to be answered
    due_ms = world.wall_ms + 5_000
    assert RescheduleCaller(world).reschedule(task_id, due_ms) == Rescheduled()
    settle_all(world)
    check(world, {task_id: due_ms})


def test_what_has_started_or_waits_for_its_turn_is_refused_and_held_up_by_nothing() -> None:
    world = started()
    (plain,) = world.submit("app.checked", 1)
    assert RescheduleCaller(world).reschedule(plain, world.wall_ms + 9_000) == NotDelayed()
    (kept,) = world.submit("app.checked", 1, due_ms=world.wall_ms + 3_000, then="enqueue")
    world.read()
    while not world.log.find(kept)[1:]:
        world.pass_time(100)
    before_ms = world.wall_ms
    assert RescheduleCaller(world).reschedule(kept, world.wall_ms + 9_000) == NotDelayed()
    settle_all(world)
    check(world, {plain: 0, kept: 0})
    assert world.started[-1][1] < before_ms + 1_000
    assert RescheduleCaller(world).reschedule(kept, world.wall_ms + 9_000) == NotDelayed()
    assert RescheduleCaller(world).reschedule(99_999, world.wall_ms) == NoSuchTask()


@pytest.mark.parametrize("outcome", [Outcome.EXECUTED, Outcome.CANCELLED])
def test_an_ended_task_is_refused_without_a_hold_because_the_ledger_may_just_be_forgetting_it(outcome):
    world = started()
    task_id, _ = submit_soon(world, 1_000)
    if outcome is Outcome.CANCELLED:
        world.propose((Cancel(ids_of([task_id]), "a person"),))
    settle_all(world)
    index = world.ledger.applied_index
    assert RescheduleCaller(world).reschedule(task_id, world.wall_ms + 9_000) == TooLate(outcome)
    assert world.ledger.applied_index == index


def test_an_append_to_the_queue_that_a_crash_cut_short_is_no_reschedule() -> None:
    """On Kafka the row stands until its tombstone: the queue has it already."""
    world = started()
    (task_id,) = world.submit("app.checked", 1, due_ms=world.wall_ms + 3_000, then="enqueue")
    world.read()
    world.pass_time(50)
    (row,) = world.log.delays.find(task_id)
    ((_, item),) = world.log.delays.fetch([row])
    world.log.append([enqueued(item.batch)])  # type: ignore[union-attr]
    assert RescheduleCaller(world).reschedule(task_id, world.wall_ms + HOUR_MS) == NotDelayed()
    world.read()
    settle_all(world)
    check(world, {task_id: 0})


def test_a_node_that_does_not_answer_makes_it_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("oncekeeper.node.operations.reschedule.TELL_S", 0.2)
    world = started()
    task_id, _ = submit_soon(world, 1_000)
    store = RescheduleCaller(world)
    store.silent.add("n2")
    assert store.reschedule(task_id, world.wall_ms + 9_000) == Untold(frozenset({"n2"}))
    store.silent.clear()
    due_ms = world.wall_ms + 4_000
    assert store.reschedule(task_id, due_ms) == Rescheduled()
    settle_all(world)
    check(world, {task_id: due_ms})


def test_a_hold_that_ran_out_on_the_way_is_not_believed() -> None:
    world = started()
    task_id, _ = submit_soon(world, 1_000)
    store = RescheduleCaller(world)

    async def slow(timeout_ms: int) -> None:
        world.pass_time(400)
        for _ in range(30):
            world.propose((Advance("t", 500),))

    store.barrier = slow  # type: ignore[method-assign]
    assert store.reschedule(task_id, world.wall_ms + 9_000) == Overdue()


def test_a_task_that_starts_because_another_reschedule_freed_it_is_not_said_to_be_unchanged() -> None:
    """Its new time is in the store by then. Found by the simulated run 1547."""
    world = started()
    task_id, _ = submit_soon(world, 1_000)
    store = RescheduleCaller(world)

    async def freed_by_another(timeout_ms: int) -> None:
        world.propose((Hold(ids_of([task_id]), 0),))
        session = next(iter(world.ledger.sessions))
        world.propose((Claim(session, ids_of([task_id])),))

    store.barrier = freed_by_another  # type: ignore[method-assign]
    assert store.reschedule(task_id, world.wall_ms - 500) == Overdue()


def test_what_falls_due_at_once_is_fetched_in_small_steps_one_after_the_other() -> None:
    """Each is read on the loop of a node, which has heartbeats to send."""
    world = World(1, HANDLERS)
    world.start("n1")
    due_ms = world.wall_ms + 3_000
    for _ in range(900):
        world.submit("app.checked", 1, due_ms=due_ms)
    world.read()
    node = world.nodes["n1"]
    fetches = 0
    world.pass_time(2_900)
    world.now_ms += 200
    effects = node.coordinator.on(m.Tick(), world.now_ms, world.wall_ms)
    while fetch := [effect for effect in effects if isinstance(effect, m.FetchDue)]:
        assert len(fetch) == 1
        assert len(fetch[0].rows) <= 256
        assert not any(
            isinstance(effect, m.FetchDue)
            for effect in node.coordinator.on(m.Tick(), world.now_ms, world.wall_ms)
        )
        effects = node.coordinator.on(
            answer_of_store(world.log.delays, fetch[0]), world.now_ms, world.wall_ms
        )
        fetches += 1
    assert fetches == 4


def moved_to_now(world: World, then: str, handler_name: str) -> TaskId:
    """A task that is due in an hour by its message, and now by the store."""
    (task_id,) = world.submit(handler_name, 1, due_ms=world.wall_ms + HOUR_MS, then=then)
    world.read()
    world.pass_time(100)
    (row,) = world.log.delays.find(task_id)
    assert world.log.delays.move([LogPosition(row.partition, row.offset)], world.wall_ms + 100) == 1
    for node in world.nodes.values():
        node.feed(m.DelaysChanged(frozenset({row.partition})))
    return task_id


@pytest.mark.parametrize("then", ["", "enqueue"])
def test_what_was_moved_to_an_earlier_time_does_not_wait_for_that_of_its_message(then: str) -> None:
    world = started()
    task_id = moved_to_now(world, then, "app.checked")
    for _ in range(20):
        world.read()
        run_schedule(world, 20, 0.0)
        world.pass_time(100)
    assert world.ledger.describe(task_id).state == "executed"


def test_a_dead_letter_that_is_brought_back_does_not_wait_for_the_time_of_its_message() -> None:
    world = started()
    task_id = moved_to_now(world, "", "app.unknown")
    for _ in range(20):
        run_schedule(world, 20, 0.0)
        world.pass_time(100)
    assert world.ledger.describe(task_id).state == "dead"
    ((_, task),) = world.log.parked("dead", 0, 10)
    piece = TaskSlice(0, 1, 0, decode_task(task.message), 0, 1)
    assert due_by_message(piece) == 0
    assert not always_goes_to_store(piece.batch)


def test_a_task_in_its_paused_queue_is_not_rescheduled_by_the_row_that_a_new_owner_has_written_again() -> (
    None
):
    world = started()
    (task_id,) = world.submit("app.checked", 1, due_ms=world.wall_ms + 3_000, then="enqueue")
    world.read()
    copy = enqueued(world.log.find(task_id)[0].batch)
    (at,) = world.log.append([copy])
    world.log.delays.defer([Deferral(at.partition, at.base, when_resumed("default"), RUN, copy)])
    assert RescheduleCaller(world).reschedule(task_id, world.wall_ms + HOUR_MS) == NotDelayed()
    assert [row.due_ms for row in world.log.delays.find(task_id)] == [when_resumed("default")]


def test_a_rescheduled_retry_keeps_its_time_if_a_new_owner_reads_it_from_the_log() -> None:
    world = World(1, HANDLERS)
    node = world.start("n1")
    (task_id,) = world.submit("app.flaky", 1)
    world.read()
    node.answer_all()
    node.work_one()
    node.answer_all()
    assert world.ledger.describe(task_id).why == "retry"
    assert RescheduleCaller(world).reschedule(task_id, world.wall_ms + HOUR_MS) == Rescheduled()
    node.kill()
    world.start("n1")
    for _ in range(10):
        world.work_for_a_moment()
    assert world.starts[task_id] == 1
    world.wall_ahead_ms += HOUR_MS
    settle_all(world)
    assert world.effects[task_id] == 1


def test_a_long_hold_gives_a_task_in_its_queue_no_row_that_a_reschedule_could_move(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(delay_rules, "RETRY_HAND_ON_MS", 1_000)
    world = started()
    (task_id,) = world.submit("app.checked", 1)
    assert held(world, ids_of([task_id]), 5_000) is Outcome.SETTLED
    world.read()
    world.pass_time(100)
    assert world.log.delays.find(task_id) == []
    settle_all(world)
    check(world, {task_id: 0})
