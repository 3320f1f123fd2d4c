"""Divides batches into rows, and decides which partition gets which tasks (pure).

Tasks with consecutive ids are spread over all partitions, so that one large submit gives work to every node. For
keyed tasks the key decides. Single tasks that come in quick succession are the exception: see ``Turns``.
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
STAYS_A_SECOND = 24
"""A busy handler's single tasks move on to the next partition at least this many times per second."""
STAY_TASKS_MAX = 256
LINES_MAX = 1024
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
        if batch.ids.keys:
            for partition, row in _by_key(batch, partitions):
                yield from ((partition, piece) for piece in _fitting(row))
            continue
        size = min(BATCH_TASKS_MAX, max(RUN_TASKS_MIN, -(-len(batch) // partitions)))
        for at in range(0, len(batch), size):
            for piece in _fitting(batch.part(at, size)):
                yield turn % partitions, piece
                turn += 1


class _Line:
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

    ``moves_keys``: whether tasks with keys may stay, too. That needs a log with an index of keys.
    """

    def __init__(self, partitions: int, turn: int, moves_keys: bool) -> None:
        self.partitions = partitions
        self.turn = turn
        self._moves_keys = moves_keys
        self._lines: dict[tuple[str, str], _Line] = {}

    def rows(self, batches: Sequence[TaskBatch], now_ms: int) -> list[tuple[int, TaskBatch]]:
        """Returns (partition, row) in order."""
        rows: list[tuple[int, TaskBatch]] = []
        for batch in batches:
            is_single = len(batch.bodies) == 1 == len(batch.ids) and (self._moves_keys or not batch.ids.keys)
            if is_single and (partition := self._stay(batch, now_ms // 1000)) is not None:
                rows.append((partition, batch))
                continue
            rows += assign((batch,), self.partitions, self.turn)
            if rows:
                self.turn = (rows[-1][0] + 1) % self.partitions
        return rows

    def _stay(self, batch: TaskBatch, second: int) -> int | None:
        """Counts a single task. Returns the partition in which its handler stays; None if the handler is not
        busy."""
        line = self._lines.get((batch.queue, batch.handler))
        if line is None:
            if len(self._lines) >= LINES_MAX:
                self._lines.clear()
            line = self._lines[batch.queue, batch.handler] = _Line()
            line.partition = self.turn
        if second != line.second:
            line.before = line.count if second == line.second + 1 else 0
            line.second, line.count, line.left = second, 0, 0
        line.count += 1
        if not line.left:
            line.left = min(STAY_TASKS_MAX, max(line.count, line.before) // STAYS_A_SECOND)
            if not line.left:
                return None
            line.partition = (line.partition + 1) % self.partitions
        line.left -= 1
        return line.partition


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
