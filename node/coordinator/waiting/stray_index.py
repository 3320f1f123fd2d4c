"""Lists for each value the ordered tasks that wait for a permit, in all partitions (strays.py; no I/O).

A *value* is what ``per`` names, such as one customer, and its *key* is a hash of it. A task needs a *permit* for
its value from the *ledger* (the cluster's replicated record of tasks) to run; that is its *turn*. The value's
waiting tasks in one partition are a *line*. A *dependent* waits for other tasks. A *flow* is a task with all its
descendants, and a *walk* finds out whether it is over.

An *order* is a rule under which a value's tasks start as they were submitted: ``ordered``, or ``debounce`` (a newer
task replaces a waiting one). A submitter that knows the rule puts all tasks of a value into one partition. The
index is needed while there are *strays*: tasks of an order whose submitter did not know the present rule. They may
be in any partition, also the right one. A task that waits for a time or for other tasks is listed apart from its
line, and takes its place in the line when that wait is over.

A *search* reads the waiting tasks, and adds them here. They may have *rows* in the *store*, a table beside the log.
A person may *reschedule* a delayed task, which *moves* its due time. Its row then has the new time, but its message
does not.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Iterator, Mapping
from heapq import heapify, heappop, heappush, heapreplace
from itertools import chain, groupby, islice, pairwise
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from oncekeeper.dedup.ids import Ids, TaskId, serial_of
from oncekeeper.log.delay_port import LogPosition, WaitRow, WaitsFor
from oncekeeper.log.pages import Entry
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.coordinator.base.flow_walk import Flow
from oncekeeper.node.coordinator.base.messages import LedgerReads
from oncekeeper.node.coordinator.base.slices import is_delayed
from oncekeeper.node.coordinator.waiting.dependents import look_before
from oncekeeper.node.coordinator.waiting.flows import Flows, flow_of

TIDY_KEPT_MAX = 8
"""``tidy`` stops going through ``_strayed`` or ``_values`` once it has met so many values that it must keep because
their tasks still wait (more after tasks were added: ``_newly_added``). Otherwise it would go through a long backlog
again and again, and leave the node little time to run those tasks."""


class _Neighbours(msgspec.Struct, frozen=True, gc=False):
    """Tasks of one value and one submit, at consecutive offsets."""

    partition: int
    offset: int
    """With ``partition``: where the first of them stands."""
    submitted_ms: int
    """When they were submitted, by the submitter's wall clock. Another Kafka producer may leave that out. Then each
    task has a ``_Neighbours`` of its own, with the time at which the log stored it; 0 if that is unknown, too."""
    ids: Ids
    strayed_from: str
    """For strays: the name of their order, which handlers may share (``ordered="name"``); with a debounce, the
    handler's name. Else "". Tasks that a node has put into the store under another rule count as strays, too."""
    dependent: TaskBatch | None
    """If they may be waiting for other tasks: their message without the arguments, which says for which. Else
    None."""
    due_ms: int  # by the wall clock; 0: they wait for no time
    read_after: int | None
    """What ``StrayIndex.reschedules`` was at the start of the search that has read ``due_ms``. Once that count is
    higher, ``due_ms`` may be wrong. None: the tasks never had a due time, so no reschedule can change it."""

    @property
    def place(self) -> LogPosition:
        return LogPosition(self.partition, self.offset, len(self.ids))

    def is_unsure(self, reschedules: int) -> bool:
        """Whether ``due_ms`` was read before the index had counted so many reschedules, and so may be wrong."""
        return self.read_after is not None and self.read_after < reschedules

    def __lt__(self, other: _Neighbours) -> bool:
        return self.offset < other.offset


class FirstOfValue(NamedTuple):
    """The first task of a value in one partition. These sort by their submits."""

    submitted_ms: int  # as in ``_Neighbours``
    serial: int
    """Breaks ties of ``submitted_ms``. It is taken from the task's id, and grows with each submit of one client,
    if that client's ids are all numbers or all random. For a task with an idempotency key, it is arbitrary."""
    partition: int
    offset: int
    id: TaskId


