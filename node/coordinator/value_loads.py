"""Decides which lines of values (value_lines.py) are loaded from the store next, and sweeps the shelves (pure).

A load ends before a row that is *ahead* of the tasks that this node has read from the log. The partition's former
owner may have stored the tail of a line, and lost its head with its memory. That head is only in the log, and the
tail must not overtake it. A row beyond the end of the log is not ahead, because no read will reach it. Such rows
are left when Kafka's topic is made anew.

A load also ends before a row whose encryption key is missing. That row holds back only its own line.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby, islice

from attrs import define

from oncekeeper.log.delay_port import Delayed, shelf_of
from oncekeeper.node.coordinator.delays import Delays, DueEntry
from oncekeeper.node.coordinator.messages import ValueSettings
from oncekeeper.node.coordinator.partitions import Partitions
from oncekeeper.node.coordinator.value_line import UNKNOWN, ValueLine
from oncekeeper.node.coordinator.value_lines import OwnedLines, ValueLines
from oncekeeper.node.coordinator.value_shelf import ValueShelf
from oncekeeper.node.coordinator.value_store import ALL, LinesLoaded, LineWanted, LoadLines

FIRST_LOAD_TASKS = 16  # few, because the line may be blocked
LINES_MAX = 64  # of one load; the event loop may have to decode a batch for each
COPIES_MAX = 16  # ids of one load, for the same reason
CROWDED_SWEEP_MS = 1_000
"""A sweep that waits for a crowded handler still makes a step in this time, because of the shelf's other
handlers."""


@define(eq=False, slots=False)
class ValueLoads:
    _settings: ValueSettings
    _partitions: Partitions
    _lines: ValueLines

    _crowded_sweep_ms = 0

    def loads(self, may_load: bool) -> Iterator[LoadLines]:
        """Yields what to ask the store for now: one load at a time for each partition."""
        for owned in self._lines.owned.values() if may_load else ():
            if owned.ahead:
                self._want_reached(owned)
            if owned.is_loading or not (owned.wanted or owned.shelves):
                continue
            lines = list(islice(owned.wanted.values(), min(LINES_MAX, 2 * self._settings.sweep_rows)))
            wanted = [each for line in lines if (each := self._wanted(owned, line)) is not None]
            sweep = None if owned.wanted else self._sweep(owned)
            holders = tuple(owned.unsought[: self._settings.sweep_rows])
            del owned.unsought[: len(holders)]
            copies = tuple(islice(owned.copies, COPIES_MAX))
            for task_id in copies:
                del owned.copies[task_id]
            if wanted or sweep or holders or copies:
                owned.is_loading = True
                wanted.sort(key=lambda each: each.number)
                rows_max, read_to = self._settings.sweep_rows, self._partitions.read_to(owned.partition)
                yield LoadLines(
                    owned.partition, owned.epoch, tuple(wanted), rows_max, sweep, read_to, holders, copies
                )

    def _want_reached(self, owned: OwnedLines) -> None:
        read_to = self._partitions.read_to(owned.partition)
        if read_to != owned.read_to:
            owned.read_to = read_to
            for line in [line for line in owned.ahead.values() if line.ahead_at <= read_to]:
                del owned.ahead[line.number]
                if not line.is_leaving:
                    owned.wanted[line.number] = line

    def _wanted(self, owned: OwnedLines, line: ValueLine) -> LineWanted | None:
        del owned.wanted[line.number]
        if line.known_to == line.ahead_at > self._partitions.read_to(owned.partition):
            owned.ahead[line.number] = line
            return None
        holders = self._lines.holders_behind(line)
        if line.known_to == ALL or not line.begin_load():
            return None  # it is examined again when the write or the load is done
        line.searched = holders or line.searched
        if line.known_to == UNKNOWN:
            return LineWanted(
                line.number, 0, min(FIRST_LOAD_TASKS, self._lines.kept_tasks(line)), (), line.is_swept
            )
        return LineWanted(line.number, line.known_to, self._lines.kept_tasks(line), holders)

    def _sweep(self, owned: OwnedLines) -> tuple[int, int] | None:
        if self._partitions.is_paused(owned.partition):
            return None
        if len(owned.ahead) >= self._settings.sweep_rows:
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
        """Returns the tasks that were fetched. The caller must sort them at once, so that they enter their
        lines."""
        load, owned = event.load, self._lines.owned.get(event.load.partition)
        if owned is None or owned.epoch != load.epoch or self._lines.store is None:
            return []
        owned.is_loading = False
        ahead = range(self._partitions.read_to(owned.partition) + 1, event.log_end)
        ends = {wanted.number: end for wanted, end in zip(load.lines, event.ends, strict=True)}
        locked = [row for row in event.locked if row.line in ends]  # the others were wanted as holders
        for row in locked:
            ends[row.line] = min(ends[row.line], row.offset)
        for row, _ in event.found:
            if row.offset in ahead and row.offset < ends[row.line]:
                ends[row.line] = owned.lines[row.line].ahead_at = row.offset
        for number, end in ends.items():
            line = owned.lines[number]
            line.loaded(end)
            self._lines.touch(line)
        for row in locked:
            if (line := owned.lines[row.line]).head is None:
                self._lines.put_off(line)  # the tasks that were fetched wake it again
        reached = (each for each in event.found if each[0].offset not in ahead)
        found = self._lines.store.take_in_hand((*reached, *event.holders), load.epoch)
        owned.unsought += event.unfetched
        if load.sweep is not None:
            self._swept(owned, owned.shelves[shelf_of(load.sweep[0])], event.swept, self._lines.store)
        return found

    def _swept(self, owned: OwnedLines, shelf: ValueShelf, rows: tuple[Delayed, ...], store: Delays) -> None:
        lines = 0
        for number, same in groupby(rows, lambda row: row.line):
            lines += 1
            if (line := owned.lines.get(number)) is None:
                line = owned.lines[number] = ValueLine(
                    owned.partition, number, UNKNOWN, self._lines.now_ms, is_swept=True
                )
            # A write of the partition's former owner may have reached the store late.
            for row in store.not_in_hand(same):
                line.missed(row.offset)
            self._lines.wake(line)
        is_cut = len(rows) >= self._settings.sweep_rows and rows[-1].line + 2 <= shelf.last
        shelf.swept(lines, rows[-1].line + 2 if is_cut else None, self._lines.now_ms, self._settings.sweep_ms)
        if not lines and shelf.is_empty and owned.is_known:
            del owned.shelves[shelf.first]
