"""Decides what one node does with the tasks of its partitions. It does nothing itself (pure).

    log -> ready -> claiming -> running -> closing -> settled -> position moves
             ^         |           |          |
             +------ waiting <-----+----------+      waiting: claimed by another session, or due soon
             +---- store <- deferred      due later, or its queue is paused: the position passes the task,
                                          and the store returns it when it may run (delays.py)
                     suspect -> (testimony, check, policy: suspects.py) -> ready | settled

``on(event)`` returns effects. The node performs them (node/effects/performer.py) and passes their outcomes back as
events. Rules that hold:

- a task is dispatched only under a fence that the ledger granted to the session that is open now;
- this node claims an id at most once at a time (``ClaimedIds`` in node/coordinator/in_flight.py);
- a position moves over a task only when the ledger has the task executed, dead or cancelled, or when the task was
  durably parked, or durably stored until it is due. Settle first, then commit: the reverse order loses the task in
  a crash;
- "executed" is final, but "dead", "cancelled" and "held for a human" are not: somebody may have revived the task or
  ruled on it. Then the task was appended again, and we may read this new copy while our replica of the ledger still
  has the old state. So the coordinator believes these three only after a ``Confirm``;
- one proposal carries all settlements and claims that have gathered, and at most ``proposals_max`` proposals are
  unanswered. So batches are small when the node is idle, and grow under load.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping
from typing import assert_never

import msgspec

from oncekeeper.dedup.ids import TaskId
from oncekeeper.dedup.pasts import PASTS_SINCE, Past
from oncekeeper.log.delay_port import LogPosition, has_no_time
from oncekeeper.log.port import Fetched, Gap
from oncekeeper.message.envelope import BODY_BYTES_MAX, SMALL_BODY_BYTES
from oncekeeper.node.coordinator import messages as m
from oncekeeper.node.coordinator.backlog import Backlog
from oncekeeper.node.coordinator.body_room import BodyRoom, weight_of
from oncekeeper.node.coordinator.dead_letters import (
    Parking,
    UndecodableBatch,
    batch_of,
    notices,
    under_own_ids,
)
from oncekeeper.node.coordinator.delays import (
    DEFERRING_MAX,
    Delays,
    Found,
    due_by_message,
    is_far_retry,
    is_kept,
)
from oncekeeper.node.coordinator.dependents import Dependents, failed_before
from oncekeeper.node.coordinator.due_queue import DueQueue, DueSettings
from oncekeeper.node.coordinator.forwarding import LOOK_MS, Forwarding
from oncekeeper.node.coordinator.in_flight import STUCK_MS, ClaimedIds, Claiming, Ticket, Working
from oncekeeper.node.coordinator.joining import join
from oncekeeper.node.coordinator.lanes import Lanes
from oncekeeper.node.coordinator.learned_classes import SHORT
from oncekeeper.node.coordinator.limit_gate import LimitGate
from oncekeeper.node.coordinator.messages import CoordinatorSettings, LedgerReads, PartitionView
from oncekeeper.node.coordinator.other_apps import OtherApps
from oncekeeper.node.coordinator.partitions import Partitions
from oncekeeper.node.coordinator.pasts import by_past, divided, past_of
from oncekeeper.node.coordinator.second_copies import SecondCopies, may_have_copies
from oncekeeper.node.coordinator.settlements import (
    Closing,
    Closings,
    closings_of,
    end_before_start,
    is_unfit,
    make_work,
)
from oncekeeper.node.coordinator.slices import (
    JoinedSlice,
    SpanReader,
    State,
    TaskSlice,
    gather_ids,
    is_keyed,
    share_out,
)
from oncekeeper.node.coordinator.stops import Stops
from oncekeeper.node.coordinator.suspects import Suspects
from oncekeeper.node.history.model import Attempt
from oncekeeper.raft.ledger.commands import (
    Answered,
    Cancel,
    Claim,
    Command,
    Lost,
    Outcome,
    PutClass,
    Result,
    Settle,
    Span,
)
from oncekeeper.raft.ledger.limits import Scopes
from oncekeeper.worker.messages import Ended, HandlerInfo, Mode, Report

DUE_LOOK_MS = 10_000
EARLY_LOOK_MS = 50
"""A node looks at retries that wait for their time only at multiples of this, and so at many together.

