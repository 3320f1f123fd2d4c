"""Divides batches into rows, and decides which partition gets which tasks (no I/O).

Tasks with consecutive ids are spread over all partitions, so that one large submit gives work to every node. For
keyed tasks the key decides. Single tasks that come in quick succession are the exception: see ``Turns``.

A task with a rule (``Header.per``) goes to the partition of its value, whatever its id is. The tasks of one value
keep their order there.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby

from oncekeeper.dedup.value_rules import parse_rule
from oncekeeper.message.envelope import BATCH_TASKS_MAX, TaskBatch
from oncekeeper.message.value_keys import partition_of_value, value_keys

ROW_BYTES_MAX = 1024 * 1024
"""A row with several tasks is divided until its bodies fit into this size, because rows are read and written as a
whole."""
RUN_TASKS_MIN = 64
"""The least tasks in a row when a run of ids is spread. Smaller rows would cost more time than the other nodes
save."""
PER_TASKS_MAX = 256
"""The most tasks with ``per`` in a row. A node reads the whole row for each task that has waited in the store."""
STAYS_A_SECOND = 24
"""A busy handler's single tasks move on to the next partition at least this many times per second."""

# From so many tasks a second on, they move less often. Nodes then gather tasks, and each move costs them a claim
# and a settlement more.
FLOOD_TASKS = 400
FLOOD_STAYS = 10

STAY_TASKS_MAX = 256
STREAMS_MAX = 1024
"""For this many handlers a writer remembers how busy they are."""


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
        if batch.ids.keys or batch.per:
            for partition, row in _by_value(batch, partitions) if batch.per else _by_key(batch, partitions):
                yield from ((partition, piece) for piece in _fitting(row))
            continue
        size = min(BATCH_TASKS_MAX, max(RUN_TASKS_MIN, -(-len(batch) // partitions)))
        for at in range(0, len(batch), size):
            for piece in _fitting(batch.part(at, size)):
                yield turn % partitions, piece
                turn += 1


class _Stream:
    """How many single tasks of one handler and queue came lately, and where the next ones go."""

    __slots__ = ("before", "count", "left", "partition", "second")

    def __init__(self) -> None:
        self.second = self.count = self.before = self.left = self.partition = 0


class Turns:
    """Chooses the partitions for one writer.

    Single tasks take the partitions in turn. But those of a busy handler stay in one partition for a while: a
    commit then changes fewer pages, and the node that reads them finds neighbours, which it handles as one batch.
    One stay covers only a small part of the last second's tasks, so that a burst of long tasks still reaches all
    nodes.

    A single task that waits only for the row before it gets the same partition. So one node runs a whole chain.

    ``moves_keys``: whether tasks with keys may stay, too. That needs a log with an index of keys.
    """

    def __init__(self, partitions: int, turn: int, moves_keys: bool) -> None:
        self.partitions = partitions
        self.turn = turn
        self._moves_keys = moves_keys
        self._streams: dict[tuple[str, str], _Stream] = {}

    def rows(
        self, batches: Sequence[TaskBatch], now_ms: int, near: int | None = None
    ) -> list[tuple[int, TaskBatch]]:
        """Returns (partition, row) in order. ``near``: the partition for single tasks."""
        rows: list[tuple[int, TaskBatch]] = []
        for batch in batches:
            is_single = len(batch.bodies) == 1 == len(batch.ids) and (self._moves_keys or not batch.ids.keys)
            if is_single and not batch.per and near is not None:
                rows.append((near % self.partitions, batch))
                continue
            if is_single and not batch.per and rows and batch.after.is_same(rows[-1][1].ids):
                rows.append((rows[-1][0], batch))
                continue
            if is_single and not batch.per and (partition := self._stay(batch, now_ms // 1000)) is not None:
                rows.append((partition, batch))
                continue
            rows += assign((batch,), self.partitions, self.turn)
            if rows and not batch.per:
                self.turn = (rows[-1][0] + 1) % self.partitions
        return rows

    def _stay(self, batch: TaskBatch, second: int) -> int | None:
        """Counts a single task. Returns the partition in which its handler stays; None if the handler is not
        busy."""
        stream = self._streams.get((batch.queue, batch.handler))
        if stream is None:
            if len(self._streams) >= STREAMS_MAX:
                self._streams.clear()
            stream = self._streams[batch.queue, batch.handler] = _Stream()
            stream.partition = self.turn
        if second != stream.second:
            stream.before = stream.count if second == stream.second + 1 else 0
            stream.second = second
            stream.count = 0
            stream.left = 0
        stream.count += 1
        if not stream.left:
            rate = max(stream.count, stream.before)
            stream.left = min(STAY_TASKS_MAX, rate // (STAYS_A_SECOND if rate < FLOOD_TASKS else FLOOD_STAYS))
            if not stream.left:
                return None
            stream.partition = (stream.partition + 1) % self.partitions
        stream.left -= 1
        return stream.partition


def _by_key(batch: TaskBatch, partitions: int) -> Iterator[tuple[int, TaskBatch]]:
    return _picked(batch, [partition_of_key(key, partitions) for key in batch.ids.keys], BATCH_TASKS_MAX)


def _by_value(batch: TaskBatch, partitions: int) -> Iterator[tuple[int, TaskBatch]]:
    if (rule := parse_rule(batch.per)) is None:
        raise ValueError(f"per={batch.per!r} of {batch.handler} is no valid rule")
    keys = value_keys(rule, batch.handler, batch.bodies)
    if len(keys) == 1:
        yield partition_of_value(keys[0], partitions), batch
        return
    chosen = [*map({key: partition_of_value(key, partitions) for key in set(keys)}.__getitem__, keys)]
    if batch.ids.keys and len(chosen) > 1:
        yield from _picked(batch, chosen, PER_TASKS_MAX)
        return
    at = 0
    for partition, neighbours in groupby(chosen):  # a row has consecutive ids
        end = at + len([*neighbours])
        for start in range(at, end, PER_TASKS_MAX):
            yield partition, batch.part(start, min(PER_TASKS_MAX, end - start))
        at = end


def _picked(batch: TaskBatch, chosen: Sequence[int], tasks_max: int) -> Iterator[tuple[int, TaskBatch]]:
    """Yields the rows of keyed tasks. ``chosen`` has the partition of each task."""
    positions: dict[int, list[int]] = {}
    for at, partition in enumerate(chosen):
        positions.setdefault(partition, []).append(at)
    for partition, ats in sorted(positions.items()):
        for start in range(0, len(ats), tasks_max):
            yield partition, batch.picked(ats[start : start + tasks_max])


def _fitting(batch: TaskBatch) -> Iterator[TaskBatch]:
    if len(batch) > 1 and sum(map(len, batch.bodies)) > ROW_BYTES_MAX:
        half = len(batch) // 2
        yield from _fitting(batch.part(0, half))
        yield from _fitting(batch.part(half, len(batch) - half))
    else:
        yield batch
