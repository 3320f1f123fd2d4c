"""Reads the waiting tasks of some handlers from all partitions, page by page. Only ``step`` does I/O.

This finds *strays*. Tasks that must run in order, such as those of one customer, normally share a partition. A
stray's submitter did not know of that order, so the stray may be in any partition. A waiting task may have moved to
the *store*, a table beside the log, so a search may read that, too.

A handler's option ``per`` names the arguments that make up a task's *value*, such as a customer. The handler's
*rule* is ``per`` together with the options that hold for each value (dedup/value_rules.py). With ``ordered``, the
tasks of a value run in order. With ``debounce``, a newer task replaces a waiting one, so their order matters, too.
Each message carries the whole rule as its submitter knew it, as a text in ``batch.per``.

Usually there is no stray, but there may be millions of other tasks. So a search at first only tests each task
(``has_strayed``), and reports nothing. If it meets a stray, it begins again at each partition's *committed offset*,
below which all waiting tasks are in the store. It then reads the store, too, and reports all tasks of these
handlers."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from oncekeeper.dedup.value_rules import ValueRule, parse_rule, rule_in_force
from oncekeeper.log.delay_port import LogPosition, WaitRow, WaitsFor, when_admitted
from oncekeeper.log.pages import Entry, PageCursor, PartitionCursor, StoredPartitionCursor
from oncekeeper.log.port import PAGE_BYTES, Fetched, TaskLog
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.value_keys import value_keys

PAGE_TASKS = 1_024
"""About how many tasks a page has; a large batch or row may exceed it. The number is low, because the event loop
decodes the arguments of each task."""
STEP_PAGES = 16
"""The most pages that one step reads while it finds no wanted task. The bound is needed because the store may have
very many rows of other handlers."""


class DeclaredOrder(NamedTuple):
    """The options of a handler whose tasks must run in order, because it has ``ordered`` or ``debounce``."""

    name: str  # handlers with the same name share one order; with ``debounce``, the handler's own name
    rule: str  # the handler's rule, as text
    queue: str
    """The handler's queue. If queues have partitions of their own, a search reads only those of the wanted
    handlers' queues."""

    def rule_of(self, batch: TaskBatch) -> ValueRule:
        """Returns the rule that these tasks obey. That is the handler's rule, with one exception: if the handler
        has ``debounce`` rather than ``ordered``, and the message's rule has ``ordered``, the message's stricter
        rule counts."""
        rule = parse_rule(rule_in_force(self.rule, batch.per))
        assert rule is not None
        return rule

    def is_stray(self, batch: TaskBatch) -> bool:
        """Whether the message has no rule, or its rule differs from that of ``rule_of``. Only ``per``, ``ordered``,
        ``unique``, and whether there is a debounce are compared. The length of the debounce, for example, is
        not."""
        if batch.per == self.rule:
            return False
        carried = parse_rule(batch.per)
        return carried is None or not carried.is_like(self.rule_of(batch))

    def has_strayed(self, entry: Entry) -> bool:
        """Whether the tasks are strays, or count as such because a node with another rule has put them into the
        store. The store finds a value's waiting tasks by a hash that depends on the rule (``row.line``). So a node
        that looks them up by the present rule would miss them."""
        batch = entry.item.batch
        if self.is_stray(batch):
            return True
        if entry.row is None or entry.row.reason is not WaitsFor.VALUE:
            return False
        (key,) = value_keys(self.rule_of(batch), batch.handler, batch.bodies[:1])  # a row has one value
        return entry.row.line != when_admitted(key)


