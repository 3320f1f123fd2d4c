"""The lines of values in whole clusters of coordinators: their order, their memory, and their way through the
store, which answers late."""

from __future__ import annotations

from collections import deque
from types import SimpleNamespace
from unittest.mock import patch

import msgspec
import pytest

from oncekeeper.dedup.ids import Ids
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.log.delay_port import RUN, Deferral, when_admitted
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.value_keys import value_keys
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.settings import ValueSettings
from oncekeeper.node.coordinator.waiting.store_answers import answer_of_store
from oncekeeper.node.coordinator.waiting.value_line import ValueLine
from oncekeeper.node.coordinator.waiting.value_overflows import STEP_MS, ValueOverflows
from oncekeeper.raft.ledger.answers import Answered, Outcome, Rejected, Span
from oncekeeper.raft.ledger.commands import (
    Admit,
    AllocateIds,
    Claim,
    Close,
    Join,
    Leave,
    PutQueue,
    Revive,
    Rule,
    Settle,
    Verdict,
)
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.worker.messages import Ended
from tests.support.coordinated import PARTITIONS, FakeNode, World, handler, run_schedule, settle_all
from tests.support.searches import tries

ORDERED = ValueRule("account", ordered="account", if_dead="run")
TIGHT = ValueSettings(12, 3, 2, 2, 2, 3, 3_000, 300)


class SlowStoreNode(FakeNode):
    """Performs the effects on the store in a step of their own, and gets the answers in another."""

    def __init__(self, *given):
        super().__init__(*given)
        self.late = deque()

    def perform(self, effect):
        if isinstance(effect, m.Defer | m.MoveDelayed | m.LoadLines | m.LoadDue | m.FetchDue):
            self.late.append(effect)
        else:
            super().perform(effect)

    def store_step(self):
        self.late.rotate(self.world.random.randrange(len(self.late)))
        step = self.late.popleft()
        if isinstance(step, m.StoreAnswer):
            self.feed(step)
        else:
            self.late.append(answer_of_store(self.world.log.delays, step))

    def answer_all(self):
        while self.alive and (self.late or self.asked):
            while self.late:
                self.store_step()
            super().answer_all()


class ValueWorld(World):
    def __init__(self, seed, rules, nodes=3, **settings):
        infos = {name: msgspec.structs.replace(handler(name), per=rule.text) for name, rule in rules.items()}
        super().__init__(seed, infos, **settings)
        self.value_of = {}
        self.submitted_after = {}  # how many tasks had started before each was submitted
        for number in range(nodes):
            self.start(f"n{number + 1}")
        while self.ledger.version < NEWEST:
            self.raise_version()

    def new_node(self, name, incarnation):
        return SlowStoreNode(self, name, incarnation)

    def put(self, name, values, **options):
        (answer,) = self.propose((AllocateIds(len(values)),))
        ids = Ids(((answer.start, len(values)),))
        bodies = tuple(b'{"account":%d}' % value for value in values)
        options = {"per": self.handlers[name].per, "submitted_ms": self.wall_ms, **options}
        self.log.append([TaskBatch(handler=name, ids=ids, bodies=bodies, **options)])
        self.value_of.update(zip(ids, values, strict=True))
        self.submitted_after.update(dict.fromkeys(ids, len(self.started)))
        self.read()
        return list(ids)

    def shake(self, steps, kills):
        for _ in range(steps):
            run_schedule(self, 2, kills)
            node = self.random.choice(list(self.nodes.values()))
            if node.alive and node.late:
                node.store_step()

    def work(self, moments):
        for _ in range(moments):
            self.work_for_a_moment()

    def starts_of(self, value):
        return [task_id for task_id, _ in self.started if self.value_of[task_id] == value]

    def check_end(self):
        settle_all(self)
        self.ledger.check_invariants()
        assert not self.ledger.values.permits
        for task_id in self.value_of:
            assert self.ledger.describe(task_id).state in ("executed", "dead", "cancelled")
            assert self.effects[task_id] <= 1


def never_fails(monkeypatch, failing=()):
    def run(node, work, task_id):
        node.world.effects[task_id] += task_id not in failing
        return Ended.INVALID if task_id in failing else Ended.DONE

    monkeypatch.setattr(FakeNode, "_run", run)


