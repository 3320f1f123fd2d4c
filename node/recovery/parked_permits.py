"""Gives parked tasks their permits (raft/ledger/values.py) again, if a recovered ledger lacks them (pure).

Otherwise an ordered task that died after the backup was made would no longer hold back its account.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from oncekeeper.dedup.value_rules import parse_rule
from oncekeeper.log.locating import parked_messages
from oncekeeper.log.port import ParkedTask
from oncekeeper.message.value_keys import value_keys
from oncekeeper.raft.ledger.commands import Admit


def admissions_of(tasks: Iterable[ParkedTask], partition: int) -> Iterator[Admit]:
    """Yields a request for each task whose message has an order. A parked task stands in no partition; the owner
    of ``partition`` reports that it holds back its value."""
    for batch in parked_messages(tasks):
        if (rule := parse_rule(batch.per)) is not None and rule.keeps_order:
            (key,) = value_keys(rule, batch.handler, batch.bodies)
            times_ms = (batch.submitted_ms,) if rule.debounce_ms else ()
            yield Admit(batch.ids, batch.handler, rule, key, partition, (0,), times_ms)
