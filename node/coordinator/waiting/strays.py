"""Keeps the order of a value whose tasks are in several partitions (no I/O).

With ``per="customer"``, each customer is a *value*, named by a hash, its *key*. An *order* is a rule of ``per``
with ``ordered`` or ``debounce`` (a newer task replaces a waiting one), under which a value's tasks start as they
were submitted; several handlers may share one. The waiting tasks of a value in one partition are its *line*, and
the line's first task (its *head*) asks the *ledger* (the cluster's replicated record of tasks) for a *permit* to
run. Waiting tasks may also be in the *store*, a table beside the log. A *piece* is some neighbouring tasks of one
batch.

A submitter chooses the partition by the handler's rule, so that a value has one line. Clients get the rules from
the nodes. A *stray* is a task whose submitter lacked the present rule: another Kafka producer, a client that could
reach no node, or older code. So it may be in any partition, and its value has a line (value_line.py) in each such
partition.

While an order has strays, each node reads its own partitions and those of the others (a *search*), and lists the
tasks that it finds in an *index* (stray_index.py). The first task of a line may then ask for a permit only if a
search that began after this task was read has ended, and no line of its value has a first task that was submitted
earlier. Only first tasks are compared. So one line can always go on, even if wrong clocks make the times of the
submits contradict the order within a line.

A line may overtake an earlier task that waits for a time or for other tasks, but the node first makes sure that
this wait is not over. If the task waits for other tasks, the node lets its replica of the ledger catch up
(``Confirm``). If it also waits for their descendants (the tasks that they have submitted, and so on), the node
looks these up. If it waits for a time, and somebody has rescheduled tasks, the node reads that time again
(stray_times.py).

This file decides which lines wait, and wakes them. stray_indexer.py runs the searches. stray_notes.py keeps a
*note* in the ledger for each order: until when it may have strays. A stray that no node has read yet is not noted.
So nodes also search once for a new order, and once for the tasks from before their own start.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from attrs import define, field

from oncekeeper.dedup.ids import TaskId, serial_of
from oncekeeper.dedup.value_rules import parse_rule
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.coordinator.base.mailbox import Mailbox
from oncekeeper.node.coordinator.base.messages import Confirm, LedgerReads
from oncekeeper.node.coordinator.base.partitions import Partitions
from oncekeeper.node.coordinator.base.slices import TaskSlice
from oncekeeper.node.coordinator.base.stray_search import DeclaredOrder, StraySearch, StraysSearched
from oncekeeper.node.coordinator.waiting.flows import Flows
from oncekeeper.node.coordinator.waiting.stray_index import FirstOfValue, StrayIndex, needs_permit
from oncekeeper.node.coordinator.waiting.stray_indexer import StrayIndexer
from oncekeeper.node.coordinator.waiting.stray_notes import StrayNotes
from oncekeeper.node.coordinator.waiting.stray_times import StrayTimes
from oncekeeper.raft.ledger.commands import NoteStrays
from oncekeeper.raft.ledger.value_table import SUBMITS_SINCE
from oncekeeper.worker.messages import HandlerInfo

KEEP_INDEX_MS = 2_000
"""If a line waits too long for an earlier task, the node builds a new index (RENEW_MS_MIN). But an index is kept
for at least this long after it was made, or the node might spend most of its time on new ones."""
SLOW_SEARCH_MS = 10_000
"""Once a search has run for this long, the node renews all unexpired notes of its orders, so that none expires
before the search has found the strays. Short searches must not do that: a note causes searches, which would renew
the note, and so on for ever."""
LOOK_MS = 50
"""How often the node checks the lines that wait for an earlier task, and *tidies* the index: it removes the tasks
that need no permit any more."""
LOOK_VALUES = 256
"""The most lines that the node checks each LOOK_MS, and the most values that one tidying checks in each of the
index's two lists. Few, because the event loop does nothing else meanwhile."""

# The bounds of ``Strays._renew_ms``. If a line waits so long for an earlier task, the index is made anew, because
# its entry for that task may be outdated. For example, the task may have moved: a node that does not run its queue
# appends it to a partition of a node that does.
RENEW_MS_MIN = 10_000
RENEW_MS_MAX = 600_000
KEEP_MS_PER_TASK = 1
"""The lines that need the index wait while it is made anew. So a large one is kept longer than KEEP_INDEX_MS: by
this time for each task that it still has, which is a few times as long as it takes to list a task. The sum is at
most RENEW_MS_MAX."""

