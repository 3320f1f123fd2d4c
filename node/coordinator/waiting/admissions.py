"""Asks the ledger for places for the first tasks of the lines that may go on (value_lines.py) (pure).

The request for a task goes into the same proposal as the settlement of the task before it. If a worker is free, its
claim goes there, too (node/coordinator/claimer.py). So the next task of an account starts one entry of the ledger
after that one has ended.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator

import msgspec
from attrs import define, field

from oncekeeper.dedup.ids import TaskId
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.log.delay_port import when_admitted
from oncekeeper.message.parent_names import parent_anywhere
from oncekeeper.node.coordinator.base.messages import LedgerReads, ValueSettings
from oncekeeper.node.coordinator.base.settlements import Closing
from oncekeeper.node.coordinator.base.slices import SliceState, SpanReader, TaskSlice, gather_ids, is_keyed
from oncekeeper.node.coordinator.waiting.value_line import InLine, ValueLine
from oncekeeper.node.coordinator.waiting.value_lines import Turns, ValueLines
from oncekeeper.raft.ledger.commands import Admit, Answered, Outcome, Result, Span
from oncekeeper.raft.ledger.value_table import VALUES_SINCE

TASKS_MAX = 4_096  # in one proposal
COMMANDS_MAX = 500
REST_MS = 100
"""After a request was refused as a whole, the next one waits for so long."""


class Admitting(msgspec.Struct):
    """The tasks of one Admit."""

    partition: int
    handler: str
    rule: ValueRule
    queue: str  # "" unless the ledger needs it
    entries: list[tuple[ValueLine, InLine]] = []
    counted: int = 0
    """How many of them will probably add to the places."""
    is_claimed: bool = False
    """Whether the same proposal claims them."""

    @property
    def goes_first(self) -> bool:
        """Whether it stands before the claims of its proposal. Unique tasks do, so that they are still merged into
        a task that the proposal claims."""
        return self.is_claimed or bool(self.rule.unique)

    def pieces(self) -> list[TaskSlice]:
        return [entry.piece for _, entry in self.entries]

    def unclaimed(self) -> list[TaskSlice]:
        return [] if self.is_claimed else self.pieces()

    def command(self, wall_ms: int) -> Admit:
        pieces = self.pieces()
        keys = b"".join([entry.key * entry.piece.count for _, entry in self.entries])
        offsets = tuple([offset for piece in pieces for offset in piece.offsets])
        times: list[int] = []
        for piece in pieces if self.rule.debounce_ms else ():
            times += [min(wall_ms, max(piece.ready_ms, piece.batch.submitted_ms) or wall_ms)] * piece.count
        ids, parents = gather_ids(pieces), _parents(pieces) if self.rule.unique == "unfinished" else ()
        return Admit(
            ids, self.handler, self.rule, keys, self.partition, offsets, tuple(times), parents, self.queue
        )


_Found = dict[tuple[int, str, ValueRule, str, bool], Admitting]


def _parents(pieces: Iterable[TaskSlice]) -> tuple[TaskId, ...]:
    parents: list[TaskId] = []
    for piece in pieces:
        parents += [parent_anywhere(piece.batch.submitted_by) or 0] * piece.count
    return tuple(parents) if any(parents) else ()


@define(eq=False, slots=False)
class Admissions:
    _settings: ValueSettings
    _ledger: LedgerReads
    _lines: ValueLines

    rest_ms: int | None = None
    """Until when no request is made."""
    _asked: Counter[tuple[int, str]] = field(factory=Counter, init=False)

    @property
    def has_business(self) -> bool:
        return self._lines.has_changes or bool(self._lines.ready) or self.rest_ms is not None

    def gather(self, closings: Iterable[Closing], now_ms: int) -> list[Admitting]:
        """Takes from the lines what may ask now. The proposal must settle the ``closings`` before it asks."""
        lines = self._lines
        if self.rest_ms is not None and now_ms >= self.rest_ms:
            self.rest_ms = None
        if self.rest_ms is not None or self._ledger.version < VALUES_SINCE:
            return []
        if lines.tasks:
            lines.ending = Counter(self._given_up(closings))
            lines.wake_lines([*map(when_admitted, lines.ending)])
        found: _Found = {}
        left = TASKS_MAX
        for _ in range(2):  # a line may have changed while it waited for its turn, and then needs a new one
            lines.examine()
            for turns in list(lines.ready):
                if left <= 0 or len(found) >= COMMANDS_MAX:
                    break
                left -= self._take(turns, left, found)
                if waiting := lines.ready.pop(turns):
                    lines.ready[turns] = waiting  # at the end, so that the others go first next time
            if not lines.has_changes:
                break
        lines.ending = {}
        return list(found.values())

    def _given_up(self, closings: Iterable[Closing]) -> Iterator[bytes]:
        for closing in closings if self._ledger.values.places else ():
            if closing.result is Result.DONE:
                yield from (place.key for place in self._ledger.values.of(closing.piece.ids))

    def _take(self, turns: Turns, most: int, found: _Found) -> int:
        """Lets the lines of one handler and partition take turns. Returns how many tasks they have given."""
        lines, waiting, (partition, handler, adds) = self._lines, self._lines.ready[turns], turns
        where, total, paused = (partition, handler), 0, self._ledger.paused_queues()
        used = self._ledger.values.unclaimed[where] + self._asked[where]
        while waiting and total < most:
            line = waiting[0]
            head = lines.head(line)
            if head is not None and head.rule.ordered and head.piece.batch.queue in paused:
                break  # an earlier task may become ready during the pause
            count = most - total
            if head is not None and adds:
                room = (self._settings.merging_max if head.rule.merges else self._settings.placed_max) - used
                if room <= 0:
                    break
                count = count if head.rule.merges else min(count, room)
            waiting.popleft()
            line.is_ready = False
            if head is None or lines.turns_of(head) != turns or not (free := lines.free(line)):
                lines.wake(line)
                continue
            line.is_asking = True
            for at, entry in enumerate(lines.take(line, count if head.rule.merges else min(count, free))):
                queue = entry.piece.batch.queue if entry.rule.unique == "waiting" else ""
                alike = partition, handler, entry.rule, queue, is_keyed(entry.piece)
                admitting = found.get(alike)
                if admitting is None:
                    admitting = found[alike] = Admitting(partition, handler, entry.rule, queue)
                admitting.entries.append((line, entry))
                added = int(adds and at == 0) if entry.rule.merges else entry.piece.count
                admitting.counted += added
                self._asked[where] += added
                used += added
                total += entry.piece.count
        return total

    def ended(self, admitting: Admitting, answer: object, now_ms: int) -> bool:
        """Lets the lines ask again. The caller must at once put back the tasks that have got no place. Returns
        False if the lines are not ours any more."""
        where = admitting.partition, admitting.handler
        self._asked[where] -= admitting.counted
        if not self._asked[where]:
            del self._asked[where]
        if not isinstance(answer, Answered):
            self.rest_ms = now_ms + REST_MS
        if not self._lines.has(admitting.entries[0][0]):
            return False
        has_moved = isinstance(answer, Answered) and any(
            each.outcome is not Outcome.LIMITED for each in answer.spans
        )
        for line, _ in admitting.entries:
            line.is_asking = False
            if has_moved:
                line.active_ms = now_ms
            self._lines.wake(line)
        return True

    def answered(self, admitting: Admitting, answer: object, now_ms: int) -> list[tuple[TaskSlice, Span]]:
        """Puts the tasks that were refused back into their lines. Returns the others, each with its answer."""
        if not self.ended(admitting, answer, now_ms):
            return []
        if not isinstance(answer, Answered):
            answer = Answered((Span(sum(piece.count for piece in admitting.pieces()), Outcome.LIMITED),))
        reader, others = SpanReader(answer.spans), []
        for line, entry in admitting.entries:
            for piece, span in reader.take(entry.piece):
                if span.outcome is Outcome.LIMITED:
                    self._lines.add(line, InLine(piece, entry.key, entry.rule))
                else:
                    piece.enter(SliceState.SORTING)
                    others.append((piece, span))
        return others