class StraySearch(msgspec.Struct, frozen=True):
    """One step of a search, which the coordinator asks its node to perform: call ``step``, and give the coordinator
    the result."""

    orders: Mapping[str, DeclaredOrder]
    """The handlers whose tasks are wanted, each with what it declares."""
    ends: Mapping[int, int]
    """An offset for each partition. Before the first step, it is where earlier searches have stopped, and so where
    this one begins (no entry: at the committed offset). The first step replaces it by the offset at which this
    search stops (exclusive)."""
    with_store: bool
    """Whether the store is read, too. The caller sets it if strays may wait there, and no earlier search has read
    the store. A search that meets the first stray sets it, too."""
    reports_tasks: bool
    """Whether this search, or an earlier one that it continues, has met a stray, or the caller expects some. Only
    then are tasks reported."""
    cursors: tuple[PageCursor[list[Entry]], ...] | None = None
    """What is left to read, in order: a cursor for each partition of the log, then for each one's rows in the
    store. None before the first step, which makes the cursors and reads no page. Empty: the search is over."""
    look_ups: tuple[LogPosition, ...] = ()
    """Places in the log of delayed tasks that may have been rescheduled since a search found them. The first step
    reads their rows in the store, which have the present due times."""

    def step(self, log: TaskLog) -> StraysSearched:
        """Reads the log, so the node calls it, and never the coordinator. Raises LogUnusable."""
        if self.cursors is None:
            # Read the rows first. If one is gone because its task was appended to another partition, the search
            # then finds the task there.
            rows = {place: log.delays.standing(place) for place in self.look_ups}
            return StraysSearched(self._planned(log), rows=rows)
        cursor: PageCursor[list[Entry]] | None = self.cursors[0]
        found: list[Entry] = []
        for _ in range(STEP_PAGES):
            if cursor is None or found:
                break
            entries, cursor = cursor.read(log)
            wanted = (each for each in entries if each.item.batch.handler in self.orders)
            if self.reports_tasks:
                found = [Entry(part, row) for item, row in wanted for part in _timed(item, log)]
            elif any(self.orders[each.item.batch.handler].has_strayed(each) for each in wanted):
                return StraySearch(self.orders, {}, with_store=True, reports_tasks=True).step(log)
        cursors = self.cursors[1:] if cursor is None else (cursor, *self.cursors[1:])
        return StraysSearched(replace(self, cursors=cursors), tuple(found))

    def _planned(self, log: TaskLog) -> StraySearch:
        # A waiting task may move from its partition to the store during the search. The committed offset passes the
        # task only after that move. So read the committed offsets first and the store last: then the task is found
        # in one of the two places.
        committed = log.committed()
        queues = {None, *(order.queue for order in self.orders.values())}
        ends = {at: end for at, end in log.ends().items() if log.queue_of(at) in queues}
        cursors: list[PageCursor[list[Entry]]] = []
        for partition, end in ends.items():
            if (offset := self.ends.get(partition, committed.get(partition, 0))) < end:
                cursors.append(
                    PartitionCursor(
                        partition, offset, PAGE_TASKS, PAGE_BYTES, end, with_rows=self.reports_tasks
                    )
                )
        if self.with_store:
            cursors += (StoredPartitionCursor(partition, PAGE_TASKS) for partition in ends)
        return replace(self, ends=ends, cursors=tuple(cursors), look_ups=())


class StraysSearched(msgspec.Struct, frozen=True):
    """The answer to one step of a StraySearch."""

    rest: StraySearch
    """The next step. The search is over if it has no cursors."""
    found: tuple[Entry, ...] = ()
    """The tasks of the wanted handlers that this step has read, if the search ``reports_tasks``. Each entry has
    some neighbouring tasks, and their row if they wait in the store."""
    rows: Mapping[LogPosition, list[WaitRow]] = {}
    """For each of the step's ``look_ups``: the rows that the store has there. A task without a row may still wait
    in the log, and keeps its due time."""


def _timed(item: Fetched, log: TaskLog) -> Iterator[Fetched]:
    """Yields the tasks with the time of their submit, by which strays are ordered. Another Kafka producer may leave
    that time out. Then each task gets the time at which its record was stored; 0 if that record is gone."""
    if item.batch.submitted_ms:
        yield item
        return
    for offset in range(item.base, item.end):
        records = log.read(item.partition, offset, 1, PAGE_BYTES)
        stored_ms = sum(
            each.stored_ms for each in records[:1] if type(each) is Fetched and each.base == offset
        )
        yield Fetched(
            item.partition, offset, replace(item.batch.part(offset - item.base, 1), submitted_ms=stored_ms)
        )
