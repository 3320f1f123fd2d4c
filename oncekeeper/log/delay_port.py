"""The protocol ``WaitStore``. A store keeps delayed tasks until they are due, so that the committed position of
their partition can move past them.

A task's *place* is its partition and offset in the log. Neighbouring tasks with the same due time wait in one
*row*. Rows never overlap. A *line* is all tasks that wait for the same value of ``per``.

    read, not due --defer--> waits --due, fetch--> run --settled--> drop
                                   --enqueue-----> appended anew, and no longer here
                                   --move--------> waits for another time (a reschedule, a retry)

When ``defer`` returns, the tasks are durable in the store, and only then may the position move. After a crash every
call can be repeated: tasks that are deferred or dropped twice are stored or gone once. If a task ran, and a crash
came before ``drop``, its row is due again at once. The ledger then says that the task was executed. Only the ledger
decides whether a task runs; the store remembers which tasks to claim, and when.

The store is a part of the log. So the next owner of a partition finds all tasks that the former owner deferred.

Tasks of a paused queue wait here, too, until the queue is resumed. Instead of a due time, such a row has a number
that is made from the queue's name (``when_resumed``). So the store needs no special rule for them. The same is true
of tasks that wait until other tasks were executed (``when_executed``), or for a permit for their value
(``when_admitted``).
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from enum import Enum
from functools import lru_cache
from typing import Protocol, runtime_checkable

import msgspec

from oncekeeper.dedup.ids import TaskId, joined
from oncekeeper.dedup.value_rules import parse_rule
from oncekeeper.log.items import PAGE_BYTES, Appended, Fetched, Undecodable, bytes_of
from oncekeeper.message.envelope import ENQUEUED, THENS, TaskBatch
from oncekeeper.message.value_keys import value_keys

WAYS = THENS
RUN, ENQUEUE = WAYS
"""What happens when a delayed task is due: it runs at once, or it goes to the end of its queue."""


WHEN_RESUMED_MS = 1 << 47
"""Due times from this number on (the year 6429) mean "when the queue is resumed"."""
WHEN_EXECUTED_MS = WHEN_RESUMED_MS + (1 << 46)
"""Due times from this number on (the year 8659) mean "when another task was executed". All of them are before the
year 10000, because a message must be able to name them."""
WHEN_ADMITTED_MS = WHEN_EXECUTED_MS + (1 << 41)
"""Due times from this number on (the year 8729) mean "when the ledger has a permit for the task's value"."""
RANGE_SIZE = 1 << 40
"""The values of one handler, or of one order, have numbers in one range of this size. There are 32 such ranges."""


class WaitsFor(Enum):
    """Why tasks are in the store. It is encoded in their due time, and ``waits_for`` decodes it."""

    TIME = "time"
    """The due time is a real time: that of a delay, a retry or a debounce."""
    QUEUE = "queue"
    """Their queue is paused (``when_resumed``)."""
    TASKS = "tasks"
    """Other tasks must be executed first (``when_executed``)."""
    VALUE = "value"
    """They need a permit for their value of ``per`` (``when_admitted``)."""


def waits_for(due_ms: int) -> WaitsFor:
    """Decodes a due time. For a row, use ``row.reason``."""
    if due_ms < WHEN_RESUMED_MS:
        return WaitsFor.TIME
    if due_ms < WHEN_EXECUTED_MS:
        return WaitsFor.QUEUE
    return WaitsFor.TASKS if due_ms < WHEN_ADMITTED_MS else WaitsFor.VALUE


@lru_cache(maxsize=4096)
def when_resumed(queue: str) -> int:
    """Returns the due time of tasks that wait until this queue is resumed. It is an even number. The odd number
    after it is for tasks that may have run already (``may_have_run``)."""
    digest = hashlib.blake2b(queue.encode(), digest_size=5).digest()
    return WHEN_RESUMED_MS + 2 + 2 * int.from_bytes(digest, "big")


def when_executed(key: int, may_have_run: bool) -> int:
    """Returns the due time of tasks that wait for the task with these 40 bits of its id. As in ``when_resumed``, an
    odd number is for tasks that may have run already."""
    return WHEN_EXECUTED_MS + 2 * key + may_have_run


def when_admitted(key: bytes) -> int:
    """Returns the due time of tasks that wait for the value with this key (oncekeeper/message/value_keys.py). As in
    ``when_resumed``, it is even, and the odd number after it is for tasks that may have run already."""
    return WHEN_ADMITTED_MS + (int.from_bytes(key[:6], "big") & (32 * RANGE_SIZE - 2))


def key_of_no_value(number: int) -> bytes:
    """Returns a key for which ``when_admitted`` gives this number. It is shorter than that of any value."""
    return (number - WHEN_ADMITTED_MS).to_bytes(6, "big")


def tag_of(key: bytes) -> int:
    """Tells apart the reservations of values that have the same number."""
    return int.from_bytes(key[9:], "big")


def has_order(batch: TaskBatch) -> bool:
    """Whether the tasks were submitted under a rule that keeps the order of each value."""
    return bool(batch.per) and (rule := parse_rule(batch.per)) is not None and rule.keeps_order


def reserved_values(batch: TaskBatch) -> list[bytes]:
    """Returns for each task the key of the value for which it needs a reservation while it is stored
    (reservations.py). The list is empty if the tasks need none."""
    rule = parse_rule(batch.per) if batch.per and (batch.due_ms or batch.after) else None
    if rule is None or not rule.keeps_order:
        return []
    return value_keys(rule, batch.handler, batch.bodies)


def range_start_of(due_ms: int) -> int:
    """Returns the first number of the range in which this value's number is."""
    return due_ms - due_ms % RANGE_SIZE


