"""A deploy gives an order another name or another ``per`` while its tasks wait, and none of them is passed."""

from __future__ import annotations

import asyncio
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from oncekeeper.dedup.ids import ids_of
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.value_keys import value_keys
from oncekeeper.node.coordinator.base.messages import HandlersKnown
from oncekeeper.node.coordinator.base.stray_search import StraySearch
from oncekeeper.node.coordinator.waiting.stray_notes import NOTED_MS
from oncekeeper.node.pools.events import AtWork
from oncekeeper.node.telemetry.node_counts import NodeCounts
from oncekeeper.node.views.attention.held_values import LONG_STALLS
from oncekeeper.node.views.attention.stalls import StallWatch
from oncekeeper.node.views.task.value_of_task import value_of
from oncekeeper.raft.ledger.commands import Admit, Close, NoteStrays, PutQueue
from oncekeeper.worker.messages import Ended
from tests.property.test_strays import restart
from tests.property.test_value_lines import TIGHT, ValueWorld, never_fails
from tests.property.test_value_lines_in_pauses import as_node
from tests.support.coordinated import FakeNode
from tests.support.searches import tries

OLD = ValueRule("account", ordered="account")
RENAMED = ValueRule("account", ordered="books")
REFINED = ValueRule("account,region", ordered="account,region")
REFINED_WITH_NAME = ValueRule("account,region", ordered="account")
CHANGES = [RENAMED, REFINED, REFINED_WITH_NAME]
STALL_MS = 300


def deploy(world, rule, nodes=None):
    """Gives all handlers this rule, or none, on these running nodes or on all. Later submits carry it."""
    text = "" if rule is None else rule.text
    world.handlers = {name: replace(info, per=text) for name, info in world.handlers.items()}
    for name in nodes or world.nodes:
        if world.nodes[name].alive:
            world.nodes[name].feed(HandlersKnown(world.handlers, world.slots))


def put(world, values, handler="app.book", **options):
    world.now_ms += 1
    return world.put(handler, values, **options)


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("rule", CHANGES)
def test_a_dead_letter_of_the_former_rule_holds_back_its_own_value_only(monkeypatch, rule, restarts):
    failing = set()
    never_fails(monkeypatch, failing)
    world = ValueWorld(1, {"app.book": OLD, "app.pay": OLD}, values=TIGHT)
    dead, *behind = put(world, [7] * 3)
    failing.add(dead)
    world.work(5)
    deploy(world, rule)
    if restarts:
        restart(world)
    behind += put(world, [7], "app.pay") + put(world, [7])
    other = put(world, [8])
    world.work(40)
    assert (world.starts_of(7), world.starts_of(8)) == ([dead], other)
    world.propose((Close(ids_of([dead]), "ann"),))
    world.work(20)
    assert world.starts_of(7) == [dead, *behind]


