"""How much a node takes."""

from __future__ import annotations

import itertools
from collections import Counter

import msgspec
import pytest

from oncekeeper.dedup.ids import Ids
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.coordinator.base.messages import MoreToRead
from oncekeeper.node.coordinator.base.settings import CoordinatorSettings
from oncekeeper.node.coordinator.base.settlements import make_work
from oncekeeper.node.coordinator.base.slices import MOVES, Seat, SliceState, TaskSlice, WrongMove
from oncekeeper.node.coordinator.scheduling.fair_queues import FairQueues
from oncekeeper.node.coordinator.scheduling.fleet import Fleet
from oncekeeper.node.coordinator.scheduling.lane import Lane
from oncekeeper.node.coordinator.scheduling.lanes import Lanes
from oncekeeper.node.coordinator.scheduling.learned_classes import (
    AGAIN_MS,
    LONG,
    SHORT,
    SURE_TASKS,
    UNKNOWN,
    LearnedClasses,
)
from oncekeeper.node.coordinator.scheduling.limit_gate import LimitGate
from oncekeeper.node.coordinator.scheduling.round_trip import RoundTrip
from oncekeeper.node.coordinator.scheduling.slot_finder import SlotFinder
from oncekeeper.node.coordinator.working import Working
from oncekeeper.raft.ledger.commands import Claim, PutClass
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.ledger.queues import KINDS
from oncekeeper.raft.ledger.records import HandlerClass
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.worker.messages import COMPUTING_AHEAD, Ended, Mode, Part, Report
from tests.support.coordinated import World, handler


def piece(queue: str, count: int, handler: str = "app.work", partition: int = 0) -> TaskSlice:
    batch = TaskBatch(queue=queue, handler=handler, ids=Ids(((1, count),)), bodies=(b"{}",) * count)
    return TaskSlice(partition, 1, 0, batch, 0, count)


def lane(slots: int = 4) -> Lane:
    return Lane(slots, CoordinatorSettings("n", 100, 400, claim_max=10_000), LearnedClasses())


def test_a_slow_handler_is_claimed_for_the_free_slots_and_a_small_prefetch_only() -> None:
    one = lane(slots=4)
    one.handler("app.work").finished(1, now_ms=1_000)
    assert one.room("app.work", rerun=False, now_ms=2_000) == 5
    one.handler("app.work").outstanding = 5
    assert one.room("app.work", rerun=False, now_ms=2_000) == 0


def test_a_quick_handler_is_claimed_for_twice_what_was_finished_in_the_horizon() -> None:
    one = lane(slots=1)
    for now_ms in range(10_000, 11_000):
        one.handler("app.work").finished(10, now_ms)  # 10 a millisecond
    assert one.room("app.work", rerun=False, now_ms=11_000) == pytest.approx(2 * 10 * 100, rel=0.03)
    assert one.room("app.work", rerun=True, now_ms=11_000) == pytest.approx(2 * 10 * 400, rel=0.03)


def test_the_claim_doubles_each_round_while_the_workers_keep_up() -> None:
    one = Lane(1, CoordinatorSettings("n", claim_max=100_000), LearnedClasses())
    claims = []
    for turn in range(12):
        claims.append(one.room("app.work", rerun=False, now_ms=1_000 + 3 * turn))
        one.handler("app.work").finished(claims[-1], now_ms=1_002 + 3 * turn)
    assert claims[0] == 2
    assert claims[-1] > 1_000


def test_what_holds_the_workers_back_holds_the_claims_back() -> None:
    """Sixteen threads behind one lock: 700 tasks a second, whatever the threads' number says."""
    one = lane(slots=16)
    for turn in range(1_000):
        if turn % 10 == 0:
            one.handler("app.work").finished(7, now_ms=5_000 + turn)
    assert one.room("app.work", rerun=False, now_ms=6_000) == pytest.approx(2 * 0.7 * 100, rel=0.15)


@pytest.mark.parametrize(
    ("answers_ms", "ahead_ms"), [([5, 5, 5, 9_000, 9_000], 200), ([300] * 5, 600), ([9_000] * 5, 1_000)]
)
def test_only_a_ledger_that_stays_slow_lets_a_node_claim_further_ahead(answers_ms, ahead_ms) -> None:
    round_trip = RoundTrip()
    for after_ms in answers_ms:
        round_trip.answered(after_ms)
    one = lane(slots=1)
    for now_ms in range(5_000):
        one.handler("app.work").finished(1, now_ms, round_trip.usual_ms)
    assert one.room("app.work", rerun=False, now_ms=5_000) == pytest.approx(ahead_ms, rel=0.03)


