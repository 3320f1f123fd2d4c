"""Keeps the tasks that wait for their turn under a rule of ``per``, for all partitions of this node (no I/O).

With ``per="customer"``, each customer is a *value*, and a task may start only with a *permit* for its value, which
the *ledger* (the cluster's replicated record of tasks) gives (raft/ledger/values.py). The handler's *rule* says how
many permits a value has, and whether its tasks keep an order. With ``unique`` or ``debounce``, one task runs in
place of several, which are *merged* into it. A value's *key* is a hash of it. The tasks of one value that have no
permit yet are its *line* (value_line.py).

    read --> line in memory --Admit--> has a permit: from here on it is a usual task
               |       ^          `--> merged into another task: the position passes it
               v       | load
             the store of waiting tasks

This node reads its own replica of the ledger first, so that it rarely asks in vain. A line whose value has no free
permit does not ask, and is woken when the ledger says that one is free.

A line lists its tasks by offset. A task is *present* if the line has its message, and *absent* if not: it is
elsewhere in the node, for example on its way to the store, or not read yet. If one value floods the log, listing
each task would take too long. So whole batches wait behind the list, as the line's *overflow*.

There may be millions of lines, so most are only in the *store*, a table of waiting tasks beside the log. It finds a
line's rows by a short hash of the value. To *load* a line is to fetch its next tasks from there. A *sweep* goes
through a range of hashes, to find the lines of which this node knows nothing (hash_range.py).

The *log* has the submitted tasks in *partitions*, each owned by one node at a time. A task's *offset* is its place
in its partition. A *piece* is some neighbouring tasks of one batch; ``piece.row`` is set if they came from the
store. The *position* of a partition is the offset at which its next owner would begin to read. ``Admit`` is the
command that asks the ledger for permits, and a *proposal* is the commands that the node sends to it together.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from operator import attrgetter

import msgspec
from attrs import define, field

from oncekeeper.dedup.ids import TaskId
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.log.delay_port import Reservation, WaitsFor, has_order, when_admitted
from oncekeeper.message.value_keys import value_keys
from oncekeeper.node.coordinator.base.messages import LedgerReads
from oncekeeper.node.coordinator.base.partitions import Partitions
from oncekeeper.node.coordinator.base.settings import ValueSettings
from oncekeeper.node.coordinator.base.slices import SliceState, TaskSlice, is_keyed
from oncekeeper.node.coordinator.base.spans import share_out
from oncekeeper.node.coordinator.base.store_requests import ALL
from oncekeeper.node.coordinator.waiting.dependents import Dependents
from oncekeeper.node.coordinator.waiting.former_turns import FormerTurns
from oncekeeper.node.coordinator.waiting.hash_range import HashRange
from oncekeeper.node.coordinator.waiting.store_writer import StoreWriter
from oncekeeper.node.coordinator.waiting.strays import Strays
from oncekeeper.node.coordinator.waiting.value_line import (
    ASKING,
    OPEN,
    UNKNOWN,
    InLine,
    ValueLine,
    may_be_stale,
    slices_of,
)
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.permit import Permit
from oncekeeper.raft.ledger.value_table import VALUES_SINCE

LineGroup = tuple[int, str, str, bool]
"""The lines of one such group take turns to ask the ledger for permits. It is a partition, the handler and the
queue of their next task, and whether that task needs a permit of its own. One that will be merged into another task
usually does not. Each queue has its own groups, so that a paused one holds back no other."""

# About how many bytes of memory a task in an overflow takes beside its arguments. TASK_BYTES: if its id is a
# number. KEYED_TASK_BYTES: if its id is 16 bytes (the hash of an idempotency key, or random).
TASK_BYTES = 64
KEYED_TASK_BYTES = 256

_count_of = attrgetter("count")


class OwnedLines(msgspec.Struct, eq=False):
    """The lines of one partition."""

    partition: int
    epoch: int
    """Changes each time that this node gets the partition. An answer to a request with an earlier epoch is
    ignored."""
    lines: dict[bytes, ValueLine] = {}
    """The lines in memory, by the key of their value."""
    blocked: set[bytes] = set()
    """The keys of the lines that were moved to the store while their value had a permit, or a recent start that
    still counted for its rate limit. When the ledger says that such a value may have a free permit, its line is
    loaded again at once. A key is removed when its line is back in memory."""
    hash_ranges: dict[int, HashRange] = {}
    """The ranges in which the store may have lines that are not in memory, by their first hash. Sweeps go through
    these."""
    is_bare: bool = False
    """True if the last load has shown that the store has nothing for any line of this partition, and nothing was
    written since. Otherwise a new line must first ask the store for earlier tasks of its value."""
    wanted: dict[bytes, ValueLine] = {}
    """The lines that must ask the store before they know their next task, by key. They go into the next loads."""
    loading: dict[int, ValueLine] | None = None
    """The lines of the load that is under way, by their short hash. None: no load is under way."""
    missed: dict[bytes, int] = {}
    """By key: the offset from which a line must load again after the running load. It is the lowest offset of two
    kinds of tasks: those that went to the store during the load, so that the load may have missed them; and those
    that the load has found beyond what this node has read of the log (see ``found_ahead_to``). The dict is emptied
    once the load's answer is handled."""
    writing: dict[TaskSlice, bytes] = {}
    """The pieces that are on their way to the store, each with the key of its value."""
    incomplete: dict[bytes, ValueLine] = {}
    """Lines that have absent tasks, by key. Every ABSENT_MS (value_loads.py), the node checks for some of them
    whether it still has those tasks. If not, they may be in the store, so the line needs a load. A line may be
    missing here while it asks for a permit, or its tasks are written to the store."""
    found_ahead_to: int = 0
    """A former owner may have stored the later tasks of a line, while the first ones are only in the log. So a load
    may find tasks at offsets to which this node has not read yet. Such tasks wait until the node has read that far.
    This offset is above all of them; 0: none was found."""
    finds_rows: bool = True
    """Whether the last load found more than 16 pieces (a quarter of LINES_MAX in
    node/coordinator/waiting/value_loads.py); True before the first load. If not, loads are cheap, and the next one
    asks about more lines at once."""
    missing_holders: dict[TaskId, int] = {}
    """A task may hold its value's permit while this node does not have it in memory, for example because a former
    owner asked for that permit. The whole value might then wait for ever. So the next loads look for these tasks in
    the store, by id. If a task's row waits for a time, it is fetched and made due only if that time (wall clock) is
    at most the number that this dict has for the task, which node/coordinator/waiting/value_holders.py sets:

    - ALL (no limit) with ``unique`` or ``debounce``, unless the task waits for a retry. A node has then computed
      the row's time from the rule, perhaps from an older rule or with a wrong clock.
    - Otherwise the row's time may be a retry's delay or a person's choice, and must stay. So the number is the end
      of the permit's debounce, plus 100 ms because rows' times are rounded up. Without a debounce that end is 0,
      so the number is 100, and every real time is above it."""
    to_read_whole: deque[int] = msgspec.field(default_factory=deque)
    """Two values can have the same short hash, and a sweep reads only the first tasks of each hash. If those tasks
    cannot start, the other value would never be found. So this lists the hashes that have more rows than a sweep
    reads. All rows of each are read once, one hash at a time. The first is being read now."""
    overflow_tasks: int = 0
    """How many tasks the overflows of all lines have."""
    overflow_bytes: int = 0
    """About how many bytes of memory the tasks of all overflows take."""


