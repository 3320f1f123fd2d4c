"""Decides which lines stay in memory, and what each does next. It changes the lines, but does no I/O.

A *line* has the waiting tasks of one value of ``per``, such as one customer (value_line.py). It may *ask* the
*ledger* (the cluster's replicated record of tasks) for a *permit* to run its first task, *load* more tasks from the
*store* (a table of waiting tasks beside the log), or be *evicted*: its tasks go to the store, and the node forgets
it.

The node reads on in the log even if very many tasks of one value wait, so these hide no other value. What does not
fit into memory goes to the store: the later tasks of a long line; *blocked* lines that have made no progress for
``idle_ms``; and further lines of a group (see below) in which many wait to ask already. A line is blocked if its
value has no free permit, or may have an earlier task outside of the line. None of this can change the order in
which a value's tasks start. Lines are shortened or evicted only if the ledger's version shows that all nodes can
load them from the store (``may_store``).

A line's ``key`` is a hash of its value. The store finds it by a *short hash*, which two values may share. A *sweep*
finds the lines that are only in the store, by going through the range of one handler's short hashes.

A line's *head* is its next task; None if that is not in memory, or an earlier one may exist. Its *overflow* has
whole batches that hold only its value, and are not listed task by task yet. A task's *piece* is the part of its
batch that has the task and its neighbours. Tasks with large arguments are *heavy*, and ``piece.weight`` is 0 for
all others.

The lines of one *group* take turns to ask. A group is named by (partition, handler, queue, ``adds``). ``adds``:
whether the lines' next task needs a permit of its own. A task usually needs none if it is *merged* with a task that
has one: with ``unique`` or ``debounce``, one task runs in place of several.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from itertools import islice
from operator import attrgetter

from attrs import define

from oncekeeper.log.delay_port import range_start_of
from oncekeeper.node.coordinator.base.body_room import BodyRoom
from oncekeeper.node.coordinator.base.messages import LedgerReads
from oncekeeper.node.coordinator.base.settings import ValueSettings
from oncekeeper.node.coordinator.base.slices import stream_name
from oncekeeper.node.coordinator.base.store_requests import ALL
from oncekeeper.node.coordinator.waiting.hash_range import HashRange
from oncekeeper.node.coordinator.waiting.value_line import (
    ASKING,
    OPEN,
    InLine,
    LineState,
    ValueLine,
    slices_of,
)
from oncekeeper.node.coordinator.waiting.value_lines import LineGroup, OwnedLines, ValueLines

ALL_GROUPS_FACTOR = 4
"""The setting ``tasks_max`` bounds the tasks in memory in all lines, but each line that waits to ask keeps one task
even beyond it. Once the tasks exceed this many times ``tasks_max``, the bound on a group's lines that wait to ask
drops from ``ready_max`` to 1. Lines that a sweep has brought may still exceed that bound (``_is_crowded``)."""
READY_IDLE = 120
"""A blocked line is evicted after ``idle_ms`` without progress. A line that only waits for its turn to ask may stay
this many times as long, unless its group's tasks are heavy and memory is short. Both times count from the line's
``active_ms``: when it was made, or the ledger last gave one of its tasks a permit, or said that it needs none."""
LEAVING_MAX = 1_024  # the most idle lines that are evicted at once, without giving way to the event loop


@define(eq=False, slots=False)
class ValueCache:
    _settings: ValueSettings
    """Has the bounds on what stays in memory: ``tasks_max`` for the tasks of all lines, ``line_tasks`` for those of
    one line, ``ready_max`` for the lines of one group that wait to ask, and ``idle_ms``. One step of a sweep reads
    ``sweep_rows`` rows, and ``sweep_ms`` is the least pause between periodic sweeps."""
    _ledger: LedgerReads
    _bodies: BodyRoom
    """Counts the bytes of the heavy tasks in memory (``total``). ``free`` is how many more bytes they may take, so
    ``free < total`` means that they use more than half of their allowance."""
    _lines: ValueLines
    """All lines in memory. ``ready`` has by group those that wait to ask. A line is ASKING from then until the
    ledger's answer, and OPEN while it neither asks nor leaves. ``line.tasks`` lists the offsets of its tasks, and
    ``line.count`` is the number of those whose message the line has. ``line.known_to == ALL``: the store has no
    further task of the line."""

    _idle_check_ms = 0
    """When to look for idle lines again (monotonic clock)."""

    def examine(self) -> None:
        """Decides for each line that has changed what it does next, and how much of it stays in memory. A line may
        list tasks whose messages are elsewhere, for example on their way to the store. It then goes into
        ``incomplete``, where the node keeps checking whether it must load them."""
        lines = self._lines
        changed = lines.changed
        lines.changed = {}
        is_tight = lines.tasks > self._settings.tasks_max or self._bodies.free < self._bodies.total
        surely_kept = 1 if is_tight else self._settings.line_tasks // 16
        for line in changed:
            owned = lines.owned[line.partition]
            if line.state is OPEN:
                self._go_on(owned, line)
            if line.count > surely_kept:
                self._cut(line, self.kept_tasks(line))
            if line.state is ASKING:
                continue
            if len(line.tasks) > line.count:
                owned.incomplete[line.key] = line
            elif not (line.tasks or line.overflow) and (line.is_leaving or line.known_to == ALL):
                self._forget(owned, line)

    def _go_on(self, owned: OwnedLines, line: ValueLine) -> None:
        """Queues the line to ask (``ready``) or for a load (``wanted``). Evicts it instead if it is blocked while
        memory is short, or if its group has no room."""
        lines = self._lines
        if line.overflow and line.needs_overflow():
            lines.use_overflow(line, self.kept_tasks(line))
        head = lines.head(line)
        if head is not None and not lines.free(line, head):
            if lines.tasks > self._settings.tasks_max or (head.piece.weight and self._lacks_bytes(head)):
                self.evict(line, needs_sweep=False)
        elif (first := head or _first(line)) and self._is_crowded(
            line, first, group := lines.group_of(line, first)
        ):
            self.evict(line, needs_sweep=True)
        elif head is not None:
            line.state = ASKING
            (lines.ready.get(group) or lines.ready.setdefault(group, deque())).append(line)
        elif line.needs_load():
            owned.wanted[line.key] = line

    def _is_crowded(self, line: ValueLine, first: InLine, group: LineGroup) -> bool:
        """Whether the line must leave the memory, because its group has no room for another line that waits to ask.
        If the group has no room, this also notes its handler and queue in ``HashRange.crowded``. That slows down
        the sweep of the line's range, which would only bring more lines."""
        _, handler, queue, adds = group
        is_heavy = first.piece.weight > 0 and adds and self._lacks_bytes(first)
        if self.has_room(group, is_heavy) or not self._lines.may_store:
            return False
        self.hash_range(line.partition, line.short_hash).crowded[handler, queue] = is_heavy
        # A line that a sweep has brought has waited in the store already. So it gets some more room than a new one.
        return not (line.is_swept and self.has_room(group, is_heavy, 2 * self._settings.sweep_rows))

    def has_room(self, group: LineGroup, is_heavy: bool, more: int = 0) -> bool:
        """Whether a further line of the group may wait in memory to ask. ``more``: how many lines are allowed
        beyond the usual bound. ``is_heavy``: the line's tasks are heavy, and memory is short. Then there is room
        only if no line of the group waits, and no task of its partition, handler and queue has an unused permit.
        Those tasks run sooner, so they need the memory first."""
        waiting = len(self._lines.ready.get(group, ()))
        if is_heavy:
            return not (waiting or self._ledger.values.unclaimed_in(*group[:3]))
        # Each waiting line keeps at least one task in memory, and ``ready_max`` holds for each group by itself. So
        # with many groups the total would have no bound (see ALL_GROUPS_FACTOR).
        is_full = self._lines.tasks > ALL_GROUPS_FACTOR * self._settings.tasks_max
        return waiting < (1 if is_full else self._settings.ready_max) + more

    def _lacks_bytes(self, entry: InLine | None) -> bool:
        """Whether the task is heavy, and memory is short for tasks of its queue, handler and priority."""
        if entry is None or not entry.piece.weight:
            return False
        return not self._bodies.wants(stream_name(entry.piece.batch), entry.piece.partition)

    def kept_tasks(self, line: ValueLine) -> int:
        """Returns how many tasks the line may keep in memory."""
        settings = self._settings
        tasks = self._lines.tasks
        bodies = self._bodies
        if tasks > settings.tasks_max:
            return 1
        if bodies.total and bodies.free < bodies.total and (first := _first(line)) and first.piece.weight:
            return 1
        kept = settings.line_tasks if 2 * tasks < settings.tasks_max else settings.line_tasks // 16
        if line.count > kept and line.state is ASKING and (first := _first(line)) and first.rule.merges:
            kept = settings.tasks_max // 4  # they are merged into one task, so thousands can ask at once
        return kept or 1

    def _cut(self, line: ValueLine, kept: int) -> None:
        """Sends the line's tasks to the store, except the first ``kept``."""
        if line.count > kept and self._lines.may_store:
            self._lines.store(line, slices_of(self._lines.take(line, [*islice(line.present(), kept, None)])))

    def evict(self, line: ValueLine, needs_sweep: bool) -> None:
        """Sends the line's tasks to the store. A blocked line is usually loaded again when a permit of its value
        becomes free. ``needs_sweep``: perhaps no such event will come for this line, because it is not waiting for
        a permit to become free. Then a sweep must bring it back."""
        if self._lines.may_store:
            self._cut(line, 0)
            if line.state is not ASKING:  # an ASKING line is examined again after its answer
                line.state = LineState.LEAVING_FOR_SWEEP if needs_sweep else LineState.LEAVING
            self._lines.owned[line.partition].wanted.pop(line.key, None)
            self._lines.changed[line] = None

    def _forget(self, owned: OwnedLines, line: ValueLine) -> None:
        if owned.loading and owned.loading.get(line.short_hash) is line:
            return
        self._lines.changed.pop(line, None)
        for lines in owned.lines, owned.wanted, owned.incomplete:
            lines.pop(line.key, None)
        if line.known_to != ALL:
            hash_range = self.hash_range(line.partition, line.short_hash)
            # The store may have tasks of this line. If the value has a permit, or a recent start that still counts
            # for its rate limit, the ledger reports when that ends. The key in ``blocked`` makes the node load the
            # line again then.
            if self._ledger.values.is_in_use(line.key):
                owned.blocked.add(line.key)
            # Ask for the sweep only now that the line is in the store. An earlier one could have missed it.
            if line.state is LineState.LEAVING_FOR_SWEEP:
                hash_range.is_due = True
            # A sweep reads only the first rows of each hash. If the hash has more (it is *long*), the first rows
            # may all belong to another value. So note the line's key, by which the next sweep brings it back.
            if line.short_hash in hash_range.long_hashes:
                hash_range.long_hashes[line.short_hash][line.key] = None

    def hash_range(self, partition: int, short_hash: int) -> HashRange:
        hash_ranges = self._lines.owned[partition].hash_ranges
        if (first := range_start_of(short_hash)) not in hash_ranges:
            hash_ranges[first] = HashRange(first, self._lines.now_ms + self._settings.sweep_ms)
        return hash_ranges[first]

    def evict_idle(self) -> None:
        """Evicts lines that make no progress. Otherwise they would hold back the offset at which the partition's
        next owner would begin to read, because that offset cannot pass a waiting task that is not in the store."""
        lines = self._lines
        idle_ms = self._settings.idle_ms
        if lines.now_ms < self._idle_check_ms or not lines.may_store:
            return
        idle = [*islice(self._idle(), LEAVING_MAX)]
        for line, needs_sweep in idle:
            line.state = OPEN
            self.evict(line, needs_sweep)
        self._idle_check_ms = lines.now_ms + (idle_ms if len(idle) < LEAVING_MAX else idle_ms // 20)
        self.examine()

    def _idle(self) -> Iterator[tuple[ValueLine, bool]]:
        """Yields the lines to evict, each with its ``needs_sweep`` (see ``evict``)."""
        lines = self._lines
        idle_ms = self._settings.idle_ms
        for waiting in filter(None, lines.ready.values()):
            # If memory for heavy tasks is short, their lines may stay only for ``idle_ms``, like blocked ones.
            # Tasks that already have a permit may be waiting in the store for the memory that these lines take.
            since_ms = lines.now_ms - (1 if self._lacks_bytes(_first(waiting[0])) else READY_IDLE) * idle_ms
            while waiting and waiting[0].active_ms < since_ms:
                yield waiting.popleft(), True
        yield from ((line, True) for line in self._take_wrongly_paused())
        for line in filter(attrgetter("count"), lines.all()):
            if line.state is ASKING:
                continue
            if line.key in lines.owned[line.partition].wanted:
                # The line waits for a load. But nothing is loaded while the memory for heavy tasks is full, and
                # lines like this one may be what fills it. So evict it then.
                if self._bodies.free <= 0:
                    yield line, True
            elif line.active_ms < lines.now_ms - idle_ms and not self._stays_for_search(line):
                if (head := line.head()) is not None and lines.free(line, head):
                    lines.wake(line)
                else:
                    yield line, head is None

    def _stays_for_search(self, line: ValueLine) -> bool:
        """Whether the line only waits until all partitions were searched for earlier tasks of its value, which a
        submitter that lacked the rule of ``per`` may have put there (strays.py). Such lines all go on at once, and
        loading each from the store would take far longer than the search. False if its first task is heavy, and
        memory is short."""
        is_waiting = line.key in self._lines.strays.awaiting_search(line.partition)
        return is_waiting and not self._lacks_bytes(_first(line))

    def _take_wrongly_paused(self) -> Iterator[ValueLine]:
        """Takes lines out of the groups of paused queues, if their next task may now be in a running queue.

        A line waits in the group of its first task's queue. If that task is cancelled, the line usually learns so
        when it asks for a permit. But an ordered line does not ask while that queue is paused. So its next task
        would wait for the end of the pause, even if it is in another queue. The caller therefore evicts the line,
        and the load that brings it back finds its next task."""
        lines = self._lines
        paused = self._ledger.paused_queues()
        # Ordered handlers may share an *order*: their tasks of one value then stand in one line, even if their
        # queues differ. A line can go on only if its order also has a running queue. So only the paused queues of
        # such orders are checked. Almost every order has only one queue.
        mixed = (queues for queues in lines.queues_of_orders.values() if not queues <= paused)
        checked = {queue for queues in mixed for queue in queues & paused}
        for (_, _, queue, _), waiting in lines.ready.items():
            for line in list(waiting) if queue in checked else ():
                if not self._begins_in(line, queue):
                    waiting.remove(line)
                    yield line

    def _begins_in(self, line: ValueLine, queue: str) -> bool:
        """Whether the line's next task is surely in this queue, and was not cancelled."""
        head = self._lines.head(line)
        if head is None or head.piece.batch.queue != queue:
            return False  # for example, an earlier task's delay is over
        return self._ledger.describe(head.piece.id_at(next(iter(line.tasks)))).state != "cancelled"


def _first(line: ValueLine) -> InLine | None:
    return next(line.present())[1] if line.count else None
