"""Lists for each value the tasks that wait for a permit, in all partitions (strays.py; pure)."""

from __future__ import annotations

from collections import Counter, OrderedDict
from heapq import heappop, heappush, heapreplace
from itertools import groupby
from typing import NamedTuple

import msgspec

from oncekeeper.dedup.ids import Ids, TaskId, serial_of
from oncekeeper.log.port import Fetched
from oncekeeper.node.coordinator.base.messages import LedgerReads


class _Neighbours(msgspec.Struct, frozen=True, gc=False):
    """Tasks of one value and one submit."""

    offset: int
    submitted_ms: int
    ids: Ids
    strayed_from: str  # their order if they lack its rule, else ""

    def __lt__(self, other: _Neighbours) -> bool:
        return self.offset < other.offset


class FirstOfValue(NamedTuple):
    """The first task of a value in one partition. These sort by their submits."""

    submitted_ms: int
    serial: int  # orders the tasks that one program has submitted in a millisecond
    partition: int
    offset: int
    id: TaskId


def needs_permit(ledger: LedgerReads, task_id: TaskId) -> bool:
    """Whether the task is still waiting for its first turn."""
    return task_id not in ledger.values.permits and ledger.describe(task_id).state in ("new", "unallocated")


class StrayIndex:
    def __init__(self, ledger: LedgerReads) -> None:
        self._ledger = ledger
        self.strays = Counter[str]()
        """How many entries of each order are strays."""
        self._tasks: OrderedDict[bytes, dict[int, list[_Neighbours]]] = (
            OrderedDict()
        )  # a heap for each partition

    def add(self, item: Fetched, keys: list[bytes], strayed_from: str) -> None:
        """``keys``: the value of each task."""
        at = 0
        for key, same in groupby(keys):
            count = len([*same])
            ids = item.batch.ids.part(at, count)
            tasks = _Neighbours(item.base + at, item.batch.submitted_ms, ids, strayed_from)
            heappush(self._tasks.setdefault(key, {}).setdefault(item.partition, []), tasks)
            at += count
            if strayed_from:
                self.strays[strayed_from] += 1

    def firsts(self, key: bytes) -> dict[int, FirstOfValue]:
        """Returns the value's first task in each partition that has one. Forgets the tasks before these."""
        found = {}
        for partition, heap in self._tasks.get(key, {}).items():
            while heap and partition not in found:
                tasks = heap[0]
                task_id = next(iter(tasks.ids))
                if needs_permit(self._ledger, task_id):
                    found[partition] = FirstOfValue(
                        tasks.submitted_ms, serial_of(task_id), partition, tasks.offset, task_id
                    )
                elif rest := len(tasks.ids) - 1:
                    heapreplace(
                        heap,
                        msgspec.structs.replace(tasks, offset=tasks.offset + 1, ids=tasks.ids.part(1, rest)),
                    )
                elif order := heappop(heap).strayed_from:
                    self.strays -= Counter({order: 1})
        if not found:
            self._tasks.pop(key, None)
        return found

    def tidy(self, values_max: int) -> None:
        """Goes through the next values, because nobody asks for those that only other nodes have."""
        for _ in range(min(values_max, len(self._tasks))):
            key = next(iter(self._tasks))
            self._tasks.move_to_end(key)
            self.firsts(key)
