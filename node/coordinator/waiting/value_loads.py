"""Loads the lines of values (value_lines.py) from the store, and sweeps for those that are only there (pure).

A load ends before a row that this node has not read from the log yet. The partition's former owner may have stored
the tail of a line, and lost its head with its memory. That head is only in the log. This does not apply to a row
beyond the end of the log, which no read will reach. Such rows are left when Kafka's topic is created again.

A load also ends before a row whose encryption key is missing. That row holds back only its own line.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from itertools import groupby, islice, takewhile

from attrs import define

from oncekeeper.log.delay_port import WHEN_RESUMED_MS, FetchedRows, WaitRow, WaitsFor, shelf_of
from oncekeeper.node.coordinator.base.partitions import Partitions
from oncekeeper.node.coordinator.base.settings import ValueSettings
from oncekeeper.node.coordinator.base.store_requests import ALL, LinesLoaded, LineWanted, LoadLines
from oncekeeper.node.coordinator.waiting.delays import Delays
from oncekeeper.node.coordinator.waiting.due_queue import part_of
from oncekeeper.node.coordinator.waiting.value_cache import ValueCache
from oncekeeper.node.coordinator.waiting.value_line import UNKNOWN, ValueLine
from oncekeeper.node.coordinator.waiting.value_lines import OwnedLines, ValueLines
from oncekeeper.node.coordinator.waiting.value_shelf import ValueShelf

FIRST_LOAD_TASKS = 16  # few, because the line may be blocked
LINES_MAX = 64  # of one load; the event loop may have to decode a batch for each
EMPTY_LINES_MAX = 512  # while few lines have rows
HOLDERS_MAX = 16
ABSENT_MS, ABSENT_LINES = 10, 128  # so often, so many lines of a partition are checked for their absent tasks
CROWDED_SWEEP_MS = 1_000
"""A sweep that waits for a crowded handler still makes a step in this time, because of the other handlers."""


@define(eq=False, slots=False)
class ValueLoads:
    _settings: ValueSettings
    _partitions: Partitions
    _store: Delays
    _lines: ValueLines
    _cache: ValueCache

    _crowded_sweep_ms = _absent_ms = 0

    def _running(self) -> list[OwnedLines]:
        used = (each for each in self._lines.owned.values() if each.lines or each.shelves or each.sought)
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
                    owned.incomplete[line.number] = line

    def _has_left(self, owned: OwnedLines, offset: int) -> bool:
        is_unread = self._partitions.read_to(owned.partition) <= offset < owned.log_end
        return not (is_unread or self._store.is_in_hand(owned.partition, offset))

    @property
    def is_behind(self) -> bool:
        """Whether reading must pause. A new line cannot go to the store before it has asked what waits there."""
        most, wanted = self._settings.ready_max, [owned.wanted for owned in self._running()]
        if sum(map(len, wanted)) <= most:
            return False
        return sum([line.known_to == UNKNOWN for lines in wanted for line in lines.values()]) > most

    def found(self, partition: int, number: int) -> None:
        """The store has a row with this number, perhaps of a former owner."""
        self._lines.is_used, shelf = True, self._cache.shelf(partition, number)
        shelf.is_due |= not shelf.was_swept

    def loads(self) -> Iterator[LoadLines]:
        """Yields what to ask the store for now: one load at a time for each partition."""
        for owned in self._running():
            if owned.is_loading or not (owned.wanted or owned.shelves or owned.sought):
                continue
            rows_max, read_to = self._settings.sweep_rows, self._partitions.read_to(owned.partition)
            most = min(LINES_MAX if owned.finds_rows else EMPTY_LINES_MAX, 2 * rows_max)
            lines = map(owned.wanted.pop, sorted(islice(owned.wanted, most)))
            wanted = tuple([self._wanted(line) for line in lines if line.needs_load()])
            waits_for_reads = read_to < owned.log_end and len(owned.incomplete) >= rows_max
            sweep = None if owned.wanted or waits_for_reads else self._sweep(owned)
            holders = tuple((each, owned.sought.pop(each)) for each in [*islice(owned.sought, HOLDERS_MAX)])
            if wanted or sweep or holders:
                owned.is_loading, owned.may_have_grown, now_ms = True, False, self._lines.wall_ms
                yield LoadLines(
                    owned.partition, owned.epoch, wanted, rows_max, sweep, read_to, now_ms, holders
                )

    def _wanted(self, line: ValueLine) -> LineWanted:
        line.load_to, kept = ALL, self._cache.kept_tasks(line)
        if line.known_to == UNKNOWN:
            return LineWanted(line.number, 0, min(FIRST_LOAD_TASKS, kept), line.end, line.is_swept)
        return LineWanted(line.number, line.known_to, kept, line.end)

    def _sweep(self, owned: OwnedLines) -> tuple[int, int] | None:
        now_ms, has_room = self._lines.now_ms, self._cache.has_room
        for first, shelf in owned.shelves.items():
            if not shelf.wants_sweep(now_ms):
                continue
            if not all(
                has_room((owned.partition, name, True), heavy) for name, heavy in shelf.crowded.items()
            ):
                if now_ms < self._crowded_sweep_ms:
                    continue
                self._crowded_sweep_ms = now_ms + CROWDED_SWEEP_MS
            shelf.crowded = dict.fromkeys(shelf.crowded, False)
            owned.shelves[first] = owned.shelves.pop(first)  # the shelves take turns
            return shelf.next_numbers()
        return None

    def loaded(self, event: LinesLoaded, sort: Callable[[FetchedRows], None]) -> None:
        """``sort`` gets the tasks, and must put them into their lines, or list them as absent.

        If the event ``has_dependents``, the ledger's replica must have been confirmed to be up to date since."""
        load = event.load
        owned = self._lines.owned[load.partition]
        owned.is_loading, owned.finds_rows = False, len(event.found) > LINES_MAX // 4
        owned.is_bare = event.is_bare and not owned.may_have_grown
        unread = range(self._partitions.read_to(owned.partition) + 1, event.log_end)
        ends = {wanted.number: end for wanted, end in zip(load.lines, event.ends, strict=True)}
        locked = [row for row in event.locked if row.line in ends]  # the others were wanted as holders
        for row in locked:
            ends[row.line] = min(ends[row.line], row.offset)
        for row, _ in event.found:
            if row.offset in unread and row.offset < ends[row.line]:
                ends[row.line], owned.log_end = row.offset, max(owned.log_end, row.offset + 1)
                owned.lines[row.line].put(row.offset, None)
        sort([each for each in event.found if each[0].offset not in unread] + [*event.holders])
        for number, known_to in ends.items():
            self._list_reservations(line := owned.lines[number], known_to, event)
            self._lines.changed[line] = None
        for row in locked:
            if (line := owned.lines[row.line]).needs_load() and line.known_to == row.offset:
                self._cache.evict(line, needs_sweep=False)
                self._cache.shelf(row.partition, row.line).sweep_by(
                    self._lines.now_ms + self._settings.sweep_ms
                )
        if load.sweep is not None:
            self._swept(owned, owned.shelves[shelf_of(load.sweep[0])], event.swept)

    def _list_reservations(self, line: ValueLine, known_to: int, event: LinesLoaded) -> None:
        """A task with a reservation counts as absent, unless it is known to be still waiting."""
        cleared_to, reservations = event.reserved.get(line.number, (ALL, ()))
        passed = []
        for each in reservations:
            if each.row.reason is WaitsFor.VALUE:
                if each.offset not in line.tasks and any(
                    self._store.not_in_hand([part_of(each.row, each.offset, 1)])
                ):
                    known_to = min(known_to, each.offset)  # a former owner may have moved it into the line
            elif self._lines.is_waiting(each) or event.load.until_ms < each.row.due_ms < WHEN_RESUMED_MS:
                passed.append(each)  # if its time has come since the load, the line is loaded again
            else:
                self._store.hurry(each.row)
                line.put(each.offset, None)
        line.passed = tuple(passed)
        line.loaded(known_to, cleared_to)

    def _swept(self, owned: OwnedLines, shelf: ValueShelf, rows: tuple[WaitRow, ...]) -> None:
        lines = 0
        for number, same in groupby(rows, lambda row: row.line):
            lines, owned.is_bare, is_new = lines + 1, False, number not in owned.lines
            line = self._lines.open(owned, number)
            line.is_swept |= is_new
            if not is_new:  # a write of the partition's former owner may have reached the store late
                self._lines.release(line, [row.offset for row in self._store.not_in_hand(same)])
        is_cut = len(rows) >= self._settings.sweep_rows and rows[-1].line + 2 <= shelf.last
        shelf.swept(lines, rows[-1].line + 2 if is_cut else None, self._lines.now_ms, self._settings.sweep_ms)
        if not lines and shelf.is_empty:
            del owned.shelves[shelf.first]
