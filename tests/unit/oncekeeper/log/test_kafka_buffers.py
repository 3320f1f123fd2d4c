"""What was fetched of one partition and is not taken yet."""

from __future__ import annotations

from oncekeeper.dedup.ids import Ids
from oncekeeper.log.kafka.buffers import Buffers, PartitionBuffer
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