_Wake = Callable[[int, bytes], None]
"""Is called with the partition and the value's key of a line that may go on now."""


class _HeldLine(NamedTuple):
    head: FirstOfValue  # the line's first task
    awaited: TaskId  # the earlier task for which it waits
    since_ms: int
    """From when the wait counts towards ``Strays._renew_ms`` (monotonic clock). At first it is when the wait began.
    It is set to the present whenever the value is seen *in use*: one of its tasks has a permit, or a recent start
    still counts for its rate limit. That explains the wait, so the node has no reason to think that the index is
    outdated."""


@define(eq=False, slots=False)
class Strays:
    _ledger: LedgerReads
    _partitions: Partitions  # the partitions that this node owns, and how far it has read each
    _numbers: Iterator[int]
    """Gives each request a number (*ticket*). The answer repeats that number."""
    _flows: Flows
    """Finds out whether a *flow*, a task with all its descendants, is over. Finding that out is a *walk*."""

    _noted: StrayNotes = field(init=False)  # knows which orders may have strays
    _indexer: StrayIndexer = field(init=False)
    """Runs the searches, and has the index. It knows which tasks are *covered*: a search that began after the task
    was read has ended, so no earlier stray is unknown."""
    _started_ms = 0
    """When this node first knew its handlers (wall clock); 0: not yet. Older tasks may be strays that no node has
    read and noted, so they need one search."""
    _has_searched = False
    """Whether any search has ended since ``_started_ms``. If so, tasks from before that time need no search just
    because of their age."""
    _search_began_ms = 0
    """When the latest search began (monotonic clock)."""
    _awaiting_task: OrderedDict[tuple[int, bytes], _HeldLine] = field(factory=OrderedDict, init=False)
    """The lines that wait for an earlier task of their value. That task is in another partition, or in the line's
    own but missing from the line (see ``_earlier``). Here and below, a line is named by its partition and the key
    of its value."""
    _awaiting_search: dict[int, dict[bytes, None]] = field(factory=dict, init=False)
    """The lines that wait for a search, because an earlier stray may be unknown. For example, no search that began
    after their first task was read has ended yet, or the index is outdated. For each partition, this is an ordered
    set of their keys."""
    _awaiting_walk: dict[tuple[int, bytes], None] = field(factory=dict, init=False)
    """The lines whose value has a task that waits for a flow. They wait until the node has found out whether that
    flow is over."""
    _times: StrayTimes = field(init=False)
    """Has the lines that wait until the due times of earlier tasks were read again, after a reschedule."""
    _awaiting_confirm: dict[tuple[int, bytes], TaskId] = field(factory=dict, init=False)
    """The lines that might overtake a task which waits for other tasks, each with its first task. A lagging replica
    of the ledger may not show that this wait is over, so they wait until ours is surely up to date."""
    confirming: dict[int, dict[tuple[int, bytes], TaskId]] = field(factory=dict, init=False)
    """The lines move here from ``_awaiting_confirm`` when the node asks to have its replica brought up to date (a
    ``Confirm``). The outer key is the ticket of that request. Its answer wakes them (``confirmed``)."""
    _now_ms = 0
    """The monotonic clock at the last ``poll``."""
    _look_ms = 0
    """When ``_awaiting_task`` is next checked, and the index is tidied or dropped (monotonic clock)."""
    _wall_ms = 0
    """The wall clock at the last ``poll``."""
    _made_ms = 0
    """When a search last ended that had read the store, too, and so made the index *complete* (monotonic clock).
    KEEP_INDEX_MS counts from then. 0: none has yet."""
    _renew_ms = RENEW_MS_MIN
    """How long a line waits, from ``_HeldLine.since_ms``, before the index is made anew. It doubles each time that
    this happens, and is reset when no index is needed any more."""

    def __attrs_post_init__(self) -> None:
        self._noted = StrayNotes(self._ledger)
        self._times = StrayTimes(self._ledger)
        self._indexer = StrayIndexer(self._ledger, self._partitions, self._flows)

    @property
    def notes(self) -> Mailbox[NoteStrays]:
        """The commands for this node's next proposal to the ledger."""
        return self._noted.commands

    @property
    def _index(self) -> StrayIndex | None:
        return self._indexer.index

    @property
    def _orders(self) -> Mapping[str, DeclaredOrder]:
        return self._indexer.orders

    def know(self, handlers: Mapping[str, HandlerInfo], wall_ms: int) -> None:
        orders = {
            name: DeclaredOrder(rule.ordered or name, info.per, info.queue)
            for name, info in handlers.items()
            if (rule := parse_rule(info.per)) is not None and rule.keeps_order
        }
        self._indexer.know(orders)
        self._noted.know(handlers, orders)
        self._started_ms = self._started_ms or wall_ms

    def meet(self, batch: TaskBatch) -> None:
        """Call it for tasks that enter a line. If they are strays, the node notes that in the ledger, so that all
        nodes search. While the ledger's rules are older than the version SUBMITS_SINCE, it cannot keep such notes.
        Then no stray is noted, and no line is held back."""
        order = self._orders.get(batch.handler)
        if order is not None and order.is_stray(batch) and self._ledger.version >= SUBMITS_SINCE:
            self._noted.meet(order.name, self._now_ms)

    def was_read(self, pieces: Iterable[TaskSlice]) -> None:
        """Notes strays that wait for a time or for other tasks (``after``) when they are read, and starts a search.

        Such a task enters its line only when its wait is over. Other nodes must be searching by then, or their
        lines would overtake it. Pieces with a ``row`` come from the store, so they were noted when they were read
        from the log."""
        for piece in pieces if self._orders else ():
            batch = piece.batch
            order = self._orders.get(batch.handler)
            if order is None or piece.row or not _has_wait(batch) or self._ledger.version < SUBMITS_SINCE:
                continue
            if order.is_stray(batch):
                self.meet(batch)
                self._indexer.want(piece.partition, piece.end)

    def rescheduled(self) -> None:
        """Somebody may have changed the due times of tasks, so those in the index may be wrong."""
        if (index := self._index) is None:
            return
        index.reschedules += 1
        self._times.rescheduled(index)
        for (_, key), held in self._awaiting_task.items():
            self._times.check(index, key, held.head)  # the awaited task may now be due later

    @property
    def wants_search(self) -> bool:
        return self._indexer.wants_search

    def _may_have_strays(self, order: DeclaredOrder) -> bool:
        return self._noted.may_have_strays(order.name) or order.name in self._indexer.with_strays()

    def may_be_scattered(self, batch: TaskBatch) -> bool:
        """Whether these tasks are of an order whose values may have lines in several partitions."""
        order = self._orders.get(batch.handler)
        return order is not None and self._may_have_strays(order)

    # --- lines ------------------------------------------------------------------------------------------------

    def hold_back(self, key: bytes, piece: TaskSlice, offset: int, wall_ms: int) -> bool:
        """Whether the first task of a line must not ask for its permit yet. If so, its line is woken later. The
        task is in ``piece``, and ``offset`` is its offset in the partition."""
        order = self._orders.get(piece.batch.handler)
        if order is None or self._ledger.version < SUBMITS_SINCE:
            return False
        needs_store = self._may_have_strays(order)
        if not needs_store and (self._has_searched or piece.batch.submitted_ms >= self._started_ms):
            return False
        partition = piece.partition
        index = self._indexer.index_for(partition, offset, needs_store)
        if index is not None and not (index.tasks or self._awaiting_task):
            # The index is empty, as usual when a search has met no stray. This shortcut matters, because the end of
            # a search may wake thousands of lines at once.
            return False
        task_id = piece.id_at(offset)
        if not needs_permit(self._ledger, task_id):
            return False
        if index is None:
            self._indexer.want(partition, offset + 1)
            self._awaiting_search.setdefault(partition, {})[key] = None
            return True
        firsts = index.firsts(key, wall_ms)
        submitted_ms = piece.batch.submitted_ms or index.stored_ms(key, partition, offset)
        head = FirstOfValue(submitted_ms, serial_of(task_id), partition, offset, task_id)
        # A task of this value waits for a flow that may be over. Until a walk has shown that, the index counts the
        # task as still waiting, and two lines of the value might disagree on which task is first. So walk first.
        if flows := index.unknown_flows(key):
            for flow in flows:
                self._flows.ask_for(flow)
            self._awaiting_walk[partition, key] = None
            return True
        has_sure_times = self._times.check(index, key, head)
        awaited = _earlier(head, firsts, _has_wait(piece.batch))
        if awaited is not None:
            known = self._awaiting_task.get((partition, key))
            if known is None or (known.head, known.awaited) != (head, awaited):
                self._awaiting_task[partition, key] = _HeldLine(head, awaited, self._now_ms)
            return True
        # The line waits for no task now, so remove its entry. If the awaited task was only rescheduled to a later
        # time, ``_look_at_held`` would keep the entry, and in the end cause a needless new index.
        self._awaiting_task.pop((partition, key), None)
        if not has_sure_times:
            return True
        if index.needs_confirm(key, partition, task_id):
            self._awaiting_confirm[partition, key] = task_id
            return True
        return False

    def awaiting_search(self, partition: int) -> Collection[bytes]:
        """Returns the keys of the partition's lines that the end of a search will wake."""
        return self._awaiting_search.get(partition, ())

    def confirmed(self, ticket: int, wake: _Wake) -> None:
        for (partition, key), task_id in self.confirming.pop(ticket).items():
            if self._index is not None:
                self._index.confirm(key, partition, task_id)
            wake(partition, key)

    def walked(self, wake: _Wake) -> None:
        for line in self._awaiting_walk:
            wake(*line)
        self._awaiting_walk.clear()

    def has_other_lines(self, key: bytes) -> bool:
        """Whether the value has due tasks in several partitions, or a delayed task that may have been rescheduled
        to the present. With a debounce, the caller then lets only one task ask for a permit at a time, because the
        value's next task may be in another partition."""
        index = self._index
        return index is not None and (len(index.firsts(key, self._wall_ms)) > 1 or index.has_unsure_wait(key))

    # --- searches ---------------------------------------------------------------------------------------------

    def confirms(self) -> Iterator[Confirm]:
        """Yields a Confirm, if one is needed. Only one is under way at a time."""
        if self._awaiting_confirm and not self.confirming:
            ticket = next(self._numbers)
            self.confirming[ticket] = self._awaiting_confirm
            self._awaiting_confirm = {}
            yield Confirm(ticket)

    def searches(self) -> Iterator[StraySearch]:
        """Begins a search if one is wanted, and yields its next *step* (a request to read on). Only one step is
        under way at a time."""
        if self.wants_search and not self._indexer.is_searching:
            if self._indexer.is_outdated:
                self._drop_index()
            needs_store = any(map(self._may_have_strays, self._orders.values()))
            self._search_began_ms = self._now_ms
            self._noted.meet_changes(self._now_ms)
            expects_strays = any(self._noted.expects_strays(order.name) for order in self._orders.values())
            look_ups = {} if self._index is None else self._times.look_ups(self._index)
            self._indexer.begin(needs_store, expects_strays, look_ups)
        yield from self._indexer.steps()

    def searched(self, event: StraysSearched, wake: _Wake) -> None:
        self._indexer.searched(event)
        if self._indexer.is_searching:
            return
        assert self._index is not None  # it is not dropped during a search
        for line in self._times.searched(self._index):
            wake(*line)
        if event.rest.with_store:
            self._made_ms = self._now_ms
        self._has_searched = True
        self._noted.hurry()
        for partition, keys in self._awaiting_search.items():
            for key in keys:
                wake(partition, key)
        self._awaiting_search.clear()

    def _drop_index(self) -> None:
        self._indexer.drop()
        for partition, key in self._times.lines:
            self._awaiting_search.setdefault(partition, {})[key] = None
        self._times = StrayTimes(self._ledger)

    # --- time -------------------------------------------------------------------------------------------------

    def next_look_ms(self) -> int | None:
        return (
            self._look_ms
            if self._awaiting_task or self._awaiting_confirm or self._awaiting_walk or self._times.lines
            else None
        )

    def poll(self, now_ms: int, wall_ms: int, wake: _Wake) -> None:
        self._now_ms = now_ms
        self._wall_ms = wall_ms
        if self._orders:
            self._noted.meet_changes(now_ms)
        if self._orders and not self._indexer.is_searching and not self._indexer.is_complete:
            self._search_if_noted()
        searched = self._orders.values() if self._indexer.is_complete else ()
        self._noted.poll(now_ms, self._orders_to_note(), (order.name for order in searched))
        if self._index is None and not self._noted.has_met_any and not self._awaiting_task:
            return
        if now_ms < self._look_ms:
            return
        self._look_ms = now_ms + LOOK_MS
        self._look_at_held(wake)
        # Some lines wait until due times were read again, which takes a search. Ask for it only here, once in
        # LOOK_MS, so that a stream of reschedules does not keep the node searching without a pause. With the offset
        # 0, ``want`` only makes a search begin.
        if line := next(iter(self._times.lines), None):
            self._indexer.want(line[0], 0)
        if self._index is None or self._indexer.is_searching:
            return
        if (
            self._awaiting_task
            or self._awaiting_search
            or self._awaiting_walk
            or self._times.lines
            or self._awaiting_confirm
            or self.confirming
            or any(map(self._may_have_strays, self._orders.values()))
        ):
            self._index.tidy(LOOK_VALUES, wall_ms)
        else:
            self._drop_index()
            self._renew_ms = RENEW_MS_MIN

    def _orders_to_note(self) -> Iterator[str]:
        """Yields the orders of which the index has strays. During a slow search it also yields all that have an
        unexpired note, because the search may yet find their strays."""
        yield from self._indexer.with_strays()
        if self._indexer.is_searching and self._now_ms >= self._search_began_ms + SLOW_SEARCH_MS:
            yield from filter(self._noted.is_noted, (order.name for order in self._orders.values()))

    def _may_renew(self) -> bool:
        tasks = 0 if self._index is None else self._index.tasks
        return self._now_ms >= self._made_ms + min(KEEP_INDEX_MS + KEEP_MS_PER_TASK * tasks, RENEW_MS_MAX)

    def _search_if_noted(self) -> None:
        """Starts a search if the ledger says that an order may have strays. That note expires unless a node that
        knows of a stray renews it. The node that has made the note may die, so this node must know the strays,
        too."""
        if any(self._noted.is_noted(order.name) for order in self._orders.values()):
            for partition in self._partitions.all_epochs():
                self._indexer.want(partition, 0)

    def _look_at_held(self, wake: _Wake) -> None:
        """Wakes the lines whose awaited task needs no permit any more (for example, it has one or has ended), and
        those that have waited for ``_renew_ms``. In the second case the index may be stale, so it is marked as
        outdated, if it is old enough (``_may_renew``)."""
        for _ in range(min(LOOK_VALUES, len(self._awaiting_task))):
            line, held = self._awaiting_task.popitem(last=False)
            if not needs_permit(self._ledger, held.awaited):
                wake(*line)
            elif self._ledger.values.is_in_use(line[1]):
                self._awaiting_task[line] = held._replace(since_ms=self._now_ms)
            elif held.since_ms + self._renew_ms > self._now_ms:
                self._awaiting_task[line] = held
            else:
                # If the index is not complete, a new one is being made already.
                if self._indexer.is_complete and self._may_renew():
                    self._renew_ms = min(2 * self._renew_ms, RENEW_MS_MAX)
                    self._indexer.is_outdated = True
                wake(*line)


