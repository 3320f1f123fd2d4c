"""Tasks that were submitted one by one share a slice, and nobody can see it."""

from __future__ import annotations

import json
from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from oncekeeper.dedup.ids import Ids, TaskId, id_text, ids_of, keyed_id
from oncekeeper.log.memory import MemoryLog
from oncekeeper.log.port import Fetched
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.wire import decode_task
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.settlements import Closing
from oncekeeper.node.coordinator.base.slices import JoinedSlice, TaskSlice
from oncekeeper.node.coordinator.dead_letters import KEY_TAKEN, notices, occasions_of, refused
from oncekeeper.node.coordinator.joined_tasks import TASK_BYTES_MAX, WINDOW_MS, join, join_admitted
from oncekeeper.raft.ledger.commands import AllocateIds, Cancel, Claim, PutQueue, Result, Settle, Settlement
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.worker.messages import Ended, Mode, Part, Report, Work
from tests.support.coordinated import PARTITIONS, FakeNode, World, handler, run_schedule, settle_all
from tests.support.searches import tries

NOW_MS = 1_000_000
INTERLEAVED = (1, 11, 21, 2, 12, 22, 3, 13, 23)
"""The ids of three programs that take turns."""


def single(task: int | str, name: str = "send", **options: Any) -> TaskBatch:
    """Returns the row of one submit, with a body, a time and a sender of its own. A text is a key."""
    task_id = keyed_id("default", task) if isinstance(task, str) else task
    return TaskBatch(
        handler=name,
        ids=ids_of([task_id]),
        bodies=(msgspec.json.encode({"n": task}),),
        keys=(task,) if isinstance(task, str) else (),
        submitted_ms=500 + (task if isinstance(task, int) else len(task)),
        submitted_by=f"program of {task}",
        **options,
    )


def trace_of(number: int) -> str:
    return f"00-{number:032x}-{number:016x}-01"


def read(rows: Sequence[TaskBatch], stored_ms: Sequence[int] = ()) -> list[TaskSlice]:
    pieces = []
    offset = 0
    for row, ready_ms in zip(rows, stored_ms or [NOW_MS] * len(rows), strict=True):
        pieces.append(TaskSlice(0, 1, offset, row, 0, len(row), ready_ms=ready_ms))
        offset += len(row)
    return pieces


def joined(pieces: list[TaskSlice]) -> list[TaskSlice]:
    return list(join(pieces, NOW_MS, lambda piece: True))


def offsets(pieces: list[TaskSlice]) -> list[list[int]]:
    return [list(piece.offsets) for piece in joined(pieces)]


# --- which rows are joined ---------------------------------------------------------------------------------------


def test_the_tasks_of_programs_that_take_turns_become_a_run_for_each_program() -> None:
    (piece,) = joined(read([single(number) for number in INTERLEAVED]))
    assert piece.ids == Ids(((1, 3), (11, 3), (21, 3)))
    assert piece.bodies == tuple(b'{"n":%d}' % number for number in sorted(INTERLEAVED))
    assert (piece.places(), piece.batch.submitted_ms) == (((0, 9),), 523)


@pytest.mark.parametrize(
    "other",
    [
        single(2, "train"),
        single("key"),
        single(2, queue="mail"),
        single(2, ttr_ms=5),
        single(2, attempt=2),
        single(2, due_ms=5),
        single(2, traceparent=trace_of(2)),
        single(2, after=Ids(((9, 1),))),
        single(1),
        TaskBatch(handler="send", ids=Ids(((8, 2),)), bodies=(b"{}", b"{}")),
    ],
)
def test_a_row_with_other_options_or_a_second_copy_stays_by_itself(other: TaskBatch) -> None:
    assert offsets(read([single(1), other, single(3)])) == [[0, len(other) + 1], [1, 2][: len(other)]]


def test_the_second_copy_of_a_key_does_not_get_ahead_of_the_first() -> None:
    keys = tuple(keyed_id("default", key) for key in "bc")
    batch = TaskBatch(handler="send", ids=Ids((), keys), bodies=(b"{}", b"{}"))
    rows = [single("a"), batch, single("d", ttr_ms=5), single("b"), single("d")]
    assert offsets(read(rows)) == [[0], [1, 2], [3], [4], [5]]


def test_only_tasks_that_were_stored_at_nearly_the_same_time_change_places() -> None:
    rows = [single(3), single(2), single(1)]
    fresh = NOW_MS - 100
    old = NOW_MS - 80_000
    assert offsets(read(rows, [fresh, fresh + WINDOW_MS, fresh + WINDOW_MS + 1])) == [[1, 0], [2]]
    assert offsets(read(rows, [old, old + 10_000, old + 10_001])) == [[1, 0], [2]]


