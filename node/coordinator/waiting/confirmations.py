"""Keeps tasks until this node's replica of the *ledger* (the cluster's replicated record of tasks) is up to date
(no I/O).

The replica may lag. It may show a task as dead, for example, although a person has retried it since. A *Confirm* is
a request that is answered when the replica has all that the ledger decided before the request. A Confirm that is
under way already may miss the latest decisions. So a *piece* (a part of a batch, or joined tasks) always waits
for the next Confirm.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator

from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.slices import SliceState, TaskSlice


class Confirmations:
    def __init__(self, numbers: Iterator[int]) -> None:
        self._numbers = numbers
        """Gives out the *tickets*, the numbers by which an answer names its request."""
        self.unasked: list[TaskSlice] = []
        """The pieces that wait for the next Confirm."""
        self._asked: dict[int, list[TaskSlice]] = {}
        """The pieces of the Confirm that is under way, by its ticket. A Confirm never fails: the node tries again
        until it has the answer."""
        self.unasked_tasks = 0
        """How many tasks the pieces in ``unasked`` have. node/coordinator/line_up.py uses this count to bound
        memory: once it reaches UNCONFIRMED_MAX, one kind of task goes on without a Confirm.

        That kind is a task that another node may have forwarded to this one, and that needs a *permit*: the
        ledger's permission to run under an order or limit, as for each customer. Below that bound it may wait for a
        Confirm, because the replica may not show yet that it has its permit."""

    def wait(self, piece: TaskSlice) -> None:
        """Lets the piece wait for the next Confirm."""
        piece.enter(SliceState.CONFIRMING)
        self.unasked.append(piece)
        self.unasked_tasks += piece.count

    def requests(self) -> list[m.Confirm]:
        """Returns a Confirm for the pieces in ``unasked``, unless one is under way."""
        if not self.unasked or self._asked:
            return []
        ticket = next(self._numbers)
        self._asked[ticket] = self.unasked
        self.unasked = []
        self.unasked_tasks = 0
        return [m.Confirm(ticket)]

    def answered(self, ticket: int) -> list[TaskSlice]:
        """Returns the pieces that have waited for this Confirm, and forgets them."""
        return self._asked.pop(ticket)

    def pieces(self) -> Iterator[TaskSlice]:
        return itertools.chain(self.unasked, *self._asked.values())
