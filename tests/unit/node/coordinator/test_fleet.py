"""How the nodes share the slots of remote workers."""

from collections import Counter
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from oncekeeper.dedup.ids import Ids
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.coordinator.base.fleet_messages import NodeLoad, RemoteWorker
from oncekeeper.node.coordinator.base.settings import CoordinatorSettings
from oncekeeper.node.coordinator.base.slices import GUEST, TaskSlice
from oncekeeper.node.coordinator.scheduling.fleet import REST_MS, ROTATE_MS, SLOT, Fleet, parts_of
from oncekeeper.node.coordinator.scheduling.lanes import Lanes
from oncekeeper.node.coordinator.scheduling.slot_finder import SlotFinder
from tests.support.busy_cluster import slow_handler

NODES = "n1", "n2", "n3"
HUNGRY = NodeLoad({}, frozenset({("io", "mail")}))


def tasks(count=1000, queue="mail", handler="send"):
    batch = TaskBatch(queue=queue, handler=handler, ids=Ids(((1, count),)), bodies=(b"{}",) * count)
    return TaskSlice(0, 1, 0, batch, 0, count)


def worker(lease, slots, queues=(), takes="v1"):
    return RemoteWorker(
        lease, f"w/{lease}", frozenset(queues), takes.encode(), {"send": takes}, {"io": slots}
    )


def fleet_of(*workers, node="n1", ledger_ms=0):
    fleet = Fleet(SimpleNamespace(now_ms=ledger_ms), node)
    for each in workers:
        fleet.know(each.lease, each)
    return fleet


def fill(fleet, piece, parts=SLOT, reserved=None):
    """Claims until there is no room. Returns how many tasks each worker has got."""
    got = Counter()
    left = piece.count
    while left and (found := fleet.seat(piece.part(piece.count - left, left), "io", parts, reserved or {})):
        fleet.count(found[0], piece.batch.queue, found[1])
        got[found[0].lease] += found[1]
        left -= found[1]
    return got


def test_a_node_that_is_alone_fills_all_slots_of_the_workers_that_serve_the_queue_and_have_the_handler():
    fleet = fleet_of(worker(1, 8), worker(2, 1, ["mail"]), worker(3, 8, ["video"]))
    assert fill(fleet, tasks(handler="unknown")) == {}
    assert fill(fleet, tasks()) == {1: 8, 2: 1}


def test_few_tasks_are_spread_over_the_workers():
    assert fill(fleet_of(*(worker(lease, 8) for lease in range(4))), tasks(4)) == dict.fromkeys(range(4), 1)


def test_short_tasks_fill_a_slot_of_one_worker_before_the_next_gets_some():
    fleet = fleet_of(*(worker(lease, 8) for lease in range(100)))
    assert fill(fleet, tasks(50), parts=2) == {0: 20, 1: 20, 2: 10}


def test_each_look_fills_only_some_of_many_workers_and_the_next_one_goes_on_with_the_others():
    fleet = fleet_of(*(worker(lease, 2) for lease in range(100)))
    looks = []
    for _ in range(3):
        fleet.begin(0)
        looks.append(fill(fleet, tasks()))
    assert looks == [dict.fromkeys(range(64), 2), dict.fromkeys(range(64, 100), 2), {}]


def test_slots_that_other_nodes_use_are_taken_only_when_those_have_freed_them():
    fleet = fleet_of(worker(1, 8))
    fleet.others_use("n2", NodeLoad({(1, "io", True): 6 * SLOT}))
    assert fill(fleet, tasks()) == {1: 2}
    fleet.others_use("n2", NodeLoad({(1, "io", True): SLOT}))
    assert fill(fleet, tasks()) == {1: 5}


@pytest.mark.parametrize("slots", [1, 2, 8, 9])
def test_hungry_nodes_together_fill_a_worker_exactly_and_each_gets_the_same_over_time(slots):
    totals = Counter()
    for turn in range(3):
        shares = {}
        for node in NODES:
            fleet = fleet_of(worker(1, slots), node=node, ledger_ms=turn * ROTATE_MS)
            for other in set(NODES) - {node}:
                fleet.others_use(other, HUNGRY)
            shares[node] = fill(fleet, tasks())[1]
        assert sum(shares.values()) == slots
        totals.update(shares)
    assert totals == dict.fromkeys(NODES, slots)