def stormy(seed, rules):
    world = ValueWorld(seed, rules, values=TIGHT if seed % 4 else ValueSettings())
    draw = world.random
    if seed % 5 == 0:
        world.served["n1"] = frozenset({"other"})
        world.start("n1")
    for _ in range(12):
        values = [draw.choice((0, 0, 0, 1, draw.randrange(20))) for _ in range(draw.choice((1, 3, 20)))]
        world.put(draw.choice(sorted(rules)), values)
        if draw.random() < 0.2:
            world.propose((PutQueue("default", draw.random() < 0.5),))
        world.shake(40, 0.01)
    world.propose((PutQueue("default", False),))
    world.check_end()
    return world


@pytest.mark.thinned(3)
@pytest.mark.parametrize("seed", range(tries(12)))
def test_the_tasks_of_an_account_start_in_order_whatever_dies(seed):
    world = stormy(seed, {"app.book": ORDERED, "app.flaky": ORDERED})
    for value in set(world.value_of.values()):
        starts = world.starts_of(value)
        assert starts == sorted(starts)
        assert set(starts) == {task_id for task_id, its in world.value_of.items() if its == value}


@pytest.mark.parametrize("seed", range(tries(6)))
def test_all_tasks_under_limits_run_whatever_dies(seed):
    world = stormy(seed, {"app.flaky": ValueRule("account", 2), "app.call": ValueRule("account", 0, 20, 500)})
    assert set(world.starts) == set(world.value_of)


@pytest.mark.parametrize("seed", range(tries(6)))
@pytest.mark.parametrize(
    "rule",
    [ValueRule("account", 1, unique="waiting"), ValueRule("account", debounce_ms=200, debounce_max_ms=900)],
)
def test_a_run_begins_after_each_submit(seed, rule):
    world = stormy(seed, {"app.sync": rule})
    assert len(world.starts) < len(world.value_of)
    for task_id, value in world.value_of.items():
        later = [
            each
            for each, _ in world.started[world.submitted_after[task_id] :]
            if world.value_of[each] == value
        ]
        assert later
        assert not rule.debounce_ms or max(later) >= task_id


@pytest.mark.parametrize(
    "declared",
    ["", "account concurrency=5", "account unique=waiting", "account debounce_ms=1 debounce_max_ms=1"],
)
def test_code_that_is_older_than_the_submitters_keeps_the_order_that_the_tasks_carry(monkeypatch, declared):
    never_fails(monkeypatch)
    world = ValueWorld(1, {"app.book": SimpleNamespace(text=declared)})
    ids = world.put("app.book", [7] * 9, per=ORDERED.text)
    for node in world.nodes.values():
        node.answer_all()
    assert [world.ledger.describe(each).state for each in ids] == ["claimed", *["new"] * 8]
    world.check_end()
    assert world.starts_of(7) == ids


def test_a_flood_stays_in_the_store_and_hides_no_other_value(monkeypatch):
    never_fails(monkeypatch)
    world = ValueWorld(1, {"app.call": ValueRule("account", 0, 5, 3_600_000)}, nodes=1)
    world.put("app.call", [0] * 20_000)
    small = world.put("app.call", list(range(1, 30)))
    world.work(20)
    assert set(small) <= set(world.effects)
    assert len(world.starts_of(0)) == 5
    assert sum(piece.count for piece in world.nodes["n1"].coordinator.in_hand()) <= world.values.line_tasks
    world.work(110)
    assert list(world.nodes["n1"].coordinator.in_hand()) == []
    assert world.log.committed() == world.log.ends()


@pytest.mark.nightly
def test_the_overflow_of_a_flood_enters_its_line_by_rows_and_shares_writes(monkeypatch):
    never_fails(monkeypatch)
    world = ValueWorld(1, {"app.book": ORDERED}, nodes=1, values=ValueSettings(line_tasks=4))
    node = world.nodes["n1"]
    ids = world.put("app.book", [7] * 10)
    node.answer_all()
    with (
        patch.object(ValueLine, "put", autospec=True, side_effect=ValueLine.put) as put,
        patch.object(world.log.delays, "defer", wraps=world.log.delays.defer) as defer,
    ):
        for _ in range(3):
            ids += world.put("app.book", [7] * 70)
            node.answer_all()
        world.pass_time(STEP_MS)
        node.answer_all()
    assert (put.call_count, [len(call.args[0]) for call in defer.call_args_list]) == (0, [1, 2])
    ids += world.put("app.book", [7] * 70) + world.put("app.book", [7])
    world.check_end()
    assert world.starts_of(7) == ids


