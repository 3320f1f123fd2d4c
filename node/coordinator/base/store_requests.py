"""The messages with which the coordinator puts waiting tasks into the log's store, and gets them back (no I/O).

The store is a table beside the log. Its *rows*, each for some neighbouring tasks, are sorted by their due time
(wall clock). Tasks may instead wait for a paused queue, room in memory, other tasks, or a *permit* to run. In place
of a due time, their rows have a number above all real times, which says what they wait for.

The option ``per`` limits or orders the tasks of each *value*, such as one customer. Those that wait for a permit
are the value's *line*. The number in its rows is made from a short hash of the value, which two values may share. A
*sweep* goes through a range of such hashes, to find the lines that are not in memory. A *reservation* keeps the
place of an ordered or debounced task in its line, while the task waits for a time or for other tasks. Later tasks
of the line may overtake it only until that wait is over.

``epoch`` is the number of this node's ownership of the partition. An answer for an earlier one is ignored.
``ticket`` is a number that the coordinator gives to a request, and that the answer repeats. A partition's
*position* is the offset at which its next owner would begin to read. A row's *message* is its tasks as they were
submitted, with their arguments and options.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto
from typing import Final

import msgspec

from oncekeeper.dedup.ids import TaskId
from oncekeeper.log.delay_port import Deferral, LogPosition, Reservation, WaitRow, WaitsFor
from oncekeeper.log.port import Fetched, Undecodable

ALL: Final = 1 << 62
"""A number above all offsets and all due times. As a limit for either, it means "no limit"."""


class PageLoad(Enum):
    """Whether tasks are on their way from the store or the log."""

    NONE = auto()
    UNDER_WAY = auto()
    OUTDATED = auto()
    """Tasks are on their way, but the store or log may have changed after they were read. An answer of the
    store is then dropped, and asked for again. The log only grows, so its tasks are used, but more may follow."""

    def after_change(self) -> PageLoad:
        return PageLoad.NONE if self is PageLoad.NONE else PageLoad.OUTDATED


class LoadDue(msgspec.Struct, frozen=True):
    """Load up to ``limit`` rows of a partition that follow the row ``after``, and are due up to ``until_ms``. The
    answer is DueLoaded."""

    partition: int
    epoch: int
    until_ms: int
    """A time (wall clock). To find the rows that wait for something else, it is a number above all real times."""
    after: WaitRow | None  # None: from the first row on
    limit: int


class DueLoaded(msgspec.Struct, frozen=True):
    """The answer to LoadDue: the next rows that are due, without their messages."""

    load: LoadDue
    rows: tuple[WaitRow, ...]


class FetchDue(msgspec.Struct, frozen=True):
    """Fetch the messages of these rows. The answer is DueFetched."""

    rows: tuple[WaitRow, ...]


class DueFetched(msgspec.Struct, frozen=True):
    """The answer to FetchDue. ``found`` has the rows whose due time in the store has not changed, each with its
    message. A row may come back in several parts, or only in part. One whose encryption key is missing is left out.
    It stays in the store, and a later LoadDue finds it."""

    fetch: FetchDue
    found: tuple[tuple[WaitRow, Fetched | Undecodable], ...]
    rest: tuple[WaitRow, ...] = ()
    """Rows that were asked for, too, but did not fit into the answer. ``fetch`` names only the others."""


class EnqueueDue(msgspec.Struct, frozen=True):
    """Append the tasks of these rows to the end of their queues, and delete the rows. It replaces FetchDue for
    tasks with ``when_due="enqueue"``. A row whose encryption key is missing stays in the store, and a later LoadDue
    finds it. Such a row is not in ``DueEnqueued.undecodable``. The answer is DueEnqueued."""

    rows: tuple[WaitRow, ...]


class DueEnqueued(msgspec.Struct, frozen=True):
    """The answer to EnqueueDue. Tasks were appended to ``partitions``."""

    enqueue: EnqueueDue
    partitions: frozenset[int]
    undecodable: tuple[tuple[WaitRow, Fetched | Undecodable], ...] = ()
    """A message that cannot be decoded is not appended, and keeps its row. The coordinator makes a dead letter of
    it. These rows are found by fetching ``enqueue.rows`` again after the append. So a readable message may be here,
    too, for example if its encryption key has come in between. The coordinator treats it as one of DueFetched."""


class LineWanted(msgspec.Struct, frozen=True, gc=False):
    """Asks for up to ``tasks_max`` tasks of the line with this ``short_hash``."""

    short_hash: int
    offset: int  # tasks are wanted from this offset in the log on; ALL: none are, only reservations
    tasks_max: int
    end: int = 0
    """The offset above all tasks that the line in memory has listed; 0: it has listed none. A reservation holds
    back only later tasks. So reservations are wanted at most up to this offset or to the last wanted task that the
    store has, whichever is later."""


class LoadLines(msgspec.Struct, frozen=True):
    """Fetch the next tasks of these lines, and make one step of a sweep. The answer is LinesLoaded."""

    partition: int
    epoch: int
    lines: tuple[LineWanted, ...]
    rows_max: int  # how many rows the step of the sweep reads
    sweep: tuple[int, int] | None = None  # the first and the last hash of the sweep; None: no sweep
    read_to: int = ALL
    """The partition's first offset that the node has not read. A found task beyond it must wait until the node has
    read the log that far. But on Kafka a row can outlive its topic, and the new log may end before that offset. So
    there, such a row makes the node ask for ``LinesLoaded.log_end``."""
    until_ms: int = 0
    """The present time (wall clock). Of each line's reservations that wait for a later time, only the soonest is
    wanted. Before that soonest time, none of them is due, so none holds back the line's later tasks. Reservations
    that wait for other tasks or for a permit are all wanted."""
    holders: tuple[tuple[TaskId, int], ...] = ()
    """Tasks that hold a permit, but that the node has not found in memory. They may be blocking their value. None
    of them still waits for a *debounce*, the time in which a newer task may replace it. The store looks for them by
    id, in this partition. A row that waits in a line or for other tasks is always wanted; one that waits for a
    paused queue or for room in memory never.

    A row that waits for a time is wanted only if it is due by the time beside the id (wall clock). The node then
    makes the row due at once. The time beside the id is:

    - With ``debounce`` or ``unique`` (one task runs in place of several of its value), unless the task waits for a
      retry after a failure: ALL. No person can postpone a task between its permit and its first attempt. So a node
      chose the row's time, perhaps by a wrong clock, or by a longer debounce that a deploy has since shortened.
    - For such a retry with ``debounce``: the debounce's end as the permit records it (``Permit.due_ms``), but later
      by 100 ms, because a row's time may be rounded up. A short retry delay is not written to the store, so the row
      may still be due at the debounce's end. That end is computed from submit times, so a submitter's wrong clock
      can have put it in the future. A later time may be the retry's own, or a person's choice, and must stay.
    - For all other tasks: 100, because they have no debounce, so ``Permit.due_ms`` is 0. No real time is so early,
      so their rows are left to wait. A person or a retry's delay may have chosen their time."""