@pytest.mark.parametrize(("size", "counts"), [(TASK_BYTES_MAX, [128, 2]), (TASK_BYTES_MAX + 1, [1] * 130)])
def test_a_slice_has_only_so_many_bytes_and_knows_them(size: int, counts: list[int]) -> None:
    pieces = read([single(number) for number in range(1, 131)])
    for piece in pieces:
        piece.weight = size
    assert [(each.count, each.weight) for each in joined(pieces)] == [
        (count, count * size) for count in counts
    ]


@given(
    st.lists(st.tuples(st.integers(1, 30) | st.sampled_from("abcdef"), st.sampled_from("xy")), max_size=40),
    st.data(),
)
def test_each_task_of_any_part_has_its_own_id_body_offset_and_header(
    tasks: list[tuple[int | str, str]], data: st.DataObject
) -> None:
    rows = [single(*task) for task in tasks]
    found = []
    for piece in joined(read(rows)):
        assert len(set(piece.ids)) == piece.count
        cuts = sorted({0, piece.count, *data.draw(st.sets(st.integers(0, piece.count), max_size=3))})
        for part in (piece.part(low, high - low) for low, high in pairwise(cuts)):
            own = [rows[offset] for offset in part.offsets]
            assert list(part.ids) == [task_id for row in own for task_id in row.ids]
            assert part.bodies == tuple(row.bodies[0] for row in own)
            assert part.batch.submitted_ms >= max(row.submitted_ms for row in own)
            passed = [first + at for first, count in part.places() for at in range(count)]
            assert passed == sorted(part.offsets)
            assert (part.offset, part.end) == (passed[0], passed[-1] + 1)
            found += [(each.offset, each.own_batch) for each in part.unjoined()]
    assert sorted(found, key=lambda each: each[0]) == list(enumerate(rows))


def test_with_an_old_ledger_a_notice_names_the_place_of_its_own_task() -> None:
    (piece,) = joined(read([single(2, "app.send"), single(1, "app.send")]))
    occasions = occasions_of(Closing(piece, 9, 1, 1, NOW_MS), 0, Ledger(1))
    told = notices("dead", piece, occasions, "why", {"app.on_dead": handler("app.on_dead")}, NOW_MS)
    assert [each.keys for each in told] == [("oncekeeper/dead/1/0/1",), ("oncekeeper/dead/2/0/0",)]


def test_on_dead_hears_of_a_refused_submit_with_its_handler_and_arguments() -> None:
    (piece,) = read([single(7, "app.send")])
    entry = refused(piece, KEY_TAKEN)
    (told,) = notices("dead", entry, ["1"], "why", {"app.on_dead": handler("app.on_dead")}, NOW_MS)
    letter = {"handler": "app.send", "arguments": json.loads(piece.bodies[0]), "reason": "why"}
    assert json.loads(told.bodies[0]) == {"letter": {"id": id_text(next(iter(entry.ids))), **letter}}


# --- with a coordinator ------------------------------------------------------------------------------------------


def world_with(rows: Sequence[TaskBatch], seed: int = 1, **more: Any) -> World:
    """Returns a cluster without nodes, which has these rows in partition 0."""
    handlers = more.pop("handlers", {"send": handler("send", retries=0)})
    more.setdefault("slots", {"cpu": 64})
    world = World(seed, handlers, MemoryLog(PARTITIONS, lambda: 1_000), **more)
    world.propose((AllocateIds(100),))
    world.log.append_to([(0, row) for row in rows])
    return world


def run_all(node: FakeNode, endings: dict[TaskId, Ended | None]) -> list[TaskId]:
    """Reports all work, by default as done; None: the task does not end. Returns the tasks that were started."""
    started: list[TaskId] = []
    node.answer_all()
    while node.works:
        work: Work = node.works.popleft()[0]
        started += work.ids
        ends = [(at, endings.get(task_id, Ended.DONE)) for at, task_id in enumerate(work.ids)]
        parts = tuple(Part(at, 1, ended) for at, ended in ends if ended is not None)
        node.feed(m.Reported((Report(work.number, parts, 1, 1, 100, 1),)))
        node.answer_all()
    node.commit()
    return started


def claimed(node: FakeNode) -> list[Ids]:
    return [each.ids for asked in node.asked for each in asked.commands if isinstance(each, Claim)]


def parked(world: World, kind: str) -> list[TaskBatch]:
    return [decode_task(task.message) for _, task in world.log.parked(kind, 0, 100)]


ROWS = [single(number) for number in INTERLEAVED]


def test_single_submits_are_claimed_as_few_runs() -> None:
    assert claimed(world_with(ROWS).start("n1")) == [Ids(((1, 3), (11, 3), (21, 3)))]


