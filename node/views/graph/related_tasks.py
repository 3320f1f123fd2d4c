"""Finds the tasks in the log that have a relation: they come after other tasks, or another task has submitted them.

A message names only the way back, and nothing indexes the way forwards, so that running tasks pay nothing for it.
When a person asks, the node reads the log in blocks of offsets: first those that were stored near the times of
the task, and then further and further away, until it has read all or reached a bound. The log only grows at its
end, so the node keeps what it has found, and the next search reads only what is new.
"""

from __future__ import annotations

import asyncio
import heapq
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import islice
from typing import NamedTuple

import msgspec

from oncekeeper.dedup.ids import Ids, TaskId
from oncekeeper.log.port import Fetched, TaskLog, bytes_of
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.parent_names import parent_of
from oncekeeper.node.api import LedgerAndLog
from oncekeeper.node.views.task.id_sets import IdSet
from oncekeeper.submits.parent import hides_parent

BLOCK = 1024
BLOCKS_MAX = 4096
ROWS_MAX = 200_000
"""The most rows of the log that one answer is made from. Each ROW_BYTES of arguments count as another row."""
ROW_BYTES = 4096
ENTRIES_MAX = 50_000
"""The most runs of ids and keys that one answer is made from. The node keeps about twice as many."""
READ_S = 0.7
"""How long one search reads. The next search goes on from there."""
KEPT_S = 600.0
_READ_BYTES = 1 << 20
_BACKWARDS = 3  # most relations are stored after the task, so a search goes forwards this much faster


class Related(msgspec.Struct, frozen=True):
    """Tasks of one handler that have the same relations."""

    handler: str
    queue: str = ""
    parent: TaskId | None = None
    after: Ids = Ids()
    if_fails: str = ""
    ids: Ids = Ids()

    def as_message(self) -> TaskBatch:
        return TaskBatch(
            queue=self.queue,
            handler=self.handler,
            ids=self.ids,
            bodies=(),
            after=self.after,
            if_fails=self.if_fails,
        )


def related_of(batch: TaskBatch, cluster_id: str) -> Related:
    parent = parent_of(batch.submitted_by, cluster_id)
    return Related(batch.handler, batch.queue, parent, batch.after, batch.if_fails, batch.ids)


class _Block(NamedTuple):
    until: int  # the offset up to which it was read
    related: tuple[Related, ...] = ()
    rows: int = 0
    entries: int = 0
    has_holes: bool = False
    hidden_s: frozenset[int] = frozenset()


class FoundRelations(msgspec.Struct):
    related: list[Related] = []
    offsets_read: int = 0
    offsets: int = 0
    """How many the log has."""
    goes_on: bool = False
    """Whether the time ran out, so that the next search will read more."""
    has_holes: bool = False
    """Whether the log has deleted tasks."""
    hidden_s: set[int] = set()
    """The seconds (epoch) in which a worker submitted tasks without naming their parent."""


