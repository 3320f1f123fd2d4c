"""What the other nodes offer, and which of them this node may ask now (no I/O).

A node *offers* the ready tasks of a *kind* (a queue and a handler) for which its workers have no room. To ask for
some is to send a *wish*. Nodes are named by the number of their *session*, their registration in the *ledger* (the
cluster's replicated record of tasks). An offer's ``waited_ms`` is how long its most urgent task has waited, plus a
very large amount for each level of priority. So the higher it is, the more urgent is the offer. Times are by the
monotonic clock."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from oncekeeper.node.coordinator.base.loans import OLDER_MS, Kind, Offer, Offers
from oncekeeper.node.coordinator.base.messages import LedgerReads

WAVE_MS: Final = 20
"""All idle nodes hear of a new offer at the same moment, and must not all ask for it. So all nodes but the offering
one are sorted by their sessions, and that order rotates with each message of offers. If the offer has n tasks, the
first n nodes may ask at once, the first 2n after WAVE_MS, the first 4n after twice that, the first 8n after three
times that, and so on. If an offer is repeated, a node may ask at the earlier of its old and its new time."""
REST_MS: Final = 250
"""How long a node is not asked after an unanswered wish. Each further one in a row doubles it, up to
REST_MS_MAX."""
REST_MS_MAX: Final = 10_000


@dataclass(slots=True)
class _Owner:
    """What is known of one other node that offers tasks."""

    number: int = 0
    """A node numbers its messages (``Offers``), each of which lists all that it offers. This is the highest number
    that has come; 0: none yet. A message with a lower number may arrive later, and is ignored as outdated."""
    offers: dict[Kind, tuple[Offer, int]] = field(default_factory=dict)
    """Its offers, each with the time from which this node may ask for it (see WAVE_MS)."""
    failures: int = 0
    """How many wishes in a row have got no answer in time, or one that could not be read."""
    rests_until_ms: int = 0
    """After such a failure, the node is not asked before this time; 0: it has never failed."""


class HeardOffers:
    def __init__(self, ledger: LedgerReads) -> None:
        self._ledger = ledger
        self._owners: dict[int, _Owner] = {}  # by session
        self._rotation = 0
        """Counts the answers to this node's wishes. It rotates the order of equally urgent offers, so that the
        wishes do not all go to one node."""
        self.has_any = False
        """Whether any offer is known, even one for which this node may not ask yet."""
        self.look_ms: int | None = None
        """When the caller should call ``by_kind`` again. The last call sets it to the earliest time at which an
        offer that it has left out may be asked for (see WAVE_MS and REST_MS); None if it has left out none. The
        caller may also set it, when it puts off a call."""

    def offers_any(self, session: int) -> bool:
        return session in self._owners and bool(self._owners[session].offers)

    def heard(self, session: int, told: Offers, own_session: int, now_ms: int) -> None:
        owner = self._owners.setdefault(session, _Owner())
        if told.number <= owner.number:
            return
        owner.number = told.number
        before = owner.offers
        sessions = sorted(self._ledger.sessions.keys() - {session} | {own_session})
        rank = (sessions.index(own_session) + told.number) % len(sessions)
        owner.offers = {}
        for offer in told.offers:
            from_ms = now_ms + WAVE_MS * (rank // max(1, offer.count)).bit_length()
            if offer.kind in before:
                from_ms = min(from_ms, before[offer.kind][1])
            owner.offers[offer.kind] = offer, from_ms
        self._tidy()

    def _tidy(self) -> None:
        live = self._ledger.sessions
        self._owners = {session: owner for session, owner in self._owners.items() if session in live}
        self.has_any = any(owner.offers for owner in self._owners.values())

    def answered(self, session: int) -> None:
        self._rotation += 1
        if (owner := self._owners.get(session)) is not None:
            owner.failures = 0

    def failed(self, session: int, now_ms: int) -> None:
        """Notes that the node with this session has not answered a wish. While a wish waits, this node keeps room
        free at its workers, which is then wasted. So it asks a silent node less and less often."""
        if (owner := self._owners.get(session)) is not None:
            owner.rests_until_ms = now_ms + min(REST_MS << min(owner.failures, 16), REST_MS_MAX)
            owner.failures += 1

    def forget(self, session: int, kind: Kind) -> None:
        """Does not ask for this offer again until the offering node repeats it."""
        if (owner := self._owners.get(session)) is not None:
            owner.offers.pop(kind, None)
            self._tidy()

    def by_kind(self, own_session: int, now_ms: int) -> dict[Kind, list[tuple[int, Offer]]]:
        """Returns, for each kind, the offers that may be asked for now, as (the offering node's session, the
        offer). The most urgent is first.

        Among offers of about equal urgency (within OLDER_MS, which is 1 s), the order depends on this node's
        session, so that the nodes do not all ask the same one."""
        self.look_ms = None
        found: dict[Kind, list[tuple[int, Offer]]] = {}
        for session, offer in self._open(own_session, now_ms):
            found.setdefault(offer.kind, []).append((session, offer))
        for offers in found.values():
            if len(offers) > 1:
                first = (own_session + self._rotation) % len(offers)
                most_ms = max(offer.waited_ms for _, offer in offers)
                rotated = offers[first:] + offers[:first]
                offers[:] = sorted(rotated, key=lambda each: (most_ms - each[1].waited_ms) // OLDER_MS)
        return found

    def _open(self, own_session: int, now_ms: int) -> Iterator[tuple[int, Offer]]:
        # While this node is not sure that its session is live, ``heard`` gets 0 as ``own_session``. It cannot
        # recognize its own offers then, and may have noted them as another node's. Drop these, and the offers of
        # sessions that have ended.
        if self._owners.pop(own_session, None) or not self._owners.keys() <= self._ledger.sessions.keys():
            self._tidy()
        for session, owner in self._owners.items():
            for offer, from_ms in owner.offers.values():
                if (at_ms := max(from_ms, owner.rests_until_ms)) > now_ms:
                    self.look_ms = at_ms if self.look_ms is None else min(self.look_ms, at_ms)
                else:
                    yield session, offer
