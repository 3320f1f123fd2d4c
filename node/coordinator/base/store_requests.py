"""The messages with which the coordinator gets waiting tasks back from the log's store (pure).

The store is a table beside the log. Its *rows*, each for some neighbouring tasks, are sorted by their due time
(wall clock). The tasks that wait for the cluster's *permit* to run under the limits of one value of ``per``, such
as one customer, are its *line*. Such a line's rows have a short hash of the value in place of a due time. A *sweep*
goes through a range of such hashes, to find the lines that are not in memory. A *reservation* keeps the place of an
ordered task in its line, while the task waits for a time or for other tasks.

``epoch`` is the number of this node's ownership of the partition. An answer for an earlier one is ignored.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final

import msgspec

from oncekeeper.dedup.ids import TaskId
from oncekeeper.log.delay_port import Reservation, WaitRow, WaitsFor
from oncekeeper.log.port import Fetched, Undecodable

ALL: Final = 1 << 62
"""An offset behind all tasks."""


class PageLoad(Enum):
    """Whether tasks are on their way from the store or the log."""

    NONE = auto()
    UNDER_WAY = auto()
    OUTDATED = auto()
    """Tasks are on their way, but the store or log may have changed after they were read. So it must be read
    again."""

    def after_change(self) -> PageLoad:
        return PageLoad.NONE if self is PageLoad.NONE else PageLoad.OUTDATED


class LoadDue(msgspec.Struct, frozen=True):
    """Load up to ``limit`` rows of a partition that follow the row ``after``, and are due up to ``until_ms``. The
    answer is DueLoaded."""

    partition: int
    epoch: int
    until_ms: int
    after: WaitRow | None  # None: from the first row on
    limit: int


class FetchDue(msgspec.Struct, frozen=True):
    """Fetch the messages of these rows. The answer is DueFetched."""

    rows: tuple[WaitRow, ...]


class EnqueueDue(msgspec.Struct, frozen=True):
    """Append the tasks of these rows to the end of their queues. The answer is DueEnqueued."""

    rows: tuple[WaitRow, ...]


class LineWanted(msgspec.Struct, frozen=True, gc=False):
    """Asks for up to ``tasks_max`` tasks of the line with this ``short_hash``."""

    short_hash: int
    offset: int  # of the first task that is wanted
    tasks_max: int
    end: int = 0
    """The offset above all tasks that the line has in memory. The line's reservations are wanted up to there."""


class LoadLines(msgspec.Struct, frozen=True):
    """Fetch the next tasks of these lines, and make one step of a sweep. The answer is LinesLoaded."""

    partition: int
    epoch: int
    lines: tuple[LineWanted, ...]
    rows_max: int  # how many rows the step of the sweep reads
    sweep: tuple[int, int] | None = None  # the first and the last hash of the sweep; None: no sweep
    read_to: int = ALL  # the offset up to which the node has read the partition from the log
    until_ms: int = 0
    """The present time (wall clock). Of the reservations that are due after it, only the soonest is wanted."""
    holders: tuple[tuple[TaskId, int], ...] = ()
    """Tasks that hold a permit, and that the node does not have in memory. The store looks for them by id. Each
    comes with a time (wall clock): if the task waits in the store for a later time, it is not wanted. Nor is it if
    it waits for a paused queue."""


class LinesLoaded(msgspec.Struct, frozen=True):
    """The answer to LoadLines."""

    load: LoadLines
    found: tuple[tuple[WaitRow, Fetched | Undecodable], ...]
    """The rows of the lines and of the sweep, each with its message."""
    ends: dict[int, int]
    """For each hash of ``load.lines``: the offset up to which ``found`` has all tasks that were wanted. ALL: the
    store has no further ones."""
    swept: dict[int, int]
    """The same for each hash of the sweep, from offset 0."""
    sweep_from: int | None = None
    """The hash with which the sweep goes on. None: it is over."""
    reserved: dict[int, tuple[int, list[Reservation]]] = {}
    """For each hash that has reservations: the offset up to which they were read, and the reservations below it.
    For a hash of the sweep that offset is 0, which only tells that it has some."""
    is_bare: bool = False
    """Whether the store has nothing for any line of this partition."""
    locked: tuple[WaitRow, ...] = ()
    """The first row of each line that cannot be read, because its encryption key is missing. ``found`` lacks that
    row, and the later ones of its line."""
    log_end: int = ALL
    """The offset at which the partition ended after the rows were found. A row can lie beyond it only on Kafka, if
    the topic was created anew. ALL: it was not asked."""
    holders: tuple[tuple[WaitRow, Fetched | Undecodable], ...] = ()
    """The rows of those ``load.holders`` that were found."""

    @property
    def has_dependents(self) -> bool:
        return any(each.row.reason is WaitsFor.TASKS for _, some in self.reserved.values() for each in some)

    @property
    def needs_log_end(self) -> bool:
        return any(row.offset > self.load.read_to for row, _ in self.found)