class Deferral(msgspec.Struct, frozen=True):
    """Tasks to store until ``due_ms`` (epoch). They are at the offsets offset to offset + len(batch) - 1."""

    partition: int
    offset: int
    due_ms: int  # from the task's message, or the time of a retry
    then: str  # RUN or ENQUEUE
    batch: TaskBatch


class WaitRow(msgspec.Struct, frozen=True, order=True, gc=False):
    """A row, or a part of one. Rows sort by due time. The last row of a page is the cursor for the next page."""

    due_ms: int
    partition: int
    offset: int
    count: int = 1
    then: str = RUN

    @property
    def end(self) -> int:
        return self.offset + self.count

    @property
    def reason(self) -> WaitsFor:
        return waits_for(self.due_ms)

    @property
    def line(self) -> int:
        """The number of the value for which the tasks wait, if they do."""
        return self.due_ms & ~1

    @property
    def may_have_run(self) -> bool:
        """Whether these tasks were already so old when they were stored that the ledger may have forgotten that
        they ran."""
        return self.reason is not WaitsFor.TIME and self.due_ms % 2 == 1


FetchedRows = list[tuple[WaitRow, Fetched | Undecodable]]


class LogPosition(msgspec.Struct, frozen=True, gc=False):
    """The places of ``count`` tasks from ``offset`` on. They may be in several rows."""

    partition: int
    offset: int
    count: int = 1


class LinesInStore(msgspec.Struct, frozen=True):
    """Which of some lines of a partition have rows, and which have reservations."""

    with_rows: frozenset[int] = frozenset()
    with_reservations: frozenset[int] = frozenset()
    is_bare: bool = True
    """Whether no line at all of the partition has either."""


class Reservation(msgspec.Struct, frozen=True, gc=False):
    offset: int
    row: WaitRow  # in which the task waits now
    tag: int  # ``tag_of`` its value


class WaitReads(Protocol):
    """The reading half of a WaitStore. Its methods raise LogUnusable."""

    def due(
        self, partitions: Iterable[int], until_ms: int, after: WaitRow | None, limit: int
    ) -> list[WaitRow]:
        """Returns the next rows after the cursor that are due up to ``until_ms``, by due time, at most
        ``limit``."""
        ...

    def fetch(self, rows: Sequence[WaitRow], bytes_max: int = 0) -> FetchedRows:
        """Returns the tasks of these rows that still wait for the same time. A row may come back in several parts.
        Tasks that were dropped or moved in the meantime are left out.

        With ``bytes_max``, stops after the row with which the answer reaches that size: see ``fetch_page``."""
        ...

    def find(self, task_id: TaskId) -> list[WaitRow]:
        """Returns where a task with this id waits, each time as a row of one task."""
        ...

    def having_rows(self, ids: Sequence[TaskId]) -> set[TaskId]:
        """Returns those of the tasks that wait here, at whatever place."""
        ...

    def standing(self, place: LogPosition) -> list[WaitRow]:
        """Returns the rows that wait at these places, for whatever time, in the order of their places."""
        ...

    def lines(self, partition: int, numbers: Sequence[int]) -> LinesInStore: ...

    def reservations(self, below: LogPosition, line: int, until_ms: int) -> list[Reservation]:
        """Returns the reservations of a line before this place, in their order. Of the tasks that are due
        after ``until_ms`` it has only the soonest, and it has none that wait for their queue."""
        ...

    def counts(self) -> dict[int, int]:
        """Returns how many tasks wait in each partition that has any."""
        ...

    def paused_counts(self) -> dict[int, int]:
        """Like ``counts``, but only for tasks without a due time."""
        ...

    def untimed_count(self, partition: int, low_ms: int, high_ms: int) -> int:
        """Returns how many tasks of a partition have no due time, but a number from ``low_ms`` to ``high_ms``.
        It looks at each of their rows."""
        ...


