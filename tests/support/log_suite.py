"""One suite for every task log: what the port promises, each log keeps.

A test module takes it in by ``from tests.support.log_suite import *`` and gives it the fixture ``log`` (empty, of
four partitions). It may have a ``clock``, by which the log stamps what it stores.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence

import msgspec
import pytest

from oncekeeper.dedup.ids import Ids, TaskId, ids_of, keyed_id
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.log.children import child_of, children_of, links_of, list_id
from oncekeeper.log.fingerprints import with_given_id
from oncekeeper.log.generation import Generation, Progress, StoreEnd
from oncekeeper.log.group_commit import store_together
from oncekeeper.log.locating import parked_messages
from oncekeeper.log.port import (
    READ_ITEMS_MAX,
    Fetched,
    FirstResult,
    Item,
    ParkedTask,
    ReturnMark,
    TaskLog,
    TaskResult,
)
from oncekeeper.log.run_port import HistoryRecord, PageWrite, SummaryCursor, runs_of
from oncekeeper.log.sifting import has_needles
from oncekeeper.message.envelope import BATCH_TASKS_MAX, TaskBatch
from oncekeeper.message.value_keys import partition_of_value, value_keys
from oncekeeper.message.wire import encode_task
from oncekeeper.runs.history import page_id, summary_id

NOW_MS = 1_800_000_000_000


class Clock:
    """Of a log that is told the time."""

    def __init__(self) -> None:
        self.now_ms = NOW_MS

    def __call__(self) -> int:
        return self.now_ms

    def advance(self, ms: int) -> None:
        self.now_ms += ms


class RealClock:
    """Of a log that takes the machine's."""

    def __call__(self) -> int:
        return time.time_ns() // 1_000_000

    def advance(self, ms: int) -> None:
        until = self() + ms
        while (now := self()) < until:
            time.sleep((until - now) / 1000)


@pytest.fixture
def clock() -> Clock:
    return Clock()


def ids_in(items: Sequence[Item]) -> list[int | bytes]:
    return [task_id for item in items if isinstance(item, Fetched) for task_id in item.batch.ids]


def run(start: int, count: int, body: bytes = b"") -> TaskBatch:
    bodies = tuple(body or b'{"n": %d}' % n for n in range(start, start + count))
    return TaskBatch(
        queue="default", handler="shop.charge", ids=Ids(((start, count),)), bodies=bodies, submitted_ms=NOW_MS
    )


def keyed(*keys: str) -> TaskBatch:
    ids = Ids(keys=tuple(keyed_id("default", key) for key in keys))
    return TaskBatch(
        queue="default", handler="shop.charge", ids=ids, bodies=(b"{}",) * len(keys), keys=tuple(keys)
    )


def everything(log: TaskLog) -> dict[int, list[Fetched]]:
    found: dict[int, list[Fetched]] = {}
    for partition in range(log.partitions):
        offset = 0
        while batches := log.read(partition, offset, 100, 100_000):
            for batch in batches:
                assert isinstance(batch, Fetched)
                assert batch.base == offset
                offset += len(batch.batch)
                found.setdefault(partition, []).append(batch)
        assert offset == log.ends()[partition]
    return found


def test_a_new_log_has_its_partitions_and_no_task(log: TaskLog) -> None:
    assert {name for name in dir(TaskLog) if name[0] != "_"} <= set(dir(log))
    assert (log.partitions, log.ends(), log.committed()) == (
        4,
        dict.fromkeys(range(4), 0),
        dict.fromkeys(range(4), 0),
    )