def flooded_like_kafka(values, rule=ORDERED, rows=50):
    """Returns a world whose store needs copies, its node, and the ids of a flood for the account 7."""
    world = ValueWorld(1, {"app.book": rule}, nodes=1, values=values)
    node = world.nodes["n1"]
    node.queues = dict.fromkeys(range(PARTITIONS), "default")
    node.assign()
    ids = [task_id for _ in range(rows) for task_id in world.put("app.book", [7] * 200)]
    node.answer_all()
    return world, node, ids


def stored_tasks(world):
    return sum(world.log.delays.counts().values())


def test_a_flood_is_read_at_once_and_copied_in_small_steps_until_the_position_has_passed_it(monkeypatch):
    never_fails(monkeypatch)
    hourly = ValueRule("account", 0, 1, 3_600_000)
    world, node, ids = flooded_like_kafka(ValueSettings(line_tasks=4, overflow_copies=150), hourly)
    assert [view.frontier for view in node.coordinator.partition_views()] == [*world.log.ends().values()]
    assert stored_tasks(world) <= 200 + 150
    assert sum(view.waiting for view in node.coordinator.partition_views()) >= len(ids) - 200 - 150
    for _ in range(70):
        before = stored_tasks(world)
        world.pass_time(STEP_MS)
        node.answer_all()
        assert stored_tasks(world) - before <= 150
    world.work(110)
    assert world.log.committed() == world.log.ends()
    assert (stored_tasks(world), len(world.effects)) == (len(ids) - 1, 1)


@pytest.mark.nightly
def test_a_flood_beyond_its_memory_is_copied_at_once():
    world, node, ids = flooded_like_kafka(ValueSettings(line_tasks=4, overflows_bytes_max=100_000))
    in_memory = sum(piece.count for piece in node.coordinator.in_hand())
    assert len(ids) - stored_tasks(world) <= in_memory < 100_000 // 64


@pytest.mark.nightly
def test_a_quick_line_takes_its_tasks_from_its_overflow_and_not_through_the_store(monkeypatch):
    never_fails(monkeypatch)
    with patch.object(ValueOverflows, "poll"):
        world, _, ids = flooded_like_kafka(ValueSettings(line_tasks=4), rows=3)
        with patch.object(world.log.delays, "defer") as defer:
            world.check_end()
    assert (world.starts_of(7), defer.call_count) == (ids, 0)


def test_an_overflow_counts_for_its_queue():
    _, node, ids = flooded_like_kafka(ValueSettings(line_tasks=4))
    assert len(ids) - 400 <= node.coordinator.by_queue()["default"][0] < len(ids)


@pytest.mark.parametrize(("max_ms", "runs_once"), [(60_000, True), (1_000, False)])
def test_a_debounced_task_that_is_due_waits_for_the_later_ones_in_its_line_until_debounce_max(
    monkeypatch, max_ms, runs_once
):
    never_fails(monkeypatch)
    rule = ValueRule("account", debounce_ms=200, debounce_max_ms=max_ms)
    world = ValueWorld(1, {"app.index": rule}, nodes=1, values=ValueSettings(tasks_max=40, line_tasks=4))
    world.work(20)
    ids = world.put("app.index", [7] * 300, submitted_ms=world.wall_ms - 2_000)
    node = world.nodes["n1"]
    while node.late or node.asked or node.works:
        for is_possible, step in (
            (node.late, node.store_step),
            (node.asked, node.answer_one),
            (node.works, node.work_one),
        ):
            if is_possible:
                step()
    world.check_end()
    assert (world.starts_of(7)[-1], len(world.starts_of(7)) == 1) == (ids[-1], runs_once)


@pytest.mark.parametrize("concurrency", [0, 1])
@pytest.mark.parametrize(
    "rule",
    [
        ValueRule("account", debounce_ms=200, debounce_max_ms=2_000),
        ValueRule("account", 1, unique="waiting"),
        ValueRule("account", 1),
        ORDERED,
    ],
    ids=["debounce", "unique", "limit", "ordered"],
)
def test_a_retry_queues_behind_the_waiting_tasks_of_other_values(monkeypatch, rule, concurrency):
    world = ValueWorld(1, {"app.sync": rule}, nodes=1, slots={"cpu": 1})
    world.handlers["app.sync"] = msgspec.structs.replace(
        world.handlers["app.sync"], length="long", retries=50, concurrency=concurrency
    )
    node = world.nodes["n1"]
    node.feed(m.HandlersKnown(world.handlers, world.slots))
    (failing,) = world.put("app.sync", [0])
    monkeypatch.setattr(FakeNode, "_run", lambda _, __, task: Ended.RAISED if task == failing else Ended.DONE)
    world.pass_time(100)
    node.answer_all()
    others = [task for value in range(1, 11) for task in world.put("app.sync", [value])]
    for _ in range(15):
        world.pass_time(1_000)
        node.answer_all()
        if node.works:
            node.work_one()
    started = [task for task, _ in world.started]
    assert (started[0], sorted(started[1:11]), started[11]) == (failing, others, failing)