def _earlier(head: FirstOfValue, firsts: Mapping[int, FirstOfValue], has_waited: bool) -> TaskId | None:
    """Returns the task for which ``head``, the first one of a line, must wait; None if it may go on.

    ``firsts``: for each partition, the first task of the value that the index lists as waiting for nothing but its
    permit.
    ``has_waited``: the head was submitted to wait for a time or for other tasks."""
    own = firsts.get(head.partition)
    if own is not None and own.offset <= head.offset:
        # If the index has the head as its partition's first task, the earliest of all first tasks goes on. If the
        # index has an earlier task in that partition, the head waits for that task. The line itself may not list
        # it: a task that waits in the store for a time or for other tasks has a place in its line only if its
        # submitter knew the rule.
        earliest = min(firsts.values()) if own.id == head.id else own
        return None if earliest.id == head.id else earliest.id
    if not has_waited:
        # The search has covered the head's offset, and yet the index lacks the head. For example, no search has met
        # a stray, or the head was submitted to another queue than its handler's, which searches may skip.
        return None
    # The index says that the head still waits for its time or for other tasks, and other nodes may believe the
    # same. They then see the next task of this partition as its first, and may be waiting for that one. So the head
    # also goes on if that next task is the earliest. Otherwise the lines would wait for each other.
    earliest = min([head, *firsts.values()])
    return None if earliest.partition == head.partition else earliest.id


def _has_wait(batch: TaskBatch) -> bool:
    return bool(batch.due_ms or batch.after)