class LinesLoaded(msgspec.Struct, frozen=True):
    """The answer to LoadLines."""

    load: LoadLines
    found: tuple[tuple[WaitRow, Fetched | Undecodable], ...]
    """The rows of the lines and of the sweep, each with its message."""
    ends: dict[int, int]
    """For each hash of ``load.lines``: the offset below which ``found`` has all tasks that were wanted. ALL: the
    store has no further ones. Unreadable rows are not taken into account: if a line has a row in ``locked``, it is
    complete at most up to that row."""
    swept: dict[int, int]
    """Like ``ends``, for each line that this step of the sweep has met: the offset below which ``found`` has all
    tasks of that line. 0: the step has ended within that line, so ``found`` may lack any of its tasks. It ignores
    ``locked``, too."""
    sweep_from: int | None = None
    """The hash with which the sweep goes on. None: it is over."""
    reserved: dict[int, tuple[int, list[Reservation]]] = {}
    """For each hash that has reservations: the offset up to which they were read, and the reservations below it.
    Left out are those whose tasks wait for a paused queue or for room in memory, and all but the soonest of those
    that wait for a real time after ``load.until_ms``. All that wait for other tasks or for a permit are here. For a
    hash that only the sweep has met, the offset is 0: none was read."""
    is_bare: bool = False
    """Whether the store had nothing for any line of this partition. Until something is written there, a new line
    needs no load."""
    locked: tuple[WaitRow, ...] = ()
    """The first row of each line that cannot be read, because its encryption key is missing. ``found`` lacks that
    row, and the later ones of its line. Unreadable rows of ``load.holders`` may be here, too."""
    log_end: int = ALL
    """The offset at which the partition ended after the rows were found. A found task waits until the node has
    read the log up to it, unless it lies beyond this end, as after a Kafka topic was created anew. ALL: the end was
    not asked for, or is unknown."""
    holders: tuple[tuple[WaitRow, Fetched | Undecodable], ...] = ()
    """The rows of those ``load.holders`` that were found."""

    @property
    def has_dependents(self) -> bool:
        """Whether one of the reservations is for a task that waits for other tasks."""
        return any(each.row.reason is WaitsFor.TASKS for _, some in self.reserved.values() for each in some)

    @property
    def needs_log_end(self) -> bool:
        """Whether a row lies beyond what the node has read of the log, and so perhaps beyond the log's end.

        ``row.offset`` is that of the row's first task. A row that begins exactly at ``read_to`` does not count: the
        node has read all tasks before it, so it waits for no read. ``ValueLoads.loaded`` has the same boundary."""
        return any(row.offset > self.load.read_to for row, _ in self.found)


