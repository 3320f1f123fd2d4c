"""The walk of a flow reads each task's lists once, however the ends of the tasks are spread over its rounds."""

from __future__ import annotations

from collections import Counter
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from oncekeeper.dedup.ids import NO_IDS, Ids, TaskId, ids_of
from oncekeeper.log.children import Children, Listed
from oncekeeper.message.flows import with_flows
from oncekeeper.node.coordinator.base.flow_walk import STEP_IDS, Flow, FlowState, FlowWalk, before_as_walked
from oncekeeper.raft.ledger.answers import Outcome, Span
from oncekeeper.raft.ledger.lost_leads import LostLeads, LostLeadsRow
from oncekeeper.sql.outbox_look import OutboxLook
from tests.support.counted_lines import lines_of

TASKS = [number.to_bytes(16, "big") for number in range(1, 6 * STEP_IDS)]
OWN_FLOW = with_flows(ids_of([1]), ids_of([1]))


class Walked:
    """Stands for the ledger and the log, and counts what the walk asks."""

    def __init__(self, children: dict[TaskId, list[bytes]], if_fails: str = "") -> None:
        self.children = children
        self.outcomes = {1: Outcome.EXECUTED}
        self.walk = FlowWalk(Flow(OWN_FLOW, if_fails))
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
        lists: dict[TaskId, list[Listed]] = {}
        for each in self.listed:
            lists.setdefault(each.parent, []).append(each)
        steps = self.walk.round(self, is_full)
        try:
            wanted = next(steps)
            while True:
                self.read.update(wanted)
                listed = [Listed(each, ids_of(self.children.get(each, ())), NO_IDS) for each in wanted]
                wanted = steps.send(
                    Children(listed + [each for parent in wanted for each in lists.get(parent, ())])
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


@given(st.data(), st.sampled_from([TASKS[:7], list(range(2, 9))]), st.sampled_from(["", "run"]))
def test_which_tasks_are_inner_does_not_depend_on_the_order_of_reading(
    data: st.DataObject, tasks: list[TaskId], if_fails: str
) -> None:
    flow = Walked({}, if_fails)
    parents = [1, 20, 21, 22, 23]
    flow.listed = [
        Listed(data.draw(st.sampled_from(parents[:at])), ids_of([parents[at]]), NO_IDS) for at in range(1, 5)
    ]
    some = st.lists(st.sampled_from(tasks), min_size=1, max_size=3, unique=True).map(ids_of)
    lists = st.builds(Listed, st.sampled_from(parents), some, some | st.sampled_from([OWN_FLOW, NO_IDS]))
    drawn = data.draw(st.lists(lists, max_size=8))
    flow.listed += drawn
    dead = data.draw(st.sets(st.sampled_from(tasks)))
    flow.outcomes |= dict.fromkeys(dead, Outcome.DEAD)
    ends = st.sampled_from([Outcome.EXECUTED, Outcome.DEAD] if if_fails else [Outcome.EXECUTED])
    for parent in data.draw(st.permutations(parents[1:])):
        if data.draw(st.booleans()):
            flow.round(data.draw(st.booleans()))
        flow.outcomes[parent] = data.draw(ends)

    inner = {task for each in drawn if each.after == OWN_FLOW for task in each.ids}
    for _ in drawn:
        inner |= {task for each in drawn if inner & set(each.after) for task in each.ids}
    others = {task for each in drawn for task in each.ids} - inner
    quick = flow.round()
    assert quick.unended is not None or not others - dead
    state = flow.round(is_full=True)
    assert (set(state.inner), set(state.inner_failed)) == (inner - dead, inner & dead)
    assert set(state.failed) - set(parents) == others & dead
    assert state.unended in (others - dead or {None})


def test_the_children_of_a_failed_task_count_when_the_last_unended_task_turns_out_to_be_inner() -> None:
    flow = Walked({}, "run")
    flow.outcomes |= {2: Outcome.DEAD, 3: Outcome.EXECUTED}
    flow.listed = [
        Listed(1, ids_of([2, 3]), NO_IDS),
        Listed(1, ids_of([4]), ids_of([5])),
        Listed(3, ids_of([5]), OWN_FLOW),
        Listed(2, ids_of([6]), NO_IDS),
    ]
    state = flow.round()
    assert (state.inner, state.unended) == (ids_of([4, 5]), 6)


def test_tasks_that_turn_out_to_be_inner_one_by_one_cost_work_in_proportion_to_their_number() -> None:
    def walk(length: int) -> None:
        flow = Walked({})
        for parent, follower in enumerate(TASKS[:length], 1):
            final = 2000 + parent
            flow.outcomes[parent + 1] = Outcome.EXECUTED
            flow.listed += [
                Listed(1, ids_of([follower]), ids_of([5000, final])),
                Listed(parent, ids_of([parent + 1]), NO_IDS),
                Listed(parent + 1, ids_of([final]), OWN_FLOW),
            ]
        state = flow.round()
        assert (len(state.inner), state.unended) == (2 * length, None)

    assert lines_of(walk, 400) < 11 * lines_of(walk, 40)


@pytest.mark.parametrize("tasks", [TASKS, range(2, 1000, 2)], ids=["keys", "numbers"])
def test_each_inner_dependent_is_answered_without_going_through_all_others(tasks: Any) -> None:
    def answer(length: int) -> None:
        state = FlowState(inner=ids_of(tasks[:length]))
        assert {before_as_walked(state, "", ids_of([each])) for each in tasks[:length]} == {(None, None)}

    assert lines_of(answer, 400) < 11 * lines_of(answer, 40)


def test_many_lists_that_wait_for_one_range_cost_work_in_proportion_to_their_number() -> None:
    def walk(length: int) -> None:
        awaited = ids_of(range(1000, 1000 + length))
        flow = Walked({})
        flow.listed += [Listed(1, ids_of([task + 1000]), ids_of([task])) for task in awaited]
        flow.listed += [Listed(1, ids_of([task + 2000]), awaited) for task in awaited]
        assert flow.round().unended is not None

    assert lines_of(walk, 400) < 11 * lines_of(walk, 40)
