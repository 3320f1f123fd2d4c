"""Decides which ready tasks this node offers to the others, and when they must hear of it (no I/O).

An *offer* names a *kind* of tasks (a queue and a handler) that is *crowded*: this node finds no room for them, at
its own or at remote workers. Another node may then ask for a *loan* of some. Tasks of unknown handlers, those that
an outside program pulls, and those that run apart because their process crashed or hung are never offered. A *lane*
is one pool of this node's workers, with the tasks that wait for it, and the cluster has one *session* for each live
node.

Offers travel in the node's heartbeats. An offer that is new, or has become more urgent by over OLDER_MS (1 s),
causes a heartbeat at once. An offer's end causes none, unless the node notices the end when it answers a request
for a loan. So a cluster in which no task waits sends nothing more than its heartbeats, and usually neither does one
in which all nodes have a steady backlog.

A handler's tasks count as *short* if they run for less than 50 ms on average, and as *long* above 100 ms. In
between they usually keep their class (node/coordinator/scheduling/learned_classes.py). They are also long if they
are declared so, or while one of them is stuck at a worker.

To *claim* a task is to ask the cluster for the right to run it. An offer's ``waited_ms`` is its urgency: how long
its first task has waited, plus that task's *level* times a constant that is far above any real wait. The level is a
number, perhaps negative, made of three things: the task's priority, its queue's place in a fixed order of queues
(if Celery workers that take tasks from Oncekeeper ask for one), and whether it goes ahead of the others in its
queue, as a delayed task does when it is due. A task that higher levels keep overtaking gets their level, so that it
does not starve.
"""

from __future__ import annotations

import itertools
from collections import Counter
from typing import Final

from oncekeeper.node.coordinator.base.loans import OLDER_MS, Kind, Offer, Offers, code_of
from oncekeeper.node.coordinator.base.messages import LedgerReads
from oncekeeper.node.coordinator.scheduling.lane import Lane
from oncekeeper.node.coordinator.scheduling.lanes import Lanes
from oncekeeper.node.coordinator.scheduling.learned_classes import LONG, SHORT
from oncekeeper.node.coordinator.scheduling.slot_finder import SlotFinder

LOOK_MS: Final = 20
"""``has_news`` computes the offers no more often than this. Tasks that are not yet known to be short or long also
wait this long before they are offered (``_patience_ms``)."""
SHORT_WAIT_MS: Final = 150
"""Short tasks are offered only if their backlog would take longer than this, or this node has claimed none of them
for this long. Otherwise their own node runs them sooner than a loan could."""
SHORT_WAIT_ROUND_TRIPS: Final = 4
"""If the cluster is slow to answer claims, this node may claim nothing while it waits for an answer, although its
workers have room. That is no reason to offer tasks. So before short tasks are offered because none was claimed,
they wait at least this many times the usual time of such an answer."""
LENT_US_MIN: Final = 100
"""Short tasks that run for less than this cost as much to lend as to run. So they are offered only if this node has
claimed none of them for at least SHORT_WAIT_MS, however large their backlog is."""
OFFERS_MAX: Final = 64  # the most offers that one heartbeat, or one answer to a request for a loan, carries
LESS_URGENT_MS: Final = 5 * OLDER_MS
"""If the first waiting task is less urgent by this much than the last heartbeat has said, the offer is outdated:
its urgent task has left. (OLDER_MS is the least difference in urgency that matters to a borrower.)"""


