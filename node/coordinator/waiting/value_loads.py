"""Loads the lines of values (value_lines.py) from the store, and sweeps for those that are only there (pure).

A *line* lists the waiting tasks of one value of ``per``, such as one customer, by their offsets in the log. A
listed task is *absent* while it is elsewhere in the node. The *store* is a table of waiting tasks beside the log.
It finds a line's rows by a short hash of the value. A *sweep* goes through the range of hashes of one handler, and
loads the first tasks of each hash.

A line does not pass a row that this node has not read from the log yet. The partition's former owner may have
stored the later tasks of a line, and lost the first ones with its memory. Those are only in the log. This does not
apply to a row beyond the end of the log, which no read will reach. Such rows are left when Kafka's topic is created
again.

Nor does it pass a row whose encryption key is missing. That row holds back only its own line.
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
from oncekeeper.node.coordinator.base.messages import LedgerReads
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

LINES_MAX = 64  # of one load; the event loop may have to decode a batch for each
EMPTY_LINES_MAX = 512  # while few lines have rows
HOLDERS_MAX = 16  # of one load: tasks with a permit that are looked for by id
ABSENT_MS = 10  # how often lines are checked for absent tasks that have left the node
ABSENT_LINES = 128  # of a partition in one such check
CROWDED_SWEEP_MS = 1_000
"""A sweep waits while a handler has too many lines in memory. It still makes a step in this time, because its range
may have other handlers' lines."""


