"""Gives parked tasks their permits (raft/ledger/values.py) again, if a recovered ledger lacks them (no I/O).

Otherwise an ordered task that died after the backup was made would no longer hold back its account.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from oncekeeper.dedup.value_rules import ValueRule, parse_rule
from oncekeeper.log.locating import parked_messages
from oncekeeper.log.port import ParkedTask
from oncekeeper.message.value_keys import value_keys
from oncekeeper.node.views.task.state import BROUGHT_BACK
from oncekeeper.raft.ledger.commands import Admit


def admissions_of(tasks: Iterable[ParkedTask], partition: int) -> Iterator[Admit]:
    """Yields a request for each task that holds back its value. A parked task stands in no partition; the owner
    of ``partition`` reports it."""
    for task in tasks:
        for batch in parked_messages([task]):
            if (rule := parse_rule(batch.per)) is not None and _has_turn(task, rule):
                (key,) = value_keys(rule, batch.handler, batch.bodies)
                times_ms = (batch.submitted_ms,) if rule.debounce_ms else ()
                yield Admit(batch.ids, batch.handler, rule, key, partition, (0,), times_ms)


def _has_turn(task: ParkedTask, rule: ValueRule) -> bool:
    """A cancelled task, or a dead letter that lets the others run, goes to the end of its line if it is retried."""
    if task.kind != "dead":
        return rule.keeps_order
    return bool(rule.ordered) and rule.if_dead == "wait" and task.reason != BROUGHT_BACK
