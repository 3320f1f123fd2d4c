"""Tasks of a handler that this node's application lacks: who waits for whom, and for how long."""

from __future__ import annotations

import pytest

from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.other_apps import (
    KNOWN_LOOK_MS,
    LOOK_US,
    TRUSTED_MS,
    UNSURE_MS_MAX,
    OtherApps,
)
from tests.support.coordinated import FakeNode, World, handler


def test_the_others_are_asked_once_and_the_task_waits_for_their_answer() -> None:
    others = OtherApps()
    assert all(others.wait_ms("new", now_ms) > 0 for now_ms in (0, 50, 100))
    assert (others.to_ask(), others.to_ask()) == ({"new"}, set())


@pytest.mark.parametrize(("known", "waits"), [(True, True), (False, False)])
def test_it_waits_as_long_as_another_node_has_the_handler(known: bool, waits: bool) -> None:
    others = OtherApps()
    others.wait_ms("new", 0)
    others.to_ask()
    others.answered({"new": known}, 0)
    assert (others.wait_ms("new", TRUSTED_MS - 1) > 0) == waits
    assert others.wait_ms("new", TRUSTED_MS) > 0  # a deploy may have begun since
    assert others.to_ask() == {"new"}


def test_a_node_that_does_not_answer_is_waited_for_but_not_for_ever() -> None:
    others = OtherApps()
    waited = []
    for now_ms in range(0, 2 * UNSURE_MS_MAX, TRUSTED_MS):
        others.wait_ms("new", now_ms)
        others.answered({"new": None}, now_ms)
        waited.append(others.wait_ms("new", now_ms) > 0)
    assert waited == [True] * (UNSURE_MS_MAX // TRUSTED_MS) + [False] * (UNSURE_MS_MAX // TRUSTED_MS)


def test_a_node_that_does_not_answer_days_later_is_waited_for_again() -> None:
    """Such as the one that is being restarted with the new application, when its tasks were sent too early once."""
    others = OtherApps()
    for now_ms in (0, UNSURE_MS_MAX):
        others.answered({"new": None}, now_ms)
    assert others.wait_ms("new", UNSURE_MS_MAX) == 0
    later_ms = 100 * UNSURE_MS_MAX
    others.wait_ms("new", later_ms)
    others.answered({"new": None}, later_ms)
    assert others.wait_ms("new", later_ms) > 0


def test_there_is_one_question_at_a_time_for_any_number_of_handlers() -> None:
    """A question for each of some thousand handlers cost the nodes their leases."""
    others = OtherApps()
    names = {f"gone{number}" for number in range(3_000)}
    others.wait_ms("first", 0)
    assert others.to_ask() == {"first"}
    waits = [others.wait_ms(name, 10) for name in names]
    assert all(waits)
    assert others.to_ask() == set(), "the first question has no answer yet"
    others.answered({"first": False}, 20)
    assert others.to_ask() == names
    others.answered(dict.fromkeys(names, False), 30)
    assert not any(others.wait_ms(name, 40) for name in names)


def test_many_tasks_that_wait_for_long_are_looked_at_in_turn() -> None:
    others = OtherApps()
    count = 50_000
    others.answered({"new": True}, 0)
    looks = [others.wait_ms("new", 0) for _ in range(count)]
    assert (looks[0], looks[-1]) == (KNOWN_LOOK_MS, KNOWN_LOOK_MS + count * LOOK_US // 1000 - 1)
    # When the answer is too old, and the others are asked again, each still waits for its turn.
    assert others.wait_ms("new", TRUSTED_MS) > looks[-1] - TRUSTED_MS - 1
    others.answered({"other": True}, 0)
    assert others.wait_ms("other", 0) == KNOWN_LOOK_MS, "tasks of other handlers have turns of their own"


@pytest.mark.parametrize("answer_comes", ["before", "after"])
def test_an_answer_about_the_former_code_does_not_count_for_the_new_one(answer_comes: str) -> None:
    """The others had the same arguments as this node. They may now be the only ones that take a task."""
    others = OtherApps()
    others.wait_ms("pay", 0)
    assert others.to_ask() == {"pay"}
    if answer_comes == "before":
        others.answered({"pay": False}, 0)
    others.code_changed()
    if answer_comes == "after":
        others.answered({"pay": False}, 0)
    assert (others.wait_ms("pay", 1) > 0, others.to_ask()) == (True, {"pay"})
    others.answered({"pay": False}, 2)
    assert others.wait_ms("pay", 3) == 0


class OldNode(FakeNode):
    """A node whose neighbours run a newer application with more handlers."""

    def perform(self, effect: m.Effect) -> None:
        if isinstance(effect, m.AskOthers):
            self._events.append(m.OthersAsked(dict.fromkeys(effect.handlers, True)))
        else:
            super().perform(effect)


def test_tasks_that_wait_for_another_node_are_shown_as_waiting_and_not_as_running() -> None:
    world = World(1, {"known": handler("known")})
    node = world.nodes["n1"] = OldNode(world, "n1", 1)
    node.join()
    world.submit("new", 3)
    node.feed(m.MoreToRead(None))
    views = node.coordinator.partition_views()
    assert (sum(view.waiting for view in views), sum(view.running for view in views)) == (3, 0)


def test_a_task_whose_handler_comes_with_a_remote_worker_during_its_claim_is_not_run_here() -> None:
    world = World(1, {"known": handler("known")})
    node = world.nodes["n1"] = FakeNode(world, "n1", 1)
    node.join()
    world.submit("new", 1)
    while not any(asked.claimed for asked in node.asked):
        node.answer_all()
        world.now_ms += 100
        node.feed(m.MoreToRead(None))
    node.feed(m.HandlersKnown({**world.handlers, "new": handler("new")}, {}, frozenset({"new"})))
    node.answer_all()
    assert (list(node.works), world.ledger.describe(1).state) == ([], "waiting")