class _Value(msgspec.Struct, gc=False):
    ready: dict[int, list[_Neighbours]] = {}
    """The tasks that wait only for a permit: for each partition, a heap by offset."""
    timed: list[tuple[int, _Neighbours]] = []
    """The tasks that may be waiting for a time: a heap by their due times (wall clock; 0: none). New tasks begin
    here."""
    dependents: list[_Neighbours] = []
    """The tasks whose time has come, and that wait for other tasks."""
    confirmed: dict[int, TaskId] = {}
    """For each partition: the first task of its line, if that task may overtake the ``dependents``. It may only if
    they really still wait, which a lagging replica of the ledger cannot tell. So a task is entered here after the
    node has made sure that its replica is up to date. The line's next task needs a new check."""


def needs_permit(ledger: LedgerReads, task_id: TaskId) -> bool:
    """Whether the task is still waiting for its first turn.

    It is if it has no permit, and the ledger has one of three states for it. "new": nothing has happened to it.
    "unallocated": its id is a number that this replica has not seen a client reserve. "waiting" because "held":
    somebody has rescheduled it before its first run, or is doing so now."""
    if task_id in ledger.values.permits:
        return False
    known = ledger.describe(task_id)
    return known.state in ("new", "unallocated") or (known.state, known.why) == ("waiting", "held")


def _waits_of(entry: Entry) -> tuple[int, bool]:
    """Returns the tasks' due time or 0, and whether they may be waiting for other tasks. If they have a row in the
    store, the row says what they wait for now; the message says only how they were submitted."""
    batch = entry.item.batch
    row = entry.row
    if row is None:
        return batch.due_ms if is_delayed(batch) else 0, bool(batch.after)
    if row.reason is WaitsFor.TIME:
        return row.due_ms, bool(batch.after)
    return 0, row.reason is WaitsFor.TASKS


def _by_rows(tasks: _Neighbours, rows: list[WaitRow], read_after: int) -> Iterator[_Neighbours]:
    """Splits the tasks at the borders of their ``rows``, which were just read from the store. Each part gets its
    row's wait, and the new ``read_after``. A reschedule always writes a row, so a task without one keeps its
    time."""
    starting = {row.offset: row for row in rows}
    borders = {tasks.offset, tasks.offset + len(tasks.ids), *starting, *(row.end for row in rows)}
    for start, end in pairwise(sorted(borders)):
        ids = tasks.ids.part(start - tasks.offset, end - start)
        part = replace(tasks, offset=start, ids=ids, read_after=read_after)
        if (row := starting.get(start)) is None:
            yield part
        elif row.reason is WaitsFor.TIME:
            yield replace(part, due_ms=row.due_ms)
        else:
            yield replace(part, due_ms=0, dependent=part.dependent if row.reason is WaitsFor.TASKS else None)