class Offering:
    def __init__(self, ledger: LedgerReads, lanes: Lanes, slot_finder: SlotFinder) -> None:
        self._ledger = ledger
        self._lanes = lanes  # the pools, with the tasks that wait for them
        self._slot_finder = slot_finder  # knows which kinds are crowded: their ready tasks found no slot
        self._numbers = itertools.count(1)
        """Numbers each list of offers that this node sends. Heartbeats and loans may overtake each other, so the
        other nodes keep the list with the highest number."""
        self._told: dict[Kind, int] = {}
        """The offers that the other nodes know: those of the last heartbeat, or of the one that ``has_news`` has
        just asked for. The present offers are compared with these to find news. Each kind has its urgency as a
        point in time (monotonic clock): the time of the offer less its ``waited_ms``. So lower is more urgent, and
        the value does not change merely because the task goes on waiting."""
        self._is_outdated = False
        """Whether ``for_loan`` has found the last heartbeat outdated: one of its offers has ended, or is less
        urgent by over LESS_URGENT_MS. Then ``has_news`` asks for a new heartbeat, which clears this."""
        self._looked_ms = -LOOK_MS
        """When ``has_news`` last computed the offers (monotonic clock)."""
        self.look_ms: int | None = None
        """When ``has_news`` must be called again (monotonic clock), even if nothing happens until then. None: it
        need not."""

    def has_news(self, paused: frozenset[str], now_ms: int) -> bool:
        """Whether the others must get a heartbeat now. Call it each time that the node has chosen which tasks to
        claim for its own and remote workers. ``paused``: the queues whose tasks are not offered."""
        self.look_ms = None
        if not self._lanes.counts:
            self._slot_finder.crowded.clear()
        if not (self._slot_finder.crowded or self._is_outdated) or len(self._ledger.sessions) < 2:
            return False
        if now_ms < self._looked_ms + LOOK_MS:
            self.look_ms = self._looked_ms + LOOK_MS
            return False
        self._looked_ms = now_ms
        offers = self._offers(paused, now_ms)
        if not (self._is_outdated or any(self._is_new(offer, now_ms) for offer in offers)):
            return False
        self._note_told(offers, now_ms)
        return True

    def _is_new(self, offer: Offer, now_ms: int) -> bool:
        told_ms = self._told.get(offer.kind)
        return told_ms is None or now_ms - offer.waited_ms < told_ms - OLDER_MS

    def _note_told(self, offers: tuple[Offer, ...], now_ms: int) -> None:
        self._told = {offer.kind: now_ms - offer.waited_ms for offer in offers}
        self._is_outdated = False

    def for_heartbeat(self, paused: frozenset[str], now_ms: int) -> Offers:
        offers = self._offers(paused, now_ms)
        self._note_told(offers, now_ms)
        return Offers(next(self._numbers), offers)

    def for_loan(self, paused: frozenset[str], now_ms: int) -> Offers:
        """Returns the offers that go with a loan. Only the borrower gets these, so ``_told`` stays as it is. May
        set ``_is_outdated``."""
        offers = self._offers(paused, now_ms)
        firsts_ms = {offer.kind: now_ms - offer.waited_ms for offer in offers}
        for kind, told_ms in self._told.items():
            self._is_outdated |= kind not in firsts_ms or firsts_ms[kind] > told_ms + LESS_URGENT_MS
        return Offers(next(self._numbers), offers)

    def _offers(self, paused: frozenset[str], now_ms: int) -> tuple[Offer, ...]:
        if not self._slot_finder.crowded or len(self._ledger.sessions) < 2:
            return ()
        counts = Counter[Kind]()
        for name in self._lanes.counts:
            counts[name[0], name[1]] += self._lanes.counts.of(name)
        offers = []
        for kind, (lane, first) in self._slot_finder.crowded_firsts(paused).items():
            from_ms = self._slot_finder.crowded[kind] + _patience_ms(lane, kind[1], counts[kind])
            if now_ms < from_ms:
                self.look_ms = from_ms if self.look_ms is None else min(self.look_ms, from_ms)
                continue
            assert first.sort_key is not None
            code = code_of(self._lanes.handlers[kind[1]])
            offers.append(Offer(*kind, code, counts[kind], now_ms - first.sort_key[0]))
        return _most_urgent(offers)


def _patience_ms(lane: Lane, handler: str, count: int) -> int:
    """Returns how long a crowded kind, with ``count`` waiting tasks, must go without any claim by this node before
    it is offered. It is 0 for long tasks. It is also 0 for a backlog that takes more than SHORT_WAIT_MS, if its
    tasks were measured to run for at least LENT_US_MIN each. Otherwise it is at least SHORT_WAIT_MS for short
    tasks, and LOOK_MS for those that are not yet known to be short or long."""
    length = lane.length(handler)
    flow = lane.handler(handler)
    work_ms = count * flow.run_us / 1000 / max(1, min(lane.slots, flow.outstanding))
    if length == LONG or (flow.is_measured and flow.run_us >= LENT_US_MIN and work_ms > SHORT_WAIT_MS):
        return 0
    return max(SHORT_WAIT_MS, SHORT_WAIT_ROUND_TRIPS * flow.round_trip_ms) if length == SHORT else LOOK_MS


def _most_urgent(offers: list[Offer]) -> tuple[Offer, ...]:
    """Returns at most OFFERS_MAX offers, the most urgent ones of each queue. Each queue gets one before any gets
    two, because another node may serve only one of the queues."""
    ranks = {}
    seen = Counter[str]()
    for offer in sorted(offers, key=lambda each: -each.waited_ms):
        ranks[offer] = seen[offer.queue]
        seen[offer.queue] += 1
    return tuple(sorted(ranks, key=ranks.__getitem__)[:OFFERS_MAX])