def test_marked_tasks_of_one_value_stand_in_its_partition_in_their_order(log: TaskLog) -> None:
    rule = ValueRule("account", ordered="account")
    shapes = [run(1, 30), keyed(*"abcdefghijkl"), run(40, 1), keyed("m"), run(50, 20)]
    batches = []
    expected = dict[int, list[bytes]]()
    number = 0
    for handler, shape in enumerate(shapes):
        numbers = range(number, number := number + len(shape))
        bodies = tuple(b'{"account":%d,"n":%d}' % (n % 9, n) for n in numbers)
        batches.append(
            msgspec.structs.replace(shape, handler=f"shop.h{handler}", bodies=bodies, per=rule.text)
        )
        for body, key in zip(bodies, value_keys(rule, "", bodies), strict=True):
            expected.setdefault(partition_of_value(key, 4), []).append(body)
    store_together(log, [batches[:3]])
    log.append(batches[3:])
    found = everything(log)
    assert len(expected) > 1
    assert {at: [body for row in rows for body in row.batch.bodies] for at, rows in found.items()} == expected
    assert {row.batch.per for rows in found.values() for row in rows} == {rule.text}


def test_what_was_appended_is_read_back_equal(log: TaskLog) -> None:
    batch = TaskBatch(
        queue="mail",
        handler="shop.send",
        ids=Ids(((7, 2),)),
        bodies=(b'{"to": "a"}', b'{"to": "\xc3\xa9"}'),
        ttr_ms=5_000,
        due_ms=NOW_MS + 1,
        attempt=3,
        traceparent="00-" + "a" * 32 + "-" + "b" * 16 + "-01",
        submitted_ms=NOW_MS,
        submitted_by="host:1 test",
        priority=-7,
    )
    (appended,) = log.append([batch])
    (fetched,) = log.read(appended.partition, appended.base, 10, 10_000)
    assert isinstance(fetched, Fetched)
    assert fetched == Fetched(appended.partition, appended.base, batch, fetched.stored_ms)


def test_a_read_says_when_its_tasks_were_stored(log: TaskLog, clock: Clock | RealClock) -> None:
    before_ms = clock()
    (appended,) = log.append([run(1, 2)])
    after_ms = clock()
    for offset in (appended.base, appended.base + 1):
        (fetched,) = log.read(appended.partition, offset, 10, 10_000)
        assert isinstance(fetched, Fetched)
        assert before_ms <= fetched.stored_ms <= after_ms


def test_a_large_run_gives_every_partition_work_and_loses_no_task(log: TaskLog) -> None:
    total = 5 * BATCH_TASKS_MAX
    appended = log.append([run(1, total)])
    found = everything(log)
    assert set(found) == {0, 1, 2, 3}
    assert sum(piece.count for piece in appended) == total
    ids = sorted(i for batches in found.values() for fetched in batches for i in fetched.batch.ids)
    assert ids == list(range(1, total + 1))
    assert all(len(f.batch) <= BATCH_TASKS_MAX for batches in found.values() for f in batches)
    for fetched in (f for batches in found.values() for f in batches):
        assert fetched.batch == run(*fetched.batch.ids.runs[0])


def test_small_submits_take_turns_at_the_partitions(log: TaskLog) -> None:
    assert {log.append([run(n, 1)])[0].partition for n in range(1, 5)} == {0, 1, 2, 3}


def test_a_burst_of_single_tasks_lies_in_runs_and_reaches_every_partition(log: TaskLog) -> None:
    log.append([run(n, 1) for n in range(1, 401)])
    found = [ids_in(rows) for rows in everything(log).values()]
    assert sorted(number for numbers in found for number in numbers) == list(range(1, 401))
    assert min(map(len, found)) > 60
    assert sum(len(ids_of(numbers).runs) for numbers in found) < 120


def test_submits_that_share_a_commit_each_get_their_own_outcome(log: TaskLog) -> None:
    log.append([keyed("old")])
    outcomes, grown = store_together(
        log, [[run(1, 1)], [keyed("old", "a")], [run(5, 2), run(9, 1)], [keyed("a")]]
    )
    assert outcomes == ([0, None, 0, None] if log.known([keyed("old")]) is None else [0, 1, 0, 1])
    places = {task_id: log.find(task_id) for task_id in (1, 5, 6, 9, keyed_id("default", "a"))}
    assert all(places.values())
    assert grown >= {each.partition for found in places.values() for each in found}


