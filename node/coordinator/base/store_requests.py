"""The messages with which the coordinator gets waiting tasks back from the log's store (pure)."""

from __future__ import annotations

from typing import Final

import msgspec

from oncekeeper.dedup.ids import TaskId
from oncekeeper.log.delay_port import Reservation, WaitRow, WaitsFor
from oncekeeper.log.port import Fetched, Undecodable

ALL: Final = 1 << 62
"""An offset behind all tasks."""


class LoadDue(msgspec.Struct, frozen=True):
    """``store.due((partition,), until_ms, after, limit)``. The answer is DueLoaded."""

    partition: int
    epoch: int
    until_ms: int
    after: WaitRow | None
    limit: int


class FetchDue(msgspec.Struct, frozen=True):
    """``store.fetch(rows)``. The answer is DueFetched."""

    rows: tuple[WaitRow, ...]


class EnqueueDue(msgspec.Struct, frozen=True):
    """``store.enqueue(rows)``. The answer is DueEnqueued."""

    rows: tuple[WaitRow, ...]


class LineWanted(msgspec.Struct, frozen=True, gc=False):
    number: int
    offset: int  # of the first task that is wanted
    tasks_max: int
    end: int = 0  # of the tasks in memory


class LoadLines(msgspec.Struct, frozen=True):
    """Fetch the next tasks of these lines. Also the first ones of each number in ``sweep``, from ``rows_max``
    rows."""

    partition: int
    epoch: int
    lines: tuple[LineWanted, ...]
    rows_max: int
    sweep: tuple[int, int] | None = None  # the first number, and the last one
    read_to: int = ALL  # how far the node has read the partition
    until_ms: int = 0  # of the reservations for a later time, only the soonest is wanted
    holders: tuple[tuple[TaskId, int], ...] = ()
    """Tasks that are wanted if they wait in any line, for other tasks, or for a time up to this one."""


class LinesLoaded(msgspec.Struct, frozen=True):
    load: LoadLines
    found: tuple[tuple[WaitRow, Fetched | Undecodable], ...]
    ends: dict[int, int]
    """For each wanted number: ``found`` has all of its tasks from the wanted offset up to this one."""
    swept: dict[int, int]
    """The same for each number of the sweep, from offset 0."""
    sweep_from: int | None = None  # None: the sweep is over
    reserved: dict[int, tuple[int, list[Reservation]]] = {}
    """For each number that has reservations: an offset, and those below it. A sweep loads none."""
    is_bare: bool = False
    locked: tuple[WaitRow, ...] = ()
    """For each line that has one: the first row whose encryption key is missing. ``found`` lacks it, and the rest
    of its line."""
    log_end: int = ALL
    """Where the partition ended after the rows were found. Only Kafka's store can have rows beyond that."""
    holders: tuple[tuple[WaitRow, Fetched | Undecodable], ...] = ()

    @property
    def has_dependents(self) -> bool:
        return any(each.row.reason is WaitsFor.TASKS for _, some in self.reserved.values() for each in some)

    @property
    def needs_log_end(self) -> bool:
        return any(row.offset > self.load.read_to for row, _ in self.found)
