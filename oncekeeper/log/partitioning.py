"""Divides batches into rows, and decides which partition gets which tasks (pure).

Tasks with consecutive ids are spread over all partitions, so that one large submit gives work to every node. For
keyed tasks the key decides. So two submits with the same key go to the same partition.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from oncekeeper.message.envelope import BATCH_TASKS_MAX, TaskBatch

ROW_BYTES_MAX = 1024 * 1024
"""A row with several tasks is divided until its bodies fit into this size, because rows are read and written as a
whole."""
RUN_TASKS_MIN = 64
"""The least tasks in a row when a run of ids is spread. Smaller rows would cost more time than the other nodes
save."""


def partition_of_key(key: bytes, partitions: int) -> int:
    """Returns the partition of a keyed id. The id is a digest, so a part of it can serve as a hash."""
    return int.from_bytes(key[:8], "big") % partitions


def assign(batches: Sequence[TaskBatch], partitions: int, turn: int) -> Iterator[tuple[int, TaskBatch]]:
    """Yields (partition, row) in order. Runs of ids are given to the partitions in turn, beginning with
    ``turn``."""
    for batch in batches:
        if len(batch.ids) != len(batch.bodies) or len(batch.ids.runs) + bool(batch.ids.keys) != 1:
            raise ValueError(
                f"a batch has one run of ids or keys only, and a body for each: {len(batch.ids.runs)} runs, "
                f"{len(batch.ids.keys)} keys, {len(batch.bodies)} bodies"
            )
        if batch.ids.keys:
            for partition, row in _by_key(batch, partitions):
                yield from ((partition, piece) for piece in _fitting(row))
            continue
        size = min(BATCH_TASKS_MAX, max(RUN_TASKS_MIN, -(-len(batch) // partitions)))
        for at in range(0, len(batch), size):
            for piece in _fitting(batch.part(at, size)):
                yield turn % partitions, piece
                turn += 1


def _by_key(batch: TaskBatch, partitions: int) -> Iterator[tuple[int, TaskBatch]]:
    places: dict[int, list[int]] = {}
    for at, key in enumerate(batch.ids.keys):
        places.setdefault(partition_of_key(key, partitions), []).append(at)
    for partition, ats in sorted(places.items()):
        for start in range(0, len(ats), BATCH_TASKS_MAX):
            yield partition, batch.picked(ats[start : start + BATCH_TASKS_MAX])


def _fitting(batch: TaskBatch) -> Iterator[TaskBatch]:
    if len(batch) > 1 and sum(map(len, batch.bodies)) > ROW_BYTES_MAX:
        half = len(batch) // 2
        yield from _fitting(batch.part(0, half))
        yield from _fitting(batch.part(half, len(batch) - half))
    else:
        yield batch
