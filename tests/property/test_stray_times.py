"""Tasks without their rule keep their order when they are rescheduled, and no line waits for a new index."""

from __future__ import annotations

from contextlib import contextmanager
from unittest.mock import patch

import pytest

from oncekeeper.node.coordinator.base.messages import DelaysChanged
from oncekeeper.node.coordinator.base.stray_search import StraySearch
from oncekeeper.node.coordinator.waiting import strays
from oncekeeper.node.coordinator.waiting.admissions import Admissions
from oncekeeper.node.operations.reschedule import Rescheduled
from oncekeeper.raft.ledger.commands import PutQueue
from tests.property.test_strays import put_each, searched_world
from tests.property.test_value_lines import ORDERED, TIGHT, SlowStoreNode, never_fails
from tests.support.coordinated import RescheduleCaller
from tests.support.searches import tries

HOUR_MS = 3_600_000


@pytest.fixture(autouse=True)
def large_index(monkeypatch):
    """Nodes keep their index as if it had very many tasks."""
    never_fails(monkeypatch)
    monkeypatch.setattr(strays, "KEEP_MS_PER_TASK", HOUR_MS)


def move(world, task_id, delay_ms):
    assert RescheduleCaller(world).reschedule(task_id, world.wall_ms + delay_ms) == Rescheduled()


@pytest.mark.parametrize("old_delay_ms", [700, 60_000])
def test_tasks_pass_one_that_was_moved_to_later_at_once(old_delay_ms):
    world = searched_world()
    (delayed,) = put_each(world, [""], due_ms=world.wall_ms + old_delay_ms)
    world.work(3)
    move(world, delayed, HOUR_MS)
    world.work(5)
    later = put_each(world, [""] * 4)
    world.work(10)
    assert world.starts_of(7) == later


def test_so_do_tasks_that_were_waiting_for_it_when_their_node_heard_of_the_move():
    world = searched_world(nodes=1)
    (delayed,) = put_each(world, [""], due_ms=world.wall_ms + 700)
    world.work(3)
    with patch.object(strays.Strays, "rescheduled"):
        move(world, delayed, HOUR_MS)
    world.work(5)
    later = put_each(world, [""] * 4)
    world.work(3)
    assert world.starts_of(7) == []
    world.nodes["n1"].feed(DelaysChanged(frozenset()))
    world.work(10)
    assert world.starts_of(7) == later


@contextmanager
def slow_answers(world, is_slow):
    """The node performs these steps of its searches at once, but gets the answers only at the end of the block."""
    perform = SlowStoreNode.perform
    slow = []

    def hold(node, effect):
        if isinstance(effect, StraySearch) and is_slow(answer := effect.step(world.log)):
            slow.append(answer)
        else:
            perform(node, effect)

    with patch.object(SlowStoreNode, "perform", hold):
        yield
    for answer in slow:
        world.nodes["n1"].feed(answer)


def behind_a_backlog():
    """No line gets to ask for a permit."""
    return patch.object(Admissions, "_take", return_value=0)


def in_a_slow_partition(task_id):
    """The task does not ask for its permit. Otherwise it might come first by luck."""
    hold_back = strays.Strays.hold_back

    def hold(self, key, piece, offset, wall_ms):
        return piece.id_at(offset) == task_id or hold_back(self, key, piece, offset, wall_ms)

    return patch.object(strays.Strays, "hold_back", hold)


def test_a_line_that_was_allowed_to_pass_a_task_does_not_after_a_second_move():
    world = searched_world(nodes=1)
    with behind_a_backlog():
        (delayed,) = put_each(world, [""], due_ms=world.wall_ms + 60_000)
        world.work(3)
        move(world, delayed, HOUR_MS)
        (later,) = put_each(world, [""])
        world.work(3)
    with in_a_slow_partition(delayed), slow_answers(world, lambda answer: True):
        move(world, delayed, 0)
        world.work(3)
    world.check_end()
    assert world.starts_of(7) == [delayed, later]


