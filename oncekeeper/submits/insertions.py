"""Remembers the ordered tasks that a handler has inserted into the outbox, so that its submits keep their order.

``submit_in`` inserts its rows at once, while plain submits are held. Each could overtake the other:

- A row could overtake a task that was held before. With ``checks.sql``, the effect's commit inserts the held tasks
  into the outbox, too, and puts such a row behind them (oncekeeper/sql/outbox_order.py).
- A held task could overtake an earlier row, because it goes straight to the task log. So it first waits until the
  nodes have moved that row there.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

from oncekeeper.context import CurrentTask
from oncekeeper.host import fork_safety
from oncekeeper.submits.held import Submit
from oncekeeper.submits.value_order import ordered_values


class AwaitedOutbox(Protocol):
    """What a handler's submits need of the application's outbox (oncekeeper/sql/outbox.py)."""

    def wait_until_moved(self, task: CurrentTask, keys: Collection[str] | None = None) -> None:
        """Returns when the task log has the tasks of the committed rows with these keys; None: of all rows that
        are committed now. ``task`` gets the time for that. Raises SubmitFailed if the rows do not move."""
        ...


class Inserted(NamedTuple):
    """The tasks of one call of ``submit_in``."""

    order: int  # from ``next_order``, as for a plain submit
    values: Sequence[bytes]  # the ``per`` value of each task; empty if their handler keeps no order
    rows: Sequence[Mapping[str, Any]]  # by column, as they were inserted into the outbox


class Insertions:
    """The calls of one attempt, also those that were rolled back since. Safe for threads."""

    def __init__(self) -> None:
        self.may_overtake = False
        """Whether a plain submit with ``per`` was made that the effect's commit inserts into the outbox. Only the
        rows of later calls may have to be put behind it."""
        self._calls: list[Inserted] = []
        """While ``may_overtake``: the first call with ordered tasks, and all later calls, whose tasks may wait for
        those."""
        self._outboxes: dict[AwaitedOutbox, defaultdict[bytes, list[tuple[int, str]]]] = {}
        """For each outbox and value: the order of the call, and the key, of each ordered task."""

    def add(self, outbox: AwaitedOutbox, call: Inserted) -> None:
        with fork_safety.none_meanwhile():
            if self.may_overtake and (call.values or self._calls):
                self._calls.append(call)
            for value, row in zip(call.values, call.rows, strict=False):
                by_value = self._outboxes.setdefault(outbox, defaultdict(list))
                by_value[value].append((call.order, row["task_key"]))

    def calls(self) -> list[Inserted]:
        """Returns the calls whose rows the effect's commit may have to put behind held tasks."""
        with fork_safety.none_meanwhile():
            return sorted(self._calls, key=lambda each: each.order)

    def keys_ahead_of(self, submits: Sequence[Submit]) -> dict[AwaitedOutbox, set[str]]:
        """Returns the keys of the rows that one of these submits must not overtake, by their outbox."""
        last: dict[bytes, int] = {}  # for each value: the order of its last submit
        for submit in submits if self._outboxes else ():
            for batch in submit.batches:
                for value in ordered_values(batch.per, batch.handler, batch.bodies):
                    last[value] = max(last.get(value, 0), submit.order)
        found = defaultdict(set)
        with fork_safety.none_meanwhile():
            for outbox, by_value in self._outboxes.items():
                for value in last.keys() & by_value.keys():
                    for order, key in by_value[value]:
                        if order < last[value]:
                            found[outbox].add(key)
        return found