def test_a_node_that_is_hungry_for_another_queue_gets_no_share_of_a_worker_that_does_not_serve_it():
    fleet = fleet_of(worker(1, 8, ["video"]))
    fleet.others_use("n2", HUNGRY)
    assert fill(fleet, tasks(queue="video")) == {1: 8}


def test_short_tasks_are_claimed_ahead_but_never_for_slots_that_long_ones_have():
    fleet = fleet_of(worker(1, 8))
    assert fill(fleet, tasks(6)) == {1: 6}
    assert fill(fleet, tasks(), parts_of(5_000, is_short=True)) == {1: 2 * 4}
    assert [SLOT // parts_of(run_us, is_short=True) for run_us in (1, 50_000)] == [40, 1]


def test_a_few_short_tasks_are_no_news_for_the_other_nodes():
    fleet = fleet_of(worker(1, 8))
    fill(fleet, tasks(19), parts=1)
    assert fleet.load() == NodeLoad()
    fill(fleet, tasks(1), parts=1)
    assert fleet.load() == NodeLoad({(1, "io", False): SLOT})


def test_a_short_task_goes_to_a_worker_of_this_node_unless_that_has_work():
    fleet = fleet_of(worker(1, 8), worker(2, 8), replace(worker(3, 8), is_near=True))
    assert [fleet.seat(tasks(1), "io", 1, {})[0].lease for _ in range(3)] == [3, 3, 3]
    assert [fill(fleet, tasks(1), parts=1) for _ in range(3)] == [{3: 1}, {1: 1}, {2: 1}]


def test_long_tasks_leave_the_slots_that_another_queue_of_the_worker_has_reserved():
    fleet = fleet_of(worker(1, 8), worker(2, 8, ["mail"]))
    assert fill(fleet, tasks(), reserved={"urgent": 3, "mail": 1}) == {1: 5, 2: 8}


def test_a_worker_that_has_refused_tasks_gets_none_for_a_moment():
    fleet = fleet_of(worker(1, 8))
    fleet.rest(fleet.seat(tasks(), "io", SLOT, {})[0], 0, is_held_up=False)
    assert fill(fleet, tasks()) == {}
    fleet.begin(REST_MS)
    assert fill(fleet, tasks()) == {1: 8}


def test_tasks_that_one_code_refuses_go_to_the_other_and_are_given_up_when_both_have():
    fleet = fleet_of(worker(1, 8), worker(2, 8, takes="v2"))
    piece = tasks(3)
    assert fleet.refused(piece, "v1", "")
    assert fill(fleet, piece) == {2: 3}
    assert not fleet.refused(piece, "v2", "")


def test_refused_tasks_do_not_wait_for_a_code_whose_workers_have_gone():
    fleet = fleet_of(worker(1, 8), worker(2, 8, takes="v2"))
    piece = tasks(3)
    assert fleet.refused(piece, "v1", "")
    fleet.know(2, None)
    assert fill(fleet, piece) == {1: 3}


def test_a_borrowed_task_takes_a_slot_of_another_nodes_share_only_if_its_own_node_has_none():
    fleet = fleet_of(worker(1, 1), worker(2, 1))
    fleet.others_use("n2", HUNGRY)
    settings = CoordinatorSettings(node="n1")
    lanes = Lanes(settings, fleet)
    finder = SlotFinder(settings, lanes, fleet)
    lanes.know({"send": slow_handler("send")})
    lanes.remote = frozenset({"send"})
    gate = SimpleNamespace(reserved={}, free=lambda *_: 1)

    def guest():
        piece = tasks(1)
        piece.epoch = GUEST
        piece.sort_key = 0, 0
        return piece

    kept = finder.seat_offered(guest(), gate, 0, is_urgent=True)
    first = finder.seat_guest(guest(), gate, 0)
    lanes.claimed(first)
    assert finder.seat_offered(guest(), gate, 0, is_urgent=True) is None
    assert [each.seat.lease for each in (kept, first, finder.seat_guest(guest(), gate, 0))] == [2, 2, 1]
