"""Goes through the places of a node's partitions at intervals, and mends what would keep a value waiting (pure).

A place may have an older rule than the handler's code, and then gets the new one.

The task that holds a place is usually in the node's hands, or the first of its line. But a former owner may have
asked for it, and an earlier task may have joined the line since. Or a new rule has ended its debounce while it
waits in the store for the old time. So the node looks by id for each holder that it does not have.
"""

from __future__ import annotations

from attrs import define, field

from oncekeeper.dedup.ids import TaskId, ids_of
from oncekeeper.dedup.value_rules import ValueRule, parse_rule
from oncekeeper.log.delay_port import when_admitted
from oncekeeper.node.coordinator.base.messages import LedgerReads
from oncekeeper.node.coordinator.base.settings import ValueSettings
from oncekeeper.node.coordinator.base.slices import Mailbox, TaskSlice
from oncekeeper.node.coordinator.scheduling.lanes import Lanes
from oncekeeper.node.coordinator.waiting.delays import Delays
from oncekeeper.node.coordinator.waiting.value_line import slices_of
from oncekeeper.node.coordinator.waiting.value_lines import ValueLines
from oncekeeper.raft.ledger.commands import ChangeRule, Outcome
from oncekeeper.raft.ledger.value_table import IN_TURNS_SINCE, ValuePlace

STEP_PLACES = 256  # in one turn of the event loop
STEP_MS = 10


@define(eq=False, slots=False)
class ValueHolders:
    _settings: ValueSettings
    _ledger: LedgerReads
    _lanes: Lanes
    _lines: ValueLines
    _store: Delays

    found: Mailbox[TaskSlice] = field(factory=Mailbox, init=False)
    """Holders that were taken out of their lines, and must be sorted."""
    changes: Mailbox[ChangeRule] = field(factory=Mailbox, init=False)
    """For the next proposal. If they are lost, the next round finds them again."""
    _look_ms = 0
    _rest: list[ValuePlace] = field(factory=list, init=False)
    _sought: dict[TaskId, tuple[int, int]] = field(factory=dict, init=False)
    """When each holder was looked for first, and last. The pauses double, because most holders are not lost."""
    _sought_before: dict[TaskId, tuple[int, int]] = field(factory=dict, init=False)

    def next_look_ms(self) -> int | None:
        return self._look_ms if self._rest else None

    def poll(self, now_ms: int, wall_ms: int) -> None:
        if now_ms < self._look_ms:
            return
        if not self._rest:
            self._rest = list(self._ledger.values.places.values())
            self._sought_before, self._sought = self._sought, {}
        changed: dict[ValueRule, list[TaskId]] = {}
        for place in self._rest[-STEP_PLACES:]:
            if place.partition in self._lines.owned and self._ledger.values.places.get(place.id) is place:
                if (rule := self._new_rule(place)) is not None:
                    changed.setdefault(rule, []).append(place.id)
                if self._could_go_on(place, wall_ms):
                    self._seek(place, now_ms)
        del self._rest[-STEP_PLACES:]
        if not self.changes:  # else the node cannot propose now
            self.changes += [ChangeRule(ids_of(ids), rule) for rule, ids in changed.items()]
        self._look_ms = now_ms + (STEP_MS if self._rest else self._settings.idle_ms)

    def _new_rule(self, place: ValuePlace) -> ValueRule | None:
        info = self._lanes.handlers.get(place.handler)
        if info is None or place.is_running or self._ledger.version < IN_TURNS_SINCE:
            return None
        rule = parse_rule(info.per)
        return rule if rule is not None and rule != place.rule and rule.is_like(place.rule) else None

    def _could_go_on(self, place: ValuePlace, wall_ms: int) -> bool:
        if place.since_ms >= self._ledger.now_ms - self._settings.idle_ms or place.due_ms > wall_ms:
            return False
        return place.was_claimed or not self._ledger.values.wait_ms(place)

    def _seek(self, place: ValuePlace, now_ms: int) -> None:
        first_ms, last_ms = self._sought[place.id] = self._sought_before.get(place.id, (now_ms, now_ms))
        if now_ms - last_ms < last_ms - first_ms:
            return
        (span,) = self._ledger.classify(ids_of([place.id]))
        if span.outcome in (Outcome.DEAD, Outcome.EARLY):
            del self._sought[place.id]
        else:
            self._sought[place.id] = first_ms, now_ms
            self._find(place)

    def _find(self, place: ValuePlace) -> None:
        owned = self._lines.owned[place.partition]
        line = owned.lines.get(when_admitted(place.key))
        if line and (
            tasks := [(at, each) for at, each in line.present() if each.piece.id_at(at) == place.id]
        ):
            self.found += slices_of(self._lines.take(line, tasks))
            self._lines.wake(line)
        elif not self._store.is_in_hand(place.partition, place.offset):
            self._lines.is_used = True
            owned.sought[place.id] = bool(place.rule.debounce_ms) and not place.was_claimed
