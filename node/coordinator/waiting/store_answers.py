"""Performs the coordinator's effects on the store of waiting tasks, and makes the events that answer them.

The *store* is a table beside the log. A task's *place* is its partition and offset in the log. A *row* has tasks at
neighbouring places that are due at the same time. The *coordinator* decides what a node does with its tasks, but
does no I/O. It returns requests (*effects*), and gets each answer as an *event*, which repeats the request or its
number (*ticket*).

The coordinator never calls these functions, because they wait for the store. The node calls them in a thread. Only
reads that need no network run on its event loop: those of a log in a local SQLite file, and of the node's own index
of the rows in Kafka.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from oncekeeper.dedup.ids import TaskId
from oncekeeper.log.delay_port import (
    LogPosition,
    WaitRow,
    WaitStore,
    fetch_page,
    gathered,
)
from oncekeeper.log.fingerprints import fingerprints_of
from oncekeeper.log.port import Fetched, Undecodable
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.store_requests import FetchDue
from oncekeeper.node.coordinator.waiting.value_store import load_lines

FETCHED_BY_ID_MAX = 128
"""The most tasks that one look-up fetches by their ids, so that it stays short."""


def answer_of_store(
    store: WaitStore, effect: m.Defer | m.MoveDelayed | m.EnqueueDue | m.StoreRead
) -> m.Event:
    """Performs an effect on the store, and returns the event that answers it."""
    match effect:
        case m.Defer(ticket, tasks):
            store.defer(tasks)
            return m.Deferred(ticket)
        # Give the rows at these places the due time ``due_ms``, but only if they still have ``was_ms``. So a time
        # that somebody else has set meanwhile, as by a reschedule, is not overwritten.
        case m.MoveDelayed(ticket, moves):
            for places, due_ms, was_ms in moves:
                store.move(places, due_ms, was_ms)
            return m.DelayedMoved(ticket)
        # Append due tasks to the end of their queues, and delete their rows. A task that cannot be decoded is not
        # appended, and keeps its row. So the rows are fetched again, and the answer has those that are left. Such a
        # task may be readable by then, for example if its encryption key has just come.
        case m.EnqueueDue(rows):
            appended = store.enqueue(rows)
            partitions = frozenset(place.partition for place in appended)
            return m.DueEnqueued(effect, partitions, tuple(store.fetch(rows)))
        case m.LoadDue(partition, _, until_ms, after, limit):
            return m.DueLoaded(effect, tuple(store.due((partition,), until_ms, after, limit)))
        # Read the messages of due rows, until they fill one page (PAGE_BYTES). The answer names the ``count`` rows
        # that were read, and gives the others back unread.
        case m.FetchDue(rows):
            found, count = fetch_page(store, rows)
            return m.DueFetched(FetchDue(rows[:count]), tuple(found), rows[count:])
        case m.LoadLines():
            return load_lines(store, effect)
        # Find repeated submits: which ids of the tasks just ``read`` from the log have a row already, at any place?
        #
        # The answer also has all rows from the first task's offset to the last's, whichever tasks they hold. A
        # Kafka topic that was made anew begins at offset 0 again, so a task of the old topic may occupy the offset
        # of a new task. If the new task must go to the store, it is then appended to the log again to get a free
        # offset. That copy would look like a repeated submit, and be skipped. To prevent this, the coordinator
        # forgets that it has read the tasks at these rows' offsets (node/coordinator/waiting/second_copies.py).
        case m.LookUp(ticket, read, by_id=True):
            whole = LogPosition(read[0].partition, read[0].base, read[-1].end - read[0].base)
            stored = store.having_rows([task_id for tasks in read for task_id in tasks.batch.ids])
            return m.LookedUp(ticket, tuple(store.standing(whole)), fingerprints_in(store, stored))
        # Do the tasks just ``read`` from the log have rows at their own places? If so, the row's due time counts: a
        # reschedule writes a row, and leaves the message in the log as it is.
        case m.LookUp(ticket, read):
            return m.LookedUp(ticket, tuple(row for tasks in read for row in _standing(store, tasks)))


def fingerprints_in(store: WaitStore, ids: Collection[TaskId]) -> dict[TaskId, bytes | None]:
    """Returns for each id a checksum (*fingerprint*) of the stored task's handler, arguments and some options. It
    shows whether a later submit of that id differs. None: the row is gone or cannot be decoded. With more than
    FETCHED_BY_ID_MAX ids nothing is fetched and all are None; the node then calls this again with fewer at a
    time."""
    found: dict[TaskId, bytes | None] = dict.fromkeys(ids)
    if not ids or len(ids) > FETCHED_BY_ID_MAX:
        return found
    places = gathered(LogPosition(row.partition, row.offset) for each in ids for row in store.find(each))
    for _, item in store.fetch([row for place in places for row in store.standing(place)]):
        if isinstance(item, Fetched):
            found.update(zip(item.batch.ids, fingerprints_of(item.batch, item.batch.bodies), strict=True))
    return found


def _standing(store: WaitStore, read: Fetched) -> Iterator[WaitRow]:
    """Yields the rows at the offsets of these tasks that really have these tasks, or cannot be decoded.

    Rows of other tasks may have the same offsets, if a Kafka topic was deleted and made anew: it begins at offset 0
    again.
    """
    for row, item in store.fetch(store.standing(LogPosition(read.partition, read.base, len(read.batch)))):
        if (
            isinstance(item, Undecodable)
            or item.batch.ids == read.batch.part(row.offset - read.base, row.count).ids
        ):
            yield row