def test_a_bad_submit_in_a_shared_commit_fails_alone(log: TaskLog) -> None:
    no_body = msgspec.structs.replace(run(7, 2), bodies=(b"{}",))
    outcomes, _ = store_together(log, [[run(1, 1)], [run(3, 1), no_body], [run(2, 1)]])
    assert [type(each) for each in outcomes] == [int, ValueError, int]
    assert sorted(task_id for rows in everything(log).values() for task_id in ids_in(rows)) == [1, 2]


def test_equal_keys_meet_in_one_partition(log: TaskLog) -> None:
    names = [f"order-{n}" for n in range(50)]
    first = log.append([keyed(*names)])
    again = log.append([keyed(*names)])
    assert {a.partition: a.count for a in first} == {a.partition: a.count for a in again}
    for name in names:
        one, two = log.find(keyed_id("default", name))
        assert one.partition == two.partition
        assert one.offset < two.offset
        assert one.batch.keys == two.batch.keys == (name,)


def test_reading_from_within_a_batch_cuts_it_there(log: TaskLog) -> None:
    (appended,) = log.append([run(100, 20)])
    (fetched,) = log.read(appended.partition, appended.base + 5, 100, 10_000)
    assert isinstance(fetched, Fetched)
    assert fetched == Fetched(appended.partition, 5, run(105, 15), fetched.stored_ms)


def test_reading_stops_at_the_bounds_but_gives_at_least_one_batch(log: TaskLog) -> None:
    for n in range(12):
        log.append([run(1 + 10 * n, 10)])
    partition = next(number for number, end in log.ends().items() if end == 30)
    everything = ids_in(log.read(partition, 0, 1000, 10**6))
    assert len(everything) == 30
    for tasks_max in (20, 15, 5):
        items = log.read(partition, 0, tasks_max, 10**6)
        assert ids_in(items) == everything[: items[-1].end]
        assert items[-1].end <= tasks_max or len(items) == 1
    assert len(log.read(partition, 0, 1, 1)) == 1
    assert len(log.read(partition, 0, 1000, 10**6)) == 3


def test_a_read_ends_after_so_many_batches_and_the_next_goes_on_there(log: TaskLog) -> None:
    rows = READ_ITEMS_MAX + 7
    log.append_to([(0, run(1 + n, 1)) for n in range(rows)])
    items = log.read(0, 0, 8192, 10**7)
    assert 0 < len(items) <= READ_ITEMS_MAX
    found = [
        task_id for batches in everything(log).values() for batch in batches for task_id in batch.batch.ids
    ]
    assert sorted(map(int, found)) == list(range(1, rows + 1))


def test_there_is_nothing_to_read_at_the_end(log: TaskLog) -> None:
    (appended,) = log.append([run(1, 3)])
    assert log.read(appended.partition, 3, 10, 1000) == []
    assert log.read((appended.partition + 1) % 4, 0, 10, 1000) == []


def test_nothing_is_appended_by_an_empty_call(log: TaskLog) -> None:
    assert log.append([]) == []


def test_ids_of_two_kinds_in_one_batch_are_refused(log: TaskLog) -> None:
    mixed = TaskBatch(queue="q", handler="h", ids=Ids(((1, 1),), (b"k" * 16,)), bodies=(b"{}", b"{}"))
    with pytest.raises(ValueError, match="one run of ids or keys only"):
        log.append([run(1, 1), mixed])
    assert set(log.ends().values()) == {0}


def test_every_id_is_found_where_it_stands(log: TaskLog) -> None:
    log.append([run(10, 300), keyed("a"), run(1000, 1)])
    for task_id in (10, 173, 309, 1000):
        (located,) = log.find(task_id)
        (fetched,) = (f for f in log.read(located.partition, located.offset, 1, 1) if isinstance(f, Fetched))
        assert fetched.base == located.offset
        assert fetched.batch.part(0, 1) == located.batch
        assert list(located.batch.ids) == [task_id]
    assert log.find(9) == log.find(310) == log.find(b"?" * 16) == []