class RelatedTasks:
    """What one node has found so far. Use it on the event loop."""

    def __init__(self) -> None:
        self.singles: dict[TaskId, Related] = {}
        """Tasks that were looked up by their id."""
        self._blocks: dict[tuple[int, int], _Block] = {}
        self._stored_ms: dict[tuple[int, int], int] = {}  # of the first task of a block
        self._since_s = time.monotonic()
        self._turn = asyncio.Lock()

    async def search(self, node: LedgerAndLog, cluster_id: str, times_ms: Sequence[int]) -> FoundRelations:
        """``times_ms``: near which times it begins (epoch). Raises LogUnusable."""
        async with self._turn:
            self._forget_if_due()
            ends = await node.with_log(lambda log: log.ends())
            found = FoundRelations()
            orders = []
            for partition, end in ends.items():
                first = await node.with_log(partial(_first, partition, 0)) if end else None
                low = end if first is None else first[0]
                found.has_holes |= low > 0
                found.offsets += end - low
                if low < end:
                    numbers = range(low // BLOCK, (end - 1) // BLOCK + 1)
                    starts = {await self._block_at(node, partition, numbers, each) for each in times_ms}
                    orders += [each for at in starts for each in _outwards(partition, at, numbers, low)]
            await self._read(node, partial(_extended, cluster_id), heapq.merge(*orders), ends, found)
            return found

    def _forget_if_due(self) -> None:
        entries = sum(block.entries + len(block.hidden_s) for block in self._blocks.values())
        is_full = entries > 2 * ENTRIES_MAX or len(self._blocks) + len(self.singles) > 4 * BLOCKS_MAX
        if is_full or time.monotonic() > self._since_s + KEPT_S:
            self._blocks = {}
            self._stored_ms = {}
            self.singles = {}
            self._since_s = time.monotonic()

    async def _block_at(self, node: LedgerAndLog, partition: int, numbers: range, at_ms: int) -> int:
        """Returns the last block that was begun before this time, or else the first."""
        low = numbers[0]
        high = numbers[-1]
        while low < high:
            middle = (low + high + 1) // 2
            if (partition, middle) not in self._stored_ms:
                first = await node.with_log(partial(_first, partition, middle * BLOCK))
                self._stored_ms[partition, middle] = 0 if first is None else first[1]
            low, high = (middle, high) if self._stored_ms[partition, middle] < at_ms else (low, middle - 1)
        return low

    async def _read(
        self,
        node: LedgerAndLog,
        extended: Callable[[int, _Block, int, TaskLog], _Block],
        order: Iterator[tuple[int, int, int, int]],
        ends: dict[int, int],
        found: FoundRelations,
    ) -> None:
        seen: set[tuple[int, int]] = set()
        rows = entries = 0
        left_s = READ_S
        for _, partition, number, start in order:
            if (key := (partition, number)) in seen:
                continue
            if len(seen) == BLOCKS_MAX or rows >= ROWS_MAX or entries >= ENTRIES_MAX:
                return
            seen.add(key)
            end = min((number + 1) * BLOCK, ends[partition])
            block = self._blocks.get(key, _Block(start))
            while block.until < end and rows + block.rows < ROWS_MAX:
                if left_s <= 0:
                    found.goes_on = True
                    break
                began_s = time.monotonic()
                block = self._blocks[key] = await node.with_log(partial(extended, partition, block, end))
                left_s -= time.monotonic() - began_s
            rows = rows + block.rows
            entries = entries + block.entries
            found.related += block.related
            found.offsets_read += max(0, min(block.until, end) - start)
            found.has_holes |= block.has_holes
            found.hidden_s |= block.hidden_s


def _outwards(partition: int, at: int, numbers: range, low: int) -> list[Iterator[tuple[int, int, int, int]]]:
    """Returns the blocks after and before block ``at``: distance, partition, number, and first offset of each."""

    def walk(some: range, step: int) -> Iterator[tuple[int, int, int, int]]:
        for number in islice(some, BLOCKS_MAX):
            yield abs(number - at) * step, partition, number, max(low, number * BLOCK)

    return [walk(range(at, numbers.stop), 1), walk(range(at - 1, numbers.start - 1, -1), _BACKWARDS)]


def _first(partition: int, offset: int, log: TaskLog) -> tuple[int, int] | None:
    """Returns the first offset from this one on that the log still has, and when it was stored (0: unknown)."""
    for item in log.read(partition, offset, 1, 1):
        if isinstance(item, Fetched):
            return item.base, item.stored_ms or item.batch.submitted_ms
        return item.base, 0
    return None


def _extended(cluster_id: str, partition: int, block: _Block, end: int, log: TaskLog) -> _Block:
    """Reads once, and returns the block with what that has found. Runs in the log's thread."""
    at = block.until
    rows = block.rows
    has_holes = block.has_holes
    hidden_s = set(block.hidden_s)
    found: dict[Related, list[Ids]] = {}
    items = [item for item in log.read(partition, at, end - at, _READ_BYTES) if item.base < end]
    for item in items:
        has_holes |= item.base > at
        at = min(item.end, end)
        if not isinstance(item, Fetched):
            continue
        batch = item.batch.part(0, at - item.base)
        rows += (len(batch) if log.costs.reads_each_task else 1) + bytes_of(item) // ROW_BYTES
        if hides_parent(batch.submitted_by):
            hidden_s.add(batch.submitted_ms // 1000)
        if batch.after or batch.submitted_by.startswith("task "):
            kind = msgspec.structs.replace(related_of(batch, cluster_id), ids=Ids())
            found.setdefault(kind, []).append(batch.ids)
    if not items:
        at = end
        has_holes = True
    new = [msgspec.structs.replace(kind, ids=IdSet(parts).ids) for kind, parts in found.items()]
    entries = sum(len(ids.runs) + len(ids.keys) for each in new for ids in (each.ids, each.after))
    return _Block(at, (*block.related, *new), rows, block.entries + entries, has_holes, frozenset(hidden_s))
