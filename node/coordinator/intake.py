"""Decides from the ledger's record of each task that was read (node/coordinator/reading.py) where it goes next (no
I/O).

``sort`` routes each piece by what our replica of the *ledger* (the cluster's replicated record of tasks) says of
it: it has ended, it is in doubt, it waits for a time, or it is due. node/coordinator/line_up.py queues those that
are due for a *claim*, the ledger's grant to run them, and node/coordinator/store_choice.py says which wait in the
store. A piece that has waited, or that the ledger has refused, comes ``back`` and is sorted again. So are some
waiting pieces when handlers or workers change. A *guest* (a task that another node has lent) is forgotten instead,
because the lending node still has it.

A *piece* is a part of one batch of tasks, or single tasks that the node has joined. The *store* is a table beside
the log, in which waiting tasks have *rows*; ``piece.row`` is set for tasks that came from there. A partition's
*position* is the offset at which its next owner would begin to read, so it passes only tasks that have ended, are
skipped as repeated submits, or are on disk elsewhere. A *lane* has the tasks that wait for one pool of workers.

A *dependent* waits for other tasks (``after``). With ``per``, a task needs a *permit* for its *value*, such as one
customer, and waits for it in the value's *line*. The *rule* of ``per`` may keep the *order* of each value's tasks.
To *reschedule* a task is to change its due time, which writes a row and leaves its message in the log as it is.

A *suspect* is a task in doubt: it may or may not have taken effect. A *Confirm* waits until our replica is up to
date; ``piece.is_sure`` is set after it. A *ticket* is the number by which an answer names its request.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Sequence

from oncekeeper.dedup.suspects import is_parked
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.pasts import divided
from oncekeeper.node.coordinator.base.slices import GUEST, SliceState, TaskSlice
from oncekeeper.node.coordinator.base.spans import share_out
from oncekeeper.node.coordinator.dead_letters import ID_TAKEN, ID_USED, KEY_TAKEN, refused
from oncekeeper.node.coordinator.joined_tasks import join_admitted
from oncekeeper.node.coordinator.line_up import LineUp
from oncekeeper.node.coordinator.state import CoordinatorState
from oncekeeper.node.coordinator.store_choice import is_for_store, is_near_retry
from oncekeeper.node.coordinator.waiting.delay_rules import (
    DUE_LOOK_MS,
    EARLY_LOOK_MS,
    due_by_message,
    is_far_retry,
    overwritten_times,
)
from oncekeeper.node.coordinator.waiting.later_submits import Fate
from oncekeeper.raft.ledger.answers import Outcome, Span

STORES_PAUSED = 2
"""From this version of the ledger on, tasks of paused queues go to the store. Nodes that speak only an older
version do not know how to get them back."""
_NOT_FINAL = (Outcome.DEAD, Outcome.CANCELLED, Outcome.MERGED)
"""The position may pass a task with one of these outcomes. But a person may have retried a dead or cancelled task,
which a lagging replica does not show. So the node believes its replica about them only after a Confirm.

