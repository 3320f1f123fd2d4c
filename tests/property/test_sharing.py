"""No ready task waits beside a free slot, on whichever node, and none is passed without end."""

from __future__ import annotations

import random
from collections import Counter

import msgspec
import pytest

from oncekeeper.declarations.limits import QueueLimit
from oncekeeper.dedup.ids import ids_of, in_order
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.message.after_order import ORDER_CHARS_MAX
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.flows import with_flows, with_order
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.fleet_messages import RemoteWorker
from oncekeeper.node.coordinator.base.loans import LentTasks
from oncekeeper.node.coordinator.base.slices import TaskSlice
from oncekeeper.node.coordinator.lender import LOAN_BYTES_MAX, Lender
from oncekeeper.node.coordinator.sharing.borrower import Borrower
from oncekeeper.node.coordinator.sharing.offering import Offering
from oncekeeper.node.operations.reschedule import Rescheduled
from oncekeeper.raft.ledger.commands import Cancel, Enlist, PutQueue
from oncekeeper.worker.messages import Ended
from tests.support.busy_cluster import BusyNode, BusyWorld, slow_handler
from tests.support.coordinated import PARTITIONS, RescheduleCaller
from tests.support.searches import tries
from tests.support.seeds import nightly, seed_that_finds

HANDLERS = {
    "work": slow_handler("work"),
    "few": slow_handler("few", concurrency=3),
    "book": slow_handler("book", per=ValueRule("account", ordered="account").text),
}


def cluster(*threads: int, handlers=HANDLERS, **options) -> BusyWorld:
    """The first node owns partition 0."""
    world = BusyWorld(0, handlers, **options)
    for number, count in enumerate(threads):
        world.add(f"n{number:02}", count)
    world.run(1500)
    return world


def drawn(seed: int) -> BusyWorld:
    draw = random.Random(seed)
    world = BusyWorld(seed, HANDLERS)
    names = (f"n{number:02}" for number in draw.sample(range(100), 100))

    def add() -> None:
        world.add(next(names), draw.choice((1, 2, 8)), draw.choice((1, 5, 20)))

    def length_ms() -> int:
        return draw.choice((3, 40, 300, 1000, 1000, 4000, 4000, 90_000 if seed % 4 == 0 else 9000))

    for _ in range(draw.randint(1, 6)):
        add()
    last = {}
    for _ in range(25):
        partition = draw.randrange(PARTITIONS)
        step = draw.random()
        lengths = [length_ms() for _ in range(draw.choice((1, 1, 3, 12)))]
        live = [name for name, node in world.nodes.items() if node.alive]
        if step < 0.08:
            add()
        elif step < 0.13 and len(live) > 1:
            world.lose(draw.choice(live))
        elif step < 0.25:
            world.put("few", lengths[:5], partition)
        elif step < 0.4:
            for run_ms in lengths[:4]:
                account = draw.randrange(5)
                last[account] = world.put_in_order("book", account, run_ms, last.get(account))
        elif step < 0.5 and world.tasks:
            world.put("work", lengths, partition, after=ids_of([draw.choice(list(world.tasks))]))
        elif step < 0.6:
            world.put("work", lengths, partition, due_ms=world.wall_ms + draw.choice((500, 5000)))
        else:
            options = {"priority": draw.choice((None, None, 5)), "queue": draw.choice(("default", "mail"))}
            world.put("work", lengths, partition, fails=draw.choice((0, 0, 0, 1)), **options)
        world.run(draw.choice((0, 30, 700, 3000)))
    world.run_to_the_end()
    return world


@pytest.mark.thinned(2)
@pytest.mark.parametrize("seed", [*range(tries(6)), *nightly(range(6, 10), range(6, 400))])
def test_no_ready_task_waits_for_half_a_second_beside_a_free_slot(seed):
    assert drawn(seed).idle[:1] == []


@pytest.mark.nightly  # planted bugs for the test before this one
@pytest.mark.parametrize(
    ("part", "name", "instead", "known"),
    [
        (Offering, "has_news", lambda *_: False, 1),
        (Borrower, "guests", lambda *_: (), 1),
        (Lender, "_may_lend", lambda self, piece: not piece.batch.per, 3),
    ],
    ids=["offers wait for a regular heartbeat", "guests are never claimed", "ordered tasks are not lent"],
)
def test_the_oracle_finds_a_planted_bug(monkeypatch, part, name, instead, known):
    monkeypatch.setattr(part, name, instead)
    seed_that_finds(lambda seed: drawn(seed).idle, range(1, 12), known)


def test_nodes_without_a_partition_fill_their_slots_from_one_row():
    world = cluster(*[2] * 30)
    began_ms = world.now_ms
    world.put("work", [6000] * 60)
    world.run_to_the_end()
    assert max(task.starts[0][0] for task in world.tasks.values()) < began_ms + 200