@pytest.mark.parametrize("option", [{"expires_ms": 9_000}, {"length": "long"}, {"concurrency": 50}])
def test_tasks_whose_own_time_or_order_matters_are_not_joined(option: dict[str, Any]) -> None:
    world = world_with(ROWS, handlers={"send": msgspec.structs.replace(handler("send"), **option)})
    pieces = list(world.start("n1").coordinator.in_hand())
    assert sorted(piece.count for piece in pieces) == [1] * len(ROWS)


def test_joined_tasks_expire_one_by_one_if_new_code_gives_their_handler_an_expiry() -> None:
    world = world_with(ROWS)
    world.propose((PutQueue("default", True, "test"),))
    node = world.start("n1")
    assert [piece.count for piece in node.coordinator.in_hand()] == [9]
    expiring = msgspec.structs.replace(handler("send"), expires_ms=world.wall_ms - 520)
    node.feed(m.HandlersKnown({"send": expiring}, world.slots))
    world.propose((PutQueue("default", False, "test"),))
    node.feed(m.Tick())
    assert run_all(node, {}) == [21, 22, 23]


@pytest.mark.parametrize(("takes", "runs"), [("a digest, which only Python's workers tell", 3), ("", 9)])
def test_workers_and_the_history_get_the_trace_of_each_task(takes: str, runs: int) -> None:
    rows = [single(number, traceparent=trace_of(number)) for number in INTERLEAVED]
    node = world_with(rows, handlers={"send": msgspec.structs.replace(handler("send"), takes=takes)}).start(
        "n1"
    )
    assert [len(ids.runs) for ids in claimed(node)] == [runs]
    node.answer_all()
    traces = {number: trace_of(number) for number in INTERLEAVED}
    told = {}
    for work, _ in node.works:
        told |= zip(work.ids, work.traceparents or [work.traceparent], strict=True)
        results = tuple(b"%d" % number for number in work.ids)
        node.feed(
            m.Reported((Report(work.number, (Part(0, len(results), Ended.DONE, results),), 1, 1, 100, 1),))
        )
    assert told == traces
    node.answer_all()
    assert {each.ids: (each.traceparent, each.results) for each in node.world.attempts} == {
        ids_of([number]): (trace, (b"%d" % number,)) for number, trace in traces.items()
    }


@pytest.mark.parametrize("traced", [(1, 2), (3, 4)])
def test_tasks_with_permits_are_joined_only_if_their_own_kind_may_be(traced) -> None:
    """A worker in another language takes one trace for all tasks of a slice."""
    rows = [single(each, traceparent=trace_of(each) if each in traced else "") for each in (1, 2, 3, 4)]
    pieces = join_admitted(read(rows), lambda piece: not piece.batch.traceparent)
    others = [each for each in (1, 2, 3, 4) if each not in traced]
    assert [list(piece.ids) for piece in pieces] == [[traced[0]], [traced[1]], others]


def test_the_position_stops_at_a_task_that_still_runs() -> None:
    world = world_with(ROWS)
    run_all(world.start("n1"), {12: None})
    assert world.log.committed()[0] == INTERLEAVED.index(12)


def test_tasks_that_were_executed_or_cancelled_are_left_out() -> None:
    world = world_with([])
    node = world.start("n1")
    ((span,),) = (answer.spans for answer in world.propose((Claim(node.session, ids_of([12])),)))
    done = Settlement(span.fence, ids_of([12]), Result.DONE)
    world.propose((Settle(node.session, (done,)), Cancel(ids_of([2]))))
    world.log.append_to([(0, row) for row in (*ROWS, single(13))])
    world.read()
    assert sorted(run_all(node, {})) == [1, 3, 11, 13, 21, 22, 23]
    world.work_for_a_moment()
    node.commit()
    assert (world.unsettled(), list(node.works)) == (0, [])


def test_a_task_that_fails_is_parked_with_its_own_header() -> None:
    world = world_with(ROWS)
    run_all(world.start("n1"), {12: Ended.RAISED})
    assert (parked(world, "dead"), world.unsettled()) == ([single(12)], 0)


def test_suspects_are_parked_with_their_own_headers() -> None:
    rows = [single(key) for key in ("c", "bb", "aaa")]
    world = world_with(rows, handlers={"send": handler("send", "hold")})
    world.start("n1").answer_all()
    world.nodes["n1"].kill()
    world.start("n2")
    for _ in range(50):
        world.work_for_a_moment()
    assert (parked(world, "suspect"), world.unsettled()) == (rows, 0)