@pytest.mark.parametrize("rule", CHANGES)
def test_a_rollback_keeps_the_order_of_tasks_that_wait_in_the_store(monkeypatch, rule):
    never_fails(monkeypatch)
    world = ValueWorld(1, {"app.book": OLD}, values=TIGHT)
    put(world, [1])
    world.work(5)
    deploy(world, rule)
    world.propose((PutQueue("default", True),))
    ids = put(world, [7] * 8)
    world.work(10)
    for _ in range(2 * NOTED_MS // 500):
        world.pass_time(500)
    world.work(10)
    for node in world.nodes.values():
        node.kill()
    deploy(world, OLD)
    world.propose((PutQueue("default", False),))
    restart(world)
    ids += put(world, [7] * 3)
    world.check_end()
    assert world.starts_of(7) == ids


@pytest.mark.parametrize("restarts", [False, True])
def test_an_order_that_comes_back_has_the_tasks_that_were_stored_without_it(monkeypatch, restarts):
    never_fails(monkeypatch)
    world = ValueWorld(1, {"app.book": OLD}, values=TIGHT)
    put(world, [1])
    world.work(5)
    world.propose((PutQueue("slow", True),))
    deploy(world, None)
    if restarts:
        restart(world)
    ids = [task_id for _ in range(8) for task_id in put(world, [7], queue="slow")]
    world.work(30)
    assert world.log.committed() == world.log.ends()  # so they are only in the store
    deploy(world, OLD)
    if restarts:
        restart(world)
    ids += put(world, [7] * 3)
    world.work(20)
    world.propose((PutQueue("slow", False),))
    world.check_end()
    assert world.starts_of(7) == ids


def test_nodes_tell_each_other_of_a_changed_order_before_they_have_read_any_task(monkeypatch):
    never_fails(monkeypatch)
    world = ValueWorld(1, {"app.book": OLD})
    put(world, [1])
    world.work(5)
    for rule, noted in ((RENAMED, RENAMED.grouping), (None, "")):
        deploy(world, rule)
        restart(world)
        world.work(5)
        assert world.ledger.values.noted_rules == {"app.book": noted}
    with patch.object(world, "propose", wraps=world.propose) as propose:
        world.work(30)
    assert [each for call in propose.mock_calls for each in call.args[0] if type(each) is NoteStrays] == []


@pytest.mark.parametrize("seed", range(tries(24)))
def test_the_order_holds_while_nodes_and_submitters_get_the_new_rule_one_by_one(seed):
    rule = CHANGES[seed % 3]
    rules = dict.fromkeys(["app.book", "app.flaky"], replace(OLD, if_dead="run"))
    world = ValueWorld(seed, rules, **({"values": TIGHT} if seed % 2 else {}))
    draw = world.random
    texts = [rules["app.book"].text]
    for name in (None, *world.nodes, None):
        if name is not None:
            deploy(world, replace(rule, if_dead="run"), [name])
            texts.append(world.handlers["app.book"].per)
            world.pass_time(1)  # the other nodes learn that the rules differ
            world.nodes[name].answer_all()
        for _ in range(4):
            values = [draw.randrange(3) for _ in range(draw.choice((1, 3, 12)))]
            put(world, values, draw.choice(sorted(rules)), per=draw.choice(texts))
            world.shake(draw.choice((3, 30)), 0.01 * (seed % 5 < 2))
    world.check_end()
    for value in set(world.value_of.values()):
        starts = world.starts_of(value)
        assert (starts, set(starts)) == (sorted(starts), {k for k, v in world.value_of.items() if v == value})


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("rule", CHANGES)
def test_tasks_that_nodes_have_stored_under_another_rule_than_their_own_are_not_passed(
    monkeypatch, rule, restarts
):
    failing = set()
    never_fails(monkeypatch, failing)
    world = ValueWorld(1, {"app.book": rule}, values=TIGHT)
    ids = put(world, [7] * 30, per=OLD.text)
    failing.add(ids[0])
    world.work(40)
    deploy(world, OLD)
    if restarts:
        restart(world)
    ids += put(world, [7] * 3)
    world.propose((Close(ids_of(ids[:1]), "ann"),))
    world.work(100)
    assert world.starts_of(7) == ids


def test_a_new_order_waits_for_a_task_that_has_a_permit_of_the_former_limit(monkeypatch):
    never_fails(monkeypatch)
    world = ValueWorld(1, {"app.book": ValueRule("account", 1)})
    world.propose((PutQueue("slow", True),))
    ids = put(world, [7], queue="slow")
    world.work(5)
    assert [*world.ledger.values.permits] == ids
    deploy(world, OLD)
    ids += put(world, [7])
    world.work(10)
    world.propose((PutQueue("slow", False),))
    world.check_end()
    assert world.starts_of(7) == ids


def test_a_task_that_stands_in_a_line_when_it_gets_a_former_permit_does_not_stop_that_line(monkeypatch):
    never_fails(monkeypatch)
    world = ValueWorld(1, {"app.book": RENAMED}, nodes=1)
    world.propose((PutQueue("default", True),))
    first, second = put(world, [7, 7])
    world.work(2)
    (found,) = world.log.find(second)
    (key,) = value_keys(OLD, "app.book", found.batch.bodies)
    late = Admit(ids_of([second]), "app.book", OLD, key, found.partition, (found.offset,))
    world.propose((late, PutQueue("default", False)))  # from a former owner with the old code
    world.check_end()
    assert world.starts_of(7) == [second, first]


@pytest.mark.parametrize(
    ("rule", "body", "waits"),
    [
        (RENAMED, b'{"account":7}', True),
        (RENAMED, b'{"account":8}', False),
        (REFINED, b'{"account":7,"region":1}', True),
        (ValueRule("number", ordered="number"), b'{"number":7}', True),  # the parameter has another name
        (ValueRule("customer", ordered="customer"), b'{"account":8,"customer":7}', False),
    ],
)
def test_a_task_says_that_it_waits_for_the_former_turn_of_its_value(monkeypatch, rule, body, waits):
    never_fails(monkeypatch, {1})
    world = ValueWorld(1, {"app.book": OLD}, nodes=1)
    put(world, [7])
    world.work(5)
    deploy(world, rule)
    batch = TaskBatch(handler="app.book", ids=ids_of([2]), bodies=(body,), per=rule.text)
    shown = value_of(world.ledger, batch, world.handlers, True, world.wall_ms, None)
    sentence = (
        f"It waits behind task 1 for {shown.text}, which is a dead letter. "
        "It goes on after `oncekeeper task retry 1`, or `oncekeeper task close 1`."
    )
    assert (shown.behind, shown.waits) == ((("1",), sentence) if waits else ((), ""))


@pytest.mark.parametrize("rule", CHANGES)
def test_nodes_stop_searching_when_the_tasks_of_the_former_rule_have_run(monkeypatch, rule):
    never_fails(monkeypatch)
    world = ValueWorld(1, {"app.book": OLD})
    ids = put(world, [7])
    world.work(5)
    deploy(world, rule)
    ids += put(world, [7], per=OLD.text)
    world.work(5)
    for _ in range(2 * NOTED_MS // 1_000):
        world.pass_time(1_000)
        for node in world.nodes.values():
            node.answer_all()
    with patch.object(StraySearch, "step", autospec=True, side_effect=StraySearch.step) as step:
        ids += put(world, [7])
        world.work(2)
    assert (step.called, world.starts_of(7)) == (False, ids)


@pytest.mark.parametrize(("value", "causes"), [(7, ["long_first"]), (8, [])])
def test_attention_names_a_long_retry_of_the_former_rule_if_tasks_wait_behind_it(monkeypatch, value, causes):
    def run(node, work, task_id):
        return Ended.RAISED if task_id == 1 else Ended.DONE

    monkeypatch.setattr(FakeNode, "_run", run)
    world = ValueWorld(1, {"app.book": OLD}, nodes=1, values=TIGHT)
    hour = {"retry_delay_ms": 3_600_000, "retry_delay_ms_max": 3_600_000}
    world.handlers["app.book"] = replace(world.handlers["app.book"], **hour)
    restart(world)
    put(world, [7])
    world.work(5)
    deploy(world, RENAMED)
    put(world, [value] * 3)
    coordinator = world.nodes["n1"].coordinator
    watch = StallWatch(as_node(world), coordinator, NodeCounts(), lambda: AtWork(frozenset()), STALL_MS)
    for _ in range(LONG_STALLS + 5):
        world.work(STALL_MS // 100)
        asyncio.run(watch.scan(world.now_ms, world.wall_ms))
    assert [(stall.cause, stall.task) for stall in watch.stalls] == [(cause, "1") for cause in causes]