def test_claims_are_bounded_however_quick_the_handler() -> None:
    one = lane(slots=16)
    one.handler("app.work").finished(10_000_000, now_ms=5)
    assert one.room("app.work", rerun=True, now_ms=5) == 10_000


def test_a_handler_that_rests_is_claimed_carefully_again() -> None:
    one = lane(slots=2)
    one.handler("app.work").finished(100_000, now_ms=1_000)
    assert one.room("app.work", rerun=False, now_ms=3_000) == 3


def lanes_and_finder() -> tuple[Lanes, SlotFinder]:
    settings = CoordinatorSettings("n1")
    fleet = Fleet(Ledger(1), "n1")
    lanes = Lanes(settings, fleet)
    return lanes, SlotFinder(settings, lanes, fleet)


def test_tasks_that_programs_fetch_do_not_wait_for_the_programs_of_another_handler() -> None:
    lanes, finder = lanes_and_finder()
    letters, parcels = (
        msgspec.structs.replace(handler(name), kind="pulled", length="long")
        for name in ("app.letter", "app.parcel")
    )
    # No program asks for parcels.
    lanes.size({letters.lane: 4})
    lanes.know({letters.name: letters, parcels.name: parcels})
    for name in (parcels.name, letters.name):
        lanes.push(piece("post", 50, name), now_ms=0)
    taken = Counter[str]()
    for each in finder.claims(frozenset(), LimitGate(Ledger(1)), now_ms=0, enough=set()):
        lanes.claimed(each)
        taken[each.batch.handler] += each.count
    assert taken == {letters.name: 4}


def test_in_a_container_a_queue_is_charged_for_the_time_in_which_its_claims_keep_slots_idle():
    lanes, finder = lanes_and_finder()
    gate = LimitGate(Ledger(1))
    quick = handler("app.quick", "check")
    slow = handler("app.slow", "check")
    lanes.size({quick.lane: 1})
    finder.ready[quick.lane] = 1
    lanes.know({quick.name: quick, slow.name: slow})
    gate.answered(0, (), 1, after_ms=19)
    for queue, info, run_us in (("bulk", quick, 1_000), ("mail", slow, 181_000)):
        lanes.push(each := piece(queue, 1_000, info.name), now_ms=0)
        lanes.stats(each).measured(100, 100 * run_us)
    taken = Counter[str]()
    for _ in range(110):
        taken[next(finder.claims(frozenset(), gate, now_ms=0, enough=set())).batch.queue] += 1
    assert taken == {"bulk": 100, "mail": 10}


def waiting(*pieces: TaskSlice) -> FairQueues:
    queues = FairQueues()
    for each in pieces:
        queues.push(each, each.batch.handler, now_ms=0)
    return queues


def drained(queues: FairQueues, count: int = 1_000_000, paused: str = "") -> list[TaskSlice]:
    taken = []
    while (line := queues.next_stream({paused}, ())) is not None:
        taken.append(queues.take(line, count, 1.0))
    return taken


def test_queues_take_turns_so_that_a_deep_one_does_not_starve_another() -> None:
    queues = waiting(*(piece("deep", 10) for _ in range(3)), piece("shallow", 1))
    assert [each.batch.queue for each in drained(queues)] == ["deep", "shallow", "deep", "deep"]


def test_queues_share_the_time_of_the_workers_by_their_weights() -> None:
    """Of three queues that are never empty, one has tasks that take ten times as long, and one the weight 3."""
    queues = waiting(*(piece(queue, 10_000, queue) for queue in ("quick", "slow", "heavy")))
    time_us = Counter[str]()
    while sum(time_us.values()) < 5_000:
        line = queues.next_stream((), ())
        assert line is not None
        cost = 10 if line.handler == "slow" else 1
        taken = queues.take(line, 1, cost, weight=3 if line.handler == "heavy" else 1)
        time_us[taken.batch.queue] += cost
    assert time_us == pytest.approx({"quick": 1_000, "slow": 1_000, "heavy": 3_000}, abs=10)


def test_a_queue_that_was_empty_gets_its_share_from_now_on_and_not_what_it_missed() -> None:
    queues = waiting(piece("always", 100))
    for _ in range(50):
        line = queues.next_stream((), ())
        assert line is not None
        queues.take(line, 1, cost=1)
    queues.push(piece("late", 50), "app.work", now_ms=0)
    order = [each.batch.queue for each in drained(queues, count=1)][:20]
    assert order.count("late") == 10


def test_a_paused_queue_waits_and_the_others_go_on() -> None:
    queues = waiting(piece("paused", 2), piece("open", 3))
    assert [each.batch.queue for each in drained(queues, paused="paused")] == ["open"]
    assert (queues.tasks(), queues.tasks(but={"paused"})) == (2, 0)


