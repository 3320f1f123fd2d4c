"""Remembers those of a handler's calls of ``submit_in`` that may overtake a task which it has submitted before.

``submit_in`` inserts its rows into the outbox at once, while plain submits are held until the effect is committed.
That commit puts the rows in their places (oncekeeper/sql/outbox_order.py).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from oncekeeper.host import fork_safety
from oncekeeper.submits.held import next_order


class Inserted(NamedTuple):
    """The tasks of one call of ``submit_in``."""

    order: int  # from ``next_order``, as for a plain submit
    values: Sequence[bytes]  # the ``per`` value of each task; empty if their handler keeps no order
    rows: Sequence[Mapping[str, Any]]  # by column, as they were inserted into the outbox


class Insertions:
    """Safe for threads."""

    def __init__(self) -> None:
        self.may_overtake = False
        """Whether the handler has made a plain submit with ``per``. Until then, no call needs to be added."""
        self._calls: dict[int, Inserted] = {}  # by their order
        self._orders: defaultdict[object, list[int]] = defaultdict(list)
        """For each transaction of the handler: the orders of the calls that its rollback forgets."""

    def add(
        self, values: Sequence[bytes], rows: Sequence[Mapping[str, Any]], transactions: Iterable[object]
    ) -> None:
        """Remembers the first call with ordered tasks, and all later calls, whose tasks may wait for those.
        A rollback of one of ``transactions`` forgets the call again."""
        with fork_safety.none_meanwhile():
            if values or self._calls:
                order = next_order()
                self._calls[order] = Inserted(order, values, rows)
                for each in transactions:
                    self._orders[each].append(order)

    def roll_back(self, transaction: object, savepoint: int) -> None:
        """Forgets the calls of a transaction whose order is above ``savepoint``."""
        with fork_safety.none_meanwhile():
            orders = self._orders.get(transaction, [])
            while orders and orders[-1] > savepoint:
                self._calls.pop(orders.pop(), None)

    def calls(self) -> list[Inserted]:
        with fork_safety.none_meanwhile():
            return list(self._calls.values())