@define(eq=False, slots=False)
class ValueLines:
    _settings: ValueSettings
    """Says when a piece may join an overflow: it has at least ``overflow_row`` tasks, and its offsets are above all
    those of a long line. A line is long if it lists at least ``line_tasks`` tasks, has an overflow, or has tasks
    only in the store."""
    _ledger: LedgerReads
    _partitions: Partitions  # the partitions that this node owns
    _dependents: Dependents  # knows whether a task in the store still waits for other tasks
    _store: StoreWriter
    """Writes pieces to the log's store."""
    _rule_of: Callable[[TaskSlice], ValueRule | None]
    """Returns the rule of ``per`` that a piece's tasks obey; None if they have none, and so need no line."""
    strays: Strays
    """Holds an ordered or debounced line back while its value may have an earlier task that the line does not list,
    usually in another partition."""
    former: FormerTurns
    """A deploy that changes a rule may give a value a new key. This object holds an ordered line back while an
    earlier task of its value still has a permit under the former key."""

    has_met_rules = False
    """Most applications have no handler with ``per``. So the coordinator skips most work on lines until this node
    has met a task with such a rule, or a sign of one in the store or the ledger. Once True, it stays so."""
    tasks = 0
    """How many tasks are present in all lines. Overflows do not count."""
    entered = 0
    """A running total of the tasks that ``enter`` and ``keep_places`` have gone through one by one. A task may
    count several times, and one that joins an overflow does not count. That work takes time. So if one read of the
    log raises this total by half of ``_settings.read_max`` or more, the node makes its next read smaller."""
    now_ms = 0
    """The monotonic clock at the event that the node is handling. ``wall_ms`` is the wall clock at that moment."""
    wall_ms = 0
    owned: dict[int, OwnedLines] = field(factory=dict, init=False)
    """The lines of each partition that this node owns."""
    ready: dict[LineGroup, deque[ValueLine]] = field(factory=dict, init=False)
    """The lines that wait to ask for a permit, by group, in the order of their turns. Each could get one when it
    was put here. That is checked again at its turn."""
    changed: dict[ValueLine, None] = field(factory=dict, init=False)
    """The lines to which something has happened, as an ordered set. ``ValueCache`` (value_cache.py) decides next
    whether each asks for a permit, needs a load, or leaves the memory."""
    overflows: dict[ValueLine, None] = field(factory=dict, init=False)
    """The lines that have an overflow. They take turns to move it to the store, and the first one is next."""
    queues_of_orders: dict[str, set[str]] = field(factory=dict, init=False)
    """The queues in which this node has met ordered tasks, by the name of their *order*. Handlers that name the
    same order share one line for each value, so a line can span queues. If only some of those are paused,
    value_cache.py checks whether a line that waits for a paused one now has its next task in another."""
    ending: Mapping[bytes, int] = field(factory=dict, init=False)
    """For each value's key: how many of its permits the next proposal will free, by reporting that their tasks have
    succeeded. So a task can ask for its permit in the proposal that ends the task before it. Empty except while
    that proposal is put together."""

    def assign(self) -> None:
        """Forgets the lines of partitions that are not ours any more. Their next owner reads or loads them."""
        epochs = self._partitions.all_epochs()
        kept = {at: owned for at, owned in self.owned.items() if epochs.get(at) == owned.epoch}
        self.owned = {at: kept.get(at) or OwnedLines(at, epoch) for at, epoch in epochs.items()}
        self.ready = {group: lines for group, lines in self.ready.items() if group[0] in kept}
        self.changed = {line: None for line in self.changed if line.partition in kept}
        self.overflows = {line: None for line in self.overflows if line.partition in kept}
        self.tasks = sum(map(_count_of, self.all()))

    def open(self, owned: OwnedLines, key: bytes) -> ValueLine:
        """Returns the line of this value, which is made if it is not in memory, and wakes it (see ``wake``)."""
        line = owned.lines.get(key)
        if line is None:
            # The offset below which the store has no further task of the line. ALL: it has none at any offset.
            # UNKNOWN: it must be asked first.
            known_to = ALL if owned.is_bare else UNKNOWN
            self.has_met_rules = True
            line = ValueLine(owned.partition, key, when_admitted(key), known_to, known_to, self.now_ms)
            owned.lines[key] = line
            owned.blocked.discard(key)
        elif line.state is not ASKING:
            line.state = OPEN
        self.changed[line] = None
        return line

    def wake_value(self, partition: int, key: bytes) -> None:
        if partition in self.owned:
            self.open(self.owned[partition], key)

    def wake(self, line: ValueLine) -> None:
        """Adds the line to ``changed``. If it was leaving the memory, it stays (OPEN), but tasks that were sent to
        the store still go there. A line that is queued to ask for a permit, or awaits the answer, stays ASKING."""
        if line.state is not ASKING:
            line.state = OPEN
        self.changed[line] = None

    # --- tasks come and go ------------------------------------------------------------------------------------

    def enter(self, piece: TaskSlice, rule: ValueRule) -> list[tuple[TaskSlice, Permit]]:
        """Puts the tasks into their lines. Returns those that have a permit already, and so need no line, each with
        that permit."""
        if not self._partitions.is_ours(piece):
            return []
        piece.enter(SliceState.IN_LINE)
        self.strays.meet(piece.batch)
        if rule.ordered:
            self.queues_of_orders.setdefault(rule.ordered, set()).add(piece.batch.queue)
        owned = self.owned[piece.partition]
        permits = [*map(self._ledger.values.permits.get, piece.ids)]
        # An ordered or debounced task may come from the store, where it has waited for a time, a queue or other
        # tasks. Its line may have earlier tasks there. So it goes back to the store under its value's hash, and is
        # loaded in its turn.
        has_waited = piece.row is not None and piece.row.reason is not WaitsFor.VALUE
        joins_in_store = has_waited and rule.keeps_order and self.may_store
        keys = value_keys(rule, piece.batch.handler, piece.bodies)
        holders = []
        entry = InLine(piece, rule)
        # A large batch of one value may join its line's overflow as a whole, so that a flood costs no work for each
        # task. ``is_run``: the piece is such a batch. A piece from the store may not join, because an overflow is
        # for tasks that are not stored yet. Nor may one with large arguments (``piece.weight``), because
        # ``ValueCache`` frees their memory only if they are listed. Nor may one that has a task with a permit,
        # because the caller must get that task back.
        is_run = self._settings.overflow_row <= piece.count == keys.count(keys[0]) and self.may_store
        if is_run and not (piece.row or piece.weight or any(permits)):
            line = self.open(owned, keys[0])
            if line.extends_overflow(entry, self._settings.line_tasks):
                self._count_overflow(line, piece, 1)
                return []
        self.entered += piece.count
        for_store: dict[ValueLine, list[tuple[int, InLine]]] = {}
        for offset, key, permit in zip(piece.offsets, keys, permits, strict=True):
            if permit is not None:
                holders.append((piece.part(offset - piece.offset, 1), permit))
                # If the task was cancelled and retried, it has lost this permit, but a lagging replica still shows
                # it. If that may be so, list the task as absent, so that no later one overtakes it.
                if may_be_stale(permit, piece, offset):
                    self.open(owned, key).put(offset, None)
                else:
                    self._finish(owned, key, offset)
                continue
            line = self.open(owned, key)
            # ``spare`` is what the line does not keep in memory, and sends to the store: a task with
            # ``joins_in_store``, or the second copy of a task that the node has got twice, as from the log and from
            # the store. None: the task has become present.
            spare = line.put(offset, None) or entry if joins_in_store else line.put(offset, entry)
            if spare is None:
                self.tasks += 1
            else:
                for_store.setdefault(line, []).append((offset, spare))
        for line, tasks in for_store.items():
            self.store(line, slices_of(tasks))
        return holders

    def keep_places(self, piece: TaskSlice) -> None:
        """These tasks will ``enter`` soon. Lists them as absent, so that no later one overtakes them."""
        self.strays.meet(piece.batch)
        self.entered += piece.count
        for offset, key, _ in self.each(piece):
            self.open(self.owned[piece.partition], key).put(offset, None)

    def list_absent(self, pieces: Sequence[TaskSlice]) -> None:
        """These tasks have just come from the log, the store or ``take_all``. Some did not enter their lines, for
        example because the node must first bring its replica of the ledger up to date. If such a task was submitted
        as ordered or debounced, its line lists it as absent, so that no later one overtakes it."""
        self.strays.was_read(pieces)
        for piece in pieces:
            if not piece.batch.per or piece.state is SliceState.IN_LINE or not has_order(piece.batch):
                continue
            for part, span in share_out((piece,), self._ledger.classify(piece.ids)):
                for offset, key, task_id in self.each(part) if span.outcome is not Outcome.EXECUTED else ():
                    permit = self._ledger.values.permits.get(task_id)
                    # A task that surely has a permit need not be listed: the permit holds the later ones back.
                    if permit is None or may_be_stale(permit, part, offset):
                        self.open(self.owned[part.partition], key).put(offset, None)

    def ended(self, piece: TaskSlice) -> None:
        """These tasks will not ask for a permit: a replica that is up to date shows that they have ended, or they
        repeat the id of an earlier submit. So their lines stop waiting for them."""
        for offset, key, _ in self.each(piece) if self._partitions.is_ours(piece) else ():
            self._finish(self.owned[piece.partition], key, offset)

    def each(self, piece: TaskSlice) -> Iterable[tuple[int, bytes, TaskId]]:
        """Returns each task's offset, the key of its value, and its id. Nothing if the piece has no rule."""
        if (rule := self._rule_of(piece)) is None:
            return ()
        return zip(piece.offsets, value_keys(rule, piece.batch.handler, piece.bodies), piece.ids, strict=True)

    def _finish(self, owned: OwnedLines, key: bytes, offset: int) -> None:
        if (line := owned.lines.get(key)) is not None:
            line.finish(offset)
            self.wake(line)

    def take(self, line: ValueLine, tasks: list[tuple[int, InLine]]) -> list[tuple[int, InLine]]:
        """Makes these tasks absent, and returns them. They stay listed, so no later task passes them."""
        for offset, _ in tasks:
            line.tasks[offset] = None
        line.count -= len(tasks)
        self.tasks -= len(tasks)
        return tasks

    def take_all(self) -> list[TaskSlice]:
        """Makes all present tasks absent and returns them, so that the caller can sort them into lines anew after
        the handlers' rules may have changed. It also wakes all lines, and asks for sweeps. Overflows stay, because
        ``use_overflow`` checks their rule later."""
        self.freed(None)
        return [piece for line in self.all() for piece in slices_of(self.take(line, [*line.present()]))]

    @property
    def may_store(self) -> bool:
        """Whether the ledger's version shows that all nodes can load lines from the store."""
        return self._ledger.version >= VALUES_SINCE

    def store(self, line: ValueLine, pieces: Iterable[TaskSlice]) -> None:
        """Sends tasks that the line lists as absent to the store, under the line's short hash, which is even. If
        they are so old that the ledger may have forgotten an earlier run, 1 is added to the hash. If the ledger
        later calls such a task new, the node treats it as *in doubt* (it may have taken effect)."""
        for piece in pieces:
            may_have_run = self._partitions.may_have_run(piece)
            if self._store.until_admitted(piece, line.short_hash + may_have_run):
                self.owned[line.partition].writing[piece] = line.key
            else:
                self.release(line, piece.offsets)

    def is_writing(self, piece: TaskSlice | None) -> bool:
        return any(piece in owned.writing for owned in self.owned.values())

    def written(self, piece: TaskSlice) -> None:
        owned = self.owned[piece.partition]
        key = owned.writing.pop(piece)
        self.release(owned.lines.get(key) or self.open(owned, key), piece.offsets)

    def release(self, line: ValueLine, offsets: Iterable[int]) -> None:
        """These absent tasks may be in the store now. The line forgets them, and needs a load before a later task
        may ask for a permit."""
        owned = self.owned[line.partition]
        first = line.release(offsets)
        if owned.loading is not None:
            owned.missed[line.key] = min(first, owned.missed.get(line.key, ALL))
        owned.is_bare = False
        self.changed[line] = None

    # --- overflows ------------------------------------------------------------------------------------------------

    @property
    def overflows_bytes(self) -> int:
        return sum([owned.overflow_bytes for owned in self.owned.values()])

    def overflow_tasks(self, partition: int) -> int:
        return self.owned[partition].overflow_tasks

    def store_overflow(self, line: ValueLine, most: int) -> TaskSlice:
        self.store(line, [piece := self._take_overflow(line, most).piece])
        return piece

    def use_overflow(self, line: ValueLine, most: int) -> None:
        """Makes the first tasks of the overflow present."""
        entry = self._take_overflow(line, most)
        # A deploy has changed the rule since. Store the tasks: the load that brings them back sorts them by the new
        # rule.
        if self._rule_of(entry.piece) != entry.rule:
            self.store(line, [entry.piece])
            return
        spares = [(at, spare) for at in entry.piece.offsets if (spare := line.put(at, entry)) is not None]
        self.tasks += entry.piece.count - len(spares)
        self.store(line, slices_of(spares))

    def _take_overflow(self, line: ValueLine, most: int) -> InLine:
        entry = line.list_overflow(most)
        del self.overflows[line]
        self._count_overflow(line, entry.piece, -1)
        self.wake(line)
        return entry

    def _count_overflow(self, line: ValueLine, piece: TaskSlice, sign: int) -> None:
        owned = self.owned[line.partition]
        beside = KEYED_TASK_BYTES if is_keyed(piece) else TASK_BYTES
        owned.overflow_tasks += sign * piece.count
        owned.overflow_bytes += sign * (sum(map(len, piece.bodies)) + beside * piece.count)
        if line.overflow:
            self.overflows[line] = None

    # --- permits become free ----------------------------------------------------------------------------------

    def _blocked(self, keys: Collection[bytes]) -> Iterator[tuple[OwnedLines, bytes]]:
        """Yields the lines of these values, in memory or in ``blocked``, unless they are asking for a permit
        already."""
        for owned in self.owned.values():
            for key in filter(owned.lines.__contains__, keys) if owned.lines else ():
                if owned.lines[key].state is not ASKING:
                    yield owned, key
            for key in filter(owned.blocked.__contains__, keys) if owned.blocked else ():
                yield owned, key

    def waits_for(self, keys: Collection[bytes]) -> bool:
        return any(self._blocked(keys)) or any(map(self.former.held.__contains__, keys))

    def freed(self, keys: Collection[bytes] | None) -> None:
        """These values may have a free permit now; None: any value."""
        if keys is None:
            self.wake_all(self.owned)
        for owned, key in self._blocked(keys or ()):
            self.open(owned, key)
        for partition, key in self.former.release(keys):
            self.wake_value(partition, key)

    def wake_all(self, partitions: Iterable[int]) -> None:
        """Wakes the lines of these partitions that are in memory, and asks for sweeps to find the others."""
        for owned in filter(None, map(self.owned.get, partitions)):
            for hash_range in owned.hash_ranges.values():
                hash_range.is_due = True
            for line in owned.lines.values():
                line.forget_passed()  # a waiting task that the line may overtake may have been rescheduled
                self.wake(line)

    # --- which task may ask for a permit ----------------------------------------------------------------------

    def head(self, line: ValueLine) -> InLine | None:
        """Returns the task that is surely next in the line, if it is present."""
        if line.passed and not all(map(self.is_waiting, line.passed)):
            line.forget_passed()
        return line.head()

    def is_waiting(self, reservation: Reservation) -> bool:
        """Whether a stored task that keeps its place in a line surely still waits for its time or for other tasks,
        so that later ones may pass it."""
        if reservation.row.reason is WaitsFor.TIME:
            return reservation.row.due_ms > self.wall_ms
        return self._dependents.is_waiting(reservation)

    def free(self, line: ValueLine, head: InLine) -> int:
        """Returns how many permits are free for the line, whose first task is ``head``. With ``unique`` or
        ``debounce`` the result is at most 1, and 1 lets any number of tasks ask, because they are merged. Even with
        a free permit, the result is 0 while ``former`` or ``strays`` holds the line back."""
        values = self._ledger.values
        # Usually the line may count on the permits that the same proposal frees (``ending``). Not if it is
        # overtaking an earlier task that waits for a time or for other tasks (``line.passed``). That earlier task
        # may be waiting for the very task that ends now, and must then get the permit first.
        free = values.free(line.key, head.rule, 0 if line.passed else self.ending.get(line.key, 0))
        offset = next(iter(line.tasks))
        if free and head.rule.ordered and self.former.hold_back(line.key, head.piece, offset):
            return 0
        if free and self.strays.hold_back(line.key, head.piece, offset, self.wall_ms):
            return 0
        # Even if no permit is free, the head may have one already, and then the result is 1. A former owner of the
        # partition may have asked for it since this node put the head into the line.
        return free or head.piece.id_at(offset) in values.permits

    def may_replace(self, permit: Permit) -> bool:
        """With ``debounce``, a newer task replaces the one that has the permit. Returns whether that may happen
        soon: the permit's task can still be replaced (``is_open``), the longest wait (``debounce_max_ms``) is not
        over, and a newer task is likely. For that, the value's line must be in memory. It must also have further
        tasks, or be asking for a permit, or know that the store may have further tasks."""
        left_ms = permit.first_ms + permit.rule.debounce_max_ms - self.wall_ms
        if not (permit.is_open and 0 < left_ms <= permit.rule.debounce_max_ms):
            return False
        line = self.owned[permit.partition].lines.get(permit.key) if permit.partition in self.owned else None
        return line is not None and bool(
            line.count or line.state is ASKING or line.overflow or UNKNOWN < line.known_to < ALL
        )

    def group_of(self, line: ValueLine, head: InLine) -> LineGroup:
        values = self._ledger.values
        batch = head.piece.batch
        permit = values.open_permit(line.key) if head.rule.merges else None
        # ``adds``: whether the head counts as needing a permit of its own. Usually it does not if it would be
        # merged with a task that has one (``permit``). A debounced head takes that permit over. But each queue has
        # a bound on permits whose tasks have not started (``merging_max``). So if the permit counts towards another
        # queue's bound, the head needs room under its own queue's bound, as for a new permit.
        adds = permit is None or (
            head.rule.debounce_ms > 0 and values.unclaimed_queues.get(permit.id, batch.queue) != batch.queue
        )
        return head.piece.partition, batch.handler, batch.queue, adds

    # --- all lines and their tasks ----------------------------------------------------------------------------

    def all(self) -> list[ValueLine]:
        return [*chain.from_iterable(owned.lines.values() for owned in self.owned.values())]

    def pieces(self) -> Iterator[TaskSlice]:
        return chain(slices_of(chain.from_iterable(map(ValueLine.present, self.all()))), self.in_overflows())

    def in_overflows(self) -> Iterator[TaskSlice]:
        return (entry.piece for line in self.overflows for entry in line.overflow)

    def tasks_by_partition(self) -> Counter[int]:
        return Counter(
            {
                at: sum(map(_count_of, each.lines.values()), each.overflow_tasks)
                for at, each in self.owned.items()
            }
        )
