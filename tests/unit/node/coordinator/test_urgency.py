"""Which ready task is next: levels, and the share of those that are passed."""

from __future__ import annotations

import itertools

import pytest

from oncekeeper.dedup.ids import Ids
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.coordinator.base.slices import TaskSlice
from oncekeeper.node.coordinator.scheduling.fair_queues import FairQueues
from oncekeeper.node.coordinator.scheduling.urgency import PASSES, PATIENCE_MS, QueueOrder, at_level

DAY_MS = 86_400_000
_offsets = itertools.count(step=10_000)


def put(queues, name, now_ms, priority=0, queue="q", count=1, **header):
    ids = Ids(((1, count),))
    batch = TaskBatch(name, queue, priority=priority, ids=ids, bodies=(b"{}",) * count, **header)
    queues.push(TaskSlice(0, 1, next(_offsets), batch, 0, count), name, now_ms, priority)


def take(queues, costs=None):
    stream = queues.next_stream((), ())
    return queues.take(stream, 1, (costs or {}).get(stream.handler, 1.0))


def names(queues, count):
    return [take(queues).batch.handler for _ in range(count)]


def ordered(*orders):
    order = QueueOrder()
    order.follow(orders)
    return order


def test_priority_counts_before_a_due_time_and_both_before_any_age():
    queues = FairQueues()
    put(queues, "low", 0, -1)
    put(queues, "old", 1)
    put(queues, "enqueued", DAY_MS, due_ms=5, then="enqueue")
    put(queues, "due", DAY_MS, due_ms=5)
    put(queues, "urgent", DAY_MS, 1)
    assert names(queues, 5) == ["urgent", "due", "old", "enqueued", "low"]


def test_a_burst_of_urgent_tasks_passes_as_a_whole():
    queues = FairQueues()
    put(queues, "old", 0)
    for at_ms in range(0, PATIENCE_MS, 10):
        put(queues, "urgent", DAY_MS + at_ms, 1)
    assert names(queues, 1_001).index("old") == 1_000


@pytest.mark.parametrize(
    ("urgent", "steps"),
    [({"due_ms": 5}, 1), ({"priority": 1}, 1), ({"priority": 3}, 3), ({"queue": "first"}, 10)],
)
def test_tasks_that_a_steady_stream_passes_get_a_tenth_of_the_time_when_their_patience_is_over(urgent, steps):
    queues = FairQueues(order=ordered(("first", "q")))
    put(queues, "old", 0, count=1_000)
    started = []
    for now_ms in range(0, steps * PATIENCE_MS + 100_000, 100):
        put(queues, "urgent", now_ms, **urgent)
        while (name := take(queues, {"old": 4.0}).batch.handler) == "old":
            started.append(now_ms)
        assert name == "urgent"
    assert started[0] == steps * PATIENCE_MS + PASSES * 100
    assert {later - earlier for earlier, later in itertools.pairwise(started)} == {4 * PASSES * 100}


def test_a_gap_among_the_urgent_tasks_gives_the_others_their_patience_back():
    queues = FairQueues()
    put(queues, "old", 0, count=1_000)
    for now_ms in range(0, 20 * PATIENCE_MS, 1_000):
        for _ in range(20):
            put(queues, "urgent", now_ms, 1)
        assert names(queues, 21) == ["urgent"] * 20 + ["old"]


def test_a_task_that_a_limit_refuses_stays_lifted_to_the_tasks_of_another_node():
    ours = FairQueues()
    theirs = FairQueues()
    put(ours, "old", 0)
    for now_ms in range(0, 2 * PATIENCE_MS, 100):
        put(theirs, "urgent", now_ms, 1)
        ours.next_stream((), ()).passed(rival := take(theirs).sort_key, 1.0)
        ours.push(take(ours), "old", now_ms)
    assert ours.next_stream((), ()).sort_key < rival


@pytest.mark.parametrize("priority", [-2, 0, 2])
@pytest.mark.parametrize("is_lifted", [False, True])
def test_a_debounced_task_that_a_limit_refuses_keeps_its_level(priority, is_lifted):
    """Each time that it comes back, it has a new key of level 0, with its due time."""
    queues = FairQueues()
    put(queues, "debounced", 0, priority)
    for now_ms in range(0, 2 * PATIENCE_MS if is_lifted else 100, 100):
        put(queues, "urgent", now_ms, priority + 1)
        if (piece := take(queues)).batch.handler == "debounced":
            break
    else:
        assert not is_lifted
        piece = take(queues)
    before = piece.sort_key
    piece.sort_key = at_level(before, 0)
    queues.push(piece, "debounced", DAY_MS, priority, since_ms=0)
    assert piece.sort_key == before


def test_priorities_count_between_queues_only_with_an_order_and_then_before_it():
    def drained(order):
        queues = FairQueues(order=order)
        for queue, priority in itertools.product("ba", (0, 0, 1)):
            put(queues, f"{queue}{priority}", 0, priority * (queue == "b") - (priority == 0), queue)
        return " ".join(names(queues, 6))

    assert drained(ordered()) == "b1 a1 b0 a0 b0 a0"
    assert drained(ordered("ab")) == "b1 a1 a0 a0 b0 b0"
    assert drained(ordered("ba")) == "b1 a1 b0 b0 a0 a0"


def test_the_orders_of_several_workers_become_one():
    assert ordered("ab", "bc", "x").ranks == {"a": 0, "b": 1, "c": 2, "x": 0}
    assert ordered("abc", "ba").ranks == {"a": 0, "b": 0, "c": 2}


def until_lifted(queues, **urgent):
    """Lets urgent tasks pass until the first task "old" is next. Returns its stream."""
    for now_ms in range(0, 2 * PATIENCE_MS, 100):
        put(queues, "urgent", now_ms, 1, **urgent)
        if (stream := queues.next_stream((), ())).handler == "old":
            return stream
        take(queues)
    raise AssertionError("it was not lifted")


def second_is_taken_too(queues, stream):
    first = take(queues)
    assert names(queues, 2) == ["urgent", "old"]
    return first


def only_the_front_is_granted(queues, stream):
    return queues.take(stream, 2, 1.0).part(1, 1)


def is_taken_out(queues, stream):
    (piece,) = queues.take_out(lambda piece: piece.batch.handler == "old")
    return piece


@pytest.mark.parametrize("leaves", [second_is_taken_too, only_the_front_is_granted, is_taken_out])
@pytest.mark.parametrize("is_due", [False, True])
def test_a_lifted_task_that_comes_back_has_its_own_level_and_its_lift(leaves, is_due):
    queues = FairQueues()
    put(queues, "old", 0, count=2, due_ms=5 * is_due)
    stream = until_lifted(queues, due_ms=5 * (not is_due))
    before = stream.level, stream.sort_key
    queues.push(leaves(queues, stream), "old", DAY_MS)
    assert [(each.level, each.sort_key) for each in queues.streams() if each.handler == "old"] == [before]


def test_a_lift_ends_with_the_attempt():
    queues = FairQueues()
    put(queues, "old", 0)
    until_lifted(queues)
    piece = take(queues)
    piece.sort_key = None
    for _ in range(2):  # the retry is queued, and a limit refuses it
        queues.take_out(lambda _: True)
        queues.push(piece, "old", DAY_MS)
        assert [(each.sort_key[0], each.overtaking) for each in queues.streams()] == [(DAY_MS, None)]
