"""What every store of delayed tasks promises, as tests that a module takes by ``from … import *``.

It gives them the fixture ``log``, and ``copies`` if the store has messages of its own, and needs none of the log's
any more.
"""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from oncekeeper.dedup.ids import Ids, keyed_id
from oncekeeper.encryption.keyring import KeyMissing
from oncekeeper.log.delay_port import (
    ENQUEUE,
    RUN,
    Deferral,
    LinesInStore,
    LogPosition,
    WaitRow,
    WaitStore,
    enqueued,
    reserved_values,
    tag_of,
    when_admitted,
    when_executed,
    when_resumed,
)
from oncekeeper.log.locating import locate, locate_one, message_of
from oncekeeper.log.pages import PartitionCursor, StoreCursor, StoredPartitionCursor
from oncekeeper.log.port import Fetched, Located, ParkedTask
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.wire import encode_task

NOW_MS = 1_800_000_000_000
FAR_MS = NOW_MS + 10**12
Log = Any  # a TaskLog with ``delays``


class Clock:
    now_ms = NOW_MS

    def __call__(self) -> int:
        return self.now_ms


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def copies() -> bool:
    return False


def batch(start: int, count: int, due_ms: int = NOW_MS) -> TaskBatch:
    bodies = tuple(b'{"n":%d}' % n for n in range(start, start + count))
    return TaskBatch(queue="q", handler="h", ids=Ids(((start, count),)), bodies=bodies, due_ms=due_ms)


def submit(log: Log, start: int, count: int, due_ms: int, then: str = RUN) -> list[Deferral]:
    """Append tasks, and what their owner says once it has read them."""
    return [
        Deferral(item.partition, item.base, due_ms, then, item.batch)
        for place in log.append([batch(start, count, due_ms)])
        for item in log.read(place.partition, place.base, place.count, 10**9)[:1]
        if isinstance(item, Fetched)
    ]


def delayed(log: Log, start: int, count: int, due_ms: int, then: str = RUN) -> WaitRow:
    (task,) = submit(log, start, count, due_ms, then)
    log.delays.defer([task])
    return WaitRow(due_ms, task.partition, task.offset, count, then)


def everything(log: Log) -> list[WaitRow]:
    return joined(log.delays.due(log.ends(), FAR_MS, None, 10**6))


def joined(rows: list[WaitRow]) -> list[WaitRow]:
    """Neighbours as one: in how many pieces a store learns of what was written at once is not promised."""
    found: list[WaitRow] = []
    for row in rows:
        last = found[-1] if found else None
        if last and (last.due_ms, last.partition, last.end, last.then) == (
            row.due_ms, row.partition, row.offset, row.then,
        ):  # fmt: skip
            found[-1] = msgspec.structs.replace(last, count=last.count + row.count)
        else:
            found.append(row)
    return found


def one_by_one(batches: list[TaskBatch]) -> list[TaskBatch]:
    """Each task by itself, for the same reason as ``joined``."""
    return [each.part(at, 1) for each in batches for at in range(len(each))]


def ids_of(log: Log, rows: list[WaitRow]) -> list[int]:
    found: list[int] = []
    for _, item in log.delays.fetch(rows):
        assert isinstance(item, Fetched)
        found += [task_id for task_id in item.batch.ids if isinstance(task_id, int)]
    return found


def test_a_new_store_of_delayed_tasks_is_empty(log: Log) -> None:
    assert isinstance(log.delays, WaitStore)
    assert (everything(log), log.delays.counts(), log.delays.find(1)) == ([], {}, [])


def test_what_was_deferred_is_found_whole_with_its_message(log: Log) -> None:
    row = delayed(log, 100, 20, NOW_MS + 5, ENQUEUE)
    assert everything(log) == [row]
    assert log.delays.counts() == {row.partition: 20}
    found = log.delays.fetch([row])
    whole = batch(100, 20, NOW_MS + 5)
    assert joined([part for part, _ in found]) == [row]
    for part, item in found:
        cut = whole.part(part.offset - row.offset, part.count)
        assert item == Fetched(row.partition, part.offset, cut)
    assert log.delays.find(107) == [WaitRow(NOW_MS + 5, row.partition, row.offset + 7, 1, ENQUEUE)]