@pytest.mark.parametrize("again_ms", [200, 2000, 70_000])
def test_a_task_that_failed_on_another_node_waits_its_whole_delay(again_ms):
    """The ledger's clock moves in steps, and each task fails at another moment of a step."""
    world = cluster(1, 10)
    world.put("work", [100_000])
    tasks = [world.tasks[each] for each in world.put("work", [*range(2000, 2250, 25)], fails=1)]
    for task in tasks:
        task.again_ms = again_ms
    world.run(again_ms + 4000)
    assert [[node for _, node in task.starts] for task in tasks] == [["n01", "n01"]] * 10
    assert [task for task in tasks if not 0 <= task.starts[1][0] - task.retry_ms < 600] == []


@pytest.mark.parametrize("again_ms", [2000, 70_000])
@pytest.mark.parametrize("lost_ms", [400, 525, 650])
def test_a_retry_that_another_node_takes_over_waits_its_whole_delay(again_ms, lost_ms):
    """The ledger's clock moves in steps, and each task fails at another moment of a step."""
    world = cluster(10)
    tasks = [world.tasks[each] for each in world.put("work", [*range(100, 350, 25)], fails=1)]
    for task in tasks:
        task.again_ms = again_ms
    world.nodes["n00"].commit = lambda: None
    world.run(lost_ms)
    world.lose("n00")
    world.add("n01", 10)
    world.run(again_ms + 4000)
    assert [[node for _, node in task.starts] for task in tasks] == [["n00", "n01"]] * 10
    assert [task for task in tasks if not 0 <= task.starts[1][0] - task.retry_ms < 600] == []


def test_an_urgent_task_gets_the_next_free_slot_of_a_node_that_has_its_own_backlog():
    world = cluster(1, 1)
    world.put("work", [600_000])
    world.put("work", [1000] * 50, partition=1)
    world.run(2500)
    (urgent,) = world.put("work", [10], priority=1)
    world.run(1000)
    assert [node for _, node in world.tasks[urgent].starts] == ["n01"]


def test_a_task_behind_a_long_one_is_not_passed_without_end_by_the_backlog_of_another_node():
    world = cluster(1, 1)
    _, waiting = world.put("work", [600_000, 10])
    for _ in range(30):
        world.put("work", [1000, 1000], partition=1)
        world.run(1000)
    assert 0 < world.tasks[waiting].ended_ms < world.tasks[waiting].ready_ms + 8000


def test_an_endless_stream_of_urgent_tasks_on_another_node_does_not_starve_a_nodes_own():
    world = cluster(1, 1)
    world.put("work", [10_000_000])
    world.put("work", [1000] * 2, priority=1)
    world.run(500)
    (own,) = world.put("work", [1000], partition=1)
    for _ in range(40):
        world.put("work", [1000] * 2, priority=1)
        world.run(1000)
    assert 10_000 < world.tasks[own].ended_ms - world.tasks[own].ready_ms < 40_000


def test_the_order_of_queues_that_celery_asks_for_holds_between_nodes():
    world = cluster(1, 1, handlers={"work": slow_handler("work", queue_orders=(("mail", "default"),))})
    world.put("work", [600_000])
    world.put("work", [1000] * 50, partition=1)
    world.run(2500)
    first = world.put("work", [1000] * 3, queue="mail")
    since_ms = world.now_ms
    world.run(3000)
    assert [
        each for each, task in world.tasks.items() if task.starts and task.starts[0][0] > since_ms
    ] == first


@pytest.mark.nightly
def test_borrowed_slots_are_shared_by_the_weights_of_the_queues():
    queues = QueueLimit("default", weight=1), QueueLimit("mail", weight=3)
    world = cluster(*[1] * 4, 8, handlers={"work": slow_handler("work", queues=queues)})
    world.put("work", [1000] * 600)
    world.run(5000)
    world.put("work", [1000] * 600, queue="mail")
    since_ms = world.now_ms
    world.run(30_000)
    starts = [(task.queue, *task.starts[0]) for task in world.tasks.values() if task.starts]
    ran = Counter(queue for queue, at_ms, node in starts if node == "n04" and at_ms > since_ms)
    assert 2.5 < ran["mail"] / ran["default"] < 3.5


def test_nodes_with_equal_backlogs_or_none_send_nothing_but_their_heartbeats():
    world = cluster(2, 2, 2, 2)
    world.run(10_000)
    assert [(node.wishes, node.extra_beats) for node in world.nodes.values()] == [(0, 0)] * 4
    for partition in range(4):
        world.put("work", [1000] * 100, partition)
    world.run(30_000)
    assert [(node.wishes, node.extra_beats) for node in world.nodes.values()] == [(0, 1)] * 4


def test_thirty_idle_nodes_do_not_all_ask_for_one_task():
    world = cluster(*[1] * 30)
    world.put("work", [5000] * 2)
    world.run_to_the_end()
    assert sum(node.wishes for node in world.nodes.values()) <= 4


def test_a_node_that_answers_no_wishes_costs_the_others_little_and_loses_no_task():
    world = cluster(1, 1)
    world.nodes["n00"].is_cut_off = True
    world.put("work", [100_000, 10])
    world.run(5000)
    world.put("work", [1000] * 60, partition=1, priority=-1)
    began_ms = world.now_ms
    world.run(70_000)
    assert max(task.ended_ms for task in list(world.tasks.values())[2:]) - began_ms in range(60_000, 63_000)
    world.run_to_the_end()


