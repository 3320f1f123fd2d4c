"""How a node counts the tasks that are on their way to the store."""

from __future__ import annotations

import pytest

from oncekeeper.dedup.value_rules import ValueRule
from tests.property.test_value_lines import ValueWorld


@pytest.mark.parametrize("is_delayed", [False, True])
def test_a_task_that_is_being_stored_counts_as_delayed_only_if_it_waits_for_a_time(is_delayed):
    world = ValueWorld(1, {"app.book": ValueRule("account", ordered="account")}, nodes=1)
    world.put("app.book", [0] * 5_000, due_ms=world.wall_ms + 86_400_000 if is_delayed else 0)
    delayed = []
    for _ in range(2):
        delayed.append(sum(view.delayed for view in world.nodes["n1"].coordinator.partition_views()))
        world.work(1)
    assert any(delayed) == is_delayed, delayed