def test_only_what_is_due_by_then_and_of_these_partitions_is_given(log: Log) -> None:
    first, second, third = (delayed(log, 1 + 10 * n, 1, NOW_MS + n) for n in range(3))
    assert log.delays.due(log.ends(), NOW_MS + 1, None, 10) == [first, second]
    assert log.delays.due([third.partition], FAR_MS, None, 10) == [third]
    assert log.delays.due([], FAR_MS, None, 10) == []


def test_people_are_shown_the_delayed_tasks_of_all_queues(log: Log) -> None:
    rows = [delayed(log, 1, 2, NOW_MS), delayed(log, 10, 1, NOW_MS + 1)]  # not of the queue "default"
    found, following = StoreCursor(10).read(log)
    assert (joined([row for _, row in found]), following) == (rows, None)


def stored_ids(store: Any, partition: int) -> list[int]:
    cursor = StoredPartitionCursor(partition, 4)
    found = []
    while cursor is not None:
        page, cursor = cursor.read(SimpleNamespace(delays=store))
        found += [task_id for item, _ in page for task_id in item.batch.ids]
    return found


def test_a_stored_partition_is_read_in_the_order_of_its_offsets(log: Log) -> None:
    row = delayed(log, 1, 12, NOW_MS)
    for at in (1, 2, 3, 7, 11):
        log.delays.move([LogPosition(row.partition, row.offset + at)], NOW_MS - at)
    assert [each for at in log.ends() for each in stored_ids(log.delays, at)] == [*range(1, 13)]
    of_another_package = SimpleNamespace(due=log.delays.due, fetch=log.delays.fetch)
    assert sorted(stored_ids(of_another_package, row.partition)) == [*range(1, 13)]


def test_tasks_that_move_while_their_partition_is_read_are_found_once(log: Log) -> None:
    row = delayed(log, 1, 12, NOW_MS)
    changes = [
        lambda: log.delays.move([LogPosition(row.partition, row.offset + 2)], NOW_MS - 5),
        lambda: log.delays.drop([LogPosition(row.partition, row.offset + 5)]),
        lambda: log.delays.move([LogPosition(row.partition, row.offset + 11)], when_resumed("q")),
    ]

    def fetch(*given):
        if changes:
            changes.pop(0)()
        return log.delays.fetch(*given)

    store = SimpleNamespace(rows_from=log.delays.rows_from, fetch=fetch)
    assert (stored_ids(store, row.partition), changes) == ([1, 2, 3, 4, 5, 7, 8, 9, 10, 11, 12], [])


def test_a_page_of_stored_tasks_may_begin_inside_of_a_row(log: Log) -> None:
    """On Kafka, a move may join the last row of one page with the first of the next."""
    row = delayed(log, 1, 12, NOW_MS)
    assert ids_of(log, log.delays.rows_from(row.partition, row.offset + 9, 5)) == [10, 11, 12]
    assert log.delays.rows_from(row.partition, row.end, 5) == []


def test_a_stored_task_without_its_encryption_key_is_not_skipped(log: Log) -> None:
    row = delayed(log, 1, 6, NOW_MS)
    log.delays.move([LogPosition(row.partition, row.offset + 1)], NOW_MS + 1)

    def fetch(rows, *more):
        if any(each.due_ms != NOW_MS for each in rows):
            raise KeyMissing("the key is missing")
        return log.delays.fetch(rows, *more)

    store = SimpleNamespace(rows_from=log.delays.rows_from, fetch=fetch)
    with pytest.raises(KeyMissing):
        stored_ids(store, row.partition)


def test_a_task_is_located_on_its_whole_way(log: Log) -> None:
    (task,) = submit(log, 1, 1, NOW_MS, ENQUEUE)
    first = Located(task.partition, task.offset, task.batch)
    assert [each.current for each in locate(log, [1, 2]).values()] == [first, None]

    log.delays.defer([task])
    row = WaitRow(NOW_MS, task.partition, task.offset, 1, ENQUEUE)
    entries, _ = PartitionCursor(task.partition, task.offset, 10, 1 << 20, with_rows=True).read(log)
    assert [each.row for each in entries] == [row]
    log.commit(log.ends())
    stored = locate(log, [1], scan=False)[1]
    assert (stored.current, stored.entries, message_of(1, log)) == (row, [first], task.batch)

    (again,) = log.delays.enqueue([row])
    assert locate_one(1, log).current == Located(again.partition, again.base, enqueued(task.batch))

    log.park([ParkedTask("dead", 1, encode_task(task.batch), "failed", NOW_MS)])
    log.commit(log.ends())
    assert (locate_one(1, log).current, message_of(1, log)) == (None, task.batch)