def test_an_id_that_was_submitted_twice_is_found_twice(log: TaskLog) -> None:
    log.append([run(10, 30)])
    log.append([run(15, 2)])
    assert [list(found.batch.ids) for found in log.find(16)] == [[16], [16]]
    assert len(log.find(17)) == 1


def test_committed_positions_never_go_back(log: TaskLog) -> None:
    log.append([run(1, 4 * 64)])
    log.commit({0: 5, 1: 7})
    log.commit({0: 3, 1: 9, 2: 0})
    assert log.committed() == {0: 5, 1: 9, 2: 0, 3: 0}


def test_a_position_above_the_end_is_refused_and_moves_nothing(log: TaskLog) -> None:
    log.append([run(1, 4 * 64)])
    with pytest.raises(ValueError, match="position=65 is above its end=64"):
        log.commit({0: 10, 1: 65})
    with pytest.raises(ValueError, match="partition=4 must be below 4"):
        log.commit({4: 0})
    assert set(log.committed().values()) == {0}


def test_retention_deletes_only_what_is_committed_and_old(log: TaskLog, clock: Clock | RealClock) -> None:
    before_ms = clock()
    log.append([run(1, 4 * 64), keyed("a")])
    after_ms = clock()
    clock.advance(20)
    log.append([run(1001, 4 * 64)])
    ends = log.ends()
    log.commit(ends)
    assert log.retain(keep_ms=1000, now_ms=before_ms + 999) == 0
    assert log.retain(keep_ms=1000, now_ms=after_ms + 1000) == 257
    assert log.find(5) == log.find(keyed_id("default", "a")) == []
    assert log.find_passed([5, keyed_id("default", "a"), 1005]).keys() == {1005}
    assert log.ends() == ends
    left = [task_id for partition in ends for task_id in ids_in(log.read(partition, 0, 1000, 10**6))]
    assert sorted(map(int, left)) == list(range(1001, 1001 + 4 * 64))


def test_retention_keeps_what_is_not_committed_however_old(log: TaskLog) -> None:
    log.append([run(1, 4 * 64)])
    log.commit({0: 63})
    last = ids_in(log.read(0, 63, 1, 10**6))
    deleted = log.retain(keep_ms=0, now_ms=NOW_MS + 10**9)
    assert (log.read(0, 0, 1, 10**6)[0].base, ids_in(log.read(0, 63, 1, 10**6))) == (deleted, last)
    log.commit({0: 64})
    assert log.retain(keep_ms=0, now_ms=NOW_MS + 10**9) == 64 - deleted
    assert next(item.base for item in log.read(1, 0, 10, 10**6)) == 0


def test_offsets_are_not_reused_after_retention(log: TaskLog) -> None:
    log.append([run(1, 4 * 64)])
    log.commit(dict.fromkeys(range(4), 64))
    log.retain(0, NOW_MS + 10**9)
    assert {appended.base for appended in log.append([run(1001, 4 * 64)])} == {64}
    (fetched,) = log.read(0, 0, 10, 1000)
    assert fetched.base == 64


def test_what_is_parked_is_paged_found_replaced_and_dropped(log: TaskLog) -> None:
    def page(kind: str) -> list[int | bytes]:
        return [task.id for _, task in log.parked(kind, 0, 10)]

    dead = [ParkedTask("dead", n, b"m%d" % n, "why", n) for n in range(1, 6)]
    log.park(
        [*dead, ParkedTask("suspect", 3, b"s", "lost", 9), ParkedTask("dead", b"k" * 16, b"k", "why", 0)]
    )
    first = log.parked("dead", 0, 3)
    assert [task for _, task in first] == dead[:3]
    rest = log.parked("dead", first[-1][0], 10)
    assert [task.id for _, task in rest] == [4, 5, b"k" * 16]
    assert {(a.kind, a.id) for a in log.find_parked(Ids(((3, 2),), (b"k" * 16,)))} == {
        ("dead", 3),
        ("suspect", 3),
        ("dead", 4),
        ("dead", b"k" * 16),
    }
    log.park([ParkedTask("dead", 3, b"new", "again", 7)])
    assert [a.reason for a in log.find_parked(Ids(((3, 1),))) if a.kind == "dead"] == ["again"]
    assert page("dead") == [1, 2, 4, 5, b"k" * 16, 3], "lists show the newest first by this order"
    log.drop_parked([*dead[:3], ParkedTask("dead", b"k" * 16, b"k", "why", 0)])
    assert page("dead") == [4, 5, 3], "3 was parked anew meanwhile"
    log.drop_parked(log.find_parked(Ids(((3, 1),)))[:1])
    assert page("dead") == [4, 5]
    assert page("suspect") == [3]


