"""Borrows other nodes' ready tasks when this node has a slot for them, and passes them on to be claimed (no I/O).

A *slot* is the room for one task in a *lane*, a pool of workers. Other nodes *offer* the tasks for which they have
none, by *kind* (a queue and a handler). This node sends such a node a *wish*, and gets a *loan*. A *piece* is some
neighbouring tasks of one *batch*, the tasks that were stored together. To *claim* a task is to get the grant of the
*ledger* (the cluster's replicated record of tasks) to run it. Nodes are named by their *session*, their
registration in the ledger.

An offer's ``waited_ms`` says how urgent it is: how long its first task has waited, plus a large amount for each
*level* of urgency. The level, which may be negative, comes from the priority, then from the queue's *rank* (its
place in a fixed order of queues, if there is one), and last from whether the task goes ahead of the others in its
queue, as a delayed one does when it is due.

A borrowed task is a *guest*. If this node has not asked to claim a guest within LOAN_MS (300 ms) of its arrival, it
forgets the guest. The *owner*, the node that has read the task from the log of submitted tasks, then takes it back
without being told. This node runs a claimed guest, and reports its result. If the guest fails for good, this node
saves its message for a person. The owner deals with retries, and with a task of which nobody knows whether it took
effect (node/coordinator/lender.py).

A free slot goes to the node's own tasks, unless another node's are more urgent. Within a queue, offered tasks need
a higher level, or the same level and a wait that is OLDER_MS (1 s) longer. Queues take turns at a pool, by their
weights. So offered tasks go ahead of another queue only if it is their queue's turn, and they have waited OLDER_MS.
The exception is the *strict* mode, for Celery applications that expect the rules of their former broker, Redis
(oncekeeper/celery/priorities.py). Only there do queues have ranks, and a higher priority or a better rank decides
first, without that wait.

While a wish waits for its answer, the slots for it count as taken. Slots that become free meanwhile are kept for
the same offer, without a second wish. The answer frees them all, so that the next wish can ask for them together.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

from attrs import define, field

from oncekeeper.dedup.ids import Ids
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.loans import (
    ASK_MS,
    LOAN_MS,
    LOAN_TASKS_MAX,
    OLDER_MS,
    Kind,
    LentTasks,
    Offer,
    Wish,
    code_of,
)
from oncekeeper.node.coordinator.base.slices import GUEST, SliceState, TaskSlice
from oncekeeper.node.coordinator.scheduling.lane import Lane
from oncekeeper.node.coordinator.scheduling.lanes import Lanes
from oncekeeper.node.coordinator.scheduling.limit_gate import ANSWER_TIME_FACTOR, LimitGate
from oncekeeper.node.coordinator.scheduling.slot_finder import SlotFinder
from oncekeeper.node.coordinator.scheduling.urgency import ready_ms_of
from oncekeeper.node.coordinator.sharing.heard_offers import HeardOffers
from oncekeeper.node.coordinator.sharing.offered_levels import OfferedLevels
from oncekeeper.raft.ledger.limit_queue import SortKey

_NEVER: Final = 2**62  # a ``waited_ms`` that no offer reaches
TINY_US: Final = 1_000
TINY_LOOK_MS: Final = 20
"""While this node's own tasks wait, and all their handlers were measured to run for less than TINY_US, slots become
free all the time. Going through the other nodes' offers for each free slot would cost more than running the tasks,
so each full search is followed by a pause of TINY_LOOK_MS."""


@dataclass(slots=True)
class _Asking:
    """A wish that has no answer yet."""

    wish: Wish  # its ``session`` is that of the node that is asked
    session: int
    """This node's session when it asked. If that has changed by the answer, the loan is dropped."""
    asked_ms: int
    """When this node sent the wish (monotonic clock). A loan that comes ASK_MS (2 s) or more after that is dropped,
    and its owner takes the tasks back."""
    slots: list[TaskSlice]
    """Placeholders for the wanted tasks. The lanes count them as claimed, so no other task takes their slots. If
    the answer is late (``_late_ms``), the slots are freed for other tasks, and this list becomes empty. The wish
    itself stays open, and its loan may still come."""


