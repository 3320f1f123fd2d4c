"""Passes each answer of the *ledger*, the cluster's replicated record of tasks, on to the tasks that it concerns
(no I/O). A *proposal* is the commands that the node sends to the ledger together (node/coordinator/claimer.py). Its
*ticket* lists what was asked, in the order of the commands.

A *claim* asks for the right to run tasks, and a *settlement* tells how their attempt has ended. A *ruling* cancels
tasks, or decides whether an attempt with an unknown result took effect. With the handler's option ``per``, limits
or an order hold for each *value*, such as each customer. A task of such a handler also needs a *permit*. It waits
for that in its value's *line*, and the command that asks for it is an *admit*.

A *piece* is a part of one batch of tasks, or single tasks that the node has joined. A *span* is the ledger's answer
for several ids in a row. A node's registration in the ledger is its *session*, and a remote worker's is its
*lease*. Claims belong to one of these, and both end unless they are renewed.
"""

from __future__ import annotations

from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.pasts import by_past
from oncekeeper.node.coordinator.base.settlements import Closing
from oncekeeper.node.coordinator.base.slices import SliceState, TaskSlice
from oncekeeper.node.coordinator.base.spans import share_out
from oncekeeper.node.coordinator.dead_letters import NEVER_GIVEN_OUT
from oncekeeper.node.coordinator.dispatcher import Dispatcher
from oncekeeper.node.coordinator.in_flight import Claiming, Ticket
from oncekeeper.node.coordinator.intake import Intake
from oncekeeper.node.coordinator.state import CoordinatorState
from oncekeeper.node.coordinator.waiting.admissions import Admitting
from oncekeeper.raft.ledger.answers import Answered, Outcome, Span