@pytest.mark.nightly
def test_many_values_wait_in_the_store_and_not_in_the_ledger(monkeypatch):
    never_fails(monkeypatch)
    settings = ValueSettings(ready_max=20, admitted_max=10, sweep_rows=16)
    world = ValueWorld(1, {"app.book": ValueRule("account", 1)}, nodes=1, values=settings)
    world.propose((PutQueue("default", True),))
    world.put("app.book", list(range(1_500)))
    world.work(30)
    assert len(world.ledger.values.permits) == 4 * 10
    assert sum(piece.count for piece in world.nodes["n1"].coordinator.in_hand()) <= 4 * (20 + 2 * 16)
    world.propose((PutQueue("default", False),))
    world.check_end()
    assert len(world.effects) == 1_500


@pytest.mark.nightly
def test_a_sweep_loads_few_lines_again_after_their_last_task(monkeypatch):
    never_fails(monkeypatch)
    settings = ValueSettings(ready_max=4, admitted_max=4, sweep_rows=8)
    world = ValueWorld(1, {"app.book": ORDERED}, nodes=1, values=settings)
    world.propose((PutQueue("default", True),))
    world.put("app.book", list(range(400)))
    world.work(3)
    world.propose((PutQueue("default", False),))
    with patch.object(world.log.delays, "lines", wraps=world.log.delays.lines) as lines:
        world.check_end()
    assert len(world.effects) == 400
    assert sum(len(call.args[1]) for call in lines.call_args_list) < 1.5 * 400


@pytest.mark.parametrize("remedy", [Revive, Close])
def test_a_dead_letter_holds_back_its_account_for_longer_than_the_ledger_remembers_others(
    monkeypatch, remedy
):
    failing = set()
    never_fails(monkeypatch, failing)
    world = ValueWorld(1, {"app.book": ValueRule("account", ordered="account")}, nodes=1)
    failing.add(1)
    first, *behind, other = world.put("app.book", [7, 7, 7, 8])
    world.work(3)
    state = world.ledger._state
    state.now_ms += state.settings.closed_retention_ms + 2 * state.FORGET_STEP_MS
    state.now_ms -= state.now_ms % state.FORGET_STEP_MS + 1
    world.work(1)
    world.start("n1")
    world.work(120)
    assert (set(world.starts), world.ledger.describe(first).state) == ({first, other}, "dead")
    failing.clear()
    world.propose((remedy(Ids(((first, 1),))),))
    if remedy is Revive:
        world.log.append([TaskBatch(handler="app.book", ids=Ids(((first, 1),)), bodies=(b'{"account":7}',))])
    world.work(5)
    assert world.starts_of(7) == [first] * (2 if remedy is Revive else 1) + behind


def test_a_new_owner_finds_the_task_with_the_place_behind_many_that_came_later(monkeypatch):
    never_fails(monkeypatch)
    world = ValueWorld(1, {"app.book": ORDERED}, nodes=1, values=ValueSettings(line_tasks=2, idle_ms=300))
    world.put("app.book", [7] * 40, due_ms=world.wall_ms + 3_000)
    node = world.nodes["n1"]
    *_, last = world.put("app.book", [7] * 4)
    while len(world.effects) < 3 or last not in world.ledger.values.permits:
        if node.works:
            node.work_one()
        elif node.asked:
            node.answer_one()
        else:
            node.store_step()
    node.asked.clear()  # the claim never reaches the ledger
    for _ in range(50):
        while node.late:
            node.store_step()
        node.commit()
        world.pass_time(100)
    world.start("n1")
    world.check_end()
    assert world.starts_of(7)[3] == last
    assert len(world.effects) == 44


def test_tasks_wait_until_the_ledger_has_the_rules(monkeypatch):
    never_fails(monkeypatch)
    monkeypatch.setattr("tests.property.test_value_lines.NEWEST", 5)
    world = ValueWorld(1, {"app.book": ORDERED}, values=TIGHT)
    ids = world.put("app.book", [7] * 30)
    world.work(10)
    assert (world.started, world.log.delays.counts()) == ([], {})
    world.raise_version()
    world.check_end()
    assert world.starts_of(7) == ids


