"""The naive ledger (tests/support/ledger_naive.py) with the rules for values."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any
from unittest.mock import ANY

from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.raft.ledger import value_table
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.commands import Admit, Advance, Cancel, Claim, Command, Settlement
from tests.support.ledger_naive import NaiveLedger, One, Said


@dataclass
class Place:
    key: bytes
    rule: ValueRule
    partition: int
    offset: int
    times_ms: list[int]
    """With debounce: when each task of the burst was submitted that has had the place."""
    seen: One | None
    """The task's state when it was last looked at."""
    is_open: bool = False
    was_claimed: bool = False


@dataclass
class Start:
    id: TaskId
    fence: int
    key: bytes
    counts_ms: int
    steps_ms: list[int] = field(default_factory=list)
    """The ledger's time after each step since the start."""


@dataclass
class NaiveValues(NaiveLedger):
    places: dict[TaskId, Place] = field(default_factory=dict)
    merged: dict[TaskId, TaskId] = field(default_factory=dict)
    starts: list[Start] = field(default_factory=list)

    def apply(self, index: int, command: Command) -> Any:
        if isinstance(command, Admit):
            return [self.admit(command, at, each) for at, each in enumerate(command.ids)]
        merged = set(self.merged)
        answer = super().apply(index, command)
        if isinstance(command, Advance):
            self.starts = [start for start in self.starts if self.still_counts(start)]
            for start in self.starts:
                start.steps_ms.append(self.now_ms)
        self.follow()
        if ended := merged - self.merged.keys():
            # If a command names a merged task and also ends it, the answer may tell the state before or after.
            parts = getattr(command, "settlements", ()) or getattr(command, "testimonies", (command,))
            named = [each for part in parts for each in part.ids]
            return [ANY if each in ended else said for each, said in zip(named, answer, strict=True)]
        return answer

    def still_counts(self, start: Start) -> bool:
        """Only the second step after a start is sure to have been measured after it."""
        return len(start.steps_ms) < 2 or self.now_ms < start.steps_ms[1] + start.counts_ms

    def stands(self, each: TaskId) -> Said:
        return (Outcome.MERGED, 0, 0) if each in self.merged else super().stands(each)

    def count(self, key: bytes) -> tuple[int, int, int]:
        """How many tasks of the value wait with a place, how many run, and how many have started lately."""
        held = [self.ids.get(each) for each, place in self.places.items() if place.key == key]
        running = sum(one is not None and one.state == "claimed" for one in held)
        return len(held) - running, running, sum(start.key == key for start in self.starts)

    def has_room(self, key: bytes, rule: ValueRule) -> bool:
        waiting, running, started = self.count(key)
        return rule.merges or not (
            waiting >= value_table.UNCLAIMED_MAX
            or 0 < rule.at_once <= waiting + running
            or 0 < rule.starts <= waiting + started
        )

    def admit(self, command: Admit, at: int, each: TaskId) -> Said:
        rule = command.rule
        key = command.keys[16 * at : 16 * at + 16]
        one = self.ids.get(each)
        stands = self.stands(each)
        is_in_doubt = stands[0] is Outcome.SUSPECT and bool(rule.ordered or rule.debounce_ms)
        is_dead = stands[0] is Outcome.DEAD and self.keeps_place(rule, self.ids[each])
        if stands[0] is not Outcome.NEW and not (is_in_doubt or is_dead):
            return stands
        has_place = (Outcome.SETTLED, 0, 0) if stands[0] is Outcome.NEW else stands
        if each in self.places:
            return has_place
        if not (is_dead or (one and one.held_by) or self.has_room(key, rule)):
            return Outcome.LIMITED, 0, 0
        new = Place(key, rule, command.partition, command.offsets[at], [*command.times_ms[at : at + 1]], one)
        new.is_open = rule.merges and (one is None or one.how == "held")
        lead = next((other for other, old in self.places.items() if old.key == key and old.is_open), None)
        is_successor = (
            self.version >= 7 and lead in command.parents[at : at + 1] and self.places[lead].was_claimed
        )
        if (
            new.is_open
            and lead is not None
            and (self.places[lead].rule.unique != rule.unique or is_successor)
        ):
            self.places[lead].is_open = False
        elif new.is_open and lead is not None:
            old = self.places[lead]
            if not (rule.debounce_ms and self.is_newer(new, old)):
                self.merge(each, lead)
                return Outcome.MERGED, 0, 0
            new.times_ms += self.places.pop(lead).times_ms
            self.merge(lead, each)
        self.places[each] = new
        for other, old in list(self.places.items()) if is_in_doubt and rule.debounce_ms else ():
            if (old.key, old.partition) == (key, new.partition) and old.offset > new.offset:
                self.places[other] = self.places.pop(other)
        return has_place

    def is_newer(self, new: Place, old: Place) -> bool:
        return (
            new.offset > old.offset
            if new.partition == old.partition
            else new.times_ms[0] >= max(old.times_ms)
        )

    def merge(self, each: TaskId, into: TaskId) -> None:
        self.merged = {task: into if lead == each else lead for task, lead in self.merged.items()} | {
            each: into
        }
        self.ids[each] = One("merged", 0)
        self.events.append(("merged", each, into))

    def claim(self, command: Claim, each: TaskId) -> Said:
        before = self.ids.get(each)
        place = self.places.get(each)
        _, running, started = self.count(place.key if place else b"")
        said = super().claim(command, each)
        if self.ids.get(each) == before or not command.needs_permit:
            return said
        if place is None or self.must_wait(each, place.rule, running, started):
            del self.ids[each]
            self.ids |= {each: before} if before else {}
            return Outcome.LIMITED, 0, 0
        if place.rule.starts:
            self.starts.append(
                Start(each, self.index, place.key, place.rule.window_ms + command.start_within_ms)
            )
        place.was_claimed = True
        place.is_open &= place.rule.unique == "unfinished"
        return said

    def must_wait(self, each: TaskId, rule: ValueRule, running: int, started: int) -> bool:
        first = next(other for other, place in self.places.items() if place.key == self.places[each].key)
        since_7 = self.version >= 7 and (rule.ordered or rule.unique == "unfinished")
        is_behind = bool(rule.debounce_ms or since_7) and first != each
        return is_behind or 0 < rule.at_once <= running or 0 < rule.starts <= started

    def settle(self, session: int, settlement: Settlement, each: TaskId) -> Said:
        before = self.ids.get(each)
        said = super().settle(session, settlement, each)
        if before and before.state == "claimed" and (one := self.ids.get(each)) and one.how == "released":
            self.starts = [start for start in self.starts if (start.id, start.fence) != (each, one.fence)]
        self.follow()
        return said

    def finish(self, each: TaskId) -> None:
        super().finish(each)
        self.follow()

    def cancel(self, command: Cancel, each: TaskId) -> Said:
        said = super().cancel(command, each)
        self.follow()
        return said

    def follow(self) -> None:
        """Takes their places from the tasks that have moved on, and ends the tasks that were merged into them."""
        for each, place in list(self.places.items()):
            one = self.ids.get(each)
            is_executed = each in self.executed
            if not is_executed and (one is None or one == place.seen or self.keeps_place(place.rule, one)):
                place.seen = one
                continue
            del self.places[each]
            for task in [task for task, lead in self.merged.items() if lead == each]:
                del self.merged[task]
                self.events.append(("merge ended", task, each, is_executed))
                if is_executed:
                    super().finish(task)
                else:
                    self.ids[task] = One("cancelled", 0)
                    self.events.append(("deleted", task, f"the failure of task {id_text(each)}"))

    def keeps_place(self, rule: ValueRule, one: One) -> bool:
        if one.state == "dead":
            return bool(rule.ordered) and rule.if_dead == "wait"
        if one.state == "claimed" or one.how in ("released", "held"):
            return True
        return one.state != "cancelled" and bool(rule.ordered or rule.merges)
