"""Decides which lines of values (value_lines.py) are loaded from the store next, and sweeps the shelves (pure).

A load ends before a row that is *ahead* of the tasks that this node has read from the log. The partition's former
owner may have stored the tail of a line, and lost its head with its memory. That head is only in the log, and the
tail must not overtake it. A row beyond the end of the log is not ahead, because no read will reach it. Such rows
are left when Kafka's topic is made anew.

A load also ends before a row whose encryption key is missing. That row holds back only its own line.

A reservation (oncekeeper/log/reservations.py) holds back the later tasks of its line, unless its task is known to
be still waiting. The line then *rests*, and is loaded again when that task has joined it, or after REST_MS.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby, islice

from attrs import define

from oncekeeper.log.delay_port import WHEN_RESUMED_MS, Delayed, shelf_of, waits_for_value
from oncekeeper.node.coordinator.base.messages import ValueSettings
from oncekeeper.node.coordinator.base.partitions import Partitions
from oncekeeper.node.coordinator.base.store_requests import ALL, LinesLoaded, LineWanted, LoadLines
from oncekeeper.node.coordinator.waiting.delays import Delays, DueEntry
from oncekeeper.node.coordinator.waiting.due_queue import part_of
from oncekeeper.node.coordinator.waiting.value_line import UNKNOWN, ValueLine
from oncekeeper.node.coordinator.waiting.value_lines import OwnedLines, ValueLines
from oncekeeper.node.coordinator.waiting.value_shelf import ValueShelf

FIRST_LOAD_TASKS = 16  # few, because the line may be blocked
LINES_MAX = 64  # of one load; the event loop may have to decode a batch for each
EMPTY_LINES_MAX = 512  # while few lines have rows
HOLDERS_MAX = 16
REST_MS = 25
CROWDED_SWEEP_MS = 1_000
"""A sweep that waits for a crowded handler still makes a step in this time, because of the shelf's other
handlers."""


@define(eq=False, slots=False)
class ValueLoads:
    _settings: ValueSettings
    _partitions: Partitions
    _lines: ValueLines

    _crowded_sweep_ms = 0
    _rest_ms = 0

    def next_look_ms(self) -> int | None:
        for number, owned in self._lines.owned.items():
            if owned.resting and not self._partitions.is_paused(number):
                return self._rest_ms
        return None

    def end_rests(self) -> None:
        if self._lines.now_ms < self._rest_ms:
            return
        self._rest_ms = self._lines.now_ms + REST_MS
        for number, owned in self._lines.owned.items():
            read_to = self._partitions.read_to(number)
            for line in [line for line in owned.resting.values() if (line.rests_to or 0) <= read_to]:
                del owned.resting[line.number]
                line.rests_to = None
                if not line.is_leaving:
                    owned.wanted[line.number] = line

    def loads(self) -> Iterator[LoadLines]:
        """Yields what to ask the store for now: one load at a time for each partition."""
        for number, owned in self._lines.owned.items():
            if owned.is_loading or not (owned.wanted or owned.shelves or owned.sought):
                continue
            if self._partitions.is_paused(number):
                continue
            most = min(LINES_MAX if owned.finds_rows else EMPTY_LINES_MAX, 2 * self._settings.sweep_rows)
            lines = list(islice(owned.wanted.values(), most))
            wanted = [each for line in lines if (each := self._wanted(owned, line)) is not None]
            sweep = None if owned.wanted else self._sweep(owned)
            holders = tuple(
                (each, owned.sought.pop(each)) for each in list(islice(owned.sought, HOLDERS_MAX))
            )
            if wanted or sweep or holders:
                owned.is_loading, owned.stores = True, 0
                wanted.sort(key=lambda each: each.number)
                bounds = (
                    self._settings.sweep_rows,
                    sweep,
                    self._partitions.read_to(number),
                    self._lines.wall_ms,
                )
                yield LoadLines(number, owned.epoch, tuple(wanted), *bounds, holders)

    def _wanted(self, owned: OwnedLines, line: ValueLine) -> LineWanted | None:
        del owned.wanted[line.number]
        if not (line.needs_load and line.begin_load()):
            return None  # it is examined again when the write or the load is done
        end, kept = line.entries[-1].piece.end if line.entries else 0, self._lines.kept_tasks(line)
        if line.known_to == UNKNOWN:
            return LineWanted(line.number, 0, min(FIRST_LOAD_TASKS, kept), end, line.is_swept)
        return LineWanted(line.number, line.known_to, kept, end)

    def _sweep(self, owned: OwnedLines) -> tuple[int, int] | None:
        if len(owned.resting) >= self._settings.sweep_rows:
            return None  # further lines would probably only wait in memory, too
        for first, shelf in owned.shelves.items():
            if not shelf.wants_sweep(self._lines.now_ms):
                continue
            most = self._settings.ready_max
            shelf.crowded = {
                name
                for name in shelf.crowded
                if len(self._lines.ready.get((owned.partition, name, True), ())) >= most
            }
            if shelf.crowded or any(self._lines.is_busy(owned.partition, name) for name in shelf.heavy):
                if self._lines.now_ms < self._crowded_sweep_ms:
                    continue
                self._crowded_sweep_ms = self._lines.now_ms + CROWDED_SWEEP_MS
            shelf.heavy.clear()
            owned.shelves[first] = owned.shelves.pop(first)  # the shelves take turns
            return shelf.next_numbers()
        return None

    def loaded(self, event: LinesLoaded) -> list[DueEntry]:
        """Returns the tasks that were fetched. The caller must sort them at once, so that they enter their lines.

        If the event ``has_dependents``, the ledger's replica must have been confirmed to be up to date since."""
        load, store = event.load, self._lines.store
        owned = self._lines.owned.get(load.partition)
        if owned is None or owned.epoch != load.epoch or store is None:
            return []
        owned.is_loading, owned.finds_rows = False, len(event.found) > LINES_MAX // 4
        owned.is_bare = event.is_bare and not owned.stores
        ahead = range(self._partitions.read_to(owned.partition) + 1, event.log_end)
        ends = {wanted.number: end for wanted, end in zip(load.lines, event.ends, strict=True)}
        locked = [row for row in event.locked if row.line in ends]  # the others were wanted as holders
        for row in locked:
            ends[row.line] = min(ends[row.line], row.offset)
        for row, _ in event.found:
            if row.offset in ahead and row.offset < ends[row.line]:
                ends[row.line] = owned.lines[row.line].rests_to = row.offset
        reached = (each for each in event.found if each[0].offset not in ahead)
        found = store.take_in_hand((*reached, *event.holders), load.epoch)
        for number, known_to in ends.items():
            line = owned.lines[number]
            self._clear(line, known_to, event, store)
            self._lines.touch(line)
        for row in locked:
            if (line := owned.lines[row.line]).head is None:
                self._lines.put_off(line)  # the tasks that were fetched wake it again
        if load.sweep is not None:
            self._swept(owned, owned.shelves[shelf_of(load.sweep[0])], event.swept, store)
        return found

    def _clear(self, line: ValueLine, known_to: int, event: LinesLoaded, store: Delays) -> None:
        """Lets the line go on up to the first reservation that is in the way."""
        cleared_to, reservations = event.reserved.get(line.number, (ALL, ()))
        passed = []
        for each in reservations:
            if waits_for_value(each.row.due_ms):
                if any(store.not_in_hand([part_of(each.row, each.offset, 1)])):
                    known_to = min(known_to, each.offset)  # a former owner may have moved it there
            elif self._lines.is_waiting(each) or event.load.until_ms < each.row.due_ms < WHEN_RESUMED_MS:
                passed.append(each)  # if its time has come since the load, the line is loaded again
            else:
                store.hurry(each.row)
                cleared_to, line.rests_to = min(cleared_to, each.offset), 0
        line.passed = tuple(passed)
        line.loaded(known_to, cleared_to)

    def _swept(self, owned: OwnedLines, shelf: ValueShelf, rows: tuple[Delayed, ...], store: Delays) -> None:
        lines = 0
        for number, same in groupby(rows, lambda row: row.line):
            lines += 1
            if (line := owned.lines.get(number)) is None:
                line = owned.lines[number] = ValueLine(
                    owned.partition, number, UNKNOWN, UNKNOWN, self._lines.now_ms, is_swept=True
                )
            # A write of the partition's former owner may have reached the store late.
            for row in store.not_in_hand(same):
                self._lines.missed(line, row.offset)
            self._lines.wake(line)
        is_cut = len(rows) >= self._settings.sweep_rows and rows[-1].line + 2 <= shelf.last
        shelf.swept(lines, rows[-1].line + 2 if is_cut else None, self._lines.now_ms, self._settings.sweep_ms)
        if not lines and shelf.is_empty:
            del owned.shelves[shelf.first]