MERGED: another task runs in its place. Nobody can retry a merged task, but it is cancelled if that other one fails
for good, and can be retried then."""


class Intake:
    def __init__(self, state: CoordinatorState) -> None:
        self._state = state
        self._lanes = state.lanes
        """The tasks that are ready for a claim, by pool of workers. It also knows the handlers."""
        self._ledger = state.ledger  # this node's replica, which may lag
        self._settings = state.settings
        self._partitions = state.partitions
        """The partitions that this node owns, with their positions and the pieces that wait in memory for a
        time."""
        self._other_apps = state.other_apps
        """Knows whether another node has a handler that this one lacks, or has with other parameters."""
        self._forwarding = state.forwarding
        """Moves the tasks of queues that this node does not serve to nodes that do."""
        self._suspects = state.suspects  # this node's tasks in doubt
        self._dependents = state.dependents  # the dependents that wait in memory or in the store
        self._lines = state.lines  # the line of each value
        self._store_writer = state.store_writer  # puts waiting tasks into the store
        self._look_ups = state.look_ups  # asks the store whether tasks from the log were rescheduled
        self._delays = state.delays  # gets tasks back from the store
        self._copies = state.copies
        """Finds second submits of a task that has not been claimed yet, in logs that store every submit."""
        self._later_submits = state.later_submits
        """Decides what becomes of a further submit of an id that was claimed already. It compares that submit with
        the first, by a checksum in the ledger or else by a search of the log. If they are equal, only one of them
        runs. If only their options differ, it is skipped. With another handler or other arguments it becomes a dead
        letter, unless its submitter accepts such conflicts. It may also become one if the first submit cannot be
        found. Even a log that refuses repeated keys needs this, because a producer other than Oncekeeper's client
        may have chosen an id that is taken."""
        self._gate = state.gate  # is told which limits of rate and concurrency the handlers declare
        self._backlog = state.backlog  # decides which ready tasks stay in memory
        self._confirmations = state.confirmations  # the pieces that wait for a Confirm
        self.line_up = LineUp(state)
        """Queues the tasks that are due for a claim, or lets them wait for what else they need."""

    def poll(self) -> None:
        """Sorts pieces again if their time has come, or if they were cancelled. Tasks from the log go from their
        lane to the store once they have been ready for a day (less if the ledger's retention is short), so that the
        position moves on before the ledger forgets how later tasks have ended."""
        now_ms = self._state.now_ms
        for piece in (*self._partitions.due(now_ms), *self._lanes.cancelled.take_due(now_ms)):
            self.back(piece)
        for piece in self._backlog.take_old(now_ms, self._state.wall_ms):
            self.line_up.add(piece)  # which sees its age, and sends it to the store
        self._look_at_dependents()
        # A submitter that did not know the rule may have put a value's tasks into several partitions. ``strays``
        # searches the log for those, to keep their order. But the node skips most work for ``per``, including these
        # searches, until ``has_met_rules`` is set. So set it if a search is wanted.
        self._state.strays.poll(now_ms, self._state.wall_ms, self._lines.wake_value)
        self._lines.has_met_rules |= self._state.strays.wants_search
        # ``permit_watch`` finds tasks that have a permit and could go on, but still wait. They are sorted again.
        self._state.permit_watch.poll(now_ms, self._state.wall_ms)
        self.sort_now(self._state.permit_watch.found.take())

    def session_opened(self) -> None:
        """Call it when this node has a *session* (its registration in the ledger) again. Dependents that were to
        be cancelled, because a task that they await has failed, are sorted anew."""
        for _, pieces in self._dependents.take_cancels():
            for piece in pieces:  # somebody may have retried the failed task while we had no session
                self.back(piece)

    def know(self, event: m.HandlersKnown) -> None:
        """The application's handlers or the sizes of the pools have changed. If the handlers have, the tasks in
        the lanes and lines are sorted again."""
        self._lanes.size(event.slots, event.without_spare)
        self._lanes.remote = event.remote
        if event.handlers == self._lanes.handlers:
            return  # the tasks keep their lanes, also if a handler is now left to remote workers
        waiting = self._lanes.know(event.handlers)
        self._gate.declare(event.handlers)
        self._state.strays.know(event.handlers, self._state.wall_ms)
        self._lines.former.know(event.handlers)
        self._other_apps.code_changed()
        self._suspects.handlers = self._lanes.handlers
        for piece in waiting:
            self.back(piece)
        self.sort_now(taken := self._lines.take_all())
        self._lines.list_absent(taken)  # ordered tasks that now wait outside their line keep their places

    def reached(self, event: m.WorkerReached) -> None:
        """This node can now reach a remote worker, or no longer can, although the worker may still be running. Or
        the worker's room for tasks has changed, or whether it is connected to this node directly."""
        if self._state.fleet.know(event.lease, event.worker) and self._settings.served:
            # If this node serves only some queues, it keeps the tasks of others only while a remote worker serves
            # them.
            self._forwarding.look_at_unserved()
            for piece in self._lanes.take_out(lambda piece: not self._forwarding.serves(piece.batch.queue)):
                self.back(piece)

    def forwarded(self, ticket: int) -> None:
        """The tasks of this request were moved to a node that serves their queue."""
        for piece in self._forwarding.moved(ticket):
            self.settled(piece)

    def assign(self, event: m.Assigned) -> None:
        """This node owns exactly these partitions now. It forgets the waiting tasks of those that it has lost."""
        self._partitions.describe(event.queues, event.costs)
        self._later_submits.are_stored = event.costs.stores_every_submit
        self._forwarding.assign(event.served)
        gone = self._partitions.assign(event.positions)
        if gone:
            self._lanes.take_out(lambda piece: piece.partition in gone)
            self._suspects.drop(gone)
            self._other_apps.forget_unfit()
        self._lines.assign()
        self._copies.assign()
        self._dependents.assign(self._partitions.epochs())
        self._delays.assign()

    def look_at_pauses(self) -> None:
        """Notices which queues were paused or resumed. A queue also counts as paused if this node has read tasks of
        it, and neither this node nor any owner of a partition *serves* it (is set up to run its tasks).

        The waiting tasks of a paused queue go to the store. In memory they would take the room of other queues'
        tasks, and the position could not pass them. But if each queue has partitions of its own, as on Kafka, the
        node only stops reading those partitions, and the tasks in the lanes stay there.
        """
        paused = self._ledger.paused_queues() | self._forwarding.unserved
        stores = self._ledger.version >= STORES_PAUSED
        if paused == self._state.paused and stores == self.line_up.stores_paused:
            return
        self._state.paused = paused
        moves_partitions = self._partitions.pause(paused)
        self.line_up.stores_paused = stores
        self._backlog.store = self._delays if stores else None
        self._delays.pause(paused)
        if moves_partitions:
            # Queues have partitions of their own, and the lines of a paused one load no tasks from the store. Its
            # pause may have ended now, so wake all lines (None).
            self._lines.freed(None)
        if stores:
            for piece in self._lanes.take_out(lambda piece: piece.batch.queue in paused):
                self.line_up.add(piece)

    # --- sorting ------------------------------------------------------------------------------------------------

    def sort_now(self, pieces: Iterable[TaskSlice]) -> None:
        """Sorts the pieces again, as they are. Unlike ``back``, this does not fetch them from the store first."""
        for piece in pieces:
            piece.enter(SliceState.SORTING)
            self.sort(piece)

    def sort(self, piece: TaskSlice) -> None:
        """Sorts a piece by what the local replica knows. The replica may be behind: the claim's answer decides."""
        piece.is_sure = False
        spans = self._ledger.classify(piece.ids)
        for part, span in ((piece, spans[0]),) if len(spans) == 1 else share_out((piece,), spans):
            if span.outcome in _NOT_FINAL:
                self._confirmations.wait(part)
            else:
                self.route(part, span)

    def route(self, piece: TaskSlice, span: Span) -> None:
        """Sends the piece to where it waits. ``span``: what the ledger says of all its tasks. NEW: they may be
        claimed, for a first or a later attempt. EARLY: only after ``span.detail`` milliseconds. SUSPECT: they are
        in doubt, and ``span.fence`` is the number of the claim under which they may have run. HELD: a node or
        remote worker has their claim. A guest is dropped."""
        if piece.epoch != GUEST:
            for part in self._of_first_submits(piece, span):
                self._route_first(part, span)

    def _of_first_submits(self, piece: TaskSlice, span: Span) -> Sequence[TaskSlice]:
        """The log may have several submits of one id, and only the first one's arguments may run. Returns the parts
        that may go on, and disposes of the others. An exact repeat may go on, too, because the ledger lets the id
        run once."""
        if not self._later_submits.may_have_any(piece):
            return (piece,)
        return self._going_on(self._later_submits.fates(piece, span.outcome, self._state.wall_ms))

    def _going_on(self, fates: Iterable[tuple[TaskSlice, Fate]]) -> list[TaskSlice]:
        """Skips or refuses the later submits, or has them compared with the first. Returns the other parts."""
        rest = []
        for part, fate in fates:
            if fate is Fate.GOES_ON:
                rest.append(part)
                continue
            self._lines.ended(part)
            self._put_away(part, fate)
        return rest

    def _put_away(self, piece: TaskSlice, fate: Fate) -> None:
        if fate is Fate.SKIPPED:
            self.settled(piece)
        elif fate is Fate.TO_COMPARE:
            self._later_submits.compare(piece)
        elif fate is Fate.INCOMPARABLE:
            self.refuse(piece, ID_USED)
        else:
            self.refuse(piece, KEY_TAKEN if any(piece.keys) else ID_TAKEN)

    def compared(self, event: m.ArgumentsFound) -> None:
        """The log was searched for the first submits of some ids. Skips or refuses their later submits."""
        for piece, fate in self._later_submits.compared(event):
            if self._partitions.is_ours(piece):
                self._put_away(piece, fate)

    def refuse(self, piece: TaskSlice, why: str) -> None:
        """Makes a dead letter of each task. The letter gets another id, because the task's own id belongs to
        another task, or is invalid."""
        for at in range(piece.count if piece.epoch != GUEST else 0):
            self.sort(refused(piece.part(at, 1), why))

    def _route_first(self, piece: TaskSlice, span: Span) -> None:
        if is_for_store(self._state, piece, span):
            is_early = span.outcome is Outcome.EARLY and not is_near_retry(self._state, piece, span)
            early_ms = self._state.wall_ms + span.detail if is_early else 0
            self._store_writer.hand_on(piece, max(early_ms, due_by_message(piece)))
            return
        match span.outcome:
            case Outcome.NEW | Outcome.UNALLOCATED | Outcome.GRANTED:
                # UNALLOCATED says that the id was never given out, but this replica may just be behind. So the task
                # is queued, and the answer to its claim decides.
                wait_ms = due_by_message(piece) - self._state.wall_ms
                if wait_ms > 0:
                    # Look again after DUE_LOOK_MS at the latest: the wall clock may be wrong now, and be set right
                    # soon.
                    self.wait(piece, min(wait_ms, DUE_LOOK_MS), Outcome.NEW)
                elif piece.row is None and piece.is_delayed:
                    # Its message says that it is due. But if somebody has rescheduled it, only the store knows.
                    self._look_ups.add(piece)
                elif piece.batch.due_ms and self._lanes.rule_of(piece) is not None:
                    self._line_up_unless_postponed(piece)
                else:
                    self.line_up.add(piece)
            case Outcome.EXECUTED | Outcome.DEAD | Outcome.CANCELLED | Outcome.MERGED:
                # The ledger calls a task dead only after its message was saved for a person, so none is lost.
                self.settled(piece)
                if piece.is_sure:
                    self._lines.ended(piece)
                # A former owner of the partition may have put this delayed task into the store, so delete the row
                # at its offset. Not on Kafka, whose rows have a copy of the message (``store_has_copies``). If a
                # topic is created anew, its offsets begin again, and the old rows stay. So that row may be the only
                # copy of another task.
                if due_by_message(piece) and not self._partitions.costs.store_has_copies:
                    self._store_writer.ended(piece)
            case Outcome.SUSPECT:
                for part in self._suspects_with_turn(piece):
                    # The tasks may be so old that the ledger has forgotten an earlier run. This node can tell that
                    # only while it owns their partition, so it notes two things now: whether they may be that old,
                    # and whether they are known to be. They may be if their age is unknown: the partition is not
                    # ours, or this message may repeat an earlier submit (``first_submit_ms`` is None).
                    knows_age = part.first_submit_ms is not None and self._partitions.is_ours(part)
                    is_old = self._partitions.may_have_run(part)
                    self._suspects.add(part, span.fence, self._state.now_ms, is_old or not knows_age, is_old)
            case Outcome.EARLY:
                due_ms = self._state.now_ms + self._next_look_ms(piece, max(1, span.detail))
                # Round up, so that the node looks at many such tasks together.
                look_ms = -(-due_ms // EARLY_LOOK_MS) * EARLY_LOOK_MS
                self._partitions.wait(piece, look_ms, Outcome.EARLY)
            case Outcome.HELD if span.detail in self._state.fleet.workers:
                # A remote worker that this node reaches has the claim (``span.detail`` is its number). Perhaps no
                # node waits for its report any more, and then the task would never be settled. This node asks the
                # worker for a report on each piece in ``orphans``.
                piece.enter(SliceState.HELD)
                self._state.orphans.append(piece)
            case _:  # claimed by a node or an unreachable worker, or an outcome that may change soon
                self.wait(piece, self._settings.held_look_ms, Outcome.HELD)

    def _line_up_unless_postponed(self, piece: TaskSlice) -> None:
        """For delayed tasks with ``per`` that the log says are due. If a reschedule has given one a later time that
        the log has lost, the ledger refuses its claim until then. It would get its permit all the same, and hold
        back its value. So it goes to the store with the ledger's time. That needs a Confirm, because our replica
        may lack a further reschedule, which has brought the task forward."""
        for part, due_ms in divided(piece, overwritten_times(self._ledger, piece, self._state.wall_ms)):
            if not due_ms:
                self.line_up.add(part)
            elif piece.is_sure:
                self._store_writer.hand_on(part, due_ms)
            else:
                self._confirmations.wait(part)

    def _next_look_ms(self, piece: TaskSlice, early_ms: int) -> int:
        """Returns after how many milliseconds to look again at tasks that the ledger grants only after
        ``early_ms``, as for a retry. The look comes sooner if that wait is longer than a minute, or the tasks were
        rescheduled, because a reschedule may end the wait early. Also, the wait may only be a *hold*: while a
        reschedule is under way, the ledger refuses its tasks as EARLY. That usually takes only milliseconds, and is
        unrelated to the outcome HELD."""
        if is_far_retry(early_ms):
            return DUE_LOOK_MS
        if self._ledger.has_reschedules(piece.ids):
            return min(early_ms, self._settings.held_look_ms)
        return early_ms

    def _suspects_with_turn(self, piece: TaskSlice) -> Iterator[TaskSlice]:
        """Yields the suspects that may be decided now, and lets the others wait.

        A recovery from a backup puts those waiting tasks in doubt that may have started since the backup. If they
        must keep an order, each first waits for its *turn*, which is its permit. Otherwise they would run in the
        order in which their doubts are decided."""
        rule = self._lanes.rule_of(piece)
        if rule is None or not rule.keeps_order or (piece.row is None and piece.is_delayed):
            # Without an order there is nothing to wait for. A delayed task from the log does not wait either: it
            # cannot enter its line, because only a row in the store could tell that it is due.
            yield piece
            return
        for some in itertools.chain.from_iterable(map(self._dependents.alike, piece.unjoined())):
            # A dependent first waits for other tasks, unless it has a permit already.
            if some.batch.after and not any(self._ledger.values.of(some.ids)):
                # True: ``_dependents`` keeps the piece until it has found out for which tasks the piece waits.
                if self._dependents.holds(some, self._state.now_ms):
                    continue
                # ``awaited``: a task for which it still waits. ``failed``: a dead or cancelled one. None: none.
                before = self._dependents.before(some)
                if before.awaited is not None:
                    self._store_writer.until_executed(some, before, self._partitions.may_have_run(some))
                    continue
                if before.failed is not None and some.batch.if_fails != "run":
                    yield some  # it will not start, so it needs no turn
                    continue
            for part, _ in self._lines.enter(some, rule):
                part.enter(SliceState.SORTING)
                yield part

    def back(self, piece: TaskSlice) -> None:
        """Sorts a piece again after it has waited. If it came from the store, it is first fetched from there again,
        because somebody may have rescheduled it meanwhile."""
        if piece.epoch == GUEST:
            return
        if piece.row is None:
            piece.enter(SliceState.SORTING)
            self.sort(piece)
        else:
            self._delays.again(piece)

    def wait(self, piece: TaskSlice, wait_ms: int, why: Outcome) -> None:
        """Lets the piece wait in memory. It comes ``back`` after ``wait_ms`` at the latest, if its partition is
        still ours. ``why``: NEW for a due time, EARLY for a retry's delay, HELD if a node or worker may have the
        claim, or ours was refused."""
        self._partitions.wait(piece, self._state.now_ms + wait_ms, why)

    def retry_after(self, piece: TaskSlice, delay_ms: int) -> None:
        """Lets failed tasks wait for their retry: in the store if that takes long, else in memory."""
        if is_far_retry(delay_ms):
            self._store_writer.hand_on(piece, self._state.wall_ms + delay_ms)
        else:
            self.wait(piece, delay_ms, Outcome.EARLY)

    def settled(self, piece: TaskSlice) -> None:
        """Lets the position pass the piece, or has its rows deleted. Call it when the tasks have ended, are
        skipped as repeated submits, or are on disk elsewhere."""
        if piece.row is None:
            self._partitions.settled(piece)
        else:
            self._delays.settled(piece)

    # --- waits that have ended ----------------------------------------------------------------------------------

    def admitted(self, pieces: list[TaskSlice], rule: ValueRule) -> None:
        """The ledger has just given these tasks of one partition and handler permits for their values."""
        if rule.merges or any(map(self._partitions.may_have_run, pieces)):
            # With ``unique`` or ``debounce`` (``merges``), a task gets its permit even if a limit of its value
            # still holds it back. A debounced task must also wait for its time, and may have been replaced already.
            # Tasks whose run the ledger may have forgotten (``may_have_run``) must not be joined with others,
            # because the node judges that once for a whole piece.
            self.sort_now(pieces)
            return
        for piece in join_admitted(pieces, self.line_up.may_join):
            self.line_up.add_free(piece)

    def freed(self, keys: tuple[bytes, ...]) -> None:
        """The limits of some values may let a further task have a permit, or start. ``keys``: the hashes that name
        these values."""
        self._lines.freed(keys)
        for piece in self._partitions.take_freed(keys):
            self.back(piece)

    def _look_at_dependents(self) -> None:
        """Sorts dependents again if their awaited task has ended, and stores those that have waited for two
        seconds, or are too many."""
        for piece in self._dependents.freed.take():
            piece.ready_ms = self._state.wall_ms
            self.back(piece)
        for piece in self._dependents.for_store(self._state.now_ms):
            before = self._dependents.before(piece)
            self._store_writer.until_executed(piece, before, self._partitions.may_have_run(piece))

    # --- asking whether our replica is up to date ---------------------------------------------------------------

    def confirm(self) -> None:
        """Asks for a Confirm for the pieces that need one, and for a search of the log for those that may repeat an
        earlier submit. If a Confirm or a search is under way already, the next one waits for its answer."""
        if self._later_submits.tasks:
            self._state.effects += self._later_submits.searches()
        if self._confirmations.unasked:
            self._state.effects += self._confirmations.requests()

    def pieces(self) -> Iterator[TaskSlice]:
        confirming = self._confirmations.pieces()
        return itertools.chain(confirming, self._state.orphans, self._later_submits.pieces())

    def unconfirmed(self) -> list[TaskSlice]:
        """Returns the pieces that wait for a Confirm, except those that were just written to the store, which are
        counted as delayed."""
        stored = set(self._delays.pieces())
        return [each for each in self.pieces() if each.state is SliceState.CONFIRMING and each not in stored]

    def confirmed(self, ticket: int) -> None:
        """Sorts pieces after a Confirm: our replica now has all that the ledger decided before we read them."""
        pieces = self._confirmations.answered(ticket)
        # Pieces that were just written to the store wait for a Confirm, too, in case they were cancelled meanwhile.
        # For these, ``_store_writer.confirmed`` returns True and lets the position pass them, so they are not
        # sorted.
        pieces = [piece for piece in pieces if not self._store_writer.confirmed(piece)]
        for piece in [rest for each in pieces for rest in self._going_on(self._copies.confirmed(each))]:
            piece.enter(SliceState.SORTING)
            for part, span in share_out((piece,), self._ledger.classify(piece.ids)):
                if span.outcome is Outcome.SUSPECT:
                    for first in self._of_first_submits(part, span):
                        self._confirmed_suspects(first)
                else:
                    part.is_sure = True
                    self.route(part, span)

    def _confirmed_suspects(self, piece: TaskSlice) -> None:
        """Lets the position pass the suspects that wait for a person, with their message saved elsewhere
        (*parked*). Sorts the others again."""
        at = 0
        for count, suspect in self._ledger.suspicions(piece.ids):
            part = piece.part(at, count)
            at += count
            if suspect is not None and is_parked(suspect.held_by):
                self.settled(part)
            else:
                self.back(part)
