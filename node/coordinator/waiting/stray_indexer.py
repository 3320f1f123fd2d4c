"""Fills the index of ordered tasks by searches, and knows for which tasks it can be used (strays.py; no I/O).

An *order* is a rule under which the tasks of a *value*, such as one customer, start as they were submitted. A
*stray* is a task whose submitter lacked that rule, so it may stand in any partition. The *index* (stray_index.py)
lists the waiting tasks of all partitions by value. It stays empty until a search meets or expects a stray.

A *search* (node/coordinator/base/stray_search.py) reads, in several *steps*, what the partitions have gained since
the last one. It may also read the *store*, a table of waiting tasks beside the log. The search that meets the first
stray begins again, and reads the store, too. A search *covers* the tasks that were in the log before it began: when
it ends, the index has the strays that were submitted before these tasks. Strays in the store are included only if a
search has read the store. If each queue has its own partitions, as on Kafka, searches read only those of the
orders' queues.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping

from attrs import define, field

from oncekeeper.log.delay_port import ENQUEUE, LogPosition
from oncekeeper.log.pages import Entry
from oncekeeper.message.value_keys import value_keys
from oncekeeper.node.coordinator.base.messages import LedgerReads
from oncekeeper.node.coordinator.base.partitions import Partitions
from oncekeeper.node.coordinator.base.stray_search import DeclaredOrder, StraySearch, StraysSearched
from oncekeeper.node.coordinator.waiting.flows import Flows
from oncekeeper.node.coordinator.waiting.stray_index import StrayIndex


@define(eq=False, slots=False)
class StrayIndexer:
    _ledger: LedgerReads  # the cluster's record of tasks, which tells the index which ones still wait
    _partitions: Partitions  # the partitions that this node owns, and how far it has read each
    _flows: Flows
    """Tells the index whether a listed task still waits for another task and all tasks that came from that one.
    While it waits, later tasks of its value may overtake it."""

    orders: Mapping[str, DeclaredOrder] = field(factory=dict, init=False)
    """By the handler's name: the order's name, the rule and the queue of each handler that has an order. A handler
    has an order if it has the option ``ordered``, or ``debounce`` (a newer task of a value replaces a waiting
    one)."""
    index: StrayIndex | None = None
    """The waiting tasks of all partitions, by value; empty unless ``_has_met_stray``. None before the first
    search, and after the index was dropped because it is outdated or no longer needed."""
    _ends: Mapping[int, int] = field(factory=dict, init=False)
    """For each partition, also those of other nodes: the offset up to which searches have read it for this index.
    Without an entry, the next search begins at the *committed offset*, where a new owner would begin to read. All
    waiting tasks below it are in the store."""
    _has_store = False
    """Whether a finished search for this index has also read the store. Later searches need not read the store
    again, unless one meets the first stray, and so starts over."""
    _has_met_stray = False
    """Whether a search for this index has met or expected a stray. From then on, searches list all tasks of the
    orders in the index. Before, they only test whether each task is a stray, which is much cheaper."""
    _covered: dict[int, int] = field(factory=dict, init=False)
    """For each partition of this node: the tasks below this offset were in the log before the last finished search
    began, so it has covered them. Later tasks need another search, and so do all tasks of a partition without an
    entry."""
    _covering: dict[int, int] | None = None
    """What ``_covered`` becomes when the running search ends. None: no search is under way."""
    _look_ups: Mapping[LogPosition, bytes] = field(factory=dict, init=False)
    """The places in the log of tasks that may have been *rescheduled* (given another due time), each with the *key*
    (hash) of their value. The running search reads their due times from the store again."""
    _read_after = 0
    """How many reschedules the index had counted when the running search began. Once that count is higher, the due
    times that this search has read may be wrong."""
    _next_step: StraySearch | None = None
    """The search's next step, until ``steps`` gives it to the caller. None: a step is being performed, or no search
    is under way."""
    _wanted: dict[int, int] = field(factory=dict, init=False)
    """The requests for the next search: for each partition, the offset below which it must cover the tasks. A
    search covers all that this node has read of the log anyway, but a task from the store may lie beyond that. Any
    entry, even 0, makes a search begin."""
    is_outdated = False
    """Whether the index must not be used any more: the orders have changed, or the caller suspects a stale entry,
    because a task that others wait for does not start. The caller drops it before the next search begins."""

    def know(self, orders: Mapping[str, DeclaredOrder]) -> None:
        self.is_outdated |= orders != self.orders
        self.orders = orders

    @property
    def wants_search(self) -> bool:
        return bool(self._wanted)

    @property
    def is_searching(self) -> bool:
        return self._covering is not None

    @property
    def is_complete(self) -> bool:
        """Whether the log and the store were both searched for an index that may still be used."""
        return self._has_store and not self.is_outdated

    def with_strays(self) -> Collection[str]:
        """Returns the names of the orders of which the index has strays."""
        return () if self.index is None else self.index.strays

    def index_for(self, partition: int, offset: int, needs_store: bool) -> StrayIndex | None:
        """Returns the index if a search has covered this task, and the index is not outdated. ``needs_store``: the
        store may have strays, so a search must have read it, too."""
        is_covered = self._covered.get(partition, 0) > offset and (self._has_store or not needs_store)
        return self.index if is_covered and not self.is_outdated else None

    def want(self, partition: int, end: int) -> None:
        """Asks for a search that covers the partition's tasks below ``end``."""
        self._wanted[partition] = max(end, self._wanted.get(partition, 0))

    def begin(self, needs_store: bool, expects_strays: bool, look_ups: Mapping[LogPosition, bytes]) -> None:
        """Begins a search. No other may be under way.

        ``needs_store``: read the store, too, unless a search for this index has done so. ``look_ups``: as
        ``_look_ups``.

        ``expects_strays``: fill the index even if the search meets no stray. Just after a deploy, a node with the
        old code may be about to store or start a task under the old rule. If that task's message has the new rule,
        the search would not recognize it as a stray."""
        if expects_strays and not self._has_met_stray:
            self.drop()  # earlier searches have listed nothing, so all must be read again
            self._has_met_stray = True
        self.index = self.index or StrayIndex(self._ledger, self._flows)
        self._covering = {
            at: max(self._partitions.read_to(at), self._wanted.get(at, 0))
            for at in self._partitions.all_epochs()
        }
        self._wanted = {}
        self._look_ups = look_ups
        self._read_after = self.index.reschedules
        with_store = needs_store and not self._has_store
        self._next_step = StraySearch(
            self.orders, self._ends, with_store, self._has_met_stray, look_ups=tuple(look_ups)
        )

    def steps(self) -> Iterator[StraySearch]:
        """Yields the search's next step, once the one before it was answered."""
        if (step := self._next_step) is not None:
            self._next_step = None
            yield step

    def searched(self, event: StraysSearched) -> None:
        """Takes the answer to a step. ``event.rest`` is the next step. If its ``cursors`` (what is left to read)
        are empty, the search is over. Its ``reports_tasks`` says that a stray was met or is expected, so that
        ``event.found`` has the tasks that were read. ``event.rows`` has the store's rows at ``_look_ups``."""
        if event.rest.reports_tasks and not self._has_met_stray:  # the first stray: the search starts over
            self._has_met_stray = True
            self._has_store = False
            self._covered = {}
        assert self.index is not None  # it is not dropped during a search
        for key in dict.fromkeys(self._look_ups[place] for place in event.rows):
            self.index.correct(key, event.rows, self._read_after)
        for entry in event.found:
            self._list(entry)
        if event.rest.cursors:
            self._next_step = event.rest
            return
        self._ends = event.rest.ends
        self._has_store |= event.rest.with_store
        self._covered = self._covering or {}
        self._covering = None

    def _list(self, entry: Entry) -> None:
        batch = entry.item.batch
        order = self.orders.get(batch.handler)
        # A delayed task that was submitted with ``when_due="enqueue"`` (ENQUEUE) is appended to the log again when
        # it is due. Only that copy has a place in the order, so this one is not listed.
        if order is None or self.index is None or batch.then == ENQUEUE:
            return
        keys = value_keys(order.rule_of(batch), batch.handler, batch.bodies)
        self.index.add(entry, keys, order.name if order.has_strayed(entry) else "", self._read_after)

    def drop(self) -> None:
        """Forgets the index, so that the next search reads everything. No search may be under way."""
        self.index = None
        self._ends = {}
        self._covered = {}
        self._has_store = False
        self._has_met_stray = False
        self.is_outdated = False
