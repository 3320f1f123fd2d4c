"""The walk of a flow reads each task's lists once, however the ends of the tasks are spread over its rounds."""

from __future__ import annotations

from collections import Counter
from types import SimpleNamespace
from typing import Any

import pytest

from oncekeeper.dedup.ids import NO_IDS, Ids, TaskId, ids_of
from oncekeeper.log.children import Children, Listed
from oncekeeper.message.flows import with_flows
from oncekeeper.node.coordinator.base.flow_walk import STEP_IDS, Flow, FlowState, FlowWalk
from oncekeeper.raft.ledger.answers import Outcome, Span
from oncekeeper.raft.ledger.lost_leads import LostLeads, LostLeadsRow
from oncekeeper.sql.outbox_look import OutboxLook
from tests.support.counted_lines import lines_of

TASKS = [number.to_bytes(16, "big") for number in range(1, 6 * STEP_IDS)]


class Walked:
    """Stands for the ledger and the log, and counts what the walk asks."""

    def __init__(self, children: dict[TaskId, list[bytes]]) -> None:
        self.children = children
        self.outcomes = {1: Outcome.EXECUTED}
        self.walk = FlowWalk(Flow(with_flows(ids_of([1]), ids_of([1])), ""))
        self.values = SimpleNamespace(lost_leads=LostLeads(LostLeadsRow()))
        self.read = Counter[TaskId]()
        self.classified = 0
        self.listed: list[Listed] = []  # children that wait for other tasks

    def classify(self, ids: Ids) -> list[Span]:
        self.classified += len(ids)
        return [Span(1, self.outcomes.get(each, Outcome.NEW)) for each in ids]

    def leads_of(self, ids: Ids) -> list[TaskId]:
        return []

    def round(self: Any, is_full: bool = False) -> FlowState:
        steps = self.walk.round(self, is_full)
        try:
            wanted = next(steps)
            while True:
                self.read.update(wanted)
                listed = [Listed(each, ids_of(self.children.get(each, ())), NO_IDS) for each in wanted]
                wanted = steps.send(
                    Children(listed + [each for each in self.listed if each.parent in wanted])
                )
        except StopIteration as end:
            return end.value


def test_each_task_of_a_chain_is_looked_at_twice_and_read_once() -> None:
    chain = TASKS[:2000]
    flow = Walked({parent: [child] for parent, child in zip([1, *chain], chain, strict=False)})
    for task in chain:
        assert flow.round().unended == task
        flow.outcomes[task] = Outcome.EXECUTED
    assert flow.round() == FlowState(executed=2001, tasks=2001)
    assert (flow.read, flow.classified) == (Counter([1, *chain]), 2 * 2000 + 1)


def test_the_end_of_one_task_of_a_wide_flow_costs_few_steps_and_a_full_round_finds_a_failure() -> None:
    flow = Walked({1: TASKS})
    flow.outcomes[TASKS[0]] = Outcome.DEAD
    for _ in range(3):
        awaited = flow.round().unended
        flow.classified = 0
        flow.outcomes[awaited] = Outcome.EXECUTED
    assert flow.round().failed == NO_IDS
    assert flow.classified <= 3 * STEP_IDS
    assert flow.round(is_full=True).failed == ids_of(TASKS[:1])


@pytest.mark.parametrize(
    ("now", "has_passed"), [((None, (1, 2)), True), (((8, 9), None), True), (((7, 9), None), False)]
)
def test_a_walk_waits_only_for_the_rows_that_were_in_the_outbox_before(now: Any, has_passed: bool) -> None:
    assert OutboxLook(numbers=now).has_passed(OutboxLook(numbers=((3, 7), None))) is has_passed


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("tasks", [TASKS, range(2, 1000)], ids=["keys", "numbers"])
def test_a_chain_behind_its_own_flow_is_found_with_work_in_proportion_to_its_length(
    tasks: Any, order: int
) -> None:
    def walk(length: int) -> None:
        flow = Walked({})
        chain = [ids_of([each]) for each in tasks[:length]]
        before = [with_flows(ids_of([1]), ids_of([1])), *chain]
        listed = [Listed(1, ids, after) for ids, after in zip(chain, before, strict=False)]
        flow.listed = [*listed[::order], Listed(1, ids_of([5000]), ids_of([1]))]
        state = flow.round()
        assert (set(state.inner), state.unended) == (set(tasks[:length]), 5000)

    assert lines_of(walk, 400) < 11 * lines_of(walk, 40)