def test_results_are_kept_apart_from_parked_tasks_and_for_a_time(log: TaskLog) -> None:
    key = b"k" * 16
    log.park([ParkedTask("dead", 2, b"m", "why", 1)])
    log.keep_results(
        [TaskResult(n, "shop.pay", b"%d" % n) for n in (1, 2, 3)] + [TaskResult(key, "f", b"{}")]
    )
    log.keep_results([TaskResult(2, "shop.pay", b'"again"')])
    found = {each.id: each.text for each in log.kept_results(Ids(((2, 9),), (key,)))}
    assert found == {2: b'"again"', 3: b"3", key: b"{}"}
    assert [task.id for _, task in log.parked("dead", 0, 10)] == [2]
    assert [task.message for task in log.find_parked(Ids(((1, 3),), (key,)))] == [b"m"]
    assert log.kept_results(Ids(((1, 1),)))[0].handler == "shop.pay"
    many = [TaskResult(n, "shop.pay", b"%d" % n) for n in range(3, 303)]
    log.keep_results(many)
    assert sorted(log.kept_results(Ids(((3, 999),))), key=lambda each: each.id) == many


def test_a_merged_task_has_the_children_of_its_lead_and_no_link_replaces_another(log: TaskLog) -> None:
    key = b"k" * 16
    log.append([child_of(1, run(10, 3)), child_of(key, run(30, 1))])
    log.keep_lists(links_of({2: 1, 3: key, b"m" * 16: 1}))
    log.keep_lists(links_of({5: 1, 256: 1}))
    assert children_of([2, 4], log) == ([(1, Ids(((10, 3),)), Ids())], [], {2: 1})
    assert children_of([3, 5, 256, b"m" * 16], log).leads == {3: key, 5: 1, 256: 1, b"m" * 16: 1}


def test_children_are_listed_with_their_append_and_no_list_replaces_another(log: TaskLog) -> None:
    key = b"k" * 16
    later = msgspec.structs.replace(run(20, 1), after=Ids(((10, 3),)))
    log.append([child_of(1, run(10, 3)), child_of(key, run(30, 1)), run(40, 1)])
    for _ in range(2):
        store_together(log, [[child_of(1, later)]])
    log.keep_lists(log.kept_lists(ids_of([list_id(1)])))
    found = children_of([1, 2, key], log)
    assert (sorted(found.listed, key=lambda each: each.ids.runs), found.unlisted) == (
        [(1, Ids(((10, 3),)), Ids()), (1, later.ids, later.after), (key, Ids(((30, 1),)), Ids())],
        [],
    )
    assert [len(log.kept_lists(ids_of([list_id(1)]), before_ms)) for before_ms in (1, 1 << 60)] == [0, 2]


def test_tasks_are_stored_once_with_a_mark(log: TaskLog) -> None:
    assert log.takes_marks()
    note = TaskResult(b"n" * 16, "f", b"{}")
    mark_id = b"m" * 16
    log.keep_results([note])
    mark = ReturnMark(mark_id, "f", b"1", Ids(keys=(note.id,)))
    assert sum(each.count for each in log.append_once([run(1, 3)], mark) or ()) == 3
    assert sum(each.count for each in log.append_once([run(1, 3)], mark) or ()) == 3, "asked again"
    assert log.append_once([run(4, 3)], ReturnMark(mark_id, "f", b"2")) is None
    assert [each.id for each in log.kept_results(Ids(keys=(note.id, mark_id)))] == [mark_id]
    assert sum(log.ends().values()) == 6