def test_pages_follow_the_due_order_over_all_partitions_and_miss_nothing(log: Log) -> None:
    draw = random.Random(5)
    rows = [delayed(log, 1 + 10 * n, draw.randint(1, 3), NOW_MS + draw.randrange(8)) for n in range(60)]
    paged: list[WaitRow] = []
    while page := log.delays.due(log.ends(), FAR_MS, paged[-1] if paged else None, 7):
        assert len(page) <= 7
        paged += page
    assert joined(paged) == joined(sorted(rows))


def test_what_stands_at_places_is_told_whatever_time_it_waits_for(log: Log) -> None:
    row = delayed(log, 10, 6, NOW_MS + 50)
    log.delays.move([LogPosition(row.partition, row.offset + 2)], NOW_MS + 90)
    log.delays.drop([LogPosition(row.partition, row.offset + 4)])
    found = log.delays.standing(LogPosition(row.partition, row.offset + 1, 4))
    assert [(r.offset - row.offset, r.count, r.due_ms - NOW_MS) for r in found] == [
        (1, 1, 50),
        (2, 1, 90),
        (3, 1, 50),
    ]
    assert log.delays.standing(LogPosition(row.partition, row.offset + 6, 9)) == []
    assert log.delays.standing(LogPosition((row.partition + 1) % log.partitions, row.offset, 6)) == []


def test_what_is_enqueued_stands_at_the_end_of_its_partition_and_waits_no_more(log: Log) -> None:
    row = delayed(log, 10, 3, NOW_MS + 50, ENQUEUE)
    other = delayed(log, 50, 1, NOW_MS + 60)
    end = log.ends()[row.partition]
    appended = log.delays.enqueue([row])
    assert (appended[0].base, sum(place.count for place in appended)) == (end, 3)
    again = enqueued(batch(10, 3, due_ms=NOW_MS + 50))
    (read,) = log.read(row.partition, end, 10, 10**6)
    assert isinstance(read, Fetched)
    assert read == Fetched(row.partition, end, again, read.stored_ms)
    assert everything(log) == [other]
    assert log.delays.enqueue([row]) == [], "it is not there any more"
    assert log.ends()[row.partition] == end + 3


def test_what_was_moved_and_is_enqueued_tells_by_which_time(log: Log) -> None:
    row = delayed(log, 10, 3, NOW_MS + 50, ENQUEUE)
    log.delays.move([LogPosition(row.partition, row.offset, 3)], NOW_MS + 20)
    end = log.ends()[row.partition]
    log.delays.enqueue([msgspec.structs.replace(row, due_ms=NOW_MS + 20)])
    again = enqueued(batch(10, 3), NOW_MS + 20)
    (read,) = log.read(row.partition, end, 10, 10**6)
    assert isinstance(read, Fetched)
    assert read == Fetched(row.partition, end, again, read.stored_ms)


@pytest.mark.parametrize("own_ms", [0, NOW_MS])
def test_tasks_keep_their_own_due_time_whatever_they_wait_for(log: Log, own_ms: int) -> None:
    (task,) = submit(log, 10, 3, own_ms)
    place = LogPosition(task.partition, task.offset, 3)
    log.delays.defer([msgspec.structs.replace(task, due_ms=when_admitted(bytes(16)))])
    for due_ms in (NOW_MS + 50, when_resumed("q"), NOW_MS, when_executed(7, False), NOW_MS + 60):
        found = log.delays.fetch(log.delays.standing(place))
        assert one_by_one([item.batch for _, item in found]) == one_by_one([task.batch])
        assert log.delays.move([place], due_ms) == 3