class RowsByPlace(Protocol):
    """What a store may offer besides, so that it is read whole more quickly."""

    def rows_from(self, partition: int, offset: int, limit: int) -> list[WaitRow]:
        """Returns the first ``limit`` rows from this offset on, in the order of their places. A row that begins
        before the offset is cut there."""
        ...


@runtime_checkable
class WaitStore(WaitReads, Protocol):
    """Keeps delayed tasks. A write is durable when it returns, all or none. Writes raise Unsent or UnknownAppend,
    as those of the log do."""

    def defer(self, tasks: Sequence[Deferral]) -> None:
        """Stores tasks. A task that the store has already is not changed: it was read again after a crash, and may
        have been rescheduled in the meantime."""
        ...

    def move(self, places: Sequence[LogPosition], due_ms: int, was_ms: int | None = None) -> int:
        """Gives the tasks at these places the due time ``due_ms``, and returns how many they were. With ``was_ms``
        only tasks with that due time are moved, because somebody else may have moved them before."""
        ...

    def drop(self, places: Iterable[LogPosition]) -> int:
        """Deletes the tasks at these places from the store, and returns how many they were."""
        ...

    def enqueue(self, rows: Sequence[WaitRow]) -> list[Appended]:
        """Appends the tasks that ``fetch`` returns for these rows to their partitions again, and drops the rows.
        Both happen in one transaction, or the append comes first. A crash in between then leaves a task twice, and
        only one of the two can be claimed."""
        ...


def fetched_up_to(bytes_max: int, of_each_row: Iterable[FetchedRows]) -> FetchedRows:
    """Returns the answer of a store's ``fetch``. ``of_each_row`` must read a row only when it is asked for it."""
    found: FetchedRows = []
    size = 0
    for parts in of_each_row:
        found += parts
        for _, item in parts:
            size += bytes_of(item)
        if 0 < bytes_max <= size:
            break
    return found


def fetch_page(store: WaitReads, rows: Sequence[WaitRow]) -> tuple[FetchedRows, int]:
    """Fetches the first rows, up to PAGE_BYTES. Returns their tasks, and how many rows they were."""
    found = store.fetch(rows, PAGE_BYTES)
    if sum(bytes_of(item) for _, item in found) < PAGE_BYTES:
        return found, len(rows)
    last = found[-1][0]
    return found, next(
        count
        for count, row in enumerate(rows, 1)
        if (row.due_ms, row.partition) == (last.due_ms, last.partition)
        and row.offset <= last.offset < row.end
    )


def fetch_heads(store: WaitReads, rows: Sequence[WaitRow]) -> FetchedRows:
    """Does ``fetch`` in little memory, for callers that need only ids and options: all bodies are empty."""
    heads: FetchedRows = []
    while rows:
        found, count = fetch_page(store, rows)
        rows = rows[count:]
        for row, item in found:
            if isinstance(item, Fetched):
                heads.append((row, msgspec.structs.replace(item, batch=item.batch.without_bodies())))
            else:
                heads.append((row, msgspec.structs.replace(item, raw=b"")))
    return heads


def enqueued(batch: TaskBatch, due_ms: int = 0) -> TaskBatch:
    """Returns due tasks as they are appended to their queue again: marked, so that they do not wait a second time.
    ``due_ms`` replaces the due time in their message; 0 keeps it."""
    return msgspec.structs.replace(batch, then=ENQUEUED, due_ms=due_ms or batch.due_ms)


def gathered(places: Iterable[LogPosition]) -> list[LogPosition]:
    """Returns the same places in order. Neighbouring and overlapping ones are joined."""
    runs: dict[int, list[tuple[int, int]]] = {}
    for place in places:
        runs.setdefault(place.partition, []).append((place.offset, place.count))
    return [LogPosition(partition, *run) for partition in sorted(runs) for run in joined(runs[partition])]


def after_in(partition: int, after: WaitRow | None) -> tuple[int, int]:
    """Converts a cursor, which may be in another partition, to (due_ms, offset) for the rows of this partition."""
    if after is None:
        return -1, -1
    if partition < after.partition:
        return after.due_ms, 1 << 62
    return after.due_ms, after.offset if partition == after.partition else -1


def counted(tasks: Mapping[int, int]) -> dict[int, int]:
    return {partition: count for partition, count in sorted(tasks.items()) if count}
