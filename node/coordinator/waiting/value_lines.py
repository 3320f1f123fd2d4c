"""Lets tasks with a rule for their value (``per``) wait in a line for each value, until they have a place (pure).

    read --> line in memory --Admit--> has a place: from here on it is a usual task
               |       ^          `--> merged into another task: the position passes it
               v       | load
             the store of delayed tasks

The ledger gives the places (raft/ledger/values.py). This node reads its own replica first, so that it rarely asks
in vain. A line whose value has no free place is *blocked*, and costs nothing until the ledger names that value.

Every task is read, however many wait before it, so a flood of one value hides no other value. What does not fit
into memory goes to the store: the tail of a long line, lines that are blocked for long, and further lines of a
handler that has many already. Lines that may go on take turns. Only so many tasks have a place as the workers can
use soon, so the ledger's memory does not grow with the backlog either.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain, filterfalse, groupby, islice
from operator import attrgetter

import msgspec
from attrs import define, field

from oncekeeper.dedup.ids import TaskId
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.log.delay_port import (
    Reservation,
    has_no_time,
    has_order,
    shelf_of,
    waits_for_value,
    when_admitted,
)
from oncekeeper.message.value_keys import value_keys
from oncekeeper.node.coordinator.base.body_room import BodyRoom
from oncekeeper.node.coordinator.base.messages import LedgerReads, ValueSettings
from oncekeeper.node.coordinator.base.partitions import Partitions
from oncekeeper.node.coordinator.base.slices import Left, SliceState, TaskSlice, is_keyed, line_name
from oncekeeper.node.coordinator.base.store_requests import ALL
from oncekeeper.node.coordinator.waiting.delays import Delays
from oncekeeper.node.coordinator.waiting.dependents import Dependents
from oncekeeper.node.coordinator.waiting.value_line import UNKNOWN, InLine, ValueLine
from oncekeeper.node.coordinator.waiting.value_shelf import ValueShelf
from oncekeeper.raft.ledger.value_table import VALUES_SINCE, ValuePlace

READY_IDLE = 120
"""A line that is not blocked stays in memory this many times as long as a blocked one."""
LEAVING_MAX = 1_024  # idle lines in one turn of the event loop

Turns = tuple[int, str, bool]
"""Names the lines that take turns: a partition, a handler, and whether their tasks add to the places."""


class OwnedLines(msgspec.Struct, eq=False):
    """The lines of one partition."""

    partition: int
    epoch: int
    lines: dict[int, ValueLine] = {}
    shelves: dict[int, ValueShelf] = {}
    is_bare: bool = False
    """Whether the store has nothing for any line, so that a new line need not ask."""
    stores: int = 0  # how often that may have changed
    away: dict[int, ValueLine] = {}
    wanted: dict[int, ValueLine] = {}
    resting: dict[int, ValueLine] = {}
    is_loading: bool = False
    finds_rows: bool = True  # for many lines of the last load
    sought: dict[TaskId, bool] = {}
    """The holders for which a load must look. True: also if it waits for a time."""


@define(eq=False, slots=False)
class ValueLines:
    _settings: ValueSettings
    _ledger: LedgerReads
    _partitions: Partitions
    _bodies: BodyRoom
    _dependents: Dependents
    store: Delays

    tasks = 0
    """How many tasks wait in memory."""
    entered = 0
    """How many tasks have ever come."""
    now_ms = wall_ms = 0
    ready: dict[Turns, deque[ValueLine]] = field(factory=dict, init=False)
    ending: Mapping[bytes, int] = field(factory=dict, init=False)
    """While a proposal is made: how many places of each value its settlements give up."""
    owned: dict[int, OwnedLines] = field(factory=dict, init=False)
    placed: Left[TaskSlice] = field(factory=Left, init=False)
    """Tasks that were taken out of their lines, because they have a place. Sort them right after ``seek``."""
    _changed: dict[ValueLine, None] = field(factory=dict, init=False)
    _coming: dict[int, TaskSlice] = field(factory=dict, init=False)
    """While a read is sorted: its tasks with an order that have not entered their lines, by their offsets."""
    _is_used = False
    _idle_look_ms = 0

    def __bool__(self) -> bool:
        """False as long as this node has met no task with a rule."""
        return self._is_used

    def assign(self, epochs: Mapping[int, int]) -> None:
        """Forgets the lines of partitions that are not ours any more. Their next owner reads or loads them."""
        for number, owned in list(self.owned.items()):
            if epochs.get(number) != owned.epoch:
                self.tasks -= sum(line.tasks for line in self.owned.pop(number).lines.values())
                self.ready = {turns: lines for turns, lines in self.ready.items() if turns[0] != number}
        self._changed = dict.fromkeys(filter(self.has, self._changed))
        for number in sorted(epochs.keys() - self.owned.keys()):
            self.owned[number] = OwnedLines(number, epochs[number])

    def has(self, line: ValueLine) -> bool:
        owned = self.owned.get(line.partition)
        return owned is not None and owned.lines.get(line.number) is line

    # --- tasks come -------------------------------------------------------------------------------------------

    def expect(self, pieces: Sequence[TaskSlice]) -> None:
        """These tasks of one partition were just read. Sort them, and then call ``note_absent``."""
        for piece in pieces:
            # Without a store, a task that waits for a month would be away for so long.
            if piece.batch.per and has_order(piece.batch) and self.store is not None:
                self._is_used = True
                self._coming.update(dict.fromkeys(piece.offsets, piece))

    def note_absent(self, rule_of: Callable[[TaskSlice], ValueRule | None]) -> None:
        """Each expected task that has not entered its line holds back the later ones, wherever it is."""
        coming, self._coming = self._coming, {}
        for offset, piece in coming.items():
            if self._partitions.is_in_hand(piece.partition, offset) and (rule := rule_of(piece)) is not None:
                task, owned = piece.part(offset - piece.offset, 1), self.owned[piece.partition]
                if task.first_id not in self._ledger.values.places:  # else its place holds them back
                    (key,) = value_keys(rule, task.batch.handler, task.bodies)
                    line = owned.away[offset] = self._line(owned, when_admitted(key))
                    line.away.add(offset)

    def _came(self, owned: OwnedLines, piece: TaskSlice, may_be_stored: bool) -> None:
        for offset in piece.offsets if owned.away else ():
            if (line := owned.away.pop(offset, None)) is not None:
                line.away.remove(offset)
                if may_be_stored:
                    self.missed(line, offset)
                self.wake(line)

    def enter(self, piece: TaskSlice, rule: ValueRule) -> list[tuple[TaskSlice, ValuePlace]]:
        """Puts the tasks into their lines. Returns those that have a place already."""
        if not self._partitions.is_ours(piece):
            return []
        self._is_used = True
        self.entered += piece.count
        piece.enter(SliceState.IN_LINE)
        owned, places = self.owned[piece.partition], self._ledger.values.places
        if piece.row is None:
            for offset in piece.offsets if self._coming else ():
                self._coming.pop(offset, None)
            self._came(owned, piece, may_be_stored=False)
        # A task with an order whose wait in the store is over joins its line there, and is loaded in its turn.
        has_waited = piece.row is not None and not waits_for_value(piece.row.due_ms)
        joins_in_store = has_waited and rule.keeps_order and self._may_store
        keys = value_keys(rule, piece.batch.handler, piece.bodies)
        placed, at = [], 0
        for (key, place), same in groupby(zip(keys, map(places.get, piece.ids), strict=True)):
            count = len(list(same))
            part = piece.part(at, count)
            if place is not None:
                placed.append((part, place))
            elif joins_in_store:
                self._to_store(line := self._line(owned, when_admitted(key)), part)
                self.wake(line)
            else:
                self.add(self._line(owned, when_admitted(key)), InLine(part, key, rule))
            at += count
        return placed

    def _line(self, owned: OwnedLines, number: int) -> ValueLine:
        line = owned.lines.get(number)
        if line is None:
            sure_to = ALL if owned.is_bare or self.store is None else UNKNOWN
            line = owned.lines[number] = ValueLine(owned.partition, number, sure_to, sure_to, self.now_ms)
        return line

    def missed(self, line: ValueLine, offset: int) -> None:
        """The store may have this task of the line."""
        owned = self.owned[line.partition]
        owned.is_bare, owned.stores = False, owned.stores + 1
        line.missed(offset)

    def add(self, line: ValueLine, entry: InLine) -> None:
        line.add(entry)
        self.tasks += entry.piece.count
        self.wake(line)

    def take(self, line: ValueLine, count: int) -> list[InLine]:
        before, taken = line.tasks, line.take(count)
        self.tasks -= before - line.tasks
        return taken

    def wake(self, line: ValueLine) -> None:
        line.is_leaving = line.needs_sweep = False
        self._changed[line] = None

    def touch(self, line: ValueLine) -> None:
        """Like ``wake``, but a line that is leaving the memory still does."""
        self._changed[line] = None

    def take_all(self) -> list[TaskSlice]:
        """Takes out all tasks, because the rules may have changed. The caller must sort them again at once."""
        pieces = self.pieces()
        for owned in self.owned.values():
            for line in owned.lines.values():
                line.entries, line.tasks = [], 0
        self.tasks = 0
        self.freed(None)
        return pieces

    # --- places become free -----------------------------------------------------------------------------------

    def waits_for(self, keys: Iterable[bytes]) -> bool:
        """Whether one of these values has a blocked line, in memory or in the store."""
        used = [owned for owned in self.owned.values() if owned.lines or owned.shelves]
        numbers = set(map(when_admitted, keys)) if used else set()
        for owned in used:
            for number in owned.lines.keys() & numbers:
                if not ((line := owned.lines[number]).is_asking or line.is_ready):
                    return True
            if any(self._stored(owned, numbers)):
                return True
        return False

    @staticmethod
    def _stored(owned: OwnedLines, numbers: Iterable[int]) -> Iterator[int]:
        for number in numbers if owned.shelves else ():
            if (shelf := owned.shelves.get(shelf_of(number))) is not None and shelf.is_noted(number):
                yield number

    def freed(self, keys: Iterable[bytes] | None) -> None:
        """These values may have a free place now; None: any value."""
        if keys is None:
            self.look_again(self.owned)
            return
        numbers = list(map(when_admitted, keys))
        self.wake_lines(numbers)
        for owned in self.owned.values():
            for number in self._stored(owned, numbers):
                self.wake(self._line(owned, number))

    def wake_lines(self, numbers: Collection[int]) -> None:
        for owned in self.owned.values() if numbers else ():
            for line in filter(None, map(owned.lines.get, numbers)) if owned.lines else ():
                if not (line.is_asking or line.is_ready):  # else it is examined after its turn
                    self.wake(line)

    def look_again(self, partitions: Iterable[int]) -> None:
        """Looks at all lines of these partitions, in memory and in the store."""
        for owned in filter(None, map(self.owned.get, partitions)):
            for shelf in owned.shelves.values():
                shelf.is_due = True
            for line in owned.lines.values():
                line.forget_passed()  # such a task may have been rescheduled
                self.wake(line)

    def head(self, line: ValueLine) -> InLine | None:
        """Returns the tasks that are surely next now."""
        if line.passed and not all(map(self.is_waiting, line.passed)):
            line.forget_passed()
        return line.head

    def is_waiting(self, reservation: Reservation) -> bool:
        due_ms = reservation.row.due_ms
        return self._dependents.is_waiting(reservation) if has_no_time(due_ms) else due_ms > self.wall_ms

    def free(self, line: ValueLine) -> int:
        """Returns how many tasks from the head of a line on would get a place."""
        values, head = self._ledger.values, line.entries[0]
        # A task that was passed may be waiting for the very one that ends.
        free = values.free(head.key, head.rule, 0 if line.passed else self.ending.get(head.key, 0))
        # A former owner of the partition may have asked for the head since we put it into the line.
        return free or int(head.piece.first_id in values.places)

    def turns_of(self, head: InLine) -> Turns:
        is_merged = head.rule.merges and self._ledger.values.open_place(head.key) is not None
        return head.piece.partition, head.piece.batch.handler, not is_merged

    # --- what happens with a line -----------------------------------------------------------------------------

    @property
    def has_changes(self) -> bool:
        return bool(self._changed or self._partitions.passed_in_order)

    def examine(self) -> None:
        """Decides for each line that has changed whether it asks for places, needs a load, or goes to the store."""
        for piece in filter(self._partitions.is_ours, self._partitions.passed_in_order.take()):
            self._came(self.owned[piece.partition], piece, may_be_stored=True)
        changed, self._changed = self._changed, {}
        for line in changed:
            owned = self.owned[line.partition]
            if line.is_leaving:
                self._forget_if_done(owned, line)
            elif not (line.is_ready or line.is_asking or self._goes_on(owned, line)):
                self._leave(owned, line)
            elif line.entries:
                self._cut(line, self.kept_tasks(line))
            elif line.known_to == ALL:
                self._forget_if_done(owned, line)

    def _goes_on(self, owned: OwnedLines, line: ValueLine) -> bool:
        """Gives the line a turn, or asks for its next tasks. Returns False if there is no room for it in memory."""
        head = self.head(line)
        if head is not None and not self.free(line):
            has_room = self.tasks <= self._settings.tasks_max and not self._lacks_bytes(head.piece)
            return has_room or not self._may_store
        if line.entries:
            turns = self.turns_of(line.entries[0])
            if self._is_crowded(owned, line, turns):
                line.needs_sweep = True
                return False
            if head is not None:
                line.is_ready = True
                self.ready.setdefault(turns, deque()).append(line)
        if head is None and line.needs_load:
            (owned.wanted if line.rests_to is None else owned.resting)[line.number] = line
        return True

    def seek(self, place: ValuePlace) -> None:
        """Looks for the task that has this place (value_holders.py): in the line in memory, and in the store."""
        owned = self.owned[place.partition]
        line = owned.lines.get(when_admitted(place.key))
        if line is not None and (piece := line.take_out(place.id)) is not None:
            self.tasks -= 1
            self.placed.append(piece)
            self.touch(line)
        elif self.store is not None and not self.store.is_in_hand(place.partition, place.offset):
            self._is_used = True
            owned.sought[place.id] = bool(place.rule.debounce_ms) and not place.was_claimed

    def _is_crowded(self, owned: OwnedLines, line: ValueLine, turns: Turns) -> bool:
        """Whether too many lines wait for their turn. Those from a sweep go first, because they have waited."""
        waiting, settings = len(self.ready.get(turns, ())), self._settings
        if (
            turns[2]
            and self._lacks_bytes(line.entries[0].piece)
            and self._may_store
            and self.is_busy(*turns[:2])
        ):
            self._shelf(owned, line.number).heavy.add(turns[1])
            return True
        if waiting < settings.ready_max or not self._may_store:
            return False
        self._shelf(owned, line.number).crowded.add(turns[1])
        return not line.is_swept or waiting >= settings.ready_max + 2 * settings.sweep_rows

    def is_busy(self, partition: int, handler: str) -> bool:
        """Whether tasks wait for their turn or for a worker. If none does, even a large one must come in."""
        return bool(
            self.ready.get((partition, handler, True)) or self._ledger.values.unclaimed[partition, handler]
        )

    def _lacks_bytes(self, piece: TaskSlice) -> bool:
        return piece.weight > 0 and not self._bodies.wants(line_name(piece.batch), piece.partition)

    def kept_tasks(self, line: ValueLine) -> int:
        """Returns how many tasks the line may keep in memory."""
        settings = self._settings
        if line.entries and line.entries[0].piece.weight and self._bodies.free < self._bodies.total:
            return 1
        if self.tasks > settings.tasks_max:
            return 1
        if line.entries and line.entries[0].rule.merges and (line.is_ready or line.is_asking):
            return max(1, settings.tasks_max // 4)  # they all go at once
        return max(
            1, settings.line_tasks if 2 * self.tasks < settings.tasks_max else settings.line_tasks // 16
        )

    @property
    def _may_store(self) -> bool:
        return self.store is not None and self._ledger.version >= VALUES_SINCE

    @property
    def overflow(self) -> int:
        """How many tasks take the room of others, because the lines cannot go to the store."""
        return 0 if self._may_store else self.tasks

    @property
    def waits_for_loads(self) -> bool:
        """Whether reading must pause. A new line cannot go to the store before it has asked what waits there."""
        most, is_paused = self._settings.ready_max, self._partitions.is_paused
        wanted = [
            owned.wanted for number, owned in self.owned.items() if owned.wanted and not is_paused(number)
        ]
        if sum(map(len, wanted)) <= most:
            return False
        return sum([line.known_to == UNKNOWN for lines in wanted for line in lines.values()]) > most

    def _cut(self, line: ValueLine, kept: int) -> None:
        if line.tasks > kept and self._may_store:
            for piece in reversed(list(line.cut(kept))):
                self.tasks -= piece.count
                self._to_store(line, piece)

    def _to_store(self, line: ValueLine, piece: TaskSlice) -> None:
        assert self.store is not None
        self.missed(line, piece.offset)
        may_have_run = is_keyed(piece) and self._partitions.may_have_run(piece)
        if self.store.until_admitted(piece, line.number + may_have_run):
            line.writing[piece.offset] = line.writing.get(piece.offset, 0) + 1

    def _leave(self, owned: OwnedLines, line: ValueLine) -> None:
        self._cut(line, 0)
        line.is_leaving = True
        owned.wanted.pop(line.number, None)
        self._forget_if_done(owned, line)

    def put_off(self, line: ValueLine) -> None:
        """The line's next task cannot be read. The line leaves the memory, and the next sweep tries again."""
        self._cut(line, 0)
        line.is_leaving = True
        self.touch(line)
        self._shelf(self.owned[line.partition], line.number).sweep_by(self.now_ms + self._settings.sweep_ms)

    def _forget_if_done(self, owned: OwnedLines, line: ValueLine) -> None:
        if not (line.writing or line.away or line.is_ready or line.is_asking) and line.load_to is None:
            del owned.lines[line.number]
            self._changed.pop(line, None)
            owned.wanted.pop(line.number, None)
            owned.resting.pop(line.number, None)
            if line.known_to != ALL:
                shelf = self._shelf(owned, line.number)
                shelf.note(line.number)
                shelf.is_due |= line.needs_sweep  # only now: a sweep during the write could miss the line

    def _shelf(self, owned: OwnedLines, number: int) -> ValueShelf:
        if (first := shelf_of(number)) not in owned.shelves:
            owned.shelves[first] = ValueShelf(first, self.now_ms + self._settings.sweep_ms)
        return owned.shelves[first]

    def look(self) -> None:
        self.examine()
        if self.now_ms >= self._idle_look_ms and self._may_store:
            self._leave_idle()

    def _leave_idle(self) -> None:
        """Stores lines that make no progress, because their tasks hold back the position of the partition."""
        leaving = 0
        for line in islice(self._idle(), LEAVING_MAX):
            self._leave(self.owned[line.partition], line)
            leaving += 1
        idle_ms = self._settings.idle_ms
        self._idle_look_ms = self.now_ms + (idle_ms if leaving < LEAVING_MAX else idle_ms // 20)

    def _idle(self) -> Iterator[ValueLine]:
        """Yields lines that must leave the memory now."""
        idle_ms = self._settings.idle_ms
        for turns, lines in list(self.ready.items()):
            # Large tasks that have a place come back from the store only if their handler has room for them.
            is_heavy = bool(lines) and any(self._lacks_bytes(each.piece) for each in lines[0].entries[:1])
            while lines and lines[0].active_ms < self.now_ms - (1 if is_heavy else READY_IDLE) * idle_ms:
                line = lines.popleft()
                line.is_ready, line.needs_sweep = False, True
                yield line
            if not lines:
                del self.ready[turns]
        for owned in self.owned.values():
            if self._bodies.free <= 0:  # nothing is loaded now, and these lines may be what takes the room
                for line in [line for line in owned.wanted.values() if line.entries]:
                    line.needs_sweep = True
                    yield line
            for line in [*filterfalse(attrgetter("is_ready"), owned.lines.values())]:
                is_idle = line.active_ms < self.now_ms - idle_ms and not line.is_asking
                if is_idle and line.entries and line.number not in owned.wanted:
                    if (head := line.head) is not None and self.free(line):
                        self.wake(line)
                    else:
                        line.needs_sweep = head is None
                        yield line

    # --- the store --------------------------------------------------------------------------------------------

    def found(self, partition: int, number: int) -> None:
        """The store has a row with this number, perhaps of a former owner."""
        self._is_used = True
        shelf = self._shelf(self.owned[partition], number)
        shelf.is_due |= not shelf.was_swept

    def written(self, piece: TaskSlice, number: int) -> None:
        owned = self.owned[piece.partition]
        line = owned.lines[number]
        line.written(piece.offset)
        owned.is_bare, owned.stores = False, owned.stores + 1  # a load may have come before the write
        self.touch(line)

    # --- what people see --------------------------------------------------------------------------------------

    def all(self) -> list[ValueLine]:
        return [*chain.from_iterable(owned.lines.values() for owned in self.owned.values())]

    def pieces(self) -> list[TaskSlice]:
        return [entry.piece for line in self.all() for entry in line.entries]

    def tasks_by_partition(self) -> Counter[int]:
        tasks_of = attrgetter("tasks")
        return Counter({at: sum(map(tasks_of, owned.lines.values())) for at, owned in self.owned.items()})