def test_a_first_result_replaces_nothing_and_can_be_replaced(log: TaskLog) -> None:
    ids = Ids(keys=(b"a" * 16, b"b" * 16))
    log.keep_results([FirstResult(each, "f", b"1") for each in ids])
    log.keep_results([TaskResult(b"a" * 16, "f", b"[]")])
    log.keep_results([FirstResult(each, "f", b"2") for each in ids])
    assert {each.id: each.text for each in log.kept_results(ids)} == {b"a" * 16: b"[]", b"b" * 16: b"1"}


def test_large_bodies_are_cut_into_rows_that_can_be_read(log: TaskLog) -> None:
    body = b'{"x": "' + b"y" * 200_000 + b'"}'
    appended = log.append([run(1, 20, body)])
    assert sum(piece.count for piece in appended) == 20
    assert sum(len(f.batch) for batches in everything(log).values() for f in batches) == 20


def _stored(log: TaskLog) -> list[tuple[object, int]]:
    """Returns the key, or else the id, and the due time of each task in the log."""
    batches = [item.batch for items in everything(log).values() for item in items]
    return sorted(((each, batch.due_ms) for batch in batches for each in batch.keys or batch.ids), key=str)


def _due(batch: TaskBatch, due_ms: int) -> TaskBatch:
    return msgspec.structs.replace(batch, due_ms=due_ms)


def test_the_first_submit_of_a_key_is_read_first_and_a_log_that_knows_the_key_stores_no_other(
    log: TaskLog,
) -> None:
    _, at_first = log.append_new([_due(keyed("a", "b", "a"), 7), keyed("b")])
    _, known = log.append_new([keyed("a")])
    assert (at_first, known) in [(set(), {keyed_id("default", "a")}), (None, None)]
    log.append_new([keyed("c", "b", "d")])
    log.append_once([_due(keyed("a", "e"), 9), keyed("e")], ReturnMark(1, "shop.charge", b"1"))
    assert log.append_once([keyed("a")], ReturnMark(2, "shop.charge", b"2")) is not None
    firsts = [(key, log.find(keyed_id("default", key))[0].batch.due_ms) for key in "abcde"]
    assert firsts == [("a", 7), ("b", 7), ("c", 0), ("d", 0), ("e", 9)]
    assert known is None or _stored(log) == firsts


def test_delayed_tasks_that_are_sent_again_are_all_there_and_a_log_that_knows_them_has_each_once(
    log: TaskLog,
) -> None:
    random_id = msgspec.structs.replace(keyed("x"), keys=())
    log.append_new([_due(run(2, 2), 7), _due(random_id, 7), _due(run(5, 1, b'{"other": 1}'), 7)])
    _, known = log.append_new([_due(run(1, 5), 8), _due(random_id, 8)])
    firsts = [(1, 8), (2, 7), (3, 7), (4, 8), (5, 7), (5, 8), (keyed_id("default", "x"), 7)]
    copies = [] if known is not None else [(2, 8), (3, 8), (keyed_id("default", "x"), 8)]
    assert _stored(log) == sorted(firsts + copies, key=str)


def test_many_tasks_are_found_by_their_ids(log: TaskLog) -> None:
    log.append_new([run(1, 3), run(10, 2), run(50, 1), keyed("a", "b")])
    log.park(
        [ParkedTask("dead", 7, encode_task(run(7, 1)), "it failed", 1), ParkedTask("dead", 8, b"?", "", 1)]
    )
    asked = Ids(((3, 8), (30, 5)), keyed("b", "c").ids.keys)
    expected = {number: b'{"n": %d}' % number for number in (3, 7, 10)} | {keyed_id("default", "b"): b"{}"}

    def bodies(batches: Iterable[TaskBatch]) -> dict[TaskId, bytes]:
        tasks = (task for batch in batches for task in zip(batch.ids, batch.bodies, strict=True))
        return {task_id: body for task_id, body in tasks if task_id in set(asked)}

    messages = log.find_passed(list(asked)).values()
    assert bodies([*messages, *parked_messages(log.find_parked(asked))]) == expected
    assert log.known([keyed("b")]) is None or bodies(log.stored_under(asked)) == expected