@define(eq=False, slots=False)
class Borrower:
    _ledger: m.LedgerReads
    _lanes: Lanes  # this node's pools, with its own waiting tasks
    _slot_finder: SlotFinder  # finds room for the tasks of other nodes
    _gate: LimitGate
    """Knows the queues' weights, and how much the limits of rate and concurrency allow. It also measures how long
    the ledger takes to answer: if that is long, the machines are slow, so this node also keeps the slots of an
    unanswered wish for longer."""
    _numbers: Iterator[int]  # gives out the tickets, by which answers name their wishes
    _serves: Callable[[str], bool]
    """Whether this node's own workers, or workers on other machines that it reaches, run tasks of a queue."""

    heard: HeardOffers = field(init=False)
    """What the other nodes offer."""
    _asking: dict[int, _Asking] = field(factory=dict, init=False)  # by ticket, the oldest first
    _guests: list[tuple[TaskSlice, int]] = field(factory=list, init=False)
    """The guests that have come and are not claimed yet. Each has the time (monotonic clock), LOAN_MS after its
    arrival, at which this node forgets it and leaves it to its owner."""

    _looked_ms: int = field(default=-TINY_LOOK_MS, init=False)
    """When ``wishes`` last searched the offers for tasks of any urgency, so with ``only_urgent=False`` (monotonic
    clock). The pause of TINY_LOOK_MS counts from then."""

    def __attrs_post_init__(self) -> None:
        self.heard = HeardOffers(self._ledger)

    @property
    def has_business(self) -> bool:
        return self.heard.has_any or bool(self._guests)

    def next_look_ms(self) -> int | None:
        """Returns when (monotonic clock) the slots of a wish must be freed, because its answer is late by then;
        None if no wish keeps slots."""
        return next((self._late_ms(each) for each in self._asking.values() if each.slots), None)

    def _late_ms(self, asking: _Asking) -> int:
        return asking.asked_ms + LOAN_MS + int(ANSWER_TIME_FACTOR * self._gate.answer_ms)

    def poll(self, now_ms: int) -> None:
        for asking in self._asking.values():
            if now_ms >= self._late_ms(asking):
                self._free_slots(asking)

    def _free_slots(self, asking: _Asking) -> None:
        while asking.slots:
            self._lanes.left(asking.slots.pop())

    # --- wishes -------------------------------------------------------------------------------------------------

    def wishes(
        self, session: int, paused: frozenset[str], now_ms: int, only_urgent: bool
    ) -> Iterator[m.Borrow]:
        """Yields wishes for offered tasks for which this node has free slots, and keeps those slots for them. If an
        offer already has an unanswered wish, no second wish is sent, but more slots may be kept.

        ``only_urgent``: skip an offer if this node's own tasks in that lane go first. If own tasks wait, the caller
        first passes True, and then claims its own tasks. Last it passes False, to fill the slots that are left. It
        omits that call if its next request to the ledger cannot take more claims or more expired tasks.

        ``session``: this node's. ``paused``: the queues whose tasks this node does not claim now."""
        if now_ms < self._looked_ms + TINY_LOOK_MS and self._lanes.wait_only_below(TINY_US):
            self.heard.look_ms = self._looked_ms + TINY_LOOK_MS
            return
        if not only_urgent:
            self._looked_ms = now_ms
        kinds = self.heard.by_kind(session, now_ms)
        lanes = {kind: lane for kind in kinds if (lane := self._lane_for(*kind, paused)) is not None}
        # ``levels`` is built when the first wish is made. A wish asks for at least the level of the next best
        # offer. So if the offered task is gone, the owner lends none of a lower level than that other offer's.
        levels = None
        places = {}
        for kind, lane in lanes.items():
            sort_key = _sort_key_of(kinds[kind][0][1], now_ms)
            places[kind] = lane.waiting.place_of(kind[0], sort_key), sort_key
        for kind in sorted(places, key=places.__getitem__):
            # During a deploy, the two nodes may differ in the handler's parameters, in its option ``per`` (an order
            # or limit, as for each customer), or in the format of tasks. Then this node must not run the other's
            # tasks. ``code`` is a text that shows such a difference. It does not cover the function's body.
            code = code_of(self._lanes.handlers[kind[1]])
            for owner, offer in kinds[kind]:
                if offer.code != code:
                    continue
                least_ms = self._least_ms(lanes[kind], offer, paused, now_ms) if only_urgent else None
                if least_ms is not None and offer.waited_ms < least_ms:
                    # The most urgent offers come first. But they are sorted only to within OLDER_MS, so this may
                    # skip one that is just urgent enough.
                    break
                asking = self._asking_for(owner, kind)
                if (count := _unasked(offer, asking)) <= 0:
                    continue
                slots = self._slot_finder.seat_offered(
                    _stand_in(offer, count, now_ms), self._gate, now_ms, least_ms is not None
                )
                if slots is None:
                    break
                self._lanes.claimed(slots)
                if asking is not None:
                    asking.slots.append(slots)
                    continue
                if levels is None:
                    offers = (other for each in lanes for _, other in kinds[each])
                    levels = OfferedLevels(offers, self._lanes.is_strict)
                wish = Wish(owner, *kind, code, slots.count, levels.least_ms(offer, least_ms))
                ticket = next(self._numbers)
                self._asking[ticket] = _Asking(wish, session, now_ms, [slots])
                yield m.Borrow(ticket, self._ledger.sessions[owner].node, wish)

    def _asking_for(self, owner: int, kind: Kind) -> _Asking | None:
        for asking in self._asking.values():
            if (asking.wish.session, asking.wish.queue, asking.wish.handler) == (owner, *kind):
                return asking
        return None

    def _lane_for(self, queue: str, handler: str, paused: frozenset[str]) -> Lane | None:
        return self._lanes.for_guests(handler) if queue not in paused and self._serves(queue) else None

    def _least_ms(self, lane: Lane, offer: Offer, paused: frozenset[str], now_ms: int) -> int | None:
        """Returns the least ``waited_ms`` with which tasks like the offered ones go ahead of those that wait here;
        None if no task waits in this lane, or pauses and limits hold back all that wait; _NEVER if it is another
        queue's turn."""
        sort_key = _sort_key_of(offer, now_ms)
        # A queue's *place* is a pair, and the lowest is next. The first part is 0, except in the strict mode: then
        # it is lower if the queue's first task has a higher priority, or the queue a better rank. The second, its
        # *turn*, grows by the time that its tasks take, divided by its weight.
        place = lane.waiting.place_of(offer.queue, sort_key)
        # What ``waited_ms`` would be for a task of the offered level that has only just become ready.
        just_ready_ms = offer.waited_ms - (now_ms - ready_ms_of(sort_key))
        needed = []
        for stream in lane.waiting.streams():
            name = stream.queue.name
            if name in paused or not self._gate.free(name, stream.handler, lane.number, stream.sort_key):
                continue
            if name == offer.queue:
                needed.append(now_ms - stream.sort_key[0] + OLDER_MS)
            elif (own := lane.waiting.place_of(name, stream.sort_key)) < place:
                return _NEVER  # it is that queue's turn
            else:
                needed.append(just_ready_ms + (OLDER_MS if own[0] == place[0] else 0))
        return max(needed, default=None)

    # --- loans --------------------------------------------------------------------------------------------------

    def answered(self, event: m.Borrowed, session: int, now_ms: int) -> None:
        asking = self._asking.pop(event.ticket)
        wish = asking.wish
        loan = event.loan
        kind = wish.queue, wish.handler
        self._free_slots(asking)
        if loan is None:  # the owner has not answered in time, or its answer could not be read
            self.heard.failed(wish.session, now_ms)
            return
        self.heard.answered(wish.session)
        self.heard.heard(wish.session, loan.left, session, now_ms)
        left = next((offer for offer in loan.left.offers if offer.kind == kind), None)
        if not loan.tasks and left and (wish.waited_ms is None or left.waited_ms >= wish.waited_ms):
            # The owner has lent nothing, but still offers (``loan.left``) tasks that are urgent enough for the
            # wish. An offer counts all waiting tasks, and only at a wish does the owner check which it may lend.
            # For example, the ledger forgets some executed tasks after weeks. So a task with an older message may
            # have run already. Only its owner can see that age, so it does not lend the task. Asking again at once
            # would bring nothing, so forget this offer until the owner sends it again.
            self.heard.forget(wish.session, kind)
        if session == asking.session and now_ms < asking.asked_ms + ASK_MS:
            self._guests += [(_guest(each, now_ms), now_ms + LOAN_MS) for each in loan.tasks]

    def guests(self, paused: frozenset[str], now_ms: int) -> Iterator[TaskSlice]:
        """Yields the guests that may be claimed now. If the caller claims one, it must call ``Lanes.claimed``
        before it takes the next."""
        guests = self._guests
        self._guests = []
        for rest, until_ms in guests:
            lane = self._lane_for(rest.batch.queue, rest.batch.handler, paused) if now_ms < until_ms else None
            while lane is not None:
                if (piece := self._slot_finder.seat_guest(rest, self._gate, now_ms)) is None:
                    # There is no room now, but keep the guest: the node claims as many short tasks as it expects to
                    # run soon, so the room for them changes from moment to moment. If this node forgot the guest,
                    # nobody would run it until its owner takes it back.
                    self._guests.append((rest, until_ms))
                    break
                self._account_for(lane, piece)
                yield piece
                if piece is rest:
                    break
                rest = rest.part(piece.count, rest.count - piece.count)

    def _account_for(self, lane: Lane, guest: TaskSlice) -> None:
        """A guest uses up its queue's share of the workers like a task of this node. And the less urgent tasks that
        it overtakes earn credit, which in the end raises their level, so that they do not starve."""
        assert guest.sort_key is not None
        queue = guest.batch.queue
        slot_us = guest.count * lane.handler(guest.batch.handler).run_us
        lane.waiting.charge(queue, slot_us / self._gate.weight(queue))
        lane.waiting.passed(queue, guest.sort_key, slot_us, (guest.partition, guest.offset))