def test_a_piece_that_is_taken_in_part_leaves_its_rest_in_front() -> None:
    queues = waiting(piece("q", 10), piece("q", 1, partition=1))
    assert [each.ids for each in drained(queues, count=4)] == [
        Ids(((1, 4),)), Ids(((5, 4),)), Ids(((9, 2),)), Ids(((1, 1),)),
    ]  # fmt: skip


def test_a_handler_that_may_not_be_claimed_does_not_hold_up_the_others_of_its_queue() -> None:
    queues = waiting(piece("q", 5, "long"), piece("q", 1, "short"))
    line = queues.next_stream((), {("q", "long")})
    assert line is not None
    assert line.handler == "short"


def test_what_belongs_to_partitions_given_up_is_dropped() -> None:
    one = lane()
    for part in (piece("q", 10, partition=1), piece("q", 5, partition=2)):
        one.waiting.push(part, "app.work", now_ms=0)
    one.waiting.take_out(lambda each: each.partition == 1)
    assert one.waiting.tasks() == 5


def lane_of(slots: int, ahead: int = 0, **lengths: str) -> Lane:
    """A lane whose handlers have these lengths; "" if nobody has measured the handler yet."""
    learned = LearnedClasses()
    learned.handlers = dict.fromkeys(lengths, handler("any", "hold", 0))
    learned.known = {name: HandlerClass("io", length) for name, length in lengths.items() if length}
    return Lane(slots, CoordinatorSettings("n", claim_max=10_000), learned, ahead)


def claimed(one: Lane, name: str) -> int:
    """How many tasks of a handler a lane claims, one after the other."""
    before = one.handler(name).outstanding
    while (room := one.room(name, rerun=False, now_ms=0)) > 0:
        one.handler(name).outstanding += room
    return one.handler(name).outstanding - before


def test_long_tasks_never_take_the_last_slots_and_never_wait_behind_each_other() -> None:
    one = lane_of(20, long="long", also="long", short="short")
    assert claimed(one, "long") == 18
    assert claimed(one, "also") == 0
    assert claimed(one, "short") == 3  # two slots, and one task ahead


@pytest.mark.parametrize(("runs_ms", "count"), [(0, 4), (300, 5), (600_000, 4)])
def test_a_task_is_claimed_ahead_only_behind_tasks_that_end_soon(runs_ms: int, count: int) -> None:
    one = lane_of(4 + COMPUTING_AHEAD, COMPUTING_AHEAD, computes="long")
    if runs_ms:  # else nothing was measured yet
        one.handler("computes").measured(1, 1_000 * runs_ms)
    assert claimed(one, "computes") == count


def test_long_tasks_that_another_node_has_measured_are_not_handed_over_together() -> None:
    one = lane_of(4, long="long", short="short")
    assert [one.chunk(name, work_ms=20, tasks_max=100, now_ms=0) for name in ("long", "short")] == [1, 2]


def test_only_isolated_tasks_that_are_known_to_be_quick_share_a_work() -> None:
    one = lane_of(4, quick="short", new="short", slow="short", long="long")
    for name, run_us in (("quick", 1_000), ("slow", 6_000), ("long", 1_000)):
        one.handler(name).measured(1, run_us)

    def chunk(name: str, **fields: object) -> int:
        return one.isolated_chunk(msgspec.structs.replace(handler(name), **{"takes": "x", **fields}))

    assert [chunk(name) for name in ("quick", "new", "slow", "long")] == [10, 1, 1, 1]
    assert chunk("quick", memory_bytes=1 << 30) == chunk("quick", takes="") == 1


def test_a_task_that_had_to_wait_for_a_processor_does_not_make_the_next_work_small() -> None:
    one = lane_of(4, short="short")
    one.handler("short").measured(1_000, 10_000)
    one.handler("short").measured(1, 10_000)
    assert one.chunk("short", work_ms=20, tasks_max=1_024, now_ms=0) > 500


@pytest.mark.parametrize(("concurrency", "asked"), [(0, 1), (3, 2)])
def test_settlements_alone_wait_for_the_proposal_before_them_unless_there_are_limits(
    concurrency: int, asked: int
) -> None:
    limited = msgspec.structs.replace(handler("app.work"), concurrency=concurrency)
    world = World(1, {"app.work": limited})
    while world.ledger.version < NEWEST:
        world.raise_version()
    world.propose((PutClass("app.work", "cpu", "short"),))
    world.start("n1")
    node = world.nodes["n1"]
    world.submit("app.work", 3)
    node.feed(MoreToRead(None))
    node.answer_all()
    assert [len(work.ids) for work, _ in node.works] == [2, 1]
    while node.works:
        node.work_one()
    assert len(node.asked) == asked
    node.answer_all()
    assert world.ledger.counts().executed == 3