def test_a_task_with_an_order_is_found_by_its_value_whatever_it_waits_for(log: Log) -> None:
    ordered = msgspec.structs.replace(batch(10, 2), bodies=(b'{"n":7}',) * 2, per="n ordered=n")
    (place,) = log.append([ordered])
    line = when_admitted(reserved_values(ordered)[0])
    other = when_admitted(bytes(16))
    tasks, end = (LogPosition(place.partition, place.base + at, 2 - at) for at in (0, 2))

    def reserved(below=end, until_ms=NOW_MS):
        found = log.delays.reservations(below, line, until_ms)
        assert {each.tag for each in found} == {tag_of(reserved_values(ordered)[0])}
        assert all(each.row.offset <= each.offset < each.row.end for each in found)
        return [(each.offset - place.base, each.row.due_ms) for each in found]

    assert log.delays.lines(place.partition, [line]) == LinesInStore()
    for _ in range(2):
        log.delays.defer([Deferral(place.partition, place.base, NOW_MS, RUN, ordered)])
    assert log.delays.lines(place.partition, [line, other]) == LinesInStore(set(), {line}, False)
    assert (log.delays.counts(), len(everything(log))) == ({place.partition: 2}, 1)
    assert reserved(until_ms=NOW_MS - 1) == [(0, NOW_MS)]
    assert reserved(LogPosition(place.partition, place.base + 1)) == [(0, NOW_MS)]
    for due_ms in (NOW_MS - 5, when_executed(7, False), line + 1):
        log.delays.move([tasks], due_ms)
        assert reserved() == [(0, due_ms), (1, due_ms)]
    assert log.delays.lines(place.partition, [other, line]) == LinesInStore({line}, {line}, False)
    log.delays.drop([LogPosition(place.partition, place.base)])
    assert reserved() == [(1, line + 1)]
    log.delays.drop([tasks])
    assert log.delays.lines(place.partition, [line]) == LinesInStore()


def test_what_somebody_else_moved_meanwhile_is_not_moved_by_the_time_it_had(log: Log) -> None:
    row = delayed(log, 10, 3, NOW_MS + 50)
    log.delays.move([LogPosition(row.partition, row.offset + 1)], NOW_MS + 90)
    assert log.delays.move([LogPosition(row.partition, row.offset, 3)], NOW_MS + 70, NOW_MS + 50) == 2
    waiting = sorted((each.offset - row.offset, each.due_ms - NOW_MS) for each in everything(log))
    assert waiting == [(0, 70), (1, 90), (2, 70)]


def test_what_was_moved_is_neither_fetched_nor_enqueued_by_its_old_time(log: Log) -> None:
    row = delayed(log, 10, 3, NOW_MS + 50)
    log.delays.move([LogPosition(row.partition, row.offset, 3)], NOW_MS + 90)
    assert log.delays.fetch([row]) == []
    assert log.delays.enqueue([row]) == []
    assert log.delays.counts() == {row.partition: 3}


def test_what_is_left_of_a_row_is_enqueued_and_the_rest_of_it_is_not(log: Log) -> None:
    row = delayed(log, 10, 5, NOW_MS + 50, ENQUEUE)
    log.delays.drop([LogPosition(row.partition, row.offset + 1)])
    log.delays.move([LogPosition(row.partition, row.offset + 3)], NOW_MS + 90)
    appended = log.delays.enqueue([row])
    assert [place.count for place in appended] == [1, 1, 1]
    found = [log.read(place.partition, place.base, 1, 1)[0] for place in appended]
    assert [list(item.batch.ids) for item in found if isinstance(item, Fetched)] == [[10], [12], [14]]
    assert everything(log) == [WaitRow(NOW_MS + 90, row.partition, row.offset + 3, 1, ENQUEUE)]


def test_a_keyed_task_is_found_by_its_id(log: Log) -> None:
    ids = Ids(keys=tuple(keyed_id("q", f"k{n}") for n in range(9)))
    tasks = []
    for place in log.append([TaskBatch(queue="q", handler="h", ids=ids, bodies=(b"{}",) * 9)]):
        (item,) = log.read(place.partition, place.base, place.count, 10**6)
        assert isinstance(item, Fetched)
        tasks.append(Deferral(item.partition, item.base, NOW_MS, RUN, item.batch))
    log.delays.defer(tasks)
    assert log.delays.having_rows([keyed_id("q", "other"), *ids.keys[:3], 7]) == set(ids.keys[:3])
    for key in ids.keys:
        (found,) = log.delays.find(key)
        assert log.delays.drop([LogPosition(found.partition, found.offset)]) == 1
        assert log.delays.find(key) == []
    assert everything(log) == []