def _sort_key_of(offer: Offer, now_ms: int) -> SortKey:
    """Returns what orders the offer among this node's waiting tasks, the lowest first: since when it is ready
    (shifted by its level), and a number that breaks ties."""
    return now_ms - offer.waited_ms, 0


def _guest(lent: LentTasks, now_ms: int) -> TaskSlice:
    piece = TaskSlice(lent.partition, GUEST, lent.offset, lent.whole_batch, 0, len(lent.batch), lent.row)
    piece.enter(SliceState.READY)
    piece.ready_ms = lent.ready_ms
    piece.sort_key = now_ms - lent.waited_ms, 0
    return piece


def _unasked(offer: Offer, asking: _Asking | None) -> int:
    """Returns for how many more of the offered tasks slots may be kept. ``asking``: the unanswered wish for this
    offer, if any. The result is 0 while that wish's answer is late, so that a silent node blocks no slots."""
    count = min(offer.count, LOAN_TASKS_MAX)
    if asking is None:
        return count
    return count - sum(each.count for each in asking.slots) if asking.slots else 0


def _stand_in(offer: Offer, count: int, now_ms: int) -> TaskSlice:
    """Returns a piece like the offered tasks, to find slots for them."""
    batch = TaskBatch(offer.handler, offer.queue, ids=Ids(((1, count),)), bodies=(b"",) * count)
    return _guest(LentTasks(0, 0, batch, None, 0, offer.waited_ms), now_ms)