The ledger's clock moves in steps of half a second. Until the step that makes a retry due, its node would otherwise
look at it again and again, down to each millisecond."""
FORGOTTEN = "it is older than the ledger's memory of keyed tasks, so it may have run long ago"
EXPIRED = "its expiry"  # who has cancelled the task, for people
STORES_PAUSED = 2
"""From this version of the ledger on, tasks of paused queues go to the store. Nodes that speak only an older
version do not know how to get them back."""


class Coordinator:
    def __init__(self, ledger: LedgerReads, settings: CoordinatorSettings) -> None:
        self._ledger = ledger
        self._settings = settings
        self.lanes = Lanes(settings)
        self.session = 0
        self._draining = False
        self._numbers = itertools.count(1)
        self._partitions = Partitions(settings)
        self._claimed_ids = ClaimedIds()
        self._tickets: dict[int, Ticket] = {}
        """The proposals without an answer, by number. Numbers grow from one proposal to the next."""
        self._working = Working(self._numbers)
        self._closings = Closings()
        self._unsure: list[TaskSlice] = []
        self._confirming: dict[int, list[TaskSlice]] = {}
        self._other_apps = OtherApps()
        self._forwarding = Forwarding(settings.served, self._numbers)
        self._suspects = Suspects(ledger, settings, self._numbers, self._other_apps)
        self._parking = Parking(self._numbers)
        self._delays: Delays | None = None
        self._dependents = Dependents(ledger, self._partitions)
        self._copies = SecondCopies(ledger, self._partitions, self._numbers)
        self._paused: frozenset[str] = frozenset()
        self._stores_paused = False
        self._stops = Stops(ledger)
        self._effects: list[m.Effect] = []
        self._gate = LimitGate(ledger)
        self._bodies = BodyRoom(settings.bodies_bytes_max)
        self._backlog = Backlog(settings, ledger, self.lanes, self._gate, self._partitions, self._bodies)
        self._learned: list[PutClass] = []
        self._owes_look = False
        self._stuck_look_ms = 0
        self._now_ms = 0
        self._wall_ms = 0
        self.settled_tasks = 0

    # --- events -----------------------------------------------------------------------------------------------

    def on(self, event: m.Event, now_ms: int, wall_ms: int, is_last: bool = True) -> list[m.Effect]:
        """Handles an event, and returns the effects to perform.

        ``now_ms`` is the machine's monotonic clock. ``wall_ms`` is the wall clock, for due times and the history.
        Without ``is_last`` the caller has further events at hand. Then claims wait for those, and share a proposal.
        """
        self._now_ms, self._wall_ms = now_ms, wall_ms
        self._gate.set_clocks(now_ms, wall_ms)
        if self._stops:
            self._stops.look()
        if self._delays is None and self._settings.delays:
            self._delays = Delays(
                self._partitions,
                self._numbers,
                DueQueue(DueSettings(), wall_ms),
                self._dependents,
                self._ledger,
            )
        self._look_at_pauses()
        match event:
            case m.SessionOpened(session):
                self.session = session
                for _, pieces in self._dependents.take_cancels():
                    for piece in pieces:  # somebody may have retried the failed task while we had no session
                        self._back(piece)
            case m.SessionLost():
                self.session = 0
            case m.Assigned(positions, queues, served):
                self._partitions.queues = queues
                self._forwarding.assign(served)
                self._assign(positions)
            case m.HandlersKnown(handlers, slots):
                self.lanes.size(slots)
                if handlers != self.lanes.handlers:  # else only the room of a pool has changed
                    waiting = self.lanes.know(handlers)
                    self._gate.declare(handlers)
                    self._other_apps.forget_unfit()
                    self._suspects.handlers = self.lanes.handlers
                    for piece in waiting:
                        self._back(piece)
            case m.WasRead():
                self._was_read(event)
            case m.MoreToRead(partitions):
                if not self._partitions.more(partitions) and not self._owes_look:
                    return []  # every node is told of every task, so this must be quick
            case m.Answers(ticket, answers):
                self._answered(self._tickets.pop(ticket), answers)
            case m.Reported(reports):
                for report in reports:
                    self._reported(report)
            case m.AsideStored(ticket):
                self._aside_stored(ticket)
            case m.Confirmed(ticket):
                self._confirmed(self._confirming.pop(ticket))
            case (
                m.Deferred()
                | m.DelayedMoved()
                | m.DueLoaded()
                | m.DueFetched()
                | m.DueEnqueued()
                | m.LookedUp()
            ):
                self._stored(event)
            case m.DelaysChanged(partitions):
                self._delays_changed(partitions)
            case m.TasksCancelled(ids):
                self.lanes.cancelled(ids)
                self._dependents.ended(ids)
            case m.TasksEnded(ids):
                self._dependents.ended(ids)
            case m.TaskStopped(task_id):
                self._stops.add(task_id)
            case m.OthersAsked(known):
                self._other_apps.answered(known, now_ms)
            case m.Forwarded(ticket):
                for piece in self._forwarding.moved(ticket):
                    self._settled(piece)
            case m.Tick():
                pass
            case m.Drain():
                self._draining = True
            case _:
                assert_never(event)
        self._owes_look = not is_last
        if is_last:
            self._look()
        effects, self._effects = self._effects, []
        return effects

    def _look(self) -> None:
        for piece in (*self._partitions.due(self._now_ms), *self.lanes.drop_cancelled(self._now_ms)):
            self._back(piece)
        for piece in self._backlog.take_old(self._now_ms, self._wall_ms):
            self._line_up(piece)
        self._look_at_dependents()
        self._look_at_classes()
        self._pump()

    def next_look_ms(self) -> int | None:
        """Returns when the next Tick is needed (monotonic clock), or None if nothing waits for a time."""
        times = [self._partitions.next_due_ms(), self.lanes.next_look_ms(), self._bodies.look_ms]
        # A look that cannot be done now would stay due, and one Tick follow the other.
        if self.session:
            times.append(self._suspects.next_look_ms())
        if self._working:
            times.append(self._stuck_look_ms)
        if self._may_claim:
            times.append(self._gate.look_ms)
        if self._delays is not None:
            times.append(self._delays.next_look_ms(self._now_ms, self._wall_ms))
            times.append(self._dependents.next_look_ms())
        return min((time for time in times if time is not None), default=None)

    def wants(self, read: m.Read) -> bool:
        """Whether this node has owned the partition without a break since it asked for the read."""
        return self._partitions.is_current(read.partition, read.epoch)

    def commit_positions(self) -> dict[int, int]:
        """Returns the positions that moved since the last call.

        The caller asks for them at intervals. A commit after each task would cost a write for each task.
        """
        return self._partitions.moved()

    def delayed_drops(self) -> list[LogPosition]:
        """Returns the rows that the store of delayed tasks may delete, as found since the last call."""
        return self._delays.drops() if self._delays is not None else []

    # --- what is read -----------------------------------------------------------------------------------------

    def _assign(self, positions: Mapping[int, int]) -> None:
        gone = self._partitions.assign(positions)
        if gone:
            self.lanes.take_out(lambda piece: piece.partition in gone)
            self._suspects.drop(gone)
            self._other_apps.forget_unfit()
        self._dependents.assign(self._partitions.epochs())
        if self._delays is not None:
            self._delays.assign()

    def _look_at_pauses(self) -> None:
        """Notices which queues were paused or resumed. A queue that no live node serves counts as paused.

        The waiting tasks of a paused queue go to the store. In memory they would take the room of other queues'
        tasks, and the position could not pass them.
        """
        paused = self._ledger.paused_queues() | self._forwarding.unserved
        stores = self._delays is not None and self._ledger.version >= STORES_PAUSED
        if paused == self._paused and stores == self._stores_paused:
            return
        self._paused = self._partitions.paused = paused
        self._stores_paused = stores
        self._backlog.store = self._delays if stores else None
        if self._delays is not None:
            self._delays.pause(paused)
        if stores:
            for piece in self.lanes.take_out(lambda piece: piece.batch.queue in paused):
                self._line_up(piece)

    def _look_at_classes(self) -> None:
        """Notices how handlers are classed, and which have tasks that do not end."""
        self._learned += self.lanes.learn(self._ledger, self._now_ms)
        if self._now_ms >= self._stuck_look_ms:
            self._stuck_look_ms = self._now_ms + STUCK_MS
            self.lanes.stuck(self._working.stuck(self._now_ms))

    def _line_up(self, piece: TaskSlice) -> None:
        """Queues the piece for a claim, unless it has to wait for other tasks, its queue is paused, or another node
        must run it."""
        if piece.batch.after and self._waits_for_tasks(piece):
            return
        if isinstance(piece, JoinedSlice) and not self._may_join(
            piece
        ):  # the handler or its limits have changed
            piece.turn = None  # each task gets a turn of its own
            for part in piece.unjoined():
                self._line_up(part)
            return
        unfit = self._other_apps.unfit
        for some, past in by_past(self._ledger, piece):
            some.is_apart = past.runs_apart and self.lanes.info(some) is not None
            for part, _ in divided(some, unfit.spans(some.ids)) if unfit else ((some, None),):
                self._line_up_alike(part)

    def _line_up_alike(self, piece: TaskSlice) -> None:
        handler = piece.batch.handler
        is_paused = piece.batch.queue in self._paused and not self._partitions.queues
        is_for_others = bool(handler) and self._is_for_others(piece)
        if handler and not is_for_others:
            if self.lanes.info(piece) is None:
                wait_ms = self._other_apps.wait_ms(handler, self._now_ms)
            else:
                wait_ms = self._other_apps.unfit_wait_ms(handler, piece.ids, self._now_ms)
            if wait_ms:
                self._wait(piece, wait_ms, None)
                return
        if is_paused and self._stores_paused and self._delays is not None:
            self._delays.until_resumed(piece, self._may_have_run(piece))
        elif not is_for_others:
            here, stored = self._backlog.divide(piece)
            if here is not None:
                self.lanes.push(here, self._now_ms, self._gate.since_ms(here, self._wall_ms))
            if stored is not None and self._delays is not None:
                self._delays.until_needed(stored, self._may_have_run(stored))
        elif is_paused or not self._forwarding.forward(piece):
            self._wait(piece, LOOK_MS, None)

    def _waits_for_tasks(self, piece: TaskSlice) -> bool:
        """Whether tasks before the piece are not executed yet. Then it waits, or is cancelled."""
        before = self._dependents.before(piece)
        if before.awaited is not None:
            if piece.row is not None and self._delays is not None:
                self._delays.until_executed(piece, before, self._may_have_run(piece))
            else:
                self._dependents.wait(piece, before, self._now_ms)
            return True
        if before.failed is None:
            return False
        if not piece.is_sure:
            self._doubt_our_replica(piece)  # somebody may have retried the task that failed
            return True
        if piece.batch.if_fails == "run":
            return False
        self._dependents.cancel(piece, before.failed)
        return True

    def _look_at_dependents(self) -> None:
        """Sorts those again whose awaited task has ended, and stores those that wait for long."""
        for piece in self._dependents.freed.take():
            piece.ready_ms = self._wall_ms
            self._back(piece)
        if self._delays is not None:
            for piece in self._dependents.for_store(self._now_ms):
                before = self._dependents.before(piece)
                self._delays.until_executed(piece, before, self._may_have_run(piece))

    def _is_for_others(self, piece: TaskSlice) -> bool:
        """Whether this node was told not to serve the queue of the piece."""
        if self._forwarding.serves(piece.batch.queue) or self._partitions.queues:
            return False
        # Another node could not see how old the task is. So this node claims it, and puts it in doubt. When the
        # doubt is over, the ledger knows the task, and another node may run it.
        if not self._may_have_run(piece):
            return True
        return all(self._ledger.describe(task_id).state != "new" for task_id in piece.ids)

    def _may_have_run(self, piece: TaskSlice) -> bool:
        """Whether the tasks may have run so long ago that the ledger has forgotten it.
        It forgets only keyed ids."""
        return is_keyed(piece) and self._partitions.may_have_run(piece)

    def _was_read(self, event: m.WasRead) -> None:
        if not self._partitions.was_read(event):
            return
        line = self._partitions.read_again(event.partition)
        kept_ms = self._ledger.keys_kept_ms
        old_ms = self._wall_ms - kept_ms if kept_ms else 0
        pieces: list[TaskSlice] = []
        for item in event.items:
            if isinstance(item, Gap):
                if line is None:
                    self._partitions.passed(event.partition, item)
                continue
            if old_ms and isinstance(item, Fetched) and 0 < item.stored_ms < old_ms:
                self._partitions.is_old(item)
            batch = batch_of(item)
            # The wait counts from when the task was stored, not submitted: a retry of a dead task stores it anew.
            since_ms = max(item.stored_ms, batch.due_ms) if isinstance(item, Fetched) else 0
            piece = TaskSlice(
                event.partition, event.epoch, item.base, batch, 0, len(batch), ready_ms=since_ms
            )
            piece.weight = weight_of(batch)
            pieces.append(piece)
        takes_copies = self._partitions.queues and self._delays is not None
        if takes_copies and (doubled := [piece for piece in pieces if may_have_copies(piece)]):
            for piece in doubled:
                self._bodies.add(piece)
            self._effects.append(self._copies.look_up(doubled))
            pieces = [piece for piece in pieces if not may_have_copies(piece)]
        self._take_read(
            list(self._backlog.admit(event.partition, pieces))
            if line is None
            else self._backlog.admit_again(line, event.partition, pieces, event.next_offset)
        )

    def _take_read(self, pieces: list[TaskSlice]) -> None:
        for piece in join(pieces, self._wall_ms, self._may_join):
            self._intake(piece)

    def _may_join(self, piece: TaskSlice) -> bool:
        """Whether nothing depends on when each task of this line was submitted, and on their exact order."""
        queue, handler, info = piece.batch.queue, piece.batch.handler, self.lanes.info(piece)
        if info is None or info.expires_ms or self._may_have_run(piece):
            return False
        return not (self.lanes.is_slow(handler) or self._gate.is_limited(queue, handler))

    def _intake(self, piece: TaskSlice) -> None:
        """Sorts a piece by what the local replica knows. The replica may be behind: the claim's answer decides."""
        piece.is_sure = False
        for part, span in share_out((piece,), self._ledger.classify(piece.ids)):
            if span.outcome in (Outcome.DEAD, Outcome.CANCELLED):
                self._doubt_our_replica(part)
            else:
                self._route(part, span)

    def _doubt_our_replica(self, piece: TaskSlice) -> None:
        """Sorts the piece after a Confirm, because our replica may be behind."""
        piece.enter(State.CONFIRMING)
        self._unsure.append(piece)

    def _back(self, piece: TaskSlice) -> None:
        """Sorts a piece again that has waited. If it came from the store, it is first fetched from there again,
        because somebody may have rescheduled it meanwhile."""
        if piece.row is None or self._delays is None:
            piece.enter(State.SORTING)
            self._intake(piece)
        else:
            self._delays.again(piece)

    def _stored(
        self,
        event: m.Deferred | m.DelayedMoved | m.DueLoaded | m.DueFetched | m.DueEnqueued | m.LookedUp,
    ) -> None:
        """Handles an answer of the store of delayed tasks."""
        if self._delays is None:
            return
        match event:
            case m.Deferred(ticket):
                for piece in self._delays.deferred(ticket):
                    self._doubt_our_replica(piece)
            case m.DelayedMoved(ticket):
                self._delays.moved(ticket)
            case m.DueLoaded():
                self._delays.loaded(event)
            case m.DueEnqueued():
                self._take_due(self._delays.enqueued(event))
            case m.DueFetched():
                self._take_due(self._delays.fetched(event))
            case m.LookedUp(ticket) if ticket in self._copies:
                firsts, others = self._copies.looked_up(event)
                self._take_read(firsts)
                for piece in others:
                    self._doubt_our_replica(piece)
            case m.LookedUp():
                for piece in self._delays.looked_up(event):
                    self._line_up(piece)

    def _take_due(self, due: list[Found]) -> None:
        for found in due:
            row, item = found.row, found.item
            batch = batch_of(item)
            piece = TaskSlice(row.partition, found.epoch, row.offset, batch, 0, row.count, row)
            if not has_no_time(row.due_ms):
                piece.ready_ms = row.due_ms
            piece.weight = weight_of(batch)
            if self._backlog.admit_due(piece):
                self._intake(piece)
            elif self._delays is not None:
                self._delays.until_needed(piece, self._may_have_run(piece))

    def _delays_changed(self, partitions: frozenset[int]) -> None:
        if self._delays is None:
            return
        for piece in self.lanes.take_out(lambda piece: piece.is_delayed and piece.partition in partitions):
            self._delays.again(piece)
        # These waited because a reschedule had paused them in the ledger. It may have changed nothing.
        for piece in self._partitions.take_early(partitions):
            self._back(piece)
        self._delays.changed(partitions)

    def _settled(self, piece: TaskSlice) -> None:
        """The position may pass the piece: the ledger has it executed, dead or cancelled, or it was parked."""
        if piece.row is None:
            self._partitions.settled(piece)
        elif self._delays is not None:
            self._delays.settled(piece)

    def _confirmed(self, pieces: list[TaskSlice]) -> None:
        """Sorts pieces after a Confirm: what our replica says of them now is newer than our reading of them."""
        if self._delays is not None:
            pieces = [piece for piece in pieces if not self._delays.confirmed(piece)]
        for piece in [rest for each in pieces for rest in self._copies.confirmed(each)]:
            piece.enter(State.SORTING)
            for part, span in share_out((piece,), self._ledger.classify(piece.ids)):
                if span.outcome is Outcome.SUSPECT:
                    self._confirmed_suspects(part)
                else:
                    part.is_sure = True
                    self._route(part, span)

    def _confirmed_suspects(self, piece: TaskSlice) -> None:
        at = 0
        for count, suspect in self._ledger.suspicions(piece.ids):
            part = piece.part(at, count)
            at += count
            if suspect is not None and suspect.held_by:
                self._settled(part)  # it was parked before the ledger held it for a human
            else:
                self._back(part)

    def _route(self, piece: TaskSlice, span: Span) -> None:
        if self._delays is not None and self._is_for_store(piece, span):
            early_ms = self._wall_ms + span.detail if span.outcome is Outcome.EARLY else 0
            self._delays.hand_on(piece, max(early_ms, due_by_message(piece)))
            return
        match span.outcome:
            case Outcome.NEW | Outcome.UNALLOCATED | Outcome.GRANTED:
                # UNALLOCATED may only mean that this replica is behind. The answer to the claim is final.
                wait_ms = due_by_message(piece) - self._wall_ms
                if wait_ms > 0:
                    # Look again after DUE_LOOK_MS at the latest:
                    # the wall clock may be wrong now, and set right soon.
                    self._wait(piece, min(wait_ms, DUE_LOOK_MS), Outcome.NEW)
                elif piece.row is None and piece.is_delayed and self._delays is not None:
                    self._delays.look_up(piece)
                else:
                    self._line_up(piece)
            case Outcome.EXECUTED | Outcome.DEAD | Outcome.CANCELLED:
                # A dead task was parked before it was settled, so the position may pass it.
                self._settled(piece)
                # A former owner may have written a row. On Kafka the row at this place may be another task's.
                if self._delays is not None and due_by_message(piece) and not self._partitions.queues:
                    self._delays.ended(piece)
            case Outcome.SUSPECT:
                self._suspects.add(piece, span.fence, self._now_ms)
            case Outcome.EARLY:
                due_ms = self._now_ms + max(1, span.detail)
                look_ms = -(-due_ms // EARLY_LOOK_MS) * EARLY_LOOK_MS
                self._partitions.wait(piece, look_ms, Outcome.EARLY)
            case _:  # claimed by a live session, or an outcome that may be different at the next look
                self._wait(piece, self._settings.held_look_ms, Outcome.HELD)

    def _is_for_store(self, piece: TaskSlice, span: Span) -> bool:
        if span.outcome is Outcome.EARLY and is_far_retry(span.detail):
            return True
        closed = span.outcome in (Outcome.EXECUTED, Outcome.DEAD, Outcome.CANCELLED)
        if piece.row is not None or closed or not is_kept(piece.batch):
            return False
        # A row in the store proves that its task has not run. So a task that may have run must not get a row.
        return due_by_message(piece) > self._wall_ms or not self._may_have_run(piece)

    def _wait(self, piece: TaskSlice, wait_ms: int, why: Outcome | None) -> None:
        self._partitions.wait(piece, self._now_ms + wait_ms, why)

    # --- asking the ledger ------------------------------------------------------------------------------------

    def _pump(self) -> None:
        self._effects.extend(self._suspects.look(self._now_ms, self.session))
        self._effects.extend(self._forwarding.moves())
        self._effects.extend(self._suspects.unsure.take())
        if unknown := self._other_apps.to_ask():
            self._effects.append(m.AskOthers(unknown))
        for piece in self._suspects.returned.take():
            self._back(piece)
        self._park_held()
        if self._unsure and not self._confirming:
            number = next(self._numbers)
            self._confirming[number], self._unsure = self._unsure, []
            self._effects.append(m.Confirm(number))
        while self._may_propose and self._propose():
            pass
        self._read_more()

    @property
    def _may_propose(self) -> bool:
        return len(self._tickets) < self._settings.proposals_max

    @property
    def _may_claim(self) -> bool:
        return bool(self.session) and not self._draining and self._may_propose

    def _propose(self) -> bool:
        """Proposes all that has gathered, in one proposal. Returns False if there was nothing to propose now."""
        ticket = Ticket(self.session)
        commands: list[Command] = []
        for rule, pieces in self._suspects.rulings():
            commands.append(rule)
            ticket.rulings.append(pieces)
        if self._may_claim:
            revision = self._ledger.limits.revision
            claims, expired = self._gather_claims()
            for by, pieces in (*((EXPIRED, some) for some in expired), *self._dependents.take_cancels()):
                commands.append(Cancel(gather_ids(pieces), by))
                ticket.rulings.append(pieces)
            for claiming in claims:
                ids = gather_ids(claiming.pieces)
                limited = claiming.scopes, revision, claiming.start_within_ms, claiming.lane, *claiming.turn
                commands.append(Claim(self.session, ids, 0, *limited))
                ticket.claims.append(claiming)
            declared = self._gate.declarations()
            ticket.declares = len(declared)
            commands += declared
            commands += self._learned  # the answers do not matter
            self._learned = []
        # Each proposal costs all nodes a write to the disk. So settlements alone wait until the proposal before
        # them is answered, as in Nagle's algorithm (RFC 896). But a limit may wait for the end of a task.
        if commands or not self._tickets or self._ledger.limits.charged:
            settles: list[Command] = []
            for session, settlements, closings in self._closings.gather():
                settles.append(Settle(session, settlements))
                ticket.settles.append(closings)
            commands = settles + commands
        if not commands:
            return False
        number = next(self._numbers)
        self._tickets[number] = ticket
        self._effects.append(m.Propose(number, tuple(commands), tuple(each.pieces for each in ticket.claims)))
        return True

    def _gather_claims(self) -> tuple[list[Claiming], list[list[TaskSlice]]]:
        """Takes from the lanes what may be claimed now, and what has expired.

        Range ids and keyed ids are in separate claims. ``Ids`` puts all range ids first, so in a mixed claim the
        answers would not be in the order of the pieces.
        """
        claims: dict[tuple[int, Scopes, bool], Claiming] = {}
        expired: dict[bool, list[TaskSlice]] = {}
        self._gate.begin(self.session, self._now_ms)
        for piece in self.lanes.claims(self._paused, self._gate, self._now_ms):
            if self._has_expired(piece):
                expired.setdefault(is_keyed(piece), []).append(piece)
                continue
            scopes = self._gate.scopes(piece.batch.queue, piece.batch.handler)
            lane = self.lanes.of(piece).number if scopes else 0
            free, others = self._claimed_ids.take(piece)
            for part in others:
                self._wait(part, self._settings.held_look_ms, Outcome.HELD)
            for part in free:
                part.enter(State.CLAIMING)
                self.lanes.claimed(part)
                self._gate.claimed(lane, scopes, part.count)
                alike = lane, scopes, is_keyed(part)
                claiming = claims.get(alike)
                if claiming is None:
                    turn = self._gate.shared_turn(part.turn) if scopes and part.turn else (0, 0)
                    claiming = claims[alike] = Claiming(
                        scopes, self._now_ms, self._gate.start_within_ms(scopes), lane, turn
                    )
                claiming.pieces.append(part)
        return list(claims.values()), list(expired.values())

    def _has_expired(self, piece: TaskSlice) -> bool:
        info = self.lanes.info(piece)
        if info is None or not info.expires_ms:
            return False
        since_ms = max(piece.batch.submitted_ms, piece.batch.due_ms)
        if piece.batch.due_ms and piece.row is not None and not has_no_time(piece.row.due_ms):
            since_ms = max(since_ms, piece.row.due_ms)  # it may have been rescheduled
        return 0 < since_ms < self._wall_ms - info.expires_ms

    def _answered(self, ticket: Ticket, answers: tuple[object, ...]) -> None:
        rest = iter(answers)
        for closings in ticket.settles:
            self._settle_answered(closings, _spans(next(rest), closings))
        for pieces in ticket.rulings:
            next(rest)
            for piece in pieces:  # the answer does not matter: the ledger's state is read again
                self._back(piece)
        for claiming in ticket.claims:
            self._claim_answered(ticket.session, claiming, next(rest))
        if ticket.declares:
            self._gate.declared()

    def _unclaimed(self, pieces: list[TaskSlice]) -> None:
        for piece in pieces:
            self._closed(piece)
            self._wait(piece, self._settings.held_look_ms, Outcome.HELD)

    def _closed(self, piece: TaskSlice) -> None:
        """This node has no claim on the piece any more."""
        self._claimed_ids.leave(piece)
        self.lanes.left(piece)

    def _claim_answered(self, session: int, claiming: Claiming, answer: object) -> None:
        count = sum(piece.count for piece in claiming.pieces)
        self._gate.answered(claiming.lane, claiming.scopes, count, self._now_ms - claiming.asked_ms)
        if not isinstance(answer, Answered):
            self._unclaimed(claiming.pieces)
            return
        for piece, span in share_out(claiming.pieces, answer.spans):
            if span.outcome is Outcome.GRANTED:
                for part, past in by_past(self._ledger, piece):
                    self._granted(part, span, past, session, claiming.start_by_ms)
                continue
            self._closed(piece)
            if span.outcome is Outcome.LIMITED:
                self._line_up(piece)
                continue
            if span.outcome is Outcome.UNALLOCATED:
                for stray, reason in map(under_own_ids, piece.unjoined()):
                    self._put_aside("dead", stray, reason)
            elif span.outcome is Outcome.LAPSED:
                self._wait(piece, self._settings.held_look_ms, Outcome.HELD)
            else:
                piece.enter(State.SORTING)
                self._route(piece, span)

    def _granted(self, piece: TaskSlice, span: Span, past: Past, session: int, start_by_ms: int) -> None:
        info = self.lanes.info(piece)
        closing = Closing(piece, span.fence, session, span.detail, self._wall_ms)
        if session != self.session or self._draining:
            # Tell the ledger that it never started. Then the next node can claim it at once, without evidence.
            self._closings.append(closing.ended(Result.RELEASED))
        elif (
            info is None
            and piece.batch.handler
            and self._other_apps.wait_ms(piece.batch.handler, self._now_ms)
        ):
            # The application has lost the handler since we asked for the claim, and another node may have it.
            self._closings.append(closing.ended(Result.RELEASED))
        elif info is None:
            if isinstance(piece.batch, UndecodableBatch):
                reason = piece.batch.reason
            else:
                reason = f"handler={piece.batch.handler!r} is not registered by the application"
            self._dead(closing, reason)
        elif reason := end_before_start(span.detail, past, info, self._settings.lost_attempts_max):
            self._dead(closing, reason)
        elif span.detail == 1 and self._may_have_run(piece):
            closing.error = FORGOTTEN
            self._closings.append(closing.doubted(Lost.UNKNOWN))  # evidence decides, as for every suspect
        else:
            self._dispatch(piece, span, info, start_by_ms)

    def _dispatch(self, piece: TaskSlice, span: Span, info: HandlerInfo, start_by_ms: int) -> None:
        s, lane = self._settings, self.lanes.of(piece)
        chunk = lane.chunk(info.name, s.work_ms, s.work_tasks_max, self._now_ms)
        runs_apart = info.kind != "pulled" and past_of(self._ledger, piece).runs_apart
        if info.kind == "isolated" or runs_apart:
            chunk = 1  # each in a process of its own, and not one after the other
        elif info.kind == "pulled":
            chunk = s.work_tasks_max  # programs fetch any number of them, also single ones
        work = msgspec.structs.replace(
            make_work(0, Mode.RUN, piece, span.fence, span.detail, info),
            is_long=lane.length(info.name) != SHORT,
            start_by_ms=start_by_ms,
            weight=self._gate.weight(piece.batch.queue),
            failed=failed_before(self._ledger, piece.batch),
            computes=self.lanes.computes(info.name),
            runs_apart=runs_apart,
        )
        self._effects.extend(
            self._working.hand_over(piece, work, self.session, chunk, self._now_ms, self._wall_ms)
        )

    # --- what workers report ----------------------------------------------------------------------------------

    def _reported(self, report: Report) -> None:
        if self._suspects.reported(report, self._now_ms):
            return
        self.lanes.ended(self._working.piece(report), report, self._now_ms)
        for closing, ended in self._working.reported(report, self._now_ms):
            self._ended(closing, ended)

    def _ended(self, closing: Closing, ended: Ended) -> None:
        if ended is Ended.NOT_STARTED:
            self._not_started(closing)
            return
        info = self.lanes.last_info(closing.piece)
        # Now, and not when it is settled: the ledger may be slow, and the workers are free.
        self.lanes.left(closing.piece)
        if is_unfit(closing, ended, info) and self._other_apps.leaves(closing.piece.ids):
            self._closings.append(closing.ended(Result.RELEASED))
            return
        past = past_of(self._ledger, closing.piece) if self._ledger.version >= PASTS_SINCE else None
        for each in closings_of(closing, ended, info, past):
            if each.result is Result.DEAD:
                self._dead(each, each.error)
            else:
                self._closings.append(each)

    def _not_started(self, closing: Closing) -> None:
        info = self.lanes.info(closing.piece)
        self._effects.append(m.Release(closing.number, closing.number_at, closing.piece.count))
        is_too_late = 0 < closing.start_by_ms <= self._now_ms
        is_ours = closing.session == self.session and not self._draining
        is_ours = is_ours and self._partitions.is_ours(closing.piece)
        if info is not None and is_ours and not is_too_late and not self._stops.holds(closing.piece):
            # The claim is still valid, so another worker gets the tasks under the same fence.
            self._dispatch(
                closing.piece,
                Span(closing.piece.count, Outcome.GRANTED, closing.fence, closing.attempt),
                info,
                closing.start_by_ms,
            )
        else:
            closing.number = 0  # released above
            self._closings.append(closing.ended(Result.RELEASED))

    def _dead(self, closing: Closing, reason: str) -> None:
        """Parks the tasks; they are settled as dead once they are stored.

        The reverse order could leave a dead letter without its message in a crash.
        """
        closing.error = closing.error or reason
        self._put_aside("dead", closing.ended(Result.DEAD), reason)

    def _put_aside(self, kind: str, put: Closing | TaskSlice, reason: str) -> None:
        piece = put.piece if isinstance(put, Closing) else put
        # The notice must be stored in any case, and Kafka's topic for it may not take a large one.
        bytes_max = SMALL_BODY_BYTES if self._partitions.queues else BODY_BYTES_MAX
        told = notices(kind, piece, reason, self.lanes.handlers, self._wall_ms, bytes_max)
        self._effects.append(self._parking.put(kind, put, reason, self._wall_ms, told))

    def _aside_stored(self, ticket: int) -> None:
        stored = self._parking.stored(ticket)
        if isinstance(stored, Closing):
            self._closings.append(stored)
        # After a suspect was parked, the ruling "held" is proposed, and the position passes the suspect later.
        elif not self._suspects.parked(stored):
            self._settled(stored)

    def _park_held(self) -> None:
        for piece, reason in self._suspects.to_park.take():
            self._put_aside("suspect", piece, reason)
        for piece in self._suspects.held.take():
            self._doubt_our_replica(piece)

    def _settle_answered(self, closings: list[Closing], spans: list[Span]) -> None:
        reader = SpanReader(spans)
        ended: list[Attempt] = []
        for closing in closings:
            parts = reader.take(closing.piece)
            self._claimed_ids.leave(closing.piece)
            if closing.number:
                self._effects.append(m.Release(closing.number, closing.number_at, closing.piece.count))
            else:  # no worker has run it, so ``_ended`` did not count it
                self.lanes.left(closing.piece)
            late = any(span.outcome is not Outcome.SETTLED for _, span in parts)
            if closing.result is not Result.RELEASED:
                ended.append(closing.for_history(self._settings.node, late))
            for piece, span in parts:
                self._closed_as(piece, closing, span)
        if ended:
            self._effects.append(m.Remember(tuple(ended)))

    def _closed_as(self, piece: TaskSlice, closing: Closing, span: Span) -> None:
        if span.outcome is Outcome.SETTLED and closing.result in (Result.DONE, Result.DEAD):
            self.settled_tasks += piece.count
            self._settled(piece)
        elif span.outcome is Outcome.SETTLED and closing.result is Result.RETRY:
            if self._delays is not None and is_far_retry(closing.delay_ms):
                self._delays.hand_on(piece, self._wall_ms + closing.delay_ms)
            else:
                self._wait(piece, closing.delay_ms, Outcome.EARLY)
        elif self._partitions.is_ours(piece):
            self._back(piece)  # a suspect, released, lapsed or fenced: ask the ledger again

    # --- reading on -------------------------------------------------------------------------------------------

    def _read_more(self) -> None:
        is_open = bool(self.session and not self._draining and self.lanes.handlers)
        self._bodies.look(self.in_hand, self._now_ms)
        room = self._backlog.free() - self._forwarding.tasks - self._copies.tasks
        if self._delays is not None:
            if is_open:
                self._delays.fetch_left(self._backlog.wanted_from_store)
            self._effects.extend(self._delays.look(self._now_ms, self._wall_ms, is_open, room))
            room -= self._delays.tasks
            is_open = is_open and self._delays.tasks < DEFERRING_MAX
        if is_open:
            self._effects.extend(
                self._partitions.reads(room, self._backlog.needs, self._backlog.wanted_from_log)
            )

    # --- what people see --------------------------------------------------------------------------------------

    @property
    def idle(self) -> bool:
        """Whether no task of this node is running, being settled or being stored."""
        writing = self._delays is not None and self._delays.is_writing
        writing = writing or self._forwarding.tasks > 0
        return not (self._working or self._tickets or self._closings or self._parking or writing)

    @property
    def has_dependents(self) -> bool:
        """Whether tasks wait here for others, so that the node must tell which tasks end."""
        return bool(self._dependents)

    @property
    def running_tasks(self) -> int:
        return len(self._claimed_ids)

    @property
    def unserved_queues(self) -> frozenset[str]:
        """The queues of tasks that this node has read, and that no live node serves."""
        return self._forwarding.unserved

    def where(self, task_id: TaskId) -> str:
        """Returns what this node does with an open task now, as the end of a sentence; "" if it has not read it.

        Goes through all slices that the node has in hand, as ``partition_views`` does.
        """
        found = next((piece for piece in self.in_hand() if piece.holds(task_id)), None)
        return found.state.value if found is not None else ""

    def in_hand(self) -> Iterator[TaskSlice]:
        """Yields all slices that this node has in memory."""
        yield from (piece for piece, _ in self._partitions.waiting())
        yield from self.lanes.waiting()
        yield from self._suspects.pieces()
        yield from self._delays.on_their_way() if self._delays is not None else ()
        yield from self._closings.pieces()
        for ticket in self._tickets.values():
            yield from ticket.pieces()
        yield from self._parking.pieces()
        yield from self._forwarding.pieces()
        yield from self._dependents.pieces()
        yield from self._copies.pieces()
        yield from itertools.chain(self._unsure, *self._confirming.values())
        # After the others: this slice stays whole until the last of its tasks has ended.
        yield from self._working.pieces()

    def partition_views(self) -> list[PartitionView]:
        ready = (
            *self.lanes.waiting(),
            *self._forwarding.pieces(),
            *self._dependents.pieces(),
            *self._copies.pieces(),
        )
        doubted = self._suspects.pieces()
        if self._delays is None:
            return self._partitions.views(ready, (), doubted, {}, {})
        kept, in_hand = self._delays.on_their_way(), self._delays.in_hand()
        return self._partitions.views(ready, kept, doubted, in_hand, self._delays.left.tasks)

    @property
    def newest_ticket(self) -> int:
        """The number of the newest proposal without an answer, for ``answered_up_to``."""
        return max(self._tickets, default=0)

    def answered_up_to(self, ticket: int) -> bool:
        """Whether the ledger has answered all proposals up to this one."""
        return min(self._tickets, default=ticket + 1) > ticket


def _spans(answer: object, closings: list[Closing]) -> list[Span]:
    if isinstance(answer, Answered):
        return list(answer.spans)
    # The whole command was refused, so nothing was settled. FENCED makes the coordinator ask the ledger again.
    return [Span(sum(closing.piece.count for closing in closings), Outcome.FENCED)]
