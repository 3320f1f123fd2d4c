"""Decides what to propose to the *ledger*, the cluster's replicated record of tasks (no I/O).
node/coordinator/answer_router.py passes each answer on to the tasks that it concerns.

One proposal carries the settlements, rulings and claims that have gathered, and at most ``proposals_max``
proposals are unanswered. So batches are small when the node is idle, and grow under load.

A *claim* asks for the right to run tasks, and a *settlement* tells how their attempt has ended; a *closing* is a
settlement that the ledger has not answered yet. A *ruling* decides whether a task *in doubt*, whose attempt has no
known result, took effect. With ``per="customer"``, each customer is a *value* with limits of its own, which the
handler's *rule* sets. A task then needs a *permit* for its value before its claim. It waits for that in the value's
*line*, and an *admit* asks for it. With ``unique`` or ``debounce``, an admit may instead *merge* the task into
another, so that only one of them runs.

A *piece* is a part of one batch of tasks, or single tasks that the node has joined. A *lane* has the pieces that
wait for one pool of workers. A *guest* is a task that this node has borrowed from another one. A *scope* is a queue
or handler that has a limit of rate or concurrency.

A node holds its claims under its *session*, and a *remote worker* (one that connects over the network) under its
*lease*. Both are registrations in the ledger, which end unless they are renewed. A *slot* is a worker's room for
one running task. The *fleet* knows the slots of the remote workers, and a piece's *seat* names the one that gets
it. A node is *draining* when it is about to stop.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from oncekeeper.dedup.claims import merged
from oncekeeper.node.coordinator.answer_router import AnswerRouter
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.slices import SliceState, TaskSlice, gather_ids, is_keyed
from oncekeeper.node.coordinator.dispatcher import Dispatcher
from oncekeeper.node.coordinator.expiry import expires_ms_of, expiry_command, has_expired
from oncekeeper.node.coordinator.graces import grace_ms_of
from oncekeeper.node.coordinator.in_flight import Claiming, Ticket
from oncekeeper.node.coordinator.intake import Intake
from oncekeeper.node.coordinator.state import CoordinatorState
from oncekeeper.node.coordinator.waiting.admissions import Admitting
from oncekeeper.node.coordinator.working import STUCK_MS
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.claims import AFTER_SINCE
from oncekeeper.raft.ledger.commands import (
    Admit,
    Cancel,
    Claim,
    Command,
    PutClass,
    PutOffExpiry,
    Result,
    Settle,
)
from oncekeeper.raft.ledger.limits import Scopes

CLAIMS_MAX = 1_000
"""At this many Claim commands, a proposal takes no more tasks from the lanes. There can be many, because each
remote worker needs its own."""
EXPIRED_MAX = 256
"""About how many tasks one proposal cancels because they have waited longer than their handler's ``expires``. A
whole backlog at once would stall every node. Pieces are taken whole, so each lane may add one beyond this."""
_Claims = dict[tuple[int, Scopes, bool, int, int | None, int, bool, bool], Claiming]
"""The claims of one proposal. The key is what the tasks of one claim must have in common, in this order:

- the lane's number (0 without scopes), and the scopes;
- whether the ids have 16 bytes, rather than being numbers;
- the remote worker's lease (0: this node's own workers);
- the time window of their value's rate limit, in ms (0: no rate; None: no ``per``);
- ``grace_ms``, ``is_compared`` and ``has_fingerprints``, which ``_add_to`` explains."""


class Claimer:
    def __init__(self, state: CoordinatorState, intake: Intake, dispatcher: Dispatcher) -> None:
        self._state = state
        self._lanes = state.lanes  # the tasks that are ready for a claim, by pool of workers
        self._slot_finder = state.slot_finder  # says which of them have a slot
        self._ledger = state.ledger  # this node's replica, which may lag
        self._settings = state.settings
        self._numbers = state.numbers  # gives out the numbers of proposals
        self._claimed_ids = state.claimed_ids
        """The ids that this node has claimed or is claiming. If the log has a task twice, this keeps the second
        copy from being claimed at the same time."""
        self._working = state.working  # the tasks that workers have got, and not reported on yet
        self._closings = state.closings  # the settlements for the next proposal
        self._suspects = state.suspects  # this node's tasks in doubt, with the rulings for the next proposal
        self._dependents = state.dependents
        """The tasks that wait for other tasks (``after``), and those to cancel because such a task has failed."""
        self._gate = state.gate
        """Says how much the limits let this node claim, and which limits the application declares."""
        self._borrower = state.borrower
        """Hears which tasks other nodes offer, asks for some, and keeps the guests until they are claimed."""
        self._intake = intake  # gets the tasks that cannot be claimed now, and decides where they wait next
        self._line_up = intake.line_up
        """Queues tasks for a later claim, and says which tasks may be claimed without waiting in a lane."""
        self._router = AnswerRouter(state, intake, dispatcher)  # gets each proposal's ticket with its answers
        self.tickets: dict[int, Ticket] = {}
        """What each proposal without an answer has asked for, by its number. Numbers grow from one proposal to the
        next."""
        self._learned: list[PutClass] = []
        """The *classes* that this node has measured for handlers: whether their tasks are short or long, and
        whether they compute rather than wait for I/O. The next proposal tells the ledger, once this node may claim.
        All nodes follow the ledger's classes: they usually keep some slots for short tasks, and run computing ones
        in processes."""
        self._stuck_look_ms = 0
        """When to look again for handlers with *stuck* tasks (monotonic clock). Those are tasks whose workers'
        reports are overdue; ``Working.stuck`` (node/coordinator/working.py) has the exact measure. Short tasks are
        usually claimed in advance, and queue at the workers. But if a handler has stuck tasks, its tasks are
        claimed only for free slots, like long tasks."""
        self.may_delay_settlements = False
        """Each proposal costs all nodes a write to the disk. So a settlement may wait a moment, and go with the
        next claim. That is allowed while proposals come steadily, and no node has asked for prompt news, as for a
        caller who awaits a result. The replica decides this, and the event ``EconomyChanged`` sets this field."""
        self._next_claim_ms = 0
        """Until when settlements wait for the next claim at most (monotonic clock). The wait counts from the last
        proposal with a claim, and not from the end of the settled tasks."""

    def pieces(self) -> Iterator[TaskSlice]:
        return (piece for ticket in self.tickets.values() for piece in ticket.pieces())

    def propose(self) -> None:
        while self._may_propose and self._has_business and self._propose():
            pass
        fleet = self._state.fleet
        if fleet.look_ms is not None and (
            self._state.draining or not (self._state.session and self._lanes.counts)
        ):
            # ``fleet.look_ms`` is set while this node lacks room at the remote workers. The other nodes are told
            # so, and leave it a share of these workers. But this node has nothing to claim, or must not claim. So
            # it gives up that share. ``begin`` and ``end`` enclose one search for room, and an empty search records
            # that this node needs no further room.
            fleet.begin(self._state.now_ms)
            fleet.end()

    @property
    def _has_business(self) -> bool:
        """Whether there may be anything to propose. After most events there is not, and ``_propose`` is slow."""
        # ``permit_watch.changes``: permits that must get their handler's new rule after a deploy.
        if self._lanes.counts or self._closings or self._learned or self._state.permit_watch.changes:
            return True
        if self._borrower.has_business or self._state.store_writer.to_note:
            return True
        # Lines may want permits. ``has_met_rules`` is False until this node has seen any use of ``per``.
        if self._state.lines.has_met_rules and self._state.admissions.has_business:
            return True
        # The ledger may have to hear of *strays*. These are tasks that must keep an order within their value, but
        # whose submitter lacked the handler's present rule. So they may be in another partition of the log than the
        # rest of their value. A *note* in the ledger makes all nodes search for them
        # (node/coordinator/waiting/strays.py).
        if self._state.strays.notes:
            return True
        return self._gate.has_business or self._suspects.has_rulings or self._dependents.has_cancels

    def looks_ms(self) -> Iterator[int | None]:
        """Yields the times at which there may be something new to propose (monotonic clock; None: no such time)."""
        if self._working:
            yield self._stuck_look_ms
        if self._closings and not self.tickets:
            yield self._next_claim_ms
        if self._may_claim:
            # A limit may allow more; the pause after a refused admit ends; a remote worker may have room; another
            # node's offer may be asked for.
            yield self._gate.look_ms
            yield self._state.admissions.rest_ms
            yield self._state.fleet.look_ms
            if self._borrower.heard.has_any:
                yield self._borrower.heard.look_ms

    def look_at_classes(self) -> None:
        """Updates the class of each handler (short or long, computing or waiting;
        node/coordinator/scheduling/learned_classes.py), and notes which handlers have stuck tasks."""
        self._learned += self._lanes.learn(self._ledger, self._state.now_ms)
        if self._state.now_ms >= self._stuck_look_ms:
            self._stuck_look_ms = self._state.now_ms + STUCK_MS
            self._lanes.stuck(self._working.stuck(self._state.now_ms))

    @property
    def _may_propose(self) -> bool:
        return len(self.tickets) < self._settings.proposals_max

    @property
    def _may_claim(self) -> bool:
        # ``session`` is 0 while this node has none, or is not sure that it is live.
        return bool(self._state.session) and not self._state.draining and self._may_propose

    @property
    def _awaits_claim(self) -> bool:
        """Whether the settlements should go with the next claim, which will probably come soon. Only successes may
        wait, and only if no task here is known to wait for others (``after``). Any other result has a next step,
        which the wait would delay."""
        is_soon = self.may_delay_settlements and self._state.now_ms < self._next_claim_ms
        return is_soon and self._may_claim and self._closings.are_done and not self._dependents

    def _propose(self) -> bool:
        """Proposes what has gathered, in one proposal. Returns False if there was nothing to propose now."""
        ticket = Ticket(self._state.session)
        commands: list[Command] = []
        for rule, pieces in self._suspects.rulings():
            commands.append(rule)
            ticket.rulings.append(pieces)
        if self._may_claim:
            # Each claim names the state of the limits that this node knows. If they have changed since, the ledger
            # refuses it.
            revision = self._ledger.limits.revision
            self._state.fleet.begin(self._state.now_ms)
            claims, expired = self._gather_claims()
            self._state.fleet.end()
            # The ticket lists expiries and cancels as rulings, because after any of these the node just looks the
            # tasks up in the ledger again.
            for pieces in expired:
                commands.append(expiry_command(self._state, pieces))
                ticket.rulings.append(pieces)
            for by, pieces in self._dependents.take_cancels():
                commands.append(Cancel(gather_ids(pieces), by))
                ticket.rulings.append(pieces)
            admits = (
                self._state.admissions.gather(self._closings, self._state.now_ms)
                if self._state.lines.has_met_rules
                else []
            )
            claims += self._claims_at_once(admits)
            # ``_claims_of_next`` claims tasks that wait for those which this proposal settles. So skip it if the
            # settlements may be put off (see below): when there is no other claim, and an earlier proposal is still
            # unanswered.
            if claims or not self.tickets:
                claims += self._claims_of_next()
            ticket.admits = admits
            # Two kinds of admits stand before the claims. A task that this proposal also claims needs its permit
            # first. And a task with ``unique`` can then still be merged into one that this proposal claims.
            commands += [self._admit(each) for each in admits if each.goes_first]
            for claiming in claims:
                ids = gather_ids(claiming.pieces)
                limited = (
                    claiming.scopes,
                    revision,
                    claiming.start_within_ms,
                    claiming.lane,
                    *claiming.sort_key,
                )
                commands.append(
                    Claim(
                        self._state.session,
                        ids,
                        # The attempt: 0 asks for the next one, whatever its number.
                        0,
                        *limited,
                        claiming.lease,
                        claiming.needs_permit,
                        claiming.grace_ms,
                        claiming.after,
                        self._state.later_submits.fingerprints(claiming.pieces),
                    )
                )
                ticket.claims.append(claiming)
            # The other admits stand after the claims. With ``debounce``, an admit replaces the waiting task by a
            # newer one. If it came first, a task that is due could be replaced again and again, and never be
            # claimed.
            commands += [self._admit(each) for each in admits if not each.goes_first]
            declared = self._gate.declarations()
            ticket.declares = len(declared)
            commands += declared
            # Nobody reads the answers to these. If a class or a permit's rule is still wrong in the ledger, this
            # node finds that again later, and proposes it anew.
            commands += *self._learned, *self._state.permit_watch.changes.take()
            commands += self._state.strays.notes.take()
            self._learned = []
        commands += self._expiry_notes(ticket)
        if ticket.claims:
            self._next_claim_ms = self._state.now_ms + self._settings.next_claim_ms
        # Each proposal costs all nodes a write to the disk. So settlements alone wait until the proposal before
        # them is answered, as in Nagle's algorithm (RFC 896), or for the next claim (``_awaits_claim``). They do
        # not wait while any open claim in the cluster counts against a scope's limit (``charged``), because other
        # tasks may be waiting for that room.
        if commands or not (self.tickets or self._awaits_claim) or self._ledger.limits.charged:
            settles: list[Command] = []
            for session, settlements, closings in self._closings.gather():
                settles.append(Settle(session, settlements))
                ticket.settles.append(closings)
            commands = settles + commands
        if not commands:
            return False
        number = next(self._numbers)
        self.tickets[number] = ticket
        self._state.effects.append(
            m.Propose(number, tuple(commands), tuple(each.pieces for each in ticket.claims))
        )
        return True

    def _expiry_notes(self, ticket: Ticket) -> list[PutOffExpiry]:
        """Returns the command that saves the new times of postponed tasks, from which their ``expires`` counts. It
        is for the tasks that the ticket claims, and for those whose row in the store is about to lose its time."""
        stored = self._state.store_writer.take_to_note()
        claimed = [piece for claiming in ticket.claims for piece in claiming.pieces]
        commands = self._state.expiry_notes.commands(stored + claimed, self._state.wall_ms)
        if commands:
            ticket.notes_rows = bool(stored)
        elif stored:  # the ledger has got their times meanwhile, or their handler no longer has ``expires``
            self._state.store_writer.noted()
        return commands

    def _admit(self, admitting: Admitting) -> Admit:
        expires_ms = expires_ms_of(self._state, admitting.pieces[0])
        admit = admitting.command(self._ledger, self._state.wall_ms, expires_ms)
        return replace(admit, fingerprints=self._state.later_submits.fingerprints(admitting.pieces))

    def _gather_claims(self) -> tuple[list[Claiming], list[list[TaskSlice]]]:
        """Takes tasks from the lanes. Returns the claims to propose now, and the expired pieces, in one list for
        each command that cancels them.

        A task's id is a number (a *range id*), or 16 bytes, such as the hash of its idempotency key. The two kinds
        are in separate claims. ``Ids`` puts all range ids first, so in a mixed claim the answers would not be in
        the order of the pieces.
        """
        claims: _Claims = {}
        expired: dict[tuple[bool, int], list[TaskSlice]] = {}
        self._gate.begin(self._state.session, self._state.now_ms)
        if not (self._lanes.counts or self._borrower.has_business):
            return [], []
        room = EXPIRED_MAX
        enough: set[str] = set()
        for piece in self._in_turn(enough):
            if has_expired(self._state, piece):
                expired.setdefault((is_keyed(piece), expires_ms_of(self._state, piece)), []).append(piece)
                if (room := room - piece.count) <= 0:
                    enough.add(piece.batch.handler)
                continue
            self._add_to(claims, piece)
            if len(claims) >= CLAIMS_MAX:
                break
        return list(claims.values()), list(expired.values())

    def _in_turn(self, enough: set[str]) -> Iterator[TaskSlice]:
        """Gives out the slots of own and remote workers, and yields what may be claimed now.

        Guests that have arrived are first. Then slots are kept for tasks that other nodes offer, if those are more
        urgent than this node's own. Then come its own tasks, and last any other offered ones. For offered tasks,
        this sends a request (a *wish*), and yields nothing yet.

        The caller adds a handler to ``enough`` when the proposal has reached EXPIRED_MAX expired tasks. After a
        piece of such a handler, its whole lane yields no more, not even tasks of other handlers. And once
        ``enough`` has any handler, the last step (the other offered tasks) is left out."""
        state = self._state
        borrower = self._borrower
        yield from borrower.guests(state.paused, state.now_ms)
        if borrower.heard.has_any and self._lanes.counts:
            state.effects += borrower.wishes(state.session, state.paused, state.now_ms, only_urgent=True)
        yield from self._slot_finder.claims(state.paused, self._gate, state.now_ms, enough)
        if borrower.heard.has_any and not enough:
            state.effects += borrower.wishes(state.session, state.paused, state.now_ms, only_urgent=False)

    def _claims_at_once(self, admits: list[Admitting]) -> list[Claiming]:
        """Claims tasks in the proposal that asks for their permits, which saves an entry of the ledger. This node's
        own pool must have room for them, and no other task may wait in their lane. There must be no remote workers
        and no slots reserved for a queue, because only ``_gather_claims`` takes these into account. Tasks that may
        be merged, or may have to wait for more than their permit, are claimed later."""
        claims: _Claims = {}
        for admitting in admits:
            pieces = admitting.pieces
            if admitting.rule.merges or not self._slot_finder.takes_now(
                pieces, self._gate, self._state.now_ms
            ):
                continue
            for piece in self._line_up.ready_at_once(pieces):
                admitting.is_claimed = True
                self._add_to(claims, piece)
        for claiming in claims.values():
            claiming.is_at_once = True
        return list(claims.values())

    def _claims_of_next(self) -> list[Claiming]:
        """Claims a task that waits for others (``after``) in the proposal that settles those as executed, so that
        each step of a chain needs only one entry of the ledger. No other piece may wait for them: several pieces
        must go through a lane, so that their priorities decide. The task must wait for nothing else. As in
        ``_claims_at_once``, this node's own pool must have room, and there must be no remote workers and no slots
        reserved for a queue."""
        if not self._dependents.tasks or self._ledger.version < AFTER_SINCE:
            return []
        claims: _Claims = {}
        done = [each.piece.ids for each in self._closings if each.result is Result.DONE]
        for piece in self._dependents.take_next(done, self._line_up.may_go_next):
            self._line_up.ready_as_next(piece)
            self._add_to(claims, piece)
        for claiming in claims.values():
            claiming.after = merged([piece.batch.after for piece in claiming.pieces])
        return list(claims.values())

    def _add_to(self, claims: _Claims, piece: TaskSlice) -> None:
        """Adds the tasks to the fitting claim, and counts them against their workers and limits. If their ids are
        in ``_claimed_ids`` already, the tasks wait instead; HELD means "claimed"."""
        scopes = self._gate.scopes(piece.batch.queue, piece.batch.handler)
        lane = self._lanes.of(piece).number if scopes else 0
        lease = piece.seat.lease if piece.seat is not None else 0
        rule = self._lanes.rule_of(piece)
        window_ms = None if rule is None else rule.window_ms
        # How long the tasks may run on after the node's session or the remote worker's lease has expired. Then
        # they are stopped, and are in doubt.
        grace_ms = grace_ms_of(self._state, piece, scopes, rule)
        later_submits = self._state.later_submits
        free, others = self._claimed_ids.take(piece)
        for part in others:
            self._intake.wait(part, self._settings.held_look_ms, Outcome.HELD)
        for part in free:
            part.enter(SliceState.CLAIMING)
            self._lanes.claimed(part)
            self._gate.claimed(lane, scopes, part.count)
            # ``is_compared``: the log may have several submits of these ids, and the ledger's version can tell them
            # apart (node/coordinator/waiting/later_submits.py). Without it, the claim's fingerprints are None, and
            # nothing is compared. ``has_fingerprints``: the claim names a checksum (*fingerprint*) of each task.
            # The ledger keeps the first one that it gets for an id, and refuses any other. The flag is False for
            # tasks that Oncekeeper has numbered itself, unless the ledger has ever had a fingerprint for their
            # number, as when another producer has used it. Their claim has an empty tuple, so the ledger only
            # checks that it knows no fingerprint for their ids.
            is_compared = later_submits.is_compared(part)
            has_fingerprints = is_compared and later_submits.needs_fingerprints(part)
            alike = lane, scopes, is_keyed(part), lease, window_ms, grace_ms, is_compared, has_fingerprints
            claiming = claims.get(alike)
            if claiming is None:
                sort_key = self._gate.shared_sort_key(part.sort_key) if scopes and part.sort_key else (0, 0)
                within_ms = self._gate.start_within_ms(scopes, window_ms or 0)
                claiming = claims[alike] = Claiming(
                    scopes, self._state.now_ms, within_ms, lane, sort_key, lease, rule is not None, grace_ms
                )
            claiming.pieces.append(part)

    def answered(self, number: int, answers: tuple[object, ...]) -> None:
        """Takes the answers to a proposal: one for each command, in the order that ``_propose`` gave them."""
        self._router.route(self.tickets.pop(number), answers)
