"""How a node counts the tasks that are on their way to the store, or back from it."""

from __future__ import annotations

import pytest

from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.node.coordinator.base import messages as m
from tests.property.test_value_lines import ValueWorld
from tests.support.coordinated import FakeNode, World, handler


@pytest.mark.parametrize("is_delayed", [False, True])
def test_a_task_that_is_being_stored_counts_as_delayed_only_if_it_waits_for_a_time(is_delayed):
    world = ValueWorld(1, {"app.book": ValueRule("account", ordered="account")}, nodes=1)
    world.put("app.book", [0] * 5_000, due_ms=world.wall_ms + 86_400_000 if is_delayed else 0)
    delayed = []
    for _ in range(2):
        delayed.append(sum(view.delayed for view in world.nodes["n1"].coordinator.partition_views()))
        world.work(1)
    assert any(delayed) == is_delayed, delayed


def test_due_tasks_that_wait_to_be_fetched_count_as_waiting(monkeypatch):
    world = World(1, {"mail": handler("mail")})
    node = world.start("n1")
    for _ in range(20):
        world.submit("mail", 1_000, due_ms=world.wall_ms + 86_400_000)
    for _ in range(20):
        world.work_for_a_moment()
    fetched = []
    perform = FakeNode.perform

    def with_a_slow_store(node, effect):
        if isinstance(effect, m.FetchDue):
            fetched.extend(row.count for row in effect.rows)
        else:
            perform(node, effect)

    monkeypatch.setattr(FakeNode, "perform", with_a_slow_store)
    world.wall_ahead_ms += 86_400_000
    for _ in range(5):
        world.work_for_a_moment()
    views = node.coordinator.partition_views()
    assert 0 < sum(fetched) < 20_000
    assert sum(view.waiting for view in views) == 20_000 - sum(fetched)
    assert sum(view.running for view in views) == sum(fetched)