def test_one_proposal_settles_a_task_and_claims_the_next_of_its_account(monkeypatch):
    never_fails(monkeypatch)
    world = ValueWorld(1, {"app.book": ORDERED}, nodes=1)
    node = world.nodes["n1"]
    node.answer_all()
    first, second = world.put("app.book", [7, 7])
    node.answer_all()
    node.work_one()
    assert [[type(command) for command in each.commands] for each in node.asked] == [[Settle, Admit, Claim]]
    node.answer_one()
    node.work_one()
    assert world.starts_of(7) == [first, second]


@pytest.mark.parametrize(
    "rule",
    [ValueRule("account", 1, unique="waiting"), ValueRule("account", debounce_ms=200, debounce_max_ms=900)],
)
def test_a_task_with_a_place_starts_when_the_run_before_it_ends_without_waiting_for_a_time(monkeypatch, rule):
    never_fails(monkeypatch)
    world = ValueWorld(1, {"app.sync": rule}, nodes=1)
    node = world.nodes["n1"]
    tasks = []
    for _ in range(2):
        tasks += world.put("app.sync", [7])
        for _ in range(20):
            node.answer_all()
            world.pass_time(100)
    for _ in tasks:
        assert len(node.works) == 1
        node.work_one()
        node.answer_all()
    assert world.started == [(task_id, world.wall_ms) for task_id in tasks]
    world.check_end()


def test_a_task_whose_place_and_claim_were_both_refused_is_not_overtaken(monkeypatch):
    never_fails(monkeypatch)
    world = ValueWorld(1, {"app.book": ORDERED}, nodes=1)
    node = world.nodes["n1"]
    node.answer_all()
    world.put("app.book", [8])  # so that the ledger knows the order
    world.work(2)
    ids = world.put("app.book", [7, 7])
    while not node.asked:
        node.store_step()
    refused = node.asked.popleft()
    assert [type(command) for command in refused.commands] == [Admit, Claim]
    node.feed(m.Answers(refused.ticket, (Answered((Span(1, Outcome.LIMITED),)), Rejected("not now"))))
    world.check_end()
    assert world.starts_of(7) == ids


def test_a_refused_task_is_not_overtaken_if_its_row_came_from_the_log_and_from_the_store(monkeypatch):
    never_fails(monkeypatch)
    world = ValueWorld(1, {"app.book": ORDERED}, nodes=1)
    former = world.nodes["n1"]
    former.kill()
    ids = world.put("app.book", [7, 7])
    ((partition, (stored,)),) = [
        (at, items) for at in world.log.ends() if (items := world.log.read(at, 0, 10, 1 << 20))
    ]
    number = when_admitted(value_keys(ORDERED, "app.book", stored.batch.bodies)[0])
    world.log.delays.defer([Deferral(partition, stored.base, number, RUN, stored.batch)])
    node = world.start("n1")
    while not node.asked:
        node.store_step()

    refused = node.asked.popleft()
    assert type(refused.commands[0]) is Admit
    node.feed(m.Answers(refused.ticket, (Rejected("not now"),) * len(refused.commands)))

    world.check_end()
    assert world.starts_of(7) == ids


def test_a_backlog_of_many_values_is_read_in_small_steps_up_to_its_end(monkeypatch):
    never_fails(monkeypatch)
    reads = []
    perform = SlowStoreNode.perform

    def noting(node, effect):
        if (
            isinstance(effect, m.Read)
            and effect.partition == 0
            and 0 < effect.offset < node.world.log.ends()[0]
        ):
            reads.append(effect.tasks_max)
        perform(node, effect)

    world = ValueWorld(1, {"app.book": ORDERED}, nodes=1, ready_max=40, values=ValueSettings(read_max=8))
    world.nodes["n1"].answer_all()
    monkeypatch.setattr(SlowStoreNode, "perform", noting)
    world.put("app.book", list(range(400)))
    world.check_end()
    assert (max(reads), len(world.effects)) == (8, 400)


@pytest.mark.parametrize("per", [ORDERED.text, ""], ids=["marked", "unmarked"])
def test_only_a_place_that_no_recovery_can_have_given_ends_the_wait_for_earlier_tasks(monkeypatch, per):
    never_fails(monkeypatch)
    world = ValueWorld(1, {"app.book": ORDERED}, nodes=1)
    (answer,) = world.propose((AllocateIds(2),))
    never_stored = Ids(((answer.start, 1),))
    ids = Ids(((answer.start + 1, 1),))
    bodies = (b'{"account":7}',)
    world.propose((Admit(ids, "app.book", ORDERED, value_keys(ORDERED, "app.book", bodies)[0], 0, (0,)),))
    world.log.append([TaskBatch(handler="app.book", ids=ids, bodies=bodies, after=never_stored, per=per)])
    world.read()
    world.work(5)
    assert [task_id for task_id, _ in world.started] == ([] if per else [*ids])


