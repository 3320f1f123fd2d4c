"""The order in which tasks with a rule for their value are stored."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from oncekeeper.dedup.ids import Ids, TaskId, ids_of
from oncekeeper.dedup.value_rules import parse_rule
from oncekeeper.errors import InvalidTask
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.value_keys import sort_key, value_keys

ROUND_VALUES_MIN = 1_024
"""A round has a row in each partition, so smaller rounds would make many small rows."""


class ValueOrder:
    """Sorts the tasks of one submit by their values, before they get their ids. The tasks of one value keep their
    order. Raises InvalidTask if ``per`` is no rule.

    A row of the log has consecutive ids, and all its tasks are in one partition. Unsorted, nearly each marked task
    would need a row of its own.

    With many values, the first task of each comes first, then the second of each, and so on. Nodes run them in
    such rounds, and consecutive ids cost the ledger and the history much less than scattered ones."""

    def __init__(self, per: str, handler: str, bodies: Sequence[bytes]) -> None:
        if (rule := parse_rule(per)) is None:
            raise InvalidTask("per", f"must be the rule of a handler, not {per!r}")
        by_value: defaultdict[bytes, list[int]] = defaultdict(list)
        for at, key in enumerate(value_keys(rule, handler, bodies)):
            by_value[key].append(at)
        self._positions: list[int] = []
        self._is_sorted = len(by_value) == 1
        values = [by_value[key] for key in sorted(by_value, key=sort_key)]
        done = 0
        while len(values) >= ROUND_VALUES_MIN:
            self._positions += [each[done] for each in values]
            done += 1
            values = [each for each in values if len(each) > done]
        self._positions += [at for each in values for at in each[done:]]

    def sorted[T](self, items: Sequence[T]) -> list[T]:
        """``items``: one for each task, in the caller's order."""
        return [items[at] for at in self._positions]

    def as_given(self, ids: Ids) -> Ids:
        """Returns the ids of the sorted tasks in the caller's order."""
        if self._is_sorted:
            return ids
        given: list[TaskId] = [0] * len(self._positions)
        for at, task_id in zip(self._positions, ids, strict=True):
            given[at] = task_id
        return ids_of(given)


def ahead_of(later: Sequence[TaskBatch], earlier: Sequence[TaskBatch]) -> list[TaskBatch]:
    """Returns those of the earlier tasks that one of the later tasks must not overtake, in their order."""
    values = {key for batch in later for key in ordered_values(batch.per, batch.handler, batch.bodies)}
    return [
        batch.part(at, 1)
        for batch in (earlier if values else ())
        for at, key in enumerate(ordered_values(batch.per, batch.handler, batch.bodies))
        if key in values
    ]


def ordered_values(per: str, handler: str, bodies: Sequence[bytes]) -> list[bytes]:
    """Returns the value of each task, or nothing if the rule ``per`` keeps no order."""
    rule = parse_rule(per)
    return value_keys(rule, handler, bodies) if rule is not None and rule.keeps_order else []
