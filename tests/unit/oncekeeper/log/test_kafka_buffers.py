"""What was fetched of one partition and is not taken yet."""

from __future__ import annotations

import pytest

from oncekeeper.dedup.ids import Ids
from oncekeeper.log.items import NotInMemory
from oncekeeper.log.kafka import read_cache
from oncekeeper.log.kafka.buffers import Buffers, MustRejoin, PartitionBuffer
from oncekeeper.log.port import READ_ITEMS_MAX, Fetched
from oncekeeper.message.envelope import TaskBatch


def single(offset: int) -> Fetched:
    batch = TaskBatch(queue="q", handler="h", ids=Ids(((offset + 1, 1),)), bodies=(b"{}",))
    return Fetched(3, offset, batch)


def test_a_read_takes_so_many_items_and_the_next_goes_on_there() -> None:
    buffer = PartitionBuffer(0)
    items = [single(offset) for offset in range(READ_ITEMS_MAX + 7)]
    buffer.add(items)
    first = buffer.read(0, 8192, 10**7)
    assert first == items[:READ_ITEMS_MAX]
    assert [*buffer.take_below(first[-1].end)] == first
    assert buffer.read(first[-1].end, 8192, 10**7) == items[READ_ITEMS_MAX:]
    assert buffer.tasks == 7


def test_a_skip_ends_with_the_ownership_of_its_partition() -> None:
    """The client refuses to begin anew with a partition of another node, and this node would leave the group."""
    buffers = Buffers()
    for number in (1, 2):
        buffers.block(number, 3, 5)
        assert buffers.skip(number)
    buffers.close([1])
    assert buffers.take_skips() == [2]


def after_a_first_read(items: list[Fetched]) -> Buffers:
    buffers = Buffers()
    buffers.open({3: 0}, [])
    buffers.add(3, items, -1)
    assert buffers.read(3, 0, 100, 10**7) == items
    assert buffers.read(3, len(items), 100, 10**7) == []
    return buffers


def test_tasks_are_read_again_from_memory_until_the_position_has_passed_them() -> None:
    items = [single(offset) for offset in range(10)]
    buffers = after_a_first_read(items)
    assert buffers.read(3, 2, 5, 10**7) == items[2:7]
    buffers.commit({3: 4})
    assert buffers.read(3, 4, 100, 10**7) == items[4:]
    with pytest.raises(NotInMemory):
        buffers.read(3, 3, 100, 10**7)


def test_tasks_beyond_the_memory_are_fetched_again_and_none_is_skipped(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(read_cache, "FIRST_READS_BYTES", 1)
    monkeypatch.setattr(read_cache, "PAGES_BYTES", 1)
    items = [single(offset) for offset in range(10)]
    buffers = after_a_first_read(items)
    buffers.add_again(3, 6, items[6:])
    assert buffers.read(3, 0, 100, 10**7) == items[:1]
    buffers.add_again(3, 1, items[1:4])
    assert buffers.read(3, 0, 100, 10**7) == items[:4]
    with pytest.raises(NotInMemory):
        buffers.read(3, 6, 100, 10**7)
    with pytest.raises(MustRejoin, match="lost the waiting task at offset 4"):
        buffers.add_again(3, 4, items[5:])