@pytest.mark.parametrize("wait", ["after", "due_ms"])
def test_a_task_that_a_recovery_has_put_in_doubt_keeps_its_turn_after_its_wait(monkeypatch, wait):
    never_fails(monkeypatch)
    world = ValueWorld(1, {"app.book": ORDERED}, nodes=1)
    world.handlers["app.book"] = msgspec.structs.replace(world.handlers["app.book"], on_doubt="hold")
    world.start("n1")
    parent = Ids(((*world.put("app.book", [8]), 1),))
    world.work(5)
    with monkeypatch.context() as unread:
        unread.setattr(world, "read", lambda: None)
        options = {wait: parent if wait == "after" else world.wall_ms - 1, "submitted_ms": world.wall_ms - 9}
        first = world.put("app.book", [7], **options)
        later = world.put("app.book", [7])
    (joined,) = world.propose((Join("recovery", 1, 60_000, False, "", speaks=NEWEST),))
    world.propose((Claim(joined.session, Ids(((*first, 1),))), Leave(joined.session)))
    world.read()
    world.work(300)
    assert (world.starts_of(7), [*world.ledger.values.permits]) == ([], first)
    world.propose((Rule(Ids(((*first, 1),)), Verdict.EXECUTED, "eve"),))
    world.work(30)
    assert world.starts_of(7) == later


@pytest.mark.parametrize("later", ["the same wait", "none"])
@pytest.mark.parametrize("wait", ["after", "due_ms"])
def test_a_task_whose_wait_is_over_is_not_overtaken_while_it_is_fetched(monkeypatch, wait, later):
    never_fails(monkeypatch)
    world = ValueWorld(1, {"app.book": ORDERED}, nodes=1)
    monkeypatch.setattr(world.log, "append", lambda batches: world.log.append_to([(0, *batches)]))
    node = world.nodes["n1"]
    perform = SlowStoreNode.perform
    fetches = []
    parent = Ids(((world.propose((AllocateIds(1),))[0].start, 1),))
    options = {wait: parent if wait == "after" else world.wall_ms + 3_500}
    first = world.put("app.book", [7], **options)
    passing = world.put("app.book", [7])
    world.work(30)
    assert world.starts_of(7) == passing
    with monkeypatch.context() as slowly:
        slowly.setattr(
            SlowStoreNode,
            "perform",
            lambda node, each: fetches.append(each) if isinstance(each, m.FetchDue) else perform(node, each),
        )
        second = world.put("app.book", [7], **options) if later != "none" else []
        world.log.append([TaskBatch(handler="app.book", ids=parent, bodies=(b'{"account":8}',))])
        world.value_of[parent.runs[0][0]] = 8
        world.read()
        world.work(10)
        second = second or world.put("app.book", [7])
        world.work(10)
    node.late += fetches
    world.check_end()
    assert world.starts_of(7) == passing + first + second


def test_a_task_that_comes_after_the_one_before_it_keeps_its_turn(monkeypatch):
    never_fails(monkeypatch)
    world = ValueWorld(1, {"app.book": ORDERED}, nodes=1)
    monkeypatch.setattr(world.log, "append", lambda batches: world.log.append_to([(0, *batches)]))
    ids = world.put("app.book", [7])
    for is_dependent in (True, False, True, True, False):
        ids += world.put("app.book", [7], after=Ids(((ids[-1], 1),) if is_dependent else ()))
    world.check_end()
    assert world.starts_of(7) == ids


def test_a_task_that_becomes_due_in_a_pause_keeps_its_turn(monkeypatch):
    never_fails(monkeypatch)
    world = ValueWorld(1, {"app.book": ORDERED}, nodes=1)
    monkeypatch.setattr(world.log, "append", lambda batches: world.log.append_to([(0, *batches)]))
    world.propose((PutQueue("default", True),))
    ids = world.put("app.book", [7], due_ms=world.wall_ms + 500) + world.put("app.book", [7, 7])
    world.work(10)
    world.propose((PutQueue("default", False),))
    world.check_end()
    assert world.starts_of(7) == ids
