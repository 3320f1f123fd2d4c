"""Checks the permits of a node's partitions at intervals: updates their rules, and frees stuck tasks (no I/O).

With ``per``, a task may start only with a *permit* for its *value*, such as one customer. The *ledger* (the
cluster's replicated record of tasks) has all permits. A task that has one is its *holder*. The permit carries the
*rule* of ``per``, such as a limit or a *debounce* (a wait in which a newer task may replace the holder). A deploy
may change the rule's numbers, or ``if_dead`` (whether a task that has failed for good holds up its value). This
file then has the ledger give the new rule to the permits whose tasks do not run.

A holder that could start is usually on its way to a worker, or the first of its *line* (the waiting tasks of its
value). But it can be stuck, and then its value would wait for ever or too long. In one case, the partition's former
owner has asked for the permit, and an earlier task has joined the line since. The holder then waits behind that
task, which waits for the holder's permit. In another case, the holder's debounce is over, but its row in the
*store* of waiting tasks has a later time, from an older rule or a wrong clock. So the node takes such a holder out
of its line, where it could not start, or looks for it by id in the store if it is not in memory.

A *round* goes through all permits once, in *steps*.
"""

from __future__ import annotations

from attrs import define, field

from oncekeeper.dedup.ids import TaskId, ids_of
from oncekeeper.dedup.value_rules import ValueRule, parse_rule
from oncekeeper.node.coordinator.base.mailbox import Mailbox
from oncekeeper.node.coordinator.base.messages import LedgerReads
from oncekeeper.node.coordinator.base.settings import ValueSettings
from oncekeeper.node.coordinator.base.slices import TaskSlice
from oncekeeper.node.coordinator.base.store_requests import ALL
from oncekeeper.node.coordinator.scheduling.lanes import Lanes
from oncekeeper.node.coordinator.waiting.delays import Delays
from oncekeeper.node.coordinator.waiting.store_writer import MOVE_STEP_MS
from oncekeeper.node.coordinator.waiting.value_line import slices_of
from oncekeeper.node.coordinator.waiting.value_lines import OwnedLines, ValueLines
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.commands import ChangeRule
from oncekeeper.raft.ledger.permit import Permit
from oncekeeper.raft.ledger.value_table import IN_TURNS_SINCE

STEP_PERMITS = 256  # in one step, during which the event loop does nothing else
STEP_MS = 10  # the pause between two steps of a round; between rounds it is at least ``idle_ms``