@pytest.mark.parametrize(
    "bad", [b'{"a":' + b"[" * 400_000 + b"]" * 400_000 + b"}", b'{"a": nothing}'], ids=["deep", "broken"]
)
def test_a_body_that_cannot_be_decoded_takes_no_neighbour_along(log: TaskLog, bad: bytes) -> None:
    good = rb'{"text": "}{\"\\", "more": {}}'
    (place,) = log.append([msgspec.structs.replace(run(1, 4), bodies=(good, bad, good, good))])
    items: list[Item] = []
    while (offset := items[-1].end if items else 0) < 4:
        items += log.read(place.partition, offset, 100, 1 << 20)
    assert [(item.base, item.batch.bodies if isinstance(item, Fetched) else None) for item in items] == [
        (0, (good,)),
        (1, None),
        (2, (good, good)),
    ]
    assert [found.batch.bodies for found in log.find(3)] == [(good,)]


def test_the_record_of_the_generation_never_goes_back(log: TaskLog) -> None:
    assert log.generation() is None
    log.put_generation(Generation(progress=Progress(9, 2, 500), horizon_ms=7))
    late = log.put_generation(Generation(progress=Progress(8, 2, 400), horizon_ms=8))
    assert late == Generation(progress=Progress(9, 2, 500), horizon_ms=8)
    begun = log.put_generation(Generation(number=1, is_recovering=True))
    assert log.put_generation(Generation(progress=Progress(10, 2, 600), horizon_ms=9)) == begun
    done = Generation(number=1, progress=Progress(1 << 50, 3, 0), horizon_ms=8)
    assert [log.put_generation(done), log.put_generation(begun), log.generation()] == [done] * 3


def test_the_record_keeps_the_highest_end_of_each_store_until_a_recovery(log: TaskLog) -> None:
    first = log.put_generation(Generation(stores={"n1": StoreEnd(5, 70), "n2": StoreEnd(6, 80)}))
    log.put_generation(
        Generation(stores={"n1": StoreEnd(5, 60), "n2": StoreEnd(7, 10), "n3": StoreEnd(1, 1)})
    )
    assert log.generation() == Generation(stores={"n1": (5, 70), "n2": (7, 10), "n3": (1, 1)})
    begun = Generation(number=1, is_recovering=True)
    assert [log.put_generation(begun), log.put_generation(first)] == [begun] * 2


def test_sifting_backwards_finds_each_task_with_the_needles_once(log: TaskLog) -> None:
    bodies = [b'{"a":"x_1"}', b'{"a":"xy2"}', '{"a":"ü"}'.encode(), rb'{"a":"\u00fc"}']
    for number in range(1, 41):
        log.append([TaskBatch(handler="h", ids=Ids(((number, 1),)), bodies=(bodies[number % 4],))])
    log.append([TaskBatch(handler="h", ids=Ids(((44, 40),)), bodies=tuple(bodies * 10))])
    for needles, rests in (([[b"x_1"]], {0}), ([["ü".encode(), b"\\u"], [b"a"]], {2, 3})):
        found = []
        for partition, before in log.ends().items():
            while before:
                sifted = log.sift(partition, before, 7, needles)
                for batch in (item.batch.part(0, before - item.base) for item in sifted.batches):
                    pairs = zip(batch.ids, batch.bodies, strict=True)
                    found += [task_id for task_id, body in pairs if has_needles(body, needles)]
                assert sifted.below < before
                before = sifted.below
        assert sorted(found) == [each for each in (*range(1, 41), *range(44, 84)) if each % 4 in rests]


def page_of(number: int, text: bytes) -> HistoryRecord:
    return HistoryRecord(page_id("7", "birth", number), text, NOW_MS)


def summary_of(name: str, text: bytes, pages: int, at_ms: int = NOW_MS) -> HistoryRecord:
    return HistoryRecord(summary_id(name), text, at_ms, pages)