@define(eq=False, slots=False)
class ValueLoads:
    _settings: ValueSettings
    _ledger: LedgerReads
    _partitions: Partitions
    _store: Delays
    _lines: ValueLines
    _cache: ValueCache

    _crowded_sweep_ms = 0
    """When a sweep that waits for room may make its next step all the same."""
    _absent_ms = 0
    """When the absent tasks are next checked."""

    def _running(self) -> list[OwnedLines]:
        used = (
            each
            for each in self._lines.owned.values()
            if each.lines or each.hash_ranges or each.missing_holders or each.to_read_whole
        )
        return [owned for owned in used if not self._partitions.is_paused(owned.partition)]

    def next_look_ms(self) -> int | None:
        return self._absent_ms if any(owned.incomplete for owned in self._running()) else None

    def longest_absent(self) -> Iterator[tuple[int, int]]:
        """Yields each partition that has an absent task, with the lowest such offset."""
        for owned in self._running():
            offset = min((next(line.absent(), ALL) for line in owned.incomplete.values()), default=ALL)
            if offset < self._partitions.read_to(owned.partition):
                yield owned.partition, offset

    def hurry(self) -> None:
        """Tasks may just have gone to the store."""
        self._absent_ms = 0

    def release_absent(self) -> None:
        """An absent task that the node no longer has is in the store, or has ended. The next load tells which."""
        if self._lines.now_ms < self._absent_ms:
            return
        self._absent_ms = self._lines.now_ms + ABSENT_MS
        for owned in self._running():
            for line in map(owned.incomplete.pop, [*islice(owned.incomplete, ABSENT_LINES)]):
                if gone := [*takewhile(partial(self._has_left, owned), line.absent())]:
                    self._lines.release(line, gone)
                    self._lines.wake(line)
                elif len(line.tasks) > line.count:
                    owned.incomplete[line.key] = line

    def _has_left(self, owned: OwnedLines, offset: int) -> bool:
        is_unread = self._partitions.read_to(owned.partition) <= offset < owned.found_ahead_to
        return not (is_unread or self._store.is_in_hand(owned.partition, offset))

    @property
    def is_behind(self) -> bool:
        """Whether reading must pause. A new line cannot go to the store before it has asked what waits there."""
        most = self._settings.ready_max
        wanted = [owned.wanted for owned in self._running()]
        if sum(map(len, wanted)) <= most:
            return False
        return sum([line.known_to == UNKNOWN for lines in wanted for line in lines.values()]) > most

    def found(self, partition: int, short_hash: int) -> None:
        """The store has a row with this hash, perhaps of a former owner."""
        self._lines.has_met_rules = True
        hash_range = self._cache.hash_range(partition, short_hash)
        hash_range.is_due |= not hash_range.was_swept

    def loads(self) -> Iterator[LoadLines]:
        """Yields what to ask the store for now: one load at a time for each partition."""
        for owned in self._running():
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
            waits_for_reads = read_to < owned.found_ahead_to and len(owned.incomplete) >= rows_max
            sweep = None if owned.wanted or waits_for_reads else self._sweep(owned)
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
        now_ms = self._lines.now_ms
        has_room = self._cache.has_room
        for first, hash_range in owned.hash_ranges.items():
            if not hash_range.wants_sweep(now_ms):
                continue
            if not all(
                has_room((owned.partition, name, True), heavy) for name, heavy in hash_range.crowded.items()
            ):
                if now_ms < self._crowded_sweep_ms:
                    continue
                self._crowded_sweep_ms = now_ms + CROWDED_SWEEP_MS
            hash_range.crowded = dict.fromkeys(hash_range.crowded, False)
            owned.hash_ranges[first] = owned.hash_ranges.pop(first)  # the hash ranges take turns
            return hash_range.next_hashes()
        return None

    def loaded(
        self, event: LinesLoaded, found: list[TaskSlice], sort: Callable[[list[TaskSlice]], None]
    ) -> None:
        """``sort`` gets the tasks, and must put each into the line of its value, or list it as absent.

        If the event ``has_dependents``, the ledger's replica must have been confirmed to be up to date since."""
        lines = self._lines
        owned = self._lines.owned[event.load.partition]
        wanted = owned.loading or {}
        old_lines = len(owned.lines)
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
        locked = {row.line: row.offset for row in event.locked}
        for line, end in ends.items():
            self._list_reservations(
                line, min(end, locked.get(line.short_hash, ALL)), owned.missed.get(line.key, ALL), event
            )
            lines.changed[line] = None
            if line.known_to == locked.get(line.short_hash) and line.needs_load():
                self._cache.evict(line, needs_sweep=False)
        for short_hash in locked.keys() & (event.ends | event.swept):  # the others were wanted as holders
            hash_range = self._cache.hash_range(owned.partition, short_hash)
            hash_range.next_sweep_ms = min(hash_range.next_sweep_ms, lines.now_ms + self._settings.sweep_ms)
            hash_range.is_urgent = True
        owned.loading = None
        owned.missed = {}
        if event.load.sweep is not None:
            self._swept(owned, owned.hash_ranges[range_start_of(event.load.sweep[0])], event)

    def _list_reservations(self, line: ValueLine, known_to: int, missed: int, event: LinesLoaded) -> None:
        """An ordered task that waits in the store for a time or for other tasks has a *reservation* in its line. It
        is listed as absent, and so holds back the later ones, unless it is known to be still waiting."""
        cleared_to, reservations = event.reserved.get(line.short_hash, (ALL, ()))
        passed = []
        for each in reservations:
            is_ours = each.tag == tag_of(line.key)
            row = part_of(each.row, each.offset, 1)
            if row.reason is WaitsFor.VALUE:
                if is_ours and each.offset not in line.tasks and any(self._store.not_in_hand([row])):
                    known_to = min(known_to, each.offset)  # a former owner may have moved it into the line
            elif self._lines.is_waiting(each) or event.load.until_ms < each.row.due_ms < WHEN_RESUMED_MS:
                passed.append(each)  # if its time has come since the load, the line is loaded again
            elif is_ours:
                self._store.hurry(each.row)
                line.put(each.offset, None)
        line.passed = tuple(passed)
        line.known_to = min(known_to, missed)
        line.cleared_to = min(cleared_to, missed)

    def _swept(self, owned: OwnedLines, hash_range: HashRange, event: LinesLoaded) -> None:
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

        Two values may have the same hash, and a sweep reads only a hash's first tasks. If their value is stuck, the
        other one would never be found. So this opens a line with that hash which belongs to no value. It loads all
        rows, and each task goes to its own line."""
        self._lines.release(self._lines.open(owned, key_of_no_value(owned.to_read_whole[0])), [0])