@define(eq=False, slots=False)
class ValueHolders:
    _settings: ValueSettings
    """``idle_ms``: the pause between rounds, and how old a permit must be before the node looks for its holder."""
    _ledger: LedgerReads
    _lanes: Lanes  # knows the handlers, and so their present rules
    _lines: ValueLines  # the lines of this node's partitions
    _store: Delays  # knows which tasks are in memory, or are due in the store and will be fetched anyway

    found: Mailbox[TaskSlice] = field(factory=Mailbox, init=False)
    """Holders that were taken out of their lines. The caller takes them from here, and decides anew whether each
    can start or must wait."""
    changes: Mailbox[ChangeRule] = field(factory=Mailbox, init=False)
    """Commands for the node's next message to the ledger, which give permits their handler's new rule. If they are
    lost, the next round makes them again."""
    _look_ms = 0
    """When the next step is due (monotonic clock)."""
    _rest: list[Permit] = field(factory=list, init=False)
    """The permits that this round has not reached yet."""
    _sought: dict[TaskId, tuple[int, int]] = field(factory=dict, init=False)
    """For each holder that this round has found overdue (``_could_go_on``): (when the node first looked for it,
    when it last did), by the monotonic clock. The pause before the next look is the difference of these two times,
    so the pauses double. Rare looks are enough, because most such holders are not lost, but run or wait for a
    worker."""
    _sought_before: dict[TaskId, tuple[int, int]] = field(factory=dict, init=False)
    """``_sought`` of the round before. ``_seek`` copies a holder's times from here. So a holder that is no longer
    overdue, or has lost its permit, is forgotten after one round."""

    def next_look_ms(self) -> int | None:
        """Returns when the running round's next step is due. None between rounds: a round sets no timer for
        the next one, which begins at the first ``poll`` after the pause."""
        return self._look_ms if self._rest else None

    def poll(self, now_ms: int, wall_ms: int) -> None:
        if now_ms < self._look_ms:
            return
        if not self._rest:
            self._rest = list(self._ledger.values.permits.values())
            self._sought_before = self._sought
            self._sought = {}
        changed: dict[ValueRule, list[TaskId]] = {}
        for permit in self._rest[-STEP_PERMITS:]:
            if self._ledger.values.permits.get(permit.id) is permit and self._waiting_for(permit):
                if permit.partition in self._lines.owned and (rule := self._new_rule(permit)) is not None:
                    changed.setdefault(rule, []).append(permit.id)
                if self._could_go_on(permit, wall_ms):
                    self._seek(permit, now_ms)
        del self._rest[-STEP_PERMITS:]
        # If the last changes are still there, the node cannot propose now. Do not pile up more.
        if not self.changes:
            self.changes += [ChangeRule(ids_of(ids), rule) for rule, ids in changed.items()]
        self._look_ms = now_ms + (STEP_MS if self._rest else self._settings.idle_ms)

    def _waiting_for(self, permit: Permit) -> list[OwnedLines]:
        """Returns our partitions in which the holder may be: the one that the permit names, and each one with a
        line of its value, in memory or moved to the store (``blocked``). A node that does not run a task's queue
        appends the task to a partition of a node that does. So the holder may have left the partition that its
        permit names."""
        key = permit.key
        owned = self._lines.owned.values()
        # A value's *key* is a hash of it. A deploy may give an ordered value a new key. Its line may then wait for
        # this permit. ``former.held`` has such lines as (partition, key), by the permit's key.
        partitions = {permit.partition, *(partition for partition, _ in self._lines.former.held.get(key, ()))}
        return [
            each for each in owned if each.partition in partitions or key in each.lines or key in each.blocked
        ]

    def _new_rule(self, permit: Permit) -> ValueRule | None:
        """Returns the handler's present rule if the permit must get it, else None. The permit must get it if its
        task is not running, and the two rules differ but are alike (``is_like``): they agree in ``per``,
        ``ordered`` and ``unique``, and both or neither debounce. The ledger can make that change only from its
        version IN_TURNS_SINCE on."""
        info = self._lanes.handlers.get(permit.handler)
        if info is None or permit.is_running or self._ledger.version < IN_TURNS_SINCE:
            return None
        rule = parse_rule(info.per)
        return rule if rule is not None and rule != permit.rule and rule.is_like(permit.rule) else None

    def _could_go_on(self, permit: Permit, wall_ms: int) -> bool:
        """Whether the permit is older than ``idle_ms``, and its holder waits neither for a debounce nor a limit.
        The limit is ignored if the task was *claimed* (granted to a node to run) under this permit, because its own
        run may be what fills the limit."""
        now_ms = self._ledger.now_ms
        if permit.since_ms >= now_ms - self._settings.idle_ms or permit.debounce_left_ms(wall_ms, now_ms):
            return False
        return permit.was_claimed or not self._ledger.values.wait_ms(permit)

    def _seek(self, permit: Permit, now_ms: int) -> None:
        """Looks for the holder if the pause since the last look is over. It does not look for one that is rightly
        waiting: it has failed for good (DEAD), or waits for a retry's delay or an unfinished reschedule (EARLY)."""
        first_ms, last_ms = self._sought[permit.id] = self._sought_before.get(permit.id, (now_ms, now_ms))
        if now_ms - last_ms < last_ms - first_ms:
            return
        (span,) = self._ledger.classify(ids_of([permit.id]))
        if span.outcome in (Outcome.DEAD, Outcome.EARLY):
            del self._sought[permit.id]
        else:
            self._sought[permit.id] = first_ms, now_ms
            for owned in self._waiting_for(permit):
                self._find(owned, permit)

    def _find(self, owned: OwnedLines, permit: Permit) -> None:
        # After a deploy, the holder may be in a line with another key, which waits for its permit.
        held = self._lines.former.held.get(permit.key, ())
        keys = [permit.key, *(key for partition, key in held if partition == owned.partition)]
        for line in filter(None, map(owned.lines.get, keys)):
            if tasks := [(at, each) for at, each in line.present() if each.piece.id_at(at) == permit.id]:
                self.found += slices_of(self._lines.take(line, tasks))
                self._lines.wake(line)
                return
        if owned.partition != permit.partition or not self._store.is_in_hand(permit.partition, permit.offset):
            # Have the next *loads* (reads of the store for lines) look for the holder by id. A row that waits for a
            # time is fetched only if that time is at most the limit set here (wall clock).
            #
            # With ``unique`` or ``debounce`` (``merges``: one task runs in place of several), and unless the holder
            # waits for a retry, a node has computed the row's time, perhaps wrongly. So there is no limit (ALL).
            #
            # Otherwise a retry's delay or a person may have chosen the time, and it must stay. So the limit is the
            # end of the permit's debounce (``permit.due_ms``), plus MOVE_STEP_MS, because a row's time may have
            # been rounded up to a multiple of that. Without a debounce that end is 0, so no such row is fetched.
            is_our_time = permit.rule.merges and self._ledger.describe(permit.id).why != "retry"
            owned.missing_holders[permit.id] = ALL if is_our_time else permit.due_ms + MOVE_STEP_MS
            self._lines.has_met_rules = True  # while this is False, the node makes no loads for lines
