"""When a node reads on in its partitions, while tasks are appended and the log has gaps."""

from __future__ import annotations

from oncekeeper.dedup.ids import Ids
from oncekeeper.log.port import Gap
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.coordinator.base.messages import Read, WasRead
from oncekeeper.node.coordinator.base.partitions import Partitions
from oncekeeper.node.coordinator.base.settings import CoordinatorSettings
from oncekeeper.node.coordinator.base.slices import TaskSlice, stream_name


def owning(position: int) -> Partitions:
    partitions = Partitions(CoordinatorSettings(node="n1"))
    partitions.assign({0: position})
    return partitions


def next_reads(partitions: Partitions) -> list[int]:
    """The offsets at which a node with free workers reads next."""
    return [read.offset for read in partitions.reads(1000, lambda _: True, lambda *_: 0)]


def answer(partitions: Partitions, read: Read, *gaps: Gap) -> None:
    end = gaps[-1].end if gaps else read.offset
    assert partitions.was_read(WasRead(read.partition, read.epoch, gaps, end, exhausted=not gaps))
    for gap in gaps:
        partitions.passed(read.partition, gap)


def test_tasks_that_are_appended_while_the_end_is_read_are_read_at_once() -> None:
    partitions = owning(5)
    (read,) = partitions.reads(1000, lambda _: True, lambda *_: 0)
    partitions.more(frozenset({0}))
    answer(partitions, read)
    (read,) = partitions.reads(1000, lambda _: True, lambda *_: 0)
    assert read.offset == 5
    answer(partitions, read)
    assert next_reads(partitions) == []


def test_the_position_passes_no_task_that_was_left_in_the_log_or_taken_back() -> None:
    partitions = owning(5)
    batch = TaskBatch(queue="q", handler="h", ids=Ids(((1, 10),)), bodies=(b"{}",) * 10)
    piece = TaskSlice(0, partitions.epochs()[0], 5, batch, 0, 10)
    partitions.leave(piece.part(2, 8))
    partitions.settled(piece.part(0, 2))
    assert partitions.moved() == {0: 7}
    partitions.take_back(0, stream_name(batch), [piece.part(2, 3)], 10, 0)
    partitions.settled(piece.part(3, 2))
    assert partitions.moved() == {}
    partitions.settled(piece.part(2, 1))
    assert partitions.moved() == {0: 10}


def test_a_gap_behind_an_open_task_takes_no_room_of_the_tasks_in_memory() -> None:
    partitions = owning(5)  # the task at 5 runs on for long
    first = Gap(0, 6, 10**9)
    for gap in (first, Gap(0, first.end + 10, 10**9)):  # ten more tasks in between
        (read,) = partitions.reads(1000, lambda _: True, lambda *_: 0)
        answer(partitions, read, gap)
    assert next_reads(partitions) == [gap.end]
    assert partitions.moved() == {}
