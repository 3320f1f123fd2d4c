"""Lends ready tasks to a node that asks for them, and watches them until they end or come back (no I/O).

A loan promises nothing: the task stays this node's, and stays in its memory. The node only leaves it alone for a
moment, and then reads in the *ledger* (the cluster's replicated record of tasks) what has become of it. Nobody
reports back. A loan cannot make a task run twice, because either node must first *claim* it in the ledger, which
grants only one claim at a time.

A *wish* is another node's request for tasks of one queue and handler. A *piece* is a part of one batch of tasks, or
single tasks that the node has joined. The outcome HELD means that a node or remote worker has claimed them. NEW
means that they may be claimed, for a first or a later attempt. UNALLOCATED means that our replica does not know
their ids as given out, perhaps because it lags.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Iterator
from typing import Final, NamedTuple

from oncekeeper.message.flows import order_of
from oncekeeper.node.coordinator.base.loans import LOAN_MS, LentTasks, Loan, Wish, code_of
from oncekeeper.node.coordinator.base.pasts import divided
from oncekeeper.node.coordinator.base.slices import SliceState, TaskSlice
from oncekeeper.node.coordinator.base.spans import share_out
from oncekeeper.node.coordinator.intake import Intake
from oncekeeper.node.coordinator.scheduling.limit_gate import ANSWER_TIME_FACTOR
from oncekeeper.node.coordinator.state import CoordinatorState
from oncekeeper.raft.ledger.answers import Outcome, Span
from oncekeeper.raft.ledger.steering import STEERING_SINCE

LOAN_BYTES_MAX: Final = 1 << 20
"""No further task is added to a loan once it has so many bytes. The tasks' arguments count. So does the text that
some tasks carry with ``after`` (the tasks that they wait for): it records the order in which those were named, and
may be long."""
KEPT_MAX: Final = 64
"""The search for a loan's tasks stops once it has passed over so many pieces that may not be lent, or so many that
can no longer be claimed."""
LOOK_MS_MIN: Final = 50
LOOK_MS_MAX: Final = 250
"""With LOOK_MS_MIN: the bounds of the wait until a lent task is next looked up in the ledger. The wait is a quarter
of the loan's age, and its end is rounded down to a multiple of LOOK_MS_MIN."""


class _LentAt(NamedTuple):
    """When a piece was lent."""

    ms: int  # by the monotonic clock
    applied_index: int
    """The index of the last entry of the ledger that our replica had applied then. An attempt that a later entry
    has granted counts as the borrower's. If it fails, this node times the wait for the retry (``_take_back``)."""