def test_tasks_that_only_wait_for_the_ledger_take_no_slot() -> None:
    world = World(1, {"app.work": handler("app.work")})
    world.propose((PutClass("app.work", "cpu", "short"),))
    world.start("n1")
    node = world.nodes["n1"]
    world.submit("app.work", 12)
    node.feed(MoreToRead(None))
    node.answer_one()
    taken = [len(work.ids) for work, _ in node.works]
    while node.works:
        node.work_one()
    world.pass_time(1_000)
    # The ledger has not said yet that they are settled.
    claims = [command for asked in node.asked for command in asked.commands if isinstance(command, Claim)]
    assert sum(len(claim.ids) for claim in claims) >= sum(taken)


def test_a_handler_that_nobody_knows_may_try_one_of_the_last_slots() -> None:
    one = lane_of(20, long="long", new="", newer="")
    claimed(one, "long")
    assert (claimed(one, "new"), claimed(one, "newer")) == (1, 0)


def test_a_short_handler_whose_tasks_do_not_end_counts_as_long() -> None:
    one = lane_of(20, hangs="short", short="short")
    one.handler("hangs").outstanding = 18
    assert one.room("hangs", rerun=False, now_ms=0) > 0
    one.note_stuck(frozenset({"hangs"}))
    assert one.room("hangs", rerun=False, now_ms=0) == 0
    assert claimed(one, "short") == 3


def report(number: int, count: int) -> Report:
    return Report(number, (Part(0, count, Ended.DONE),), 1, 1, 1, 1)


def hand_over(working: Working, now_ms: int, lease: int = 0, queue: str = "default") -> int:
    """Hands a task of app.work to the workers, and returns the number of its Work."""
    one = piece(queue, 1)
    one.state = SliceState.CLAIMING
    one.seat = Seat(lease, f"w/{lease}", "io", 1) if lease else None
    work = make_work(0, Mode.RUN, one, 1, 1, handler("app.work"))
    (dispatch,) = working.hand_over(one, work, session=1, chunk=1, now_ms=now_ms, wall_ms=0)
    return dispatch.work.number


def test_tasks_that_only_wait_for_the_workers_are_not_stuck_but_overtaken_ones_are() -> None:
    working = Working(itertools.count(1))
    works = [hand_over(working, now_ms=0) for _ in range(20)]
    found = []
    for at in range(1, 5):  # the workers need 250 ms for each, and never come back from the first one
        working.reported(report(works[at], 1), now_ms=250 * at)
        found.append(working.stuck(now_ms=250 * at))
    assert found == [frozenset(), {"app.work"}, {"app.work"}, {"app.work"}]
    working.reported(report(works[0], 1), now_ms=1_000)
    assert working.stuck(now_ms=1_000) == frozenset()
    assert working.stuck(now_ms=1_250) == {"app.work"}, "nothing came back any more"


@pytest.mark.parametrize(("lease", "stuck"), [(1, {"app.work"}), (2, set())])
def test_a_task_at_a_remote_worker_is_overtaken_only_by_tasks_of_that_worker(
    lease: int, stuck: set[str]
) -> None:
    working = Working(itertools.count(1))
    hand_over(working, now_ms=0, lease=1)
    for now_ms in (250, 500):
        working.reported(report(hand_over(working, now_ms, lease), 1), now_ms)
        found = working.stuck(now_ms)
    assert found == stuck
    assert working.stuck(now_ms=750) == {"app.work"}, "nothing came back any more"


@pytest.mark.parametrize(("queue", "stuck"), [("bulk", {"app.work"}), ("urgent", set())])
def test_a_task_is_overtaken_only_by_tasks_of_its_queue(queue: str, stuck: set[str]) -> None:
    working = Working(itertools.count(1))
    hand_over(working, now_ms=0, queue="bulk")
    for now_ms in (250, 500):
        working.reported(report(hand_over(working, now_ms, queue=queue), 1), now_ms)
        found = working.stuck(now_ms)
    assert found == stuck
    assert working.stuck(now_ms=750) == {"app.work"}, "nothing came back any more"