def test_one_search_looks_up_only_some_of_the_many_tasks_that_a_line_passes():
    world = searched_world(nodes=1)
    delayed = put_each(world, [""] * 300, due_ms=world.wall_ms + HOUR_MS)
    world.work(3)
    move(world, delayed[0], 2 * HOUR_MS)
    later = put_each(world, [""] * 2)
    with patch.object(StraySearch, "step", autospec=True, side_effect=StraySearch.step) as step:
        world.work(8)
    sizes = [len(call.args[0].look_ups) for call in step.call_args_list]
    assert (world.starts_of(7), max(sizes), sum(sizes)) == (later, 256, 300)


def test_a_time_that_was_read_before_a_move_and_arrives_after_it_is_read_again():
    world = searched_world(nodes=1)
    put_each(world, [""], 8)
    world.work(3)
    (delayed,) = put_each(world, [""], due_ms=world.wall_ms + 60_000)
    with in_a_slow_partition(delayed):
        with slow_answers(world, lambda answer: answer.found and not answer.rest.with_store):
            world.work(3)
            move(world, delayed, 0)
        (later,) = put_each(world, [""])
        world.work(3)
    world.check_end()
    assert world.starts_of(7) == [delayed, later]


@pytest.mark.parametrize("later_was_delayed", [False, True])
def test_a_task_whose_producer_gave_no_time_does_not_pass_one_that_was_moved_to_now(later_was_delayed):
    world = searched_world(nodes=1)
    (delayed,) = put_each(world, [""], due_ms=world.wall_ms + 60_000)
    world.work(3)
    with in_a_slow_partition(delayed):
        move(world, delayed, 0)
        (later,) = put_each(world, [""], submitted_ms=0, due_ms=later_was_delayed * (world.wall_ms + 60_000))
        world.work(3)
        if later_was_delayed:
            move(world, later, 0)
        world.work(10)
    world.check_end()
    assert world.starts_of(7) == [delayed, later]


@pytest.mark.parametrize("seed", range(tries(16)))  # with 3, a task overtakes if no time is read again
def test_after_any_moves_the_tasks_that_are_due_start_in_order(seed):
    world = searched_world(**({"values": TIGHT} if seed % 2 else {}))
    draw = world.random
    draw.seed(seed)
    put_each(world, [""], due_ms=world.wall_ms + HOUR_MS)
    world.work(3)
    world.propose((PutQueue("default", True),))
    ids = []
    delayed = []
    for _ in range(12):
        world.now_ms += 1
        due_ms = draw.choice((0, world.wall_ms + HOUR_MS))
        new = world.put(
            "app.book", [7] * draw.choice((1, 3)), per=draw.choice(("", ORDERED.text)), due_ms=due_ms
        )
        ids += new
        delayed += new if due_ms else []
        world.work(1)
        if delayed:
            task_id = draw.choice(delayed)
            move(world, task_id, delay_ms := draw.choice((0, 2 * HOUR_MS)))
            if not delay_ms:
                delayed.remove(task_id)
    world.propose((PutQueue("default", False),))
    world.work(50)
    assert world.starts_of(7) == [each for each in ids if each not in delayed]


def test_lines_do_not_wait_for_each_other_after_a_move_if_the_submitters_clocks_differ():
    world = searched_world(nodes=2)

    def put(partition, behind_ms, **options):
        with patch.object(world.log, "append", lambda some: world.log.append_to([(partition, *some)])):
            return put_each(world, [""], submitted_ms=world.wall_ms - behind_ms, **options)[0]

    with behind_a_backlog():
        delayed = put(0, 0, due_ms=world.wall_ms + HOUR_MS)
        behind_it = put(0, 200)
        elsewhere = put(1, 100)
        world.work(3)
        move(world, delayed, 0)
        world.nodes["n1"].kill()
        world.start("n1")  # so only the other node has the old time
        world.work(3)
    world.work(10)
    assert world.starts_of(7) == [elsewhere, delayed, behind_it]