def test_retention_spares_what_is_delayed_and_takes_it_when_it_is_dropped(
    log: Log, clock: Clock, copies: bool
) -> None:
    row = delayed(log, 10, 3, NOW_MS + 50)
    log.append([batch(1000 + n, 1) for n in range(8)])
    log.commit(log.ends())
    assert log.retain(0, NOW_MS + 10**9) == (11 if copies else 8)
    assert ids_of(log, [row]) == [10, 11, 12]
    log.delays.drop([LogPosition(row.partition, row.offset, 2)])
    assert log.retain(0, NOW_MS + 10**9) == 0
    assert ids_of(log, [row]) == [12]
    log.delays.drop([LogPosition(row.partition, row.offset + 2)])
    assert log.retain(0, NOW_MS + 10**9) == (0 if copies else 3)
    assert log.find(10) == []


def test_any_sequence_leaves_what_a_dictionary_of_tasks_would(log: Log) -> None:
    draw = random.Random(11)
    tasks = [task for n in range(12) for task in submit(log, 1 + 100 * n, 20, NOW_MS)]
    model: dict[tuple[int, int], int] = {}
    for _ in range(150):
        task = draw.choice(tasks)
        at = draw.randrange(20)
        count = draw.randint(1, 20 - at)
        place = LogPosition(task.partition, task.offset + at, count)
        keys = [(place.partition, place.offset + n) for n in range(count)]
        due_ms = NOW_MS + draw.randrange(5)
        what = draw.choice(["defer", "drop", "move"])
        if what == "defer":
            part = msgspec.structs.replace(
                task, offset=place.offset, due_ms=due_ms, batch=task.batch.part(at, count)
            )
            log.delays.defer([part, part])
            model |= {key: due_ms for key in keys if key not in model}
        elif what == "drop":
            assert log.delays.drop([place, place]) == sum(model.pop(key, None) is not None for key in keys)
        else:
            standing = [key for key in keys if key in model]
            assert log.delays.move([place], due_ms) == len(standing)
            model |= dict.fromkeys(standing, due_ms)
        rows = everything(log)
        shown = {(row.partition, row.offset + n): row.due_ms for row in rows for n in range(row.count)}
        assert shown == model
        assert len(shown) == sum(row.count for row in rows), "rows overlap"
        assert sum(log.delays.counts().values()) == len(model)
    assert sorted(ids_of(log, everything(log))) == sorted(
        next(iter(task.batch.ids)) + offset - task.offset  # type: ignore[operator]
        for task in tasks
        for partition, offset in model
        if partition == task.partition and 0 <= offset - task.offset < 20
    )


def test_neighbouring_single_tasks_are_fetched_and_dropped_each_by_its_own_row(log: Log) -> None:
    batches = [batch(1 + 10 * at, 3 if at == 6 else 1) for at in range(12)]
    batches[9] = msgspec.structs.replace(batches[9], bodies=(b'{"x":"%s"}' % (b"x" * 20_000),))
    places = log.append_to([(0, each) for each in batches])
    tasks = [Deferral(0, place.base, NOW_MS, RUN, each) for place, each in zip(places, batches, strict=True)]
    log.delays.defer(tasks)
    rows = [WaitRow(NOW_MS, 0, task.offset, len(task.batch)) for task in tasks]
    assert log.delays.move([LogPosition(0, rows[4].offset)], NOW_MS + 1) == 1
    assert log.delays.drop([LogPosition(0, rows[1].offset, 2), LogPosition(0, rows[10].offset)]) == 3
    kept = (0, 3, 5, 6, 7, 8, 9, 11)
    found = log.delays.fetch(rows)
    of_three = [row for row, _ in found if rows[6].offset <= row.offset < rows[6].end]
    assert joined(of_three) == [rows[6]]
    assert [row for row, _ in found] == [row for n in kept for row in (of_three if n == 6 else [rows[n]])]
    assert one_by_one([item.batch for _, item in found]) == one_by_one([batches[n] for n in kept])
    assert log.delays.fetch(rows, 10_000)[-1][0] == rows[9]
    assert log.delays.counts() == {0: 11}