def test_a_page_that_follows_another_is_stored_once(log: TaskLog) -> None:
    runs = runs_of(log)
    first = page_of(0, b"first")
    runs.append_pages([PageWrite(first)])
    tries = [PageWrite(page_of(1, text), follows=first.id) for text in (b"next", b"late")]
    assert [runs.append_pages([each])[0] for each in tries] == [[True], [False]]
    assert [each.text for each in runs.run_records([page_of(1, b"").id])] == [b"next"]


def test_the_first_writer_of_a_page_wins_and_only_its_tasks_are_stored(log: TaskLog) -> None:
    runs = runs_of(log)
    first = PageWrite(page_of(0, b"first"), summary_of("7", b"one", 1), [run(1, 1)])
    assert runs.run_records([first.page.id]) == runs.summaries(SummaryCursor(), 9, False) == []
    assert runs.append_pages([first])[0] == [True]
    late = PageWrite(page_of(0, b"late"), summary_of("7", b"late", 1), [run(2, 1)])
    assert runs.append_pages([late, PageWrite(None, None, [run(3, 1)])])[0] == [False, True]
    assert runs.run_records([summary_id("7")]) == [first.summary]
    assert runs.append_pages([PageWrite(page_of(1, b"next"), summary_of("7", b"two", 2))])[0] == [True]
    asked = [first.page.id, page_of(1, b"").id, page_of(2, b"").id, summary_id("7")]
    assert sorted(each.text for each in runs.run_records(asked)) == [b"first", b"next", b"two"]
    assert [bool(log.find(number)) for number in (1, 2, 3)] == [True, False, True]


def test_a_late_summary_without_a_page_replaces_no_newer_one(log: TaskLog) -> None:
    runs = runs_of(log)
    for text, pages in ((b"two", 2), (b"three", 3), (b"late", 1)):
        assert runs.append_pages([PageWrite(None, summary_of("7", text, pages))])[0] == [True]
    assert [each.text for each in runs.run_records([summary_id("7")])] == [b"three"]


def test_histories_outlast_results_and_are_listed_until_they_are_dropped(log: TaskLog) -> None:
    runs = runs_of(log)
    summaries = [summary_of(str(at), b"%d" % at, 1, NOW_MS + at // 2) for at in range(5)]
    runs.append_pages([PageWrite(page_of(at, b"page"), each) for at, each in enumerate(summaries)])
    log.keep_results([TaskResult(1, "shop.a", b"1")])
    log.drop_results(1 << 60)
    assert log.kept_results(Ids(((1, 1),))) == []
    assert log.parked("dead", 0, 9) == []
    for newest_first, order in ((True, lambda each: (-each.at_ms, each.id)), (False, lambda each: each.id)):
        listed = []
        cursor = SummaryCursor()
        while some := runs.summaries(cursor, 2, newest_first):
            listed = listed + some
            cursor = SummaryCursor(some[-1].id, some[-1].at_ms)
        assert listed == sorted(summaries, key=order)
    runs.drop_run_records([page_of(0, b"").id, summaries[0].id])
    assert len(runs.summaries(SummaryCursor(), 9, False)) == 4
    assert runs.append_pages([PageWrite(page_of(0, b"again")), PageWrite(page_of(1, b"again"))])[0] == [
        True,
        False,
    ]


def test_a_number_is_compared_only_with_the_task_that_oncekeeper_gave_it_to(log: TaskLog) -> None:
    def signed(batch: TaskBatch, by: str = "shop") -> TaskBatch:
        return msgspec.structs.replace(batch, submitted_ms=5, submitted_by=by)

    log.append([signed(run(1, 3))])
    log.append([signed(run(2, 4, b'{"other": 1}'), with_given_id("curl"))])
    found = log.unbound_tasks(Ids(((2, 3),)), 0)
    tasks = {task for batch in found for task in zip(batch.ids, batch.bodies, strict=True)}
    assert tasks - {(1, b'{"n": 1}')} == {(2, b'{"n": 2}'), (3, b'{"n": 3}')}