class AnswerRouter:
    def __init__(self, state: CoordinatorState, intake: Intake, dispatcher: Dispatcher) -> None:
        self._state = state
        self._lanes = state.lanes  # counts the claimed tasks of each pool of workers
        self._ledger = state.ledger  # this node's replica of the ledger
        self._settings = state.settings
        self._claimed_ids = state.claimed_ids  # the ids that this node has claimed or is claiming
        self._gate = state.gate  # says how much the limits of queues and handlers let this node claim
        self._intake = intake  # gets the tasks that were not granted, and decides where they wait next
        self._line_up = intake.line_up  # queues tasks for a later claim, or for a permit if they lack one
        self._dispatcher = dispatcher
        """Gets the granted tasks for the workers, and the answers to settlements."""

    def route(self, ticket: Ticket, answers: tuple[object, ...]) -> None:
        """``answers``: one for each command of the proposal. Their order is: settlements, rulings, the admits with
        ``goes_first``, claims, and the other admits. Further answers are not read.

        An admit goes first if the proposal also claims its tasks. So does an admit under the option ``unique``, so
        that its tasks can still be merged into an earlier task before that one is claimed."""
        if ticket.claims:
            self._lanes.round_trip.answered(self._state.now_ms - ticket.claims[0].asked_ms)
        rest = iter(answers)
        for closings in ticket.settles:
            self._dispatcher.settle_answered(closings, _spans(next(rest), closings))
        for pieces in ticket.rulings:
            next(rest)
            for piece in pieces:  # whatever the answer, ``back`` looks the tasks up in the ledger again
                self._intake.back(piece)
        early = [(admitting, next(rest)) for admitting in ticket.admits if admitting.goes_first]
        for admitting, answer in early:
            if admitting.is_claimed:  # the answer to their claim, below, decides where these tasks go
                self._state.admissions.answered(admitting, answer, self._state.now_ms)
        for claiming in ticket.claims:
            self._claim_answered(ticket.session, claiming, next(rest))
        late = [(admitting, next(rest)) for admitting in ticket.admits if not admitting.goes_first]
        for admitting, answer in (*early, *late):
            if not admitting.is_claimed:
                self._admit_answered(admitting, answer)
        if ticket.declares:  # the proposal also sets or removes limits that the application declares
            self._gate.declared()
        if ticket.notes_rows:
            self._state.store_writer.noted()

    def _admit_answered(self, admitting: Admitting, answer: object) -> None:
        admitted = []
        spans = self._state.admissions.answered(admitting, answer, self._state.now_ms)
        for piece, span in share_out(admitting.pieces, spans) if spans else ():
            piece.enter(SliceState.SORTING)
            # For an admit, SETTLED means that the task has its permit. LIMITED: no permit is free, or the whole
            # command was refused. UNALLOCATED: the task's id is a number that the cluster has never given out, so
            # ``refuse`` makes it a dead letter (a task that has failed for good).
            if span.outcome is Outcome.SETTLED:
                admitted.append(piece)
            elif span.outcome is Outcome.LIMITED:
                self._line_up.add(piece)
            elif span.outcome is Outcome.UNALLOCATED:
                self._intake.refuse(piece, NEVER_GIVEN_OUT)
            else:
                self._intake.route(piece, span)
        self._intake.admitted(admitted, admitting.rule)

    def _refused(self, claiming: Claiming, piece: TaskSlice, answer: object) -> None:
        """Lets the piece wait again. The whole claim was refused, for example because this node's session has
        ended."""
        if claiming.is_at_once:
            # Admit and claim were sent in one proposal, so the admit may have failed, too. Then the task has no
            # permit. It returns to its line without the pause below, because the later tasks of that line cannot go
            # on without it.
            self._line_up.add(piece)
        elif answer is m.LOG_UNCONFIRMED and self._state.partitions.is_ours(piece):
            # Before tasks start, the node needs two things from the *task log*, which stores the tasks. Both guard
            # against second runs after a *recovery*, a restart of the cluster from a copy of its ledger. A recovery
            # leaves a mark in the log, so the log must confirm that no recovered cluster has replaced ours. And the
            # log must store, for a later recovery, that these tasks may have started. The log has not done that in
            # time, so this node has not sent the claim, or has given it back. Queue the tasks again without the
            # pause below: the next claim waits for the log anyway, and during a pause less urgent tasks would
            # overtake them.
            self._intake.back(piece)
        else:  # ask again after a short pause, as if another node had the claim (HELD)
            self._intake.wait(piece, self._settings.held_look_ms, Outcome.HELD)

    def _closed(self, piece: TaskSlice) -> None:
        """Stops counting the piece as claimed, because its claim was not granted."""
        self._claimed_ids.leave(piece)
        self._lanes.left(piece)

    def _claim_answered(self, session: int, claiming: Claiming, answer: object) -> None:
        count = sum(piece.count for piece in claiming.pieces)
        self._gate.answered(claiming.lane, claiming.scopes, count, self._state.now_ms - claiming.asked_ms)
        if not isinstance(answer, Answered):
            for piece in claiming.pieces:
                self._closed(piece)
                self._refused(claiming, piece, answer)
            return
        asked_ms = self._state.wall_ms - (self._state.now_ms - claiming.asked_ms)  # by the wall clock
        for piece, span in share_out(claiming.pieces, answer.spans):
            if span.outcome is Outcome.GRANTED:
                # ``past``: what the ledger remembers of the earlier attempts of the tasks in ``part``.
                for part, past in by_past(self._ledger, piece):
                    self._dispatcher.granted(part, span, past, session, claiming, asked_ms)
                continue
            self._closed(piece)
            # LIMITED: a limit of rate or concurrency allows no more tasks now, or has just changed, or the task
            # lacks its permit, or is not the next of its value. UNALLOCATED: the id is a number that the cluster
            # has never given out. LAPSED: the session or the remote worker's lease has ended, or was not renewed in
            # time and gets no claims until it is.
            if span.outcome is Outcome.LIMITED:
                self._line_up.add(piece)
                continue
            if span.outcome is Outcome.UNALLOCATED:
                self._intake.refuse(piece, NEVER_GIVEN_OUT)
            elif span.outcome is Outcome.LAPSED:
                self._refused(claiming, piece, answer)
            else:
                piece.enter(SliceState.SORTING)
                self._intake.route(piece, span)


def _spans(answer: object, closings: list[Closing]) -> list[Span]:
    if isinstance(answer, Answered):
        return list(answer.spans)
    # The whole command was refused, so nothing was settled. Answer as if the claims were no longer ours (FENCED).
    # The tasks are then looked up in the ledger again.
    return [Span(sum(closing.piece.count for closing in closings), Outcome.FENCED)]
