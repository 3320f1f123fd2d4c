"""The one line in which sessions wait for limits, oldest task first. It exists from ledger version 6 on.

If a limit refuses a session's claim, the session gets a *place*. The place names all *scopes* (limited queues and
handlers) that its tasks need, and the *turn* of the oldest of these tasks. Places are sorted by turn, and all
scopes share this one order. With an order for each scope, two sessions could each be first in one scope, and wait
for each other for ever.

A place counts only while all of its scopes have something free. So tasks that wait a day for their handler's rate
take nothing from the other handlers of their queue. The first place that counts may take all that is free. So
whenever the limits allow a waiting task to start, at least one session is allowed to start a task.

A session further back gets the same share as those in front of it, if enough is free. A strict order would need a
Raft entry for each task.
"""

from __future__ import annotations

import bisect
from collections.abc import Callable, Container, Iterable
from typing import Final

import msgspec

PLACE_MS: Final = 2_000
"""How long a session keeps its place in the line after it could have asked again."""

Scopes = tuple[str, ...]
Turn = tuple[int, int]
"""The time from which a task could run (epoch, by the log's clock), and a number that orders tasks of the same
millisecond."""


class Waiter(msgspec.Struct, frozen=True, array_like=True):
    """The tasks that wait under the same limits for one pool of workers of a session."""

    session: int
    lane: int
    scopes: Scopes


class LinePlace(msgspec.Struct, frozen=True, array_like=True):
    waiter: Waiter
    turn: Turn
    until_ms: int


class WaitingLine:
    def __init__(self, places: Iterable[LinePlace] = ()) -> None:
        self.places = list(places)
        """Sorted by turn. Of equal turns, the one that came first is in front."""

    def place_of(self, waiter: Waiter) -> LinePlace | None:
        return next((place for place in self.places if place.waiter == waiter), None)

    def awaits(self, scope: str) -> bool:
        return any(scope in place.waiter.scopes for place in self.places)

    def share(self, waiter: Waiter, turn: Turn, free: Callable[[str], int]) -> int:
        """Returns how many tasks the waiter may start now. ``free``: how many a scope allows in total."""
        if not all(map(free, waiter.scopes)):
            return 0
        known: dict[str, int] = {}
        rivals: dict[str, int] = {}
        for place in self.places:
            if place.turn > turn or place.waiter == waiter:
                break
            scopes = place.waiter.scopes
            known.update((scope, free(scope)) for scope in scopes if scope not in known)
            if all(rivals.get(scope, 0) < known[scope] for scope in scopes):
                for scope in scopes:
                    rivals[scope] = rivals.get(scope, 0) + 1
        return min(free(scope) // (rivals.get(scope, 0) + 1) for scope in waiter.scopes)

    def enter(self, new: LinePlace) -> None:
        """Gives the waiter this place instead of the one that it had."""
        for at, place in enumerate(self.places):
            if place.waiter == new.waiter and place.turn == new.turn:
                self.places[at] = new
                return
        self.leave(new.waiter)
        bisect.insort(self.places, new, key=lambda place: place.turn)

    def leave(self, waiter: Waiter) -> None:
        self.places = [place for place in self.places if place.waiter != waiter]

    def tick(self, now_ms: int, sessions: Container[int], wait_ms: Callable[[Scopes], int]) -> None:
        """Ends the places that were not renewed. ``wait_ms``: how long it takes until the rates allow a start.

        That time may have become shorter, for example because a person has raised the rate. Then the place ends
        earlier, too. Otherwise a session that has no such tasks any more could hold up the others for a day.
        """
        self.places = [
            LinePlace(
                place.waiter,
                place.turn,
                min(place.until_ms, now_ms + wait_ms(place.waiter.scopes) + PLACE_MS),
            )
            for place in self.places
            if place.until_ms > now_ms and place.waiter.session in sessions
        ]