def test_a_loan_to_a_node_that_dies_before_its_claim_comes_back_and_is_not_in_doubt():
    world = cluster(1, 1)
    borrower = world.nodes["n01"]
    borrower.hear = lambda session, offers: (
        type(borrower).hear(borrower, session, offers),
        world.later(4, borrower.kill),
    )
    _, lent = world.put("work", [1000, 10])
    world.run(20)
    assert (
        world.nodes["n00"].coordinator.where(lent)
        == "has read it, and has lent it to a node with a free worker"
    )
    world.run_to_the_end()
    assert [attempt.attempt for attempt in world.attempts] == [1, 1]


@pytest.mark.parametrize("command", [lambda ids: Cancel(ids_of(ids)), lambda ids: PutQueue("default", True)])
def test_a_cancel_or_a_pause_stops_a_task_that_is_on_its_way_to_another_node(command):
    world = cluster(1, 1)
    _, lent = world.put("work", [1000, 10])
    while "lent" not in world.nodes["n00"].coordinator.where(lent):
        world.run(1)
    world.propose((command([lent]),))
    world.run(5000)
    assert world.tasks[lent].starts == []


def test_a_node_borrows_no_task_of_another_queue_or_of_a_handler_with_other_arguments():
    world = cluster(1, 1, served={"n01": frozenset({"mail"})})
    world.handlers = {"work": slow_handler("work", takes="other")}
    world.add("n02", 1)
    world.put("work", [2000] * 3)
    world.run_to_the_end()
    assert {node for task in world.tasks.values() for _, node in task.starts} == {"n00"}
    assert sum(node.wishes for node in world.nodes.values()) == 0


def test_a_node_gives_its_share_of_a_remote_worker_to_the_urgent_tasks_of_another():
    world = cluster(0, 0)
    joined = world.propose((Enlist("w", 1, 600_000, code=bytes(16), handlers=b"."),))[0]
    worker = RemoteWorker(joined.session, "w", frozenset(), bytes(16), {"work": ""}, {"io": 2})
    owner, other = world.nodes.values()
    for node in (owner, other):
        node.threads = 2  # stands for the worker
        node.feed(m.HandlersKnown(node.handlers, {}, remote=frozenset(HANDLERS)))
    other.feed(m.WorkerReached(worker.lease, worker))
    world.put("work", [1000] * 50, partition=1)
    world.run(2500)
    urgent = world.put("work", [1000] * 2, priority=1)
    world.run(1000)
    assert [node for each in urgent for _, node in world.tasks[each].starts] == [other.name] * 2


def test_a_reschedule_stops_a_task_that_is_on_its_way_to_another_node():
    class Caller(RescheduleCaller):
        async def tell(self, name, partitions):
            self.world.nodes[name].feed(m.DelaysChanged(partitions))
            return True

    world = cluster(1, 1)
    world.put("work", [20_000])
    (lent,) = world.put("work", [10], due_ms=world.wall_ms + 100)
    while "lent" not in world.nodes["n00"].coordinator.where(lent):
        world.run(1)
    due_ms = world.wall_ms + 30_000
    assert Caller(world).reschedule(lent, due_ms) == Rescheduled()
    world.run_to_the_end()
    assert world.tasks[lent].starts[0][0] >= due_ms


def test_a_loan_keeps_the_order_and_the_flows_of_the_tasks_before():
    after = with_flows(in_order([b"k" * 16, (5, 1)]), ids_of([5]))
    batch = TaskBatch("work", ids=ids_of([9]), bodies=(b"{}",), after=after)
    sent = msgspec.msgpack.encode(LentTasks.of(TaskSlice(0, 1, 0, batch, 0, 1), 0))
    assert msgspec.msgpack.decode(sent, type=LentTasks).whole_batch == batch


def test_the_size_of_a_loan_counts_the_orders_of_the_tasks_before(monkeypatch):
    sizes = []
    lend = Lender.lend

    def measured(self, wish):
        loan = lend(self, wish)
        sizes.append(sum(len(each.after_order) for each in loan.tasks))
        return loan

    monkeypatch.setattr(Lender, "lend", measured)
    world = cluster(1, 10)
    after = with_order(ids_of(world.put("work", [100])), "x" * ORDER_CHARS_MAX)
    for _ in range(10):
        world.put("work", [1000], after=after)
    world.run_to_the_end()
    assert 0 < max(sizes) <= LOAN_BYTES_MAX + ORDER_CHARS_MAX


def test_a_borrowed_task_whose_arguments_fit_no_node_becomes_a_dead_letter(monkeypatch):
    world = cluster(1, 1, handlers={"work": slow_handler("work", takes="a")})
    world.put("work", [20_000])
    world.run(100)
    (bad,) = world.put("work", [0])
    tries = []

    def refuse(node):
        work, at, _ = node._waiting.popleft()
        tries.append(node.name)
        node._report(work, at, Ended.INVALID, 0)

    monkeypatch.setattr(BusyNode, "_start", refuse)
    world.run(5000)
    assert (world.ledger.describe(bad).state, tries) == ("dead", ["n01", "n01"])
