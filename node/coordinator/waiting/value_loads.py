"""Loads the lines of values (value_lines.py) from the store, and sweeps for those that are only there (no I/O).

With ``per="customer"``, a handler's limits or order hold for each customer, a *value*. A *line* lists the waiting
tasks of one value by their offsets in the log. Each needs a *permit* to run, which the *ledger* (the cluster's
replicated record of tasks) gives. A listed task is *absent* if the line lacks its message: it is elsewhere in the
node, or not read yet. It holds back those behind it. ALL is an offset above all tasks, and UNKNOWN one below all.

The *store* is a table of waiting tasks beside the log. It finds a line's rows by a short hash of the value. The
hashes of one handler, or of handlers that share an order, lie in one range. A *sweep* goes through such a range,
and loads the first tasks of each hash.

A load may bring a task at an offset to which this node has not read the log yet. Its line must wait for that read.
The partition's former owner may have stored the later tasks of a line, while it had the first ones only in memory.
Those must now be read from the log again. A row beyond the end of the log is the exception, because no read will
reach it. Such rows are left when Kafka's topic is created again.

A line also stops before a row whose encryption key is missing. That row holds back no line with another hash.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice, takewhile

from attrs import define

from oncekeeper.log.delay_port import (
    WHEN_RESUMED_MS,
    WaitsFor,
    key_of_no_value,
    range_start_of,
    tag_of,
)
from oncekeeper.node.coordinator.base.partitions import Partitions
from oncekeeper.node.coordinator.base.settings import ValueSettings
from oncekeeper.node.coordinator.base.slices import TaskSlice
from oncekeeper.node.coordinator.base.store_requests import ALL, LinesLoaded, LineWanted, LoadLines
from oncekeeper.node.coordinator.waiting.delays import Delays
from oncekeeper.node.coordinator.waiting.due_queue import part_of
from oncekeeper.node.coordinator.waiting.hash_range import HashRange
from oncekeeper.node.coordinator.waiting.value_cache import ValueCache
from oncekeeper.node.coordinator.waiting.value_line import UNKNOWN, ValueLine
from oncekeeper.node.coordinator.waiting.value_lines import OwnedLines, ValueLines
from oncekeeper.node.coordinator.waiting.value_store import FIRST_TASKS

LINES_MAX = 64
"""The most lines in one load. Few, because the event loop may have to decode a batch for each."""
EMPTY_LINES_MAX = 512
"""Replaces LINES_MAX if the partition's last load found at most LINES_MAX / 4 pieces of tasks. The next one is then
likely to have little to decode, too."""
HOLDERS_MAX = 16
"""How many tasks one load looks for by id, because they have a permit but are not in memory (value_holders.py)."""
ABSENT_MS = 10  # how often lines are checked for absent tasks that have left the node
ABSENT_LINES = 128  # how many lines of each partition one such check looks at
CROWDED_SWEEP_MS = 1_000
"""A sweep pauses while a handler of its range has no room for more lines in memory. But other handlers or queues
may share the range, and their lines must still be found. So once in this time, one of the node's paused sweeps
makes a step all the same."""


@define(eq=False, slots=False)
class ValueLoads:
    _settings: ValueSettings
    """``sweep_rows``: how many rows one step of a sweep reads. One load asks for at most four times as many lines.
    ``sweep_ms``: how soon a row with a missing encryption key is tried again. It is also the least pause between
    periodic sweeps of a range. That pause grows with the number of lines found (hash_range.py).
    ``ready_max``: how many lines of one partition, handler and queue may wait in memory to ask for a permit. It
    also decides when reading the log pauses (``is_behind``, ``awaits_search``)."""
    _partitions: Partitions  # the partitions that this node owns, and how far it has read each
    _store: Delays  # knows which tasks this node has in memory, and can make a row of the store due at once
    _lines: ValueLines
    """All lines in memory, by partition (``owned``) and by *key*, a longer hash of their value. Of a partition's
    lines, ``wanted`` has those that need a load, and ``incomplete`` those with absent tasks."""
    _cache: ValueCache  # says how many tasks a line may keep in memory, and moves lines to the store

    _crowded_sweep_ms = 0
    """When a sweep that pauses for lack of memory may make its next step all the same (monotonic clock)."""
    _absent_ms = 0
    """When the node next checks whether it still has the absent tasks (monotonic clock)."""

    def _running(self) -> list[OwnedLines]:
        """Returns the partitions that have lines in memory, or something to look for in the store. A partition that
        holds only one queue, as on Kafka, is left out while that queue is paused."""
        used = (
            each
            for each in self._lines.owned.values()
            if each.lines or each.hash_ranges or each.missing_holders or each.to_read_whole
        )
        return [owned for owned in used if not self._partitions.is_paused(owned.partition)]

    def next_look_ms(self) -> int | None:
        return self._absent_ms if any(owned.incomplete for owned in self._running()) else None

    def longest_absent(self) -> Iterator[tuple[int, int]]:
        """Yields (partition, the lowest offset of an absent task in its ``incomplete`` lines), if this node has
        read the log past that offset. node/views/attention/stalls.py uses it to tell people of a task that the node
        has lost track of."""
        for owned in self._running():
            offset = min((next(line.absent(), ALL) for line in owned.incomplete.values()), default=ALL)
            if offset < self._partitions.read_to(owned.partition):
                yield owned.partition, offset

    def hurry(self) -> None:
        """Has the absent tasks checked at once, because some may just have gone to the store."""
        self._absent_ms = 0

    def release_absent(self) -> None:
        """Takes absent tasks off their lines if the node no longer has them. If they are in the store, a later
        load of the line finds them."""
        if self._lines.now_ms < self._absent_ms:
            return
        self._absent_ms = self._lines.now_ms + ABSENT_MS
        for owned in self._running():
            # A line whose tasks are being written to the store returns to ``incomplete`` after the write, if it
            # still has absent ones. Until then, checks would only take time from the write.
            writing = set(owned.writing.values()) if owned.incomplete else ()
            for line in map(owned.incomplete.pop, [*islice(owned.incomplete, ABSENT_LINES)]):
                if gone := [*takewhile(partial(self._has_left, owned), line.absent())]:
                    self._lines.release(line, gone)
                    self._lines.wake(line)
                elif len(line.tasks) > line.count and line.key not in writing:
                    owned.incomplete[line.key] = line

    def _has_left(self, owned: OwnedLines, offset: int) -> bool:
        """Whether the node no longer has this absent task, and will not get it by reading the log. An absent task
        between the offset that this node has read to and ``found_ahead_to`` is one that a load has found ahead of
        the reads. Its line keeps waiting until the log is read that far."""
        is_unread = self._partitions.read_to(owned.partition) <= offset < owned.found_ahead_to
        return not (is_unread or self._store.is_in_hand(owned.partition, offset))

    @property
    def is_behind(self) -> bool:
        """Whether reading the log must pause, because too many new lines wait for their first load. Only that load
        tells whether such a line can go on, so it usually stays in memory until then."""
        most = self._settings.ready_max
        wanted = [owned.wanted for owned in self._running()]
        if sum(map(len, wanted)) <= most:
            return False
        return sum([line.known_to == UNKNOWN for lines in wanted for line in lines.values()]) > most

    def awaits_search(self, partition: int) -> bool:
        """Whether reads and sweeps of the partition must pause, because too many of its lines wait for a search.

        A submitter that does not know the handler's ``per``, such as another Kafka producer, may put a value's
        tasks into any partition. If that may have happened, a line of ordered or debounced tasks waits until all
        partitions were searched for earlier tasks of its value (strays.py). Making further lines would take time
        from that search. And when it ends, all these lines want a permit at once. If they filled the ``ready_max``
        places for lines that wait to ask for one, all later lines would go to the store. So the pause begins
        when over a sixteenth of that number wait for the search."""
        return len(self._lines.strays.awaiting_search(partition)) > self._settings.ready_max // 16

    def found(self, partition: int, short_hash: int) -> None:
        """The store has lines in the range of this hash, perhaps written by a former owner. So the range must be
        swept, unless this node has begun a sweep of it since it last found the range empty.

        node/coordinator/waiting/resumed.py scans the store for rows that wait for anything but a time. This is
        called when such a scan meets a row that waits for a permit."""
        self._lines.has_met_rules = True  # until this is set, the node makes no loads or sweeps
        hash_range = self._cache.hash_range(partition, short_hash)
        hash_range.is_due |= not hash_range.was_swept

    def loads(self) -> Iterator[LoadLines]:
        """Yields what to ask the store for now: one load at a time for each partition."""
        for owned in self._running():
            # The line of ``_read_whole`` leaves the memory when it has loaded all rows. Then the next hash is read.
            if owned.to_read_whole and key_of_no_value(owned.to_read_whole[0]) not in owned.lines:
                owned.to_read_whole.popleft()
                if owned.to_read_whole:
                    self._read_whole(owned)
                    self._cache.examine()
            if owned.loading is not None or not (owned.wanted or owned.hash_ranges or owned.missing_holders):
                continue
            rows_max = self._settings.sweep_rows
            read_to = self._partitions.read_to(owned.partition)
            most = min(LINES_MAX if owned.finds_rows else EMPTY_LINES_MAX, 4 * rows_max)
            lines = {line.short_hash: line for line in reversed([*islice(owned.wanted.values(), most)])}
            lines = {at: line for at, line in lines.items() if owned.wanted.pop(line.key).needs_load()}
            # Many lines may be waiting for the log to be read up to their tasks. A sweep would only bring more.
            waits_for_reads = read_to < owned.found_ahead_to and len(owned.incomplete) >= rows_max
            is_busy = owned.wanted or waits_for_reads or self.awaits_search(owned.partition)
            sweep = None if is_busy else self._sweep(owned)
            holders = tuple(
                (each, owned.missing_holders.pop(each))
                for each in [*islice(owned.missing_holders, HOLDERS_MAX)]
            )
            if lines or sweep or holders:
                owned.loading = lines
                wanted = tuple(map(self._wanted, lines.values()))
                now_ms = self._lines.wall_ms
                yield LoadLines(
                    owned.partition, owned.epoch, wanted, rows_max, sweep, read_to, now_ms, holders
                )

    def _wanted(self, line: ValueLine) -> LineWanted:
        kept = self._cache.kept_tasks(line)
        if line.known_to == UNKNOWN:
            return LineWanted(line.short_hash, 0, min(FIRST_TASKS, kept), line.end)
        return LineWanted(line.short_hash, line.known_to, kept, line.end)

    def _sweep(self, owned: OwnedLines) -> tuple[int, int] | None:
        """Chooses the range whose sweep makes a step now. Returns its next and its last hash; None: no step."""
        now_ms = self._lines.now_ms
        has_room = self._cache.has_room
        for first, hash_range in owned.hash_ranges.items():
            if not hash_range.wants_sweep(now_ms):
                continue
            # The sweep pauses unless each (handler, queue) in ``crowded`` has room now. These are the pairs whose
            # lines have ever lacked room in memory. Usually there is room while fewer than ``ready_max`` lines wait
            # to ask for a permit. A pair's flag ``heavy`` says that its latest line without room had large
            # arguments, and that memory for those was short. Then the pair has room only while none of its lines
            # waits, and none of its tasks has an unused permit. Each step clears the flags.
            #
            # With the argument True, ``has_room`` counts only the lines whose next task needs a permit of its own.
            # The other lines do not pile up: their task is merged with one that has a permit (``unique``,
            # ``debounce``), so they can ask at once.
            if not all(
                has_room((owned.partition, *names, True), heavy)
                for names, heavy in hash_range.crowded.items()
            ):
                if now_ms < self._crowded_sweep_ms:
                    continue
                self._crowded_sweep_ms = now_ms + CROWDED_SWEEP_MS
                # Move this partition to the end, so that the next such step goes to another. If queues share
                # partitions, a paused queue's lines may leave all partitions without room until it is resumed, and
                # the first partition would get every step.
                self._lines.owned[owned.partition] = self._lines.owned.pop(owned.partition)
            hash_range.crowded = dict.fromkeys(hash_range.crowded, False)
            owned.hash_ranges[first] = owned.hash_ranges.pop(first)  # the hash ranges take turns
            return hash_range.next_hashes()
        return None

    def loaded(
        self, event: LinesLoaded, found: list[TaskSlice], sort: Callable[[list[TaskSlice]], None]
    ) -> None:
        """Takes the answer to a load. ``found``: its tasks. ``sort`` is called with those tasks that need not wait
        for a read of the log: this node has read the log up to them, or they lie beyond its end. If one keeps an
        order and still needs a permit, ``sort`` must put it into its line, or list it as absent.

        An ordered or debounced task may wait in the store for other tasks (``after``). Later tasks of its line may
        pass it only while it really still waits. So if the load has met such a task (``event.has_dependents``), the
        caller must first bring its replica of the ledger up to date."""
        lines = self._lines
        owned = self._lines.owned[event.load.partition]
        wanted = owned.loading or {}
        old_lines = len(owned.lines)
        # *Bare*: the store has nothing for any line, so a new line needs no first load. But ``missed`` has the
        # lines that sent tasks to the store during the load, and the load may not have seen those rows.
        owned.is_bare = event.is_bare and not owned.missed
        owned.finds_rows = len(found) > LINES_MAX // 4
        unread = range(self._partitions.read_to(owned.partition) + 1, event.log_end)
        for piece in [each for each in found if each.offset in unread]:
            for offset, key, _ in lines.each(piece):
                owned.missed[key] = min(offset, owned.missed.get(key, ALL))
                owned.found_ahead_to = max(owned.found_ahead_to, offset + 1)
                lines.open(owned, key).put(offset, None)
        sort([each for each in found if each.offset not in unread])
        ends = {line: event.ends[short_hash] for short_hash, line in wanted.items()}
        for line in islice(reversed(owned.lines.values()), len(owned.lines) - old_lines):
            if line.short_hash in event.swept:
                line.is_swept = True
                ends[line] = event.swept[line.short_hash]
        # A row is *locked* if its encryption key is missing. This has the offset of each hash's first locked row. A
        # line that needs that row next cannot go on, so it leaves the memory.
        locked = {row.line: row.offset for row in event.locked}
        for line, end in ends.items():
            self._list_reservations(
                line, min(end, locked.get(line.short_hash, ALL)), owned.missed.get(line.key, ALL), event
            )
            lines.changed[line] = None
            if line.known_to == locked.get(line.short_hash) and line.needs_load():
                self._cache.evict(line, needs_sweep=False)
        # Sweep for a locked hash again soon, because its encryption key may come. The ``&`` keeps only the hashes
        # of loaded or swept lines. Any other locked row was looked up by id (HOLDERS_MAX), and need not belong to
        # a line.
        for short_hash in locked.keys() & (event.ends | event.swept):
            hash_range = self._cache.hash_range(owned.partition, short_hash)
            hash_range.next_sweep_ms = min(hash_range.next_sweep_ms, lines.now_ms + self._settings.sweep_ms)
            hash_range.is_urgent = True
        owned.loading = None
        owned.missed = {}
        if event.load.sweep is not None:
            self._swept(owned, owned.hash_ranges[range_start_of(event.load.sweep[0])], event)

    def _list_reservations(self, line: ValueLine, known_to: int, missed: int, event: LinesLoaded) -> None:
        """Sets how far the line is known after a load. ``known_to``: the offset up to which the load has all its
        rows. ``missed``: the lowest offset of a task that was stored during the load, or that lies in the unread
        part of the log.

        An ordered or debounced task that waits in the store for a time or for other tasks has a *reservation* in
        its line. If it is known to be still waiting, later tasks may pass it (``line.passed``). Otherwise it is
        listed as absent, and holds them back. ``cleared_to``: the offset up to which the load has all
        reservations."""
        cleared_to, reservations = event.reserved.get(line.short_hash, (ALL, ()))
        passed = []
        for each in reservations:
            # Another value may have the same short hash. A reservation's ``tag``, a further part of its value's
            # key, tells the two apart.
            is_ours = each.tag == tag_of(line.key)
            row = part_of(each.row, each.offset, 1)
            if row.reason is WaitsFor.VALUE:
                if is_ours and each.offset not in line.tasks and any(self._store.not_in_hand([row])):
                    # The task's wait is over, and it has been moved to this line's rows, perhaps by a former owner.
                    # But neither this load has brought it, nor is it in memory. So the line must load again from
                    # its offset.
                    known_to = min(known_to, each.offset)
            elif self._lines.is_waiting(each) or event.load.until_ms < each.row.due_ms < WHEN_RESUMED_MS:
                # At the time of the load, the task still waited, for its time or for other tasks. Before the line
                # asks for a permit, the line checks both kinds of wait anew, and loads again if one may be over.
                # ``until_ms`` is the time of the load (wall clock). Due times from WHEN_RESUMED_MS on are no real
                # times, but stand for other waits.
                passed.append(each)
            elif is_ours:
                self._store.hurry(each.row)
                line.put(each.offset, None)
        line.passed = tuple(passed)
        line.known_to = min(known_to, missed)
        line.cleared_to = min(cleared_to, missed)

    def _swept(self, owned: OwnedLines, hash_range: HashRange, event: LinesLoaded) -> None:
        """Ends a step of a sweep. A hash is *long* if the step has not read all its rows. All rows of such a hash
        are read once (``_read_whole``). From then on, ``long_hashes`` collects the keys of its lines that leave the
        memory, and the next sweep brings these lines back."""
        for short_hash, end in event.swept.items():
            if short_hash in hash_range.long_hashes:
                for key in hash_range.long_hashes.pop(short_hash):
                    self._lines.open(owned, key).is_swept = True
            elif end != ALL:
                owned.to_read_whole.append(short_hash)
                if len(owned.to_read_whole) == 1:
                    self._read_whole(owned)
            if end != ALL:
                hash_range.long_hashes[short_hash] = {}
        hash_range.swept(len(event.swept), event.sweep_from, self._lines.now_ms, self._settings.sweep_ms)
        if not (hash_range.lines or hash_range.is_due):
            del owned.hash_ranges[hash_range.first]

    def _read_whole(self, owned: OwnedLines) -> None:
        """Reads all rows of the first hash in ``to_read_whole``.

        Two values may have the same hash, and a sweep reads only a hash's first tasks. If the value of those tasks
        is stuck, the other value would never be found. So this opens a line with that hash which belongs to no
        value. ``release`` tells it that the store may have its tasks from offset 0 on. So it loads all rows, and
        each task goes to its own line."""
        self._lines.release(self._lines.open(owned, key_of_no_value(owned.to_read_whole[0])), [0])