class Defer(msgspec.Struct, frozen=True):
    """Write these tasks to the store, where they wait for a time, other tasks, a permit, their queue's resumption
    or room in memory. Then the position may pass them. A task that has a row already keeps it unchanged. The answer
    is Deferred."""

    ticket: int
    tasks: tuple[Deferral, ...]


class Deferred(msgspec.Struct, frozen=True):
    """The answer to Defer."""

    ticket: int


class MoveDelayed(msgspec.Struct, frozen=True):
    """Give rows of the store another due time. Each move is (the tasks' places in the log, new due time, old due
    time). Either may be a real time, or a number for another kind of wait, so a move can change what a task waits
    for. A task that no longer has the old time is not moved. The answer is DelayedMoved."""

    ticket: int
    moves: tuple[tuple[tuple[LogPosition, ...], int, int], ...]


class DelayedMoved(msgspec.Struct, frozen=True):
    """The answer to MoveDelayed."""

    ticket: int


class LookUp(msgspec.Struct, frozen=True):
    """These tasks are retries, or the due time in their message has come. But somebody may have rescheduled them,
    which only a row shows. So ask the store whether it has rows for them. The answer is LookedUp."""

    ticket: int
    read: tuple[Fetched, ...]
    """The tasks, each with its place in the log."""
    by_id: bool = False
    """Ask instead whether the store has an earlier submit of the same ids. The tasks must be of one partition, and
    in the order of their offsets (node/coordinator/waiting/second_copies.py)."""
    is_wide: bool = False
    """With ``by_id``: search the queue's other partitions in the log, too. Set for tasks with idempotency keys
    whose partition may have been chosen by ``per`` or by another producer, and not by the key. If this is
    False, the node may search there all the same, because the queue has other such tasks
    (node/effects/key_probes.py)."""


class LookedUp(msgspec.Struct, frozen=True):
    """The answer to LookUp."""

    ticket: int
    rows: tuple[WaitRow, ...]
    """The rows of these tasks at their places in the log, whatever their due time is. With ``LookUp.by_id``: all
    rows from the first task's offset to the last one's, whichever tasks they have. A Kafka topic that was created
    anew begins at offset 0 again, so these may be tasks of the old topic."""
    stored: Mapping[TaskId, bytes | None] = {}
    """With ``LookUp.by_id``: the ids that have a row anywhere in the store, be it in another partition or at the
    task's own place. Each has a checksum of the stored handler, arguments and some options, which tells a mere
    repeat from a submit with other arguments. None: a row was found, but its message was not read, for example
    because it cannot be decoded."""
    elsewhere: Mapping[TaskId, bytes] = {}
    """The ids that have an earlier submit in another partition of the log, each with that submit's checksum. Empty
    unless those partitions were searched, which may also happen without ``LookUp.is_wide``. Between partitions, the
    timestamps of the records say which is earlier."""


class DelaysChanged(msgspec.Struct, frozen=True):
    """Delayed tasks of these partitions were rescheduled, or another node has changed their rows. So the due times
    in memory may be wrong."""

    partitions: frozenset[int]