@pytest.mark.parametrize("tasks", [(1, 2, 3), ("a", "bb", "ccc")])
def test_a_check_is_not_told_the_submit_time_of_a_task_that_joined_after_the_claim(tasks) -> None:
    """checks.sql would trust a table of marks that was emptied between the attempt and that submit."""
    *claimed_rows, later = map(single, tasks)
    world = world_with(claimed_rows, handlers={"send": handler("send", "check")})
    world.start("n1").answer_all()
    world.nodes["n1"].kill()
    world.ledger.restore(world.ledger.snapshot())  # it forgets the time of the claim
    world.log.append_to([(0, msgspec.structs.replace(later, submitted_ms=world.wall_ms + 1))])
    node = world.start("n2")
    for _ in range(20):
        world.pass_time(1_000)
        node.answer_all()
    (check,) = (work for work, _ in node.works if work.mode is Mode.CHECK)
    assert (len(check.ids), check.claimed_ms) == (2, claimed_rows[0].submitted_ms)


def test_the_time_of_a_repeat_bounds_no_claim_after_a_join() -> None:
    pieces = read([single(key) for key in ("a", "bb", "ccc")])
    pieces[0].may_be_repeat = pieces[1].may_be_repeat = True
    (piece,) = joined(pieces)
    parts = (piece, piece.part(0, 2), piece.part(0, 1), piece.part(2, 1))
    assert [part.first_submit_ms for part in parts] == [503, None, None, 503]


def test_tasks_whose_ids_were_never_given_out_are_parked_with_their_own_headers() -> None:
    rows = [single(number) for number in (702, 701, 703)]
    world = world_with(rows)
    run_all(world.start("n1"), {})
    assert sorted((task.bodies, task.submitted_by) for task in parked(world, "dead")) == sorted(
        (row.bodies, row.submitted_by) for row in rows
    )
    assert world.unsettled() == 0


def test_tasks_of_a_paused_queue_go_to_the_store_each_at_its_own_place() -> None:
    world = world_with([])
    node = world.start("n1")
    world.raise_version()
    world.propose((PutQueue("default", True, "test"),))
    world.log.append_to([(0, row) for row in ROWS])
    world.work_for_a_moment()
    assert (world.log.committed()[0], world.unsettled()) == (9, 9)
    world.propose((PutQueue("default", False, "test"),))
    node.feed(m.Tick())
    assert run_all(node, {}) == sorted(INTERLEAVED)


def test_tasks_are_forwarded_with_their_own_headers() -> None:
    world = world_with([], served={"n1": frozenset({"mail"})})
    world.start("n1")
    world.start("n2")
    world.log.append_to([(0, row) for row in ROWS])
    world.read()
    copies = [item for number in (1, 3) for item in world.log.read(number, 0, 100, 1 << 20)]
    assert [item.batch for item in copies if isinstance(item, Fetched)] == ROWS


# --- whatever happens --------------------------------------------------------------------------------------------


class Watched(World):
    """Fails if a position passes a task that has not ended, and is not parked."""

    def new_node(self, name: str, incarnation: int) -> FakeNode:
        return WatchedNode(self, name, incarnation)


class WatchedNode(FakeNode):
    def commit(self) -> None:
        super().commit()
        log = self.world.log
        ledger = self.world.ledger
        for item in log.read(0, 0, 1000, 1 << 20)[: log.committed()[0]]:
            assert isinstance(item, Fetched)
            assert ledger.describe(next(iter(item.batch.ids))).state == "executed", "passed too early"


def run_with_faults(seed: int) -> None:
    world = Watched(seed, {name: handler(name, retries=50) for name in ("send", "flaky")})
    world.ready_max = 16 if seed % 3 == 0 else world.ready_max
    world.propose((AllocateIds(100),))
    draw = world.random
    tasks: list[int | str] = [1 + 20 * program + at for at in range(10) for program in range(3)]
    rows = [single(task, draw.choice(("send", "send", "flaky"))) for task in (*tasks, *"abcdef")]
    for row in draw.sample(rows, 3):
        rows.insert(draw.randrange(len(rows)), row)
    world.log.append_to([(0, row) for row in rows])
    for name in ("n1", "n2"):
        world.start(name)
    run_schedule(world, 400, kills=0.01)
    settle_all(world)
    assert world.effects == {task_id: 1 for row in rows for task_id in row.ids}


@pytest.mark.parametrize("seed", range(tries(12)))
def test_each_task_takes_effect_once_and_no_position_passes_it_before(seed: int) -> None:
    run_with_faults(seed)


def test_that_finds_a_part_that_passes_its_neighbours_in_the_log(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(JoinedSlice, "places", TaskSlice.places)
    monkeypatch.setattr(JoinedSlice, "part", TaskSlice.part)
    with pytest.raises(AssertionError, match="passed too early"):
        list(map(run_with_faults, range(12)))
