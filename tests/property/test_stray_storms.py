"""Seeded storms of ordered tasks with and without their rule, with delays, reschedules, cancels and restarts."""

from __future__ import annotations

from itertools import combinations

import pytest

from oncekeeper.dedup.ids import ids_of
from oncekeeper.node.coordinator.base.settings import ValueSettings
from oncekeeper.node.coordinator.base.stray_search import StraySearch
from oncekeeper.node.coordinator.waiting import strays
from oncekeeper.node.operations.reschedule import Rescheduled
from oncekeeper.raft.ledger.commands import Cancel
from tests.property.test_value_lines import ORDERED, TIGHT, SlowStoreNode, ValueWorld, never_fails
from tests.support.coordinated import RescheduleCaller
from tests.support.searches import first

HOUR_MS = 3_600_000
VALUES = (7, 8)
STILL_MS_MAX = 8_000
"""After the storm, some task must start in this time. A reschedule's hold may cost five seconds."""


class SlowSearchNode(SlowStoreNode):
    """Performs each part of a search in a step of its own, and gets the answer in another."""

    search = None  # the request or its answer

    def perform(self, effect):
        if isinstance(effect, StraySearch):
            self.search = effect
        else:
            super().perform(effect)

    def search_step(self):
        search = self.search
        if isinstance(search, StraySearch):
            self.search = search.step(self.world.log)
        else:
            self.search = None
            self.feed(search)

    def steps(self):
        steps = (
            (self.search, self.search_step),
            (self.late, self.store_step),
            (self.asked, self.answer_one),
            (self.works, self.work_one),
        )
        return [step for is_possible, step in steps if is_possible]


class StrayStorm(ValueWorld):
    def __init__(self, seed):
        values = TIGHT if seed % 2 else ValueSettings()
        super().__init__(seed, {"app.book": ORDERED}, nodes=1 + seed % 3, values=values)
        self.due_ms = {}  # from when each task may start
        self.cancelled = set()
        # The order is promised only once the nodes know that there are strays. This one stays to the end.
        self.put("app.book", [1], per="", due_ms=self.wall_ms + HOUR_MS)
        for _ in range(5):
            self.calm_moment()

    def new_node(self, name, incarnation):
        return SlowSearchNode(self, name, incarnation)

    def advance(self, node, steps_max):
        for _ in range(steps_max):
            if not (steps := node.steps()):
                break
            self.random.choice(steps)()
        node.commit()

    def calm_moment(self):
        for node in self.nodes.values():
            self.advance(node, 1_000)
        self.pass_time(100)

    def waiting(self):
        return [each for each in self.due_ms if not self.starts[each] and each not in self.cancelled]

    def strike(self):
        draw = self.random
        delay_ms = draw.choice((0, 0, 0, 150, 700, HOUR_MS, HOUR_MS))
        due_ms = self.wall_ms + delay_ms
        delayed = [each for each in self.waiting() if self.due_ms[each] > self.wall_ms]
        chance = draw.random()
        if chance < 0.5 or not delayed:
            values = draw.choices(VALUES, (3, 1), k=draw.choice((1, 1, 3)))
            per = draw.choice(("", "", ORDERED.text))
            ids = self.put("app.book", values, per=per, due_ms=due_ms if delay_ms else 0)
            self.due_ms |= dict.fromkeys(ids, due_ms)
        elif chance < 0.9:
            task_id = draw.choice(delayed)
            assert RescheduleCaller(self).reschedule(task_id, due_ms) == Rescheduled()
            self.due_ms[task_id] = due_ms
        elif chance < 0.96:
            task_id = draw.choice(self.waiting())
            self.propose((Cancel(ids_of([task_id]), "a person"),))
            if self.ledger.describe(task_id).state == "cancelled":
                self.cancelled.add(task_id)
        else:
            name = draw.choice(list(self.nodes))
            self.nodes[name].kill()
            self.start(name)

    def rage(self):
        for _ in range(40):
            self.pass_time(self.random.choice((1, 60, 60, 200)))
            self.strike()
            for node in self.nodes.values():
                self.advance(node, self.random.choice((0, 3, 20, 100)))

    def calm_down(self):
        began_ms = self.wall_ms
        while due := [each for each in self.waiting() if self.due_ms[each] < HOUR_MS]:
            moved_ms = max([began_ms, *(at for _, at in self.started)])
            assert self.wall_ms - moved_ms < STILL_MS_MAX, f"these tasks wait in vain: {due}"
            self.calm_moment()

    def overtakes(self):
        """Returns each pair of a task and an earlier one that it has passed, although that was due no later."""
        return [
            (one, other)
            for value in VALUES
            for one, other in combinations(self.starts_of(value), 2)
            if other < one and self.due_ms[other] <= self.due_ms[one]
        ]


def check_storm(seed, monkeypatch):
    never_fails(monkeypatch)
    monkeypatch.setattr(strays, "KEEP_MS_PER_TASK", HOUR_MS)  # a new index would hide a wrong one
    storm = StrayStorm(seed)
    storm.rage()
    storm.calm_down()
    storm.ledger.check_invariants()
    assert storm.overtakes() == []
    assert [each for each, at_ms in storm.started if at_ms < storm.due_ms[each]] == []
    due = {each for each, due_ms in storm.due_ms.items() if due_ms < HOUR_MS}
    assert storm.effects == dict.fromkeys(due - storm.cancelled, 1)


@pytest.mark.parametrize("seed", range(2))
def test_each_task_that_is_due_runs_once_and_in_order(seed, monkeypatch):
    check_storm(seed, monkeypatch)


@pytest.mark.nightly
@pytest.mark.parametrize("seed", first(20, range(2, 200)))
def test_so_it_does_in_further_storms(seed, monkeypatch):
    check_storm(seed, monkeypatch)
