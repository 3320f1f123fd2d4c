"""A key that is submitted again after its handler has moved to another queue does not run a second time."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from oncekeeper.chaos.testing import coordinator_driver
from oncekeeper.dedup.ids import Ids, keyed_id
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.log.locating import handlers_of
from oncekeeper.log.memory import MemoryLog
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.leader.declared_schedules import declaration
from oncekeeper.node.remote.catalog import encode_code
from oncekeeper.raft.ledger.commands import Cancel, Enlist, Heartbeat, Leave, Rule, Verdict
from oncekeeper.raft.ledger.handler_queues import QUEUES_KEPT
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.worker.messages import Ended, Work
from tests.support.coordinated import FakeNode, World, handler, run_schedule, settle_all

OLD = keyed_id("default", "order-7")
NEW = keyed_id("mail", "order-7")


class SteadyNode(FakeNode):
    """Its workers crash only where a test says so."""

    world: Shop

    def _run(self, work: Work, task_id) -> Ended:
        if task_id in self.world.crashes_once:
            self.world.crashes_once.remove(task_id)
            return Ended.CRASHED
        self.world.effects[task_id] += 1
        return Ended.DONE


class Shop(World):
    """The handlers `send` and `pay` begin in the queue `default`."""

    def __init__(self, on_doubt="check", nodes=("a",), seed=1, **more):
        super().__init__(seed, {name: handler(name, on_doubt) for name in ("send", "pay")}, **more)
        self.crashes_once = set()
        while self.ledger.version < NEWEST:
            self.raise_version()
        for name in nodes:
            self.start(name)
        self.deploy("default")

    def new_node(self, name, incarnation):
        return SteadyNode(self, name, incarnation)

    def deploy(self, queue, nodes=None, declares=True):
        self.handlers = self.handlers | {"send": replace(self.handlers["send"], queue=queue)}
        for name in nodes or self.nodes:
            self.nodes[name].handlers = self.handlers
            self.nodes[name].feed(m.HandlersKnown(self.handlers, self.slots))
            if declares:
                self.propose((declaration(name, self.handlers, ""),))

    def put(self, queue, *keys, name="send", due_ms=0):
        ids = Ids((), tuple(keyed_id(queue, key) for key in keys))
        bodies = (b'{"doc":1}',) * len(keys)
        per = self.handlers[name].per
        self.log.append([TaskBatch(name, queue, due_ms=due_ms, per=per, ids=ids, bodies=bodies, keys=keys)])
        self.read()

    def run(self, queue, *keys, name="send"):
        self.put(queue, *keys, name=name)
        settle_all(self)

    def held(self):
        return {each: suspect.held_reason for ids, suspect in self.ledger.held_suspects() for each in ids}


def reason(queue):
    return (
        f"its handler has changed its queue, and a task with the same key may have run in the queue {queue}"
    )


def unproven(queue):
    return (
        f"its handler has changed its queue, and its key was used in the queue {queue}, "
        "perhaps by another handler"
    )


@pytest.mark.parametrize("on_doubt", ["hold", "check", "skip", "rerun"])
def test_a_repeated_key_waits_for_a_person_and_a_new_one_runs(on_doubt):
    shop = Shop(on_doubt)
    shop.run("default", "order-7")
    shop.deploy("mail")
    others = [f"other-{number}" for number in range(20)]
    shop.run("mail", *others[:10], "order-7", *others[10:])
    assert shop.effects == {OLD: 1} | {keyed_id("mail", key): 1 for key in others}
    assert shop.held() == {NEW: reason("default")}
    assert [task.id for _, task in shop.log.parked("suspect", 0, 10)] == [NEW]


def test_a_person_can_let_the_second_task_run():
    shop = Shop()
    shop.run("default", "order-7")
    shop.deploy("mail")
    shop.run("mail", "order-7")
    shop.propose((Rule(Ids((), (NEW,)), Verdict.NOT_EXECUTED, "ann"),))
    shop.run("mail", "order-7")  # as the leader appends the parked message again
    assert (shop.effects, shop.held()) == ({OLD: 1, NEW: 1}, {})


def test_a_delayed_task_of_the_old_queue_waits_if_the_new_one_has_run():
    shop = Shop()
    shop.put("default", "order-7", due_ms=shop.wall_ms + 5_000)
    shop.deploy("mail")
    shop.run("mail", "order-7")
    assert (shop.effects, shop.held()) == ({NEW: 1}, {OLD: reason("mail")})


def test_a_cancelled_key_does_not_run_in_the_new_queue():
    shop = Shop()
    shop.propose((Cancel(Ids((), (OLD,)), "ann"),))
    shop.deploy("mail")
    shop.run("mail", "order-7")
    assert (shop.effects, shop.held()) == ({}, {NEW: unproven("default")})


def test_a_node_knows_of_its_own_move_before_the_ledger_does():
    shop = Shop()
    shop.run("default", "order-7")
    shop.deploy("mail", declares=False)
    shop.run("mail", "order-7")
    assert (shop.effects, shop.held()) == ({OLD: 1}, {NEW: reason("default")})


def test_a_node_with_old_code_holds_the_key_after_two_moves_and_a_snapshot():
    shop = Shop(nodes=("a", "b"))
    shop.run("default", "order-7")
    shop.deploy("slow", nodes=["a"])
    shop.deploy("mail", nodes=["a"])
    shop.ledger.restore(shop.ledger.snapshot())
    shop.nodes["a"].kill()
    del shop.nodes["a"]
    for _ in range(40):  # until its session has ended
        shop.pass_time(100)
    shop.run("mail", "order-7")
    assert (shop.effects, shop.held()) == ({OLD: 1}, {NEW: reason("default")})


def test_a_key_of_another_handler_in_the_old_queue_holds_nothing():
    shop = Shop()
    shop.deploy("mail")
    shop.run("default", "order-7", name="pay")
    shop.crashes_once = {NEW}  # its check decides this doubt, as for any task
    shop.run("mail", "order-7")
    assert (shop.effects, shop.held()) == ({OLD: 1, NEW: 1}, {})


def test_a_person_decides_if_the_log_has_forgotten_whose_key_it_was(monkeypatch):
    shop = Shop()
    shop.run("default", "order-7", name="pay")
    shop.deploy("mail")
    monkeypatch.setattr(MemoryLog, "find_passed", lambda *_: {})
    monkeypatch.setattr(MemoryLog, "stored_under", lambda *_: ())
    shop.run("mail", "order-7")
    # With the cause of the proven repeats, one command would call this task executed together with them.
    assert (shop.effects, shop.held()) == ({OLD: 1}, {NEW: unproven("default")})


def test_the_check_decides_after_a_crash_of_the_node_if_the_key_is_of_another_handler():
    shop = Shop()
    shop.deploy("mail")
    shop.run("default", "order-7", name="pay")
    shop.put("mail", "order-7")
    shop.nodes["a"].answer_all()
    shop.nodes["a"].work_one(die_before_report=True)
    shop.nodes["a"].kill()
    settle_all(shop)
    assert (shop.effects, shop.held()) == ({OLD: 1, NEW: 1}, {})


@pytest.mark.parametrize(
    "rule",
    [
        ValueRule("doc", unique="waiting"),
        ValueRule("doc", unique="unfinished"),
        ValueRule("doc", debounce_ms=500, debounce_max_ms=5_000),
    ],
    ids=lambda rule: rule.text,
)
def test_a_repeat_runs_if_it_may_stand_for_new_tasks(rule):
    shop = Shop()
    shop.handlers["send"] = replace(shop.handlers["send"], per=rule.text)
    shop.deploy("default")
    shop.run("default", "order-7")
    shop.deploy("mail")
    shop.run("mail", *(("order-8", "order-7") if rule.debounce_ms else ("order-7", "order-8")))
    assert shop.ledger.describe(keyed_id("mail", "order-8")).state == "executed"
    assert (shop.effects, shop.held()) == ({OLD: 1, NEW: 1}, {})


def test_many_repeats_of_one_batch_share_a_question_to_the_log(monkeypatch):
    shop = Shop(log=MemoryLog(1))
    keys = [f"order-{number}" for number in range(60)]
    shop.run("default", *keys)
    shop.deploy("mail")
    asked = []

    def counted(ids, log):
        asked.append(len(ids))
        return handlers_of(ids, log)

    monkeypatch.setattr(coordinator_driver, "handlers_of", counted)
    monkeypatch.setattr(MemoryLog, "find", None)  # it would decode the whole batch for each task
    shop.run("mail", *keys)
    assert asked == [60]
    assert shop.held() == {keyed_id("mail", key): reason("default") for key in keys}


@pytest.mark.parametrize("has_moved", [False, True])
def test_queues_that_are_chosen_at_the_submit_keep_their_own_keys(has_moved):
    shop = Shop()
    if has_moved:
        shop.deploy("mail")
    for queue in ("eu", "default", "us"):
        shop.run(queue, "order-7")
    assert shop.effects == {keyed_id(queue, "order-7"): 1 for queue in ("eu", "default", "us")}


def test_nodes_that_declare_the_handler_for_their_own_queues_have_not_moved_it():
    shop = Shop(nodes=("a", "b"))
    shop.deploy("mail", nodes=["b"])
    shop.served = {"a": frozenset({"default"}), "b": frozenset({"mail"})}
    for name, node in shop.nodes.items():
        shop.propose((Heartbeat(node.session, queues=tuple(shop.served[name])),))
    for queue in ("default", "mail"):
        shop.put(queue, "order-7")
        for node in shop.nodes.values():
            node.answer_all()
            while node.works:
                node.work_one()
                node.answer_all()
    assert (shop.effects, shop.held()) == ({OLD: 1, NEW: 1}, {})


def test_a_handler_has_moved_only_when_the_remote_workers_of_its_old_queue_have_gone():
    shop = Shop()
    leases = {}
    for queue in ("default", "mail"):
        code, handlers = encode_code([replace(shop.handlers["send"], queue=queue)], ())
        enlist = Enlist(queue, 1, 600_000, 0, (queue,), code, handlers, handler_queues=(("send", queue),))
        leases[queue] = shop.propose((enlist,))[0].session
    shop.run("default", "order-7", "order-8")
    shop.run("mail", "order-8")
    shop.propose((Leave(leases["default"]),))
    shop.run("mail", "order-7")
    assert shop.effects == {OLD: 1, keyed_id("default", "order-8"): 1, keyed_id("mail", "order-8"): 1}
    assert shop.held() == {NEW: reason("default")}


def test_the_ledger_keeps_the_queues_that_were_declared_last():
    shop = Shop()
    queues = [f"queue-{number}" for number in range(QUEUES_KEPT)]
    for queue in (*queues[:-1], "default", queues[-1]):
        shop.deploy(queue)
    assert shop.ledger.queues_of("send") == (*queues[1:-1], "default", queues[-1])
    assert shop.ledger.queues_of("pay") == ("default",)


@pytest.mark.parametrize("kills", [0, 0.02])
@pytest.mark.parametrize("seed", range(10))
def test_of_two_submits_that_race_one_runs_or_both_wait_for_a_person(seed, kills):
    shop = Shop(nodes=("a", "b", "c"), seed=seed)
    shop.deploy("mail")
    keys = [f"order-{number}" for number in range(20)]
    for key in keys:
        for queue in shop.random.sample(["default", "mail"], 2):
            shop.put(queue, key)
        run_schedule(shop, shop.random.randrange(30), kills)
    settle_all(shop)
    held = shop.held()
    pairs = [(keyed_id("default", key), keyed_id("mail", key)) for key in keys]
    # For each key: how often it took effect, and how many of its tasks wait for a person.
    ends = {(sum(shop.effects[each] for each in pair), sum(each in held for each in pair)) for pair in pairs}
    assert ends <= ({(1, 1), (1, 2), (0, 2)} if kills else {(1, 1)})
