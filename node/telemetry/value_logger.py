"""Lines for `oncekeeper dev` about tasks that do not run because of their value (``per``): they were merged, or
wait behind a dead letter. Without these lines, such a submit would seem to be lost."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from attrs import define

from oncekeeper.dedup.ids import Ids, TaskId, id_text
from oncekeeper.dedup.value_rules import parse_rule
from oncekeeper.log.port import Fetched, Item
from oncekeeper.message.value_keys import value_keys
from oncekeeper.node.history.model import Attempt, Ending
from oncekeeper.node.telemetry.outcome_logger import BEHIND, HOLDING, MERGED, OutcomeLogger
from oncekeeper.raft.ledger.ledger import Ledger


@define(eq=False)
class ValueLogger:
    """Each method does nothing unless ``OutcomeLogger.is_watched``."""

    _lines: OutcomeLogger
    _ledger: Ledger
    _owns_any: Callable[[frozenset[int]], bool]
    """Whether this node owns one of these partitions."""

    def merged(self, ids: Ids, lead: TaskId) -> None:
        if not self._lines.is_watched:
            return
        lead = self._ledger.describe(lead).into or lead  # the same entry may have merged that one, too
        permit = self._ledger.values.permits.get(lead)
        # All nodes apply the entry, and apply it again when they start. Only the owner says it, and only once.
        if permit is not None and self._owns_any(frozenset({permit.partition})):
            self._lines.say(MERGED, permit.handler, ids, f"task {id_text(lead)} runs in its place")

    def ended(self, attempts: Iterable[Attempt]) -> None:
        """Names the new dead letters behind which tasks have to wait, also those that were read before."""
        for attempt in attempts if self._lines.is_watched else ():
            for permit in self._ledger.values.of(attempt.ids) if attempt.ending is Ending.DEAD else ():
                if permit.rule.ordered and permit.rule.if_dead == "wait":
                    self._lines.say(HOLDING, attempt.handler, (permit.id,), _remedy(permit.id))

    def read(self, items: Iterable[Item]) -> None:
        """Names those of the tasks from the log whose value has a dead letter in the way."""
        if not self._lines.is_watched:
            return
        ledger = self._ledger
        for batch in (item.batch for item in items if isinstance(item, Fetched)):
            rule = parse_rule(batch.per)
            if rule is None or not rule.ordered or batch.due_ms or batch.after:
                continue  # a task with a delay or ``after`` joins its line only later
            for task_id, key in zip(batch.ids, value_keys(rule, batch.handler, batch.bodies), strict=True):
                for permit in ledger.values.holders(key):
                    if ledger.describe(permit.id).state == "dead" and ledger.describe(task_id).state == "new":
                        self._lines.say(BEHIND, batch.handler, (task_id,), _remedy(permit.id))


def _remedy(dead: TaskId) -> str:
    return f"to go on, use `oncekeeper task retry {id_text(dead)}` or `oncekeeper task close {id_text(dead)}`"
