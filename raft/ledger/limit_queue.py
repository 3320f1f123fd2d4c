"""The queue in which sessions wait for limits, by the priority and age of their tasks (since ledger version 6).

A *session* is a node's registration in the *ledger*, the replicated record of tasks. If a limit of rate or
concurrency refuses its claim to run tasks, the session gets a place in this queue, a ``LimitTicket``; it has one
for each ``Waiter``. The ticket names the *scopes*, which are the tasks' queue and handler if these have a limit,
and the priority and age of the task that is next (``sort_key``). Tickets are sorted by that key, and all scopes
share this one order. With an order for each scope, two sessions could each be first in one scope, and wait for each
other for ever.

A ticket holds back those behind it only while each of its scopes allows a start. So tasks that wait a day for their
handler's rate do not block the other handlers of their queue. The first ticket whose scopes all allow a start may
take all that is free. So whenever the limits allow a waiting task to start, at least one session is allowed to
start a task.

The order is not strict. If a session further back claims before those in front of it, it may take an equal share of
what is free. For example, if two tickets in front could also start a task, it may take a third, rounded down. The
reason is that the oldest tasks are usually spread over the sessions. In a strict order the sessions would take
turns task by task, and each task would cost a claim, and so a Raft entry.
"""

from __future__ import annotations

import bisect
from collections.abc import Callable, Container, Iterable
from typing import Final

import msgspec

TICKET_MS: Final = 2_000
"""A session loses its place unless it claims again within this time. If a rate was used up, so that its claim got
no task, the time counts only from when the rates are expected to allow a start again."""

Scopes = tuple[str, ...]
SortKey = tuple[int, int]
"""The time from which a task could run (wall clock, ms), and a number that orders tasks of the same millisecond.
The lowest key is first. A node subtracts a long time for each level of priority, so priority outweighs age."""


class Waiter(msgspec.Struct, frozen=True, array_like=True):
    """The tasks that wait under the same limits for one pool of workers of a session."""

    session: int
    lane: int
    """The number of the pool of workers on the session's node."""
    scopes: Scopes
    """The limits that the tasks need, such as "queue:mail" and "handler:send"."""


class LimitTicket(msgspec.Struct, frozen=True, array_like=True):
    waiter: Waiter
    sort_key: SortKey
    until_ms: int
    """When the ticket ends by the ledger's own, replicated clock, unless the session asks again."""


class LimitQueue:
    def __init__(self, tickets: Iterable[LimitTicket] = ()) -> None:
        self.tickets = list(tickets)
        """In the order of their sort keys. Of equal keys, the one that came first is in front."""

    def ticket_of(self, waiter: Waiter) -> LimitTicket | None:
        return next((ticket for ticket in self.tickets if ticket.waiter == waiter), None)

    def awaits(self, scope: str) -> bool:
        return any(scope in ticket.waiter.scopes for ticket in self.tickets)

    def share(self, waiter: Waiter, sort_key: SortKey, free: Callable[[str], int]) -> int:
        """Returns how many tasks the waiter may start now. ``free``: how many a scope allows now, for all waiters
        together."""
        if not all(map(free, waiter.scopes)):
            return 0
        known: dict[str, int] = {}  # for each scope: the result of ``free``
        rivals: dict[str, int] = {}  # for each scope: how many tickets in front could start a task in it now
        for ticket in self.tickets:
            if ticket.sort_key > sort_key or ticket.waiter == waiter:
                break
            scopes = ticket.waiter.scopes
            known.update((scope, free(scope)) for scope in scopes if scope not in known)
            if all(rivals.get(scope, 0) < known[scope] for scope in scopes):
                for scope in scopes:
                    rivals[scope] = rivals.get(scope, 0) + 1
        return min(free(scope) // (rivals.get(scope, 0) + 1) for scope in waiter.scopes)

    def enter(self, new: LimitTicket) -> None:
        """Gives the waiter this ticket instead of its former one. With the same sort key, it keeps its place."""
        for at, ticket in enumerate(self.tickets):
            if ticket.waiter == new.waiter and ticket.sort_key == new.sort_key:
                self.tickets[at] = new
                return
        self.leave(new.waiter)
        bisect.insort(self.tickets, new, key=lambda ticket: ticket.sort_key)

    def leave(self, waiter: Waiter) -> None:
        self.tickets = [ticket for ticket in self.tickets if ticket.waiter != waiter]

    def tick(self, now_ms: int, sessions: Container[int], wait_ms: Callable[[Scopes], int]) -> None:
        """Ends the tickets that were not renewed, or whose session is not among the live ``sessions``. ``wait_ms``:
        how long it takes until the rates allow a start.

        That wait may have become shorter since the ticket was given, as when a person has raised the rate. Then the
        ticket is shortened, too. Otherwise a ticket whose session has no such tasks any more could hold up the
        others for the whole former wait, which may be a day.
        """
        self.tickets = [
            LimitTicket(
                ticket.waiter,
                ticket.sort_key,
                min(ticket.until_ms, now_ms + wait_ms(ticket.waiter.scopes) + TICKET_MS),
            )
            for ticket in self.tickets
            if ticket.until_ms > now_ms and ticket.waiter.session in sessions
        ]