class StrayIndex:
    def __init__(self, ledger: LedgerReads, flows: Flows) -> None:
        self._ledger = ledger
        self._flows = flows  # knows what the walks of flows have found
        self.strays = Counter[str]()
        """By the name of an order: how many ``_Neighbours`` entries (not tasks) of the index are its strays. An
        order without strays is left out. The index is needed while this is not empty."""
        self.tasks = 0
        """How many tasks the index has, also those that have had their turn and are not forgotten yet. If a line
        waits very long, the node suspects a stale entry, and makes the index anew. That takes longer with more
        tasks, so the higher this number is, the longer the node keeps the old index first."""
        self._newly_added = 0
        """How many tasks were added since the last ``tidy``. The next ``tidy`` adds this to its bound
        TIDY_KEPT_MAX, so that it keeps up with the searches."""
        self.reschedules = 0
        """How often the node has heard, since this index was begun, that any tasks may have been rescheduled. The
        caller counts them. A due time that was read before this count last grew is *unsure*."""
        self._values: OrderedDict[bytes, _Value] = OrderedDict()
        """The tasks of each value, by its key. ``tidy`` moves each value that it has looked at from the front to
        the end, so that it eventually reaches all of them."""
        self._strayed: OrderedDict[bytes, None] = OrderedDict()
        """The keys of those values that have had a stray. ``tidy`` looks at them first, because the index
        is needed until all strays are forgotten."""

    def add(self, entry: Entry, keys: list[bytes], strayed_from: str, read_after: int) -> None:
        """Adds tasks that were read from any partition, or from the store. ``keys``: the key of each one's value.
        ``strayed_from`` and ``read_after``: as in ``_Neighbours``."""
        item = entry.item
        due_ms, is_dependent = _waits_of(entry)
        dependent = item.batch.without_bodies() if is_dependent else None
        is_movable = bool(due_ms or item.batch.due_ms)
        self.tasks += len(keys)
        self._newly_added += len(keys)
        at = 0
        for key, same in groupby(keys):
            count = len([*same])
            ids = item.batch.ids.part(at, count)
            tasks = _Neighbours(
                item.partition,
                item.base + at,
                item.batch.submitted_ms,
                ids,
                strayed_from,
                dependent,
                due_ms,
                read_after if is_movable else None,
            )
            heappush(self._values.setdefault(key, _Value()).timed, (due_ms, tasks))
            at += count
            if strayed_from:
                self.strays[strayed_from] += 1
                self._strayed[key] = None

    def firsts(self, key: bytes, wall_ms: int) -> dict[int, FirstOfValue]:
        """Returns for each partition the value's first task that waits only for its turn. Forgets the tasks
        before it that need no turn any more."""
        value = self._values.get(key)
        if value is None:
            return {}
        self._end_waits(value, wall_ms)
        found = {}
        for partition, heap in value.ready.items():
            while heap:
                tasks = heap[0]
                task_id = next(iter(tasks.ids))
                if needs_permit(self._ledger, task_id):
                    found[partition] = FirstOfValue(
                        tasks.submitted_ms, serial_of(task_id), partition, tasks.offset, task_id
                    )
                    break
                self.tasks -= 1
                if rest := len(tasks.ids) - 1:
                    heapreplace(
                        heap,
                        replace(tasks, offset=tasks.offset + 1, ids=tasks.ids.part(1, rest)),
                    )
                else:
                    self._forget(heappop(heap))
        if not (found or value.timed or value.dependents):
            del self._values[key]
            self._strayed.pop(key, None)
        return found

    def stored_ms(self, key: bytes, partition: int, offset: int) -> int:
        """Returns when the log stored this task, whose message has no time of its submit; 0 if the index lacks it.
        The search hands over such tasks one by one, so each is alone in its ``_Neighbours``."""
        value = self._values.get(key, _Value())
        entries = chain(value.ready.get(partition, ()), value.dependents, (tasks for _, tasks in value.timed))
        for tasks in entries:
            if (tasks.partition, tasks.offset) == (partition, offset):
                return tasks.submitted_ms
        return 0

    def _end_waits(self, value: _Value, wall_ms: int) -> None:
        due = value.dependents
        while value.timed and (value.timed[0][0] <= wall_ms or self._have_ended(value.timed[0][1])):
            due.append(heappop(value.timed)[1])
        value.dependents = []
        for tasks in due:
            if tasks.dependent is None or not self._awaits_others(tasks.dependent) or self._have_ended(tasks):
                heappush(value.ready.setdefault(tasks.partition, []), tasks)
            else:
                value.dependents.append(tasks)

    def _awaits_others(self, batch: TaskBatch) -> bool:
        if (flow := flow_of(batch)) is None:
            return look_before(self._ledger, batch).awaited is not None
        before = self._flows.before(flow, batch.ids)
        # None: only a walk can tell. Until then the tasks count as waiting.
        return before is None or before.awaited is not None

    def _have_ended(self, tasks: _Neighbours) -> bool:
        """Whether none of them waits for its first turn any more. They may still be running."""
        return not any(needs_permit(self._ledger, each) for each in tasks.ids)

    def _forget(self, tasks: _Neighbours) -> None:
        if tasks.strayed_from:
            self.strays -= Counter({tasks.strayed_from: 1})

    def unknown_flows(self, key: bytes) -> list[Flow]:
        """Returns the flows for which tasks of this value wait, and which may be over. Only a walk can tell."""
        value = self._values.get(key, _Value())
        return [
            flow
            for tasks in value.dependents
            if (batch := tasks.dependent) is not None
            and (flow := flow_of(batch)) is not None
            and self._flows.before(flow, batch.ids) is None
        ]

    def unsure_before(self, key: bytes, head: FirstOfValue, reschedules: int) -> list[LogPosition]:
        """Returns the places in the log of the tasks whose due times must be read again before ``head``, the first
        task of a line, may go on. These are the earlier tasks of its value, which it would overtake or wait for, if
        their times were read while the index had counted fewer reschedules than ``reschedules``."""
        if not reschedules or (value := self._values.get(key)) is None:
            return []
        firsts = [heap[0] for heap in value.ready.values() if heap]
        # For each partition: the offset of its first task, if that was submitted no later than the head. The head
        # may have to wait for that task. Delayed tasks at lower offsets of that partition count as earlier, too,
        # even with a later submit time than the head's (the submitters' clocks may differ). If such a delayed task
        # was moved to the present, it is first in its line, and waits for the head. Unless its time is read again,
        # the two lines wait for each other.
        awaited = {each.partition: each.offset for each in firsts if each.submitted_ms <= head.submitted_ms}
        return [
            tasks.place
            for tasks in firsts + [tasks for _, tasks in value.timed]
            if (
                tasks.offset < head.offset
                if tasks.partition == head.partition
                else tasks.submitted_ms <= head.submitted_ms or tasks.offset < awaited.get(tasks.partition, 0)
            )
            and tasks.is_unsure(reschedules)
        ]

    def has_unsure_wait(self, key: bytes) -> bool:
        """Whether a task of the value that seems to wait for its time may have been moved to the present."""
        if not self.reschedules or (value := self._values.get(key)) is None:
            return False
        return any(tasks.is_unsure(self.reschedules) for _, tasks in value.timed)

    def correct(self, key: bytes, rows: Mapping[LogPosition, list[WaitRow]], read_after: int) -> None:
        """Gives the value's tasks at these places the times of their rows. The places are from ``unsure_before``.
        ``read_after``: as in ``_Neighbours``. If some tasks of a ``_Neighbours`` have had their turn since, it has
        shrunk, and no longer matches its place in ``rows``. It then stays unsure."""
        if (value := self._values.get(key)) is None:
            return
        found = [tasks for _, tasks in value.timed if tasks.place in rows]
        value.timed = [each for each in value.timed if each[1].place not in rows]
        for heap in value.ready.values():
            while heap and heap[0].place in rows:
                found.append(heappop(heap))
        for tasks in found:
            parts = [*_by_rows(tasks, rows[tasks.place], read_after)]
            value.timed += ((part.due_ms, part) for part in parts)
            if tasks.strayed_from:
                self.strays[tasks.strayed_from] += len(parts) - 1
        heapify(value.timed)

    def needs_confirm(self, key: bytes, partition: int, first: TaskId) -> bool:
        """Whether the value has a waiting dependent, which this first task of a line might overtake, and the node
        has not made sure yet that its replica of the ledger is up to date."""
        value = self._values.get(key)
        return value is not None and bool(value.dependents) and value.confirmed.get(partition) != first

    def confirm(self, key: bytes, partition: int, first: TaskId) -> None:
        if (value := self._values.get(key)) is not None:
            value.confirmed[partition] = first

    def tidy(self, values_max: int, wall_ms: int) -> None:
        """Forgets tasks that need no turn any more. It looks at up to ``values_max`` values of ``_strayed``, and
        then as many of ``_values``. ``firsts`` forgets them, too, but only for a value that a line of this node
        asks about. The tasks of other nodes' values would otherwise stay for ever."""
        for keys in self._strayed, self._values:
            kept = 0
            for key in [*islice(keys, values_max)]:
                keys.move_to_end(key)
                self.firsts(key, wall_ms)
                kept += key in keys
                if kept == TIDY_KEPT_MAX + self._newly_added:
                    break
        self._newly_added = 0