def test_a_length_is_learned_within_a_hundred_tasks_and_does_not_change_back_and_forth() -> None:
    learned = LearnedClasses()
    learned.handlers = {"h": handler("h", "hold", 0)}

    def after(count: int, task_ms: int, now_ms: int) -> str:
        learned.ran("h", count, count * task_ms * 1_000)
        for put in learned.corrections(now_ms):
            learned.known = {put.handler: HandlerClass(put.kind, put.length)}
        return learned.length("h")

    assert after(SURE_TASKS - 1, task_ms=5_000, now_ms=0) == UNKNOWN
    assert after(1, task_ms=5_000, now_ms=0) == LONG
    assert after(1_000, task_ms=70, now_ms=AGAIN_MS) == LONG  # between the thresholds
    assert after(1_000, task_ms=20, now_ms=AGAIN_MS + 1) == SHORT
    assert after(1_000, task_ms=70, now_ms=3 * AGAIN_MS) == SHORT
    assert after(1, task_ms=10_000, now_ms=3 * AGAIN_MS) == LONG  # one of a hundred takes ten seconds


def test_a_handler_that_computes_is_found_and_does_not_change_back_and_forth() -> None:
    learned = LearnedClasses()
    info = msgspec.structs.replace(handler("h", "hold", 0), kind="io")
    learned.handlers = {"h": info, "stays": msgspec.structs.replace(info, stays=True)}

    def after(count: int, computes_ms: int, now_ms: int) -> bool:
        for name in learned.handlers:
            learned.ran(name, count, count * 60_000_000)  # many of them share an interpreter
            learned.computed(name, count, count * computes_ms * 1_000)
        for put in learned.corrections(now_ms):
            learned.known = {**learned.known, put.handler: HandlerClass(put.kind, put.length)}
        assert not learned.computes("stays")
        return learned.computes("h")

    assert not after(SURE_TASKS - 1, computes_ms=50, now_ms=0)
    assert after(1, computes_ms=50, now_ms=0)
    assert after(1_000, computes_ms=15, now_ms=AGAIN_MS)  # between the thresholds
    assert not after(1_000, computes_ms=5, now_ms=AGAIN_MS + 1)
    assert not after(1_000, computes_ms=15, now_ms=3 * AGAIN_MS)
    assert "CPU above 20 ms" in learned.explained("h").why_kind


def test_nodes_whose_code_declares_different_kinds_do_not_contradict_each_other_all_the_time() -> None:
    learned = LearnedClasses()
    learned.handlers = {"h": handler("h", "hold", 0)}
    learned.ran("h", SURE_TASKS, 1)
    found = []
    for now_ms in range(0, 2 * AGAIN_MS, 50):
        learned.known = {"h": HandlerClass("io", "short")}  # as another node has declared it
        found += [now_ms for _ in learned.corrections(now_ms)]
    assert found == [0, AGAIN_MS]


@pytest.mark.parametrize("kind", ["io", "cpu", "isolated"])
def test_the_ledger_takes_the_length_of_each_kind_of_handler(kind: str) -> None:
    learned = LearnedClasses()
    learned.handlers = {"h": msgspec.structs.replace(handler("h", "hold", 0), kind=kind)}
    learned.ran("h", SURE_TASKS, 1)
    (put,) = learned.corrections(now_ms=0)
    assert put.kind in KINDS


def test_a_slice_takes_only_the_moves_in_the_table() -> None:
    claimed = piece("a", 3)
    claimed.enter(SliceState.READY)
    claimed.enter(SliceState.CLAIMING)
    part = claimed.part(1, 1)
    part.enter(SliceState.RUNNING)
    assert claimed.state is SliceState.CLAIMING  # the rest of the slice is where it was
    with pytest.raises(WrongMove, match="must not become PASSED"):  # only what the ledger has settled
        part.enter(SliceState.PASSED)
    assert set(MOVES) == set(SliceState)


def test_slots_are_idle_only_if_no_task_has_them_except_short_ones_that_are_claimed_ahead() -> None:
    one = lane(slots=8)
    for name, length, count in (("long", LONG, 2), ("short", SHORT, 1), ("ahead", SHORT, 500)):
        one.handler(name).length = length
        one.handler(name).outstanding = count
    assert [one.idle_slots("new", ready, "ahead".__eq__) for ready in (3, 8)] == [0, 5]


def test_a_backlog_leaves_an_idle_slot_to_a_handler_that_has_none():
    one = lane_of(16, flood=SHORT, other=SHORT)
    for name in ("flood", "other"):
        one.waiting.push(piece("default", 1000, name), name, now_ms=0)

    def idle(name):
        return one.idle_slots(name, 16, lambda _: False)

    assert idle("flood") == 15
    one.handler("flood").outstanding = 15
    assert (idle("flood"), idle("other")) == (0, 1)
    one.handler("flood").outstanding = 0
    one.handler("other").outstanding = 1
    assert idle("flood") == 15