class Lender:
    def __init__(self, state: CoordinatorState, intake: Intake) -> None:
        self._state = state  # what all parts of the coordinator share, such as the time and the partitions
        self._ledger = state.ledger  # this node's replica, which may lag
        self._lanes = state.lanes  # the ready tasks, in one *lane* for each pool of workers
        self._intake = intake
        """Gets the tasks that have come back or ended, and decides what happens to them next."""
        self._serials = itertools.count()
        """Orders the pieces that are due for a look at the same time."""
        self._lent: list[tuple[int, int, _LentAt, TaskSlice]] = []
        """The lent pieces: a heap of (when to look at it, serial, when it was lent, piece), by the monotonic
        clock."""

    def pieces(self) -> list[TaskSlice]:
        return [piece for _, _, _, piece in self._lent if self._state.partitions.is_ours(piece)]

    def next_look_ms(self) -> int | None:
        return self._lent[0][0] if self._lent else None

    # --- lending ------------------------------------------------------------------------------------------------

    def lend(self, wish: Wish) -> Loan:
        """Answers a wish with a loan: some tasks, and what else this node offers now. The loan has no tasks if this
        node's *session* (its registration in the ledger; 0: it has no valid one) is not the one that offered them.
        It also has none if the queue is paused, or this node lacks the handler. Nor if ``wish.code`` shows that the
        two nodes differ in the handler's parameters, in its option ``per``, or in the format of tasks."""
        state = self._state
        info = self._lanes.handlers.get(wish.handler)
        is_ours = wish.session == state.session != 0 and wish.queue not in state.paused
        tasks = []
        if is_ours and info is not None and code_of(info) == wish.code:
            for piece in self._take(wish):
                assert piece.sort_key is not None
                waited_ms = state.now_ms - piece.sort_key[0]
                piece.enter(SliceState.LENT)
                self._follow(piece, _LentAt(state.now_ms, self._ledger.applied_index))
                tasks += [LentTasks.of(part, waited_ms) for part in piece.unjoined()]
        return Loan(tuple(tasks), state.offering.for_loan(state.paused, state.now_ms))

    def _take(self, wish: Wish) -> Iterator[TaskSlice]:
        """Takes the tasks to lend out of their lane, in their order. With ``wish.waited_ms``, only those that have
        waited at least so long. The wait counts from ``sort_key[0]``: the time since which a task is ready
        (monotonic clock), minus a huge amount for each level of urgency, as from a priority."""
        now_ms = self._state.now_ms
        count = wish.count
        room = LOAN_BYTES_MAX
        kept: list[TaskSlice] = []
        gone: list[TaskSlice] = []
        while count and room > 0 and len(kept) < KEPT_MAX and len(gone) < KEPT_MAX:
            if (found := self._lanes.first_stream(wish.queue, wish.handler)) is None:
                break
            lane, stream = found
            if wish.waited_ms is not None and now_ms - stream.sort_key[0] < wish.waited_ms:
                break
            taken = lane.waiting.give_away(stream, _fitting(stream.pieces[0], count, room))
            for piece, span in share_out((taken,), self._ledger.classify(taken.ids)):
                if span.outcome not in (Outcome.NEW, Outcome.UNALLOCATED):
                    gone.append(piece)  # as when an earlier borrower has claimed it late, or it was cancelled
                elif span.outcome is Outcome.NEW and self._may_lend(piece):
                    count -= piece.count
                    room -= sum(map(len, piece.bodies)) + len(order_of(piece.batch.after))
                    yield piece
                else:
                    kept.append(piece)
        for piece in kept:
            self._lanes.push(piece, now_ms)
        for piece in gone:
            self._intake.back(piece)

    def _may_lend(self, piece: TaskSlice) -> bool:
        """A task may be so old that the ledger has forgotten whether it ran. Then this node does not start it, but
        puts it *in doubt*: it waits until a person or the handler's option ``on_doubt`` decides whether it runs. A
        borrower might not see that the task is so old, so such tasks are not lent."""
        if self._state.partitions.may_have_run(piece):
            return False
        # A delayed task may be rescheduled while it is lent. Before ledger version STEERING_SINCE, only the table
        # of waiting tasks has the new time. A borrower does not read that table, so it would run the task early.
        return not piece.is_delayed or self._ledger.version >= STEERING_SINCE

    # --- following ----------------------------------------------------------------------------------------------

    def _follow(self, piece: TaskSlice, lent: _LentAt) -> None:
        now_ms = self._state.now_ms
        wait_ms = min(max((now_ms - lent.ms) // 4, LOOK_MS_MIN), LOOK_MS_MAX)
        look_ms = (now_ms + wait_ms) // LOOK_MS_MIN * LOOK_MS_MIN  # so that many share a look
        heapq.heappush(self._lent, (look_ms, next(self._serials), lent, piece))

    def poll(self) -> None:
        while self._lent and self._lent[0][0] <= self._state.now_ms:
            _, _, lent, whole = heapq.heappop(self._lent)
            if self._state.partitions.is_ours(whole):  # else the next owner reads it again
                for piece, span in share_out((whole,), self._ledger.classify(whole.ids)):
                    self._look_at(piece, span, lent)

    def _look_at(self, piece: TaskSlice, span: Span, lent: _LentAt) -> None:
        state = self._state
        # Whether the borrower may still claim the tasks. It has LOAN_MS to ask, and the ledger needs some time to
        # answer (``answer_ms``: how long its slowest recent answers took). After that, unclaimed tasks are taken
        # back.
        is_early = state.now_ms < lent.ms + LOAN_MS + ANSWER_TIME_FACTOR * state.gate.answer_ms
        # With HELD, ``span.detail`` is the number under which the claim's holder is registered in the ledger. If
        # that is a remote worker that this node reaches, the ``else`` branch takes the task back. This node then
        # asks that worker for its report, because the borrower may be gone.
        if span.outcome is Outcome.HELD and span.detail not in state.fleet.workers:
            piece.enter(SliceState.HELD)
            self._follow(piece, lent)
        elif span.outcome is Outcome.NEW and piece.state is SliceState.LENT and is_early:
            self._follow(piece, lent)
        elif span.outcome is Outcome.EXECUTED:
            self._intake.sort_now((piece,))
        else:
            # The tasks come back. ``sort_key`` is their place among the waiting tasks. NEW tasks keep it, and all
            # others lose it. A retry that is due is NEW, too, but loses its place, even if it failed before the
            # loan. A piece has only one place, so one retry costs all its tasks theirs. ``retries`` returns pairs
            # of (how many tasks, whether their last attempt has failed without ever being in doubt).
            if span.outcome is not Outcome.NEW or any(each for _, each in self._ledger.retries(piece.ids)):
                piece.sort_key = None
            self._take_back(piece, lent)

    def _take_back(self, piece: TaskSlice, lent: _LentAt) -> None:
        """Tasks that have failed at the borrower wait for their retry by this node's clock, as if they had failed
        here. The ledger's clock moves in steps, so by that alone they could start early. This node does not time
        that wait if a person has changed their due time (a *reschedule*), or has tried to."""
        for part, wait_ms in divided(piece, self._ledger.retry_waits(piece.ids, lent.applied_index)):
            if wait_ms and not self._ledger.has_reschedules(part.ids):
                part.enter(SliceState.SORTING)
                self._intake.retry_after(part, wait_ms)
            else:
                self._intake.back(part)


def _fitting(piece: TaskSlice, count: int, room: int) -> int:
    """Returns how many of the first ``count`` tasks it takes to fill ``room`` bytes; ``count`` if they do not."""
    sizes = itertools.accumulate(map(len, piece.batch.bodies[piece.at : piece.at + min(count, piece.count)]))
    return next((at for at, size in enumerate(sizes, 1) if size >= room), count)
