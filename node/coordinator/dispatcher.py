"""Hands the tasks that the *ledger* (the cluster's replicated record of tasks) has granted to the workers, and
decides how each claim is settled (no I/O).

A *claim* is the ledger's grant to run a task, and its *fence* is the claim's number. To *settle* it is to tell the
ledger how the attempt has ended; RELEASED means that it never started. A ``Closing`` is a granted claim that is
about to go to a worker, or is being settled. Settlements wait for the next *proposal*, the commands that go to the
ledger together (node/coordinator/claimer.py). A task that has failed for good (a *dead letter*) is *parked* before
it is settled: its message is stored for a person.

A *piece* is a part of one batch of tasks, or tasks that were submitted singly, and that the node has joined to
save time. A *Work* is the tasks that a worker gets in one message. ``piece.seat`` names the *remote worker* that
gets them, which connects over the network and holds its claims itself; it is None for this node's own workers. A
*slot* is a worker's room for one running task.

A *suspect* is a task *in doubt*: it may or may not have taken effect. A *pulled* task is fetched over HTTP and run
by a program outside of the cluster, while the node holds its claim.
"""

from __future__ import annotations

from functools import partial

import msgspec

from oncekeeper.dedup.overruled import OVERRULED_SINCE
from oncekeeper.dedup.pasts import PASTS_SINCE, Past
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.pasts import by_past, divided, past_of
from oncekeeper.node.coordinator.base.restored_steps import RESTORED, restored_steps
from oncekeeper.node.coordinator.base.settlements import (
    Closing,
    closings_of,
    end_before_start,
    is_unfit,
    make_work,
)
from oncekeeper.node.coordinator.base.slices import GUEST, TaskSlice
from oncekeeper.node.coordinator.base.spans import SpanReader
from oncekeeper.node.coordinator.dead_letters import (
    UndecodableBatch,
    is_false_alarm,
    may_wait,
    notices,
    occasions_of,
)
from oncekeeper.node.coordinator.in_flight import Claiming
from oncekeeper.node.coordinator.intake import Intake
from oncekeeper.node.coordinator.scheduling.fleet import SLOT
from oncekeeper.node.coordinator.scheduling.learned_classes import SHORT
from oncekeeper.node.coordinator.state import CoordinatorState
from oncekeeper.node.coordinator.waiting.dependents import failed_before
from oncekeeper.node.history.model import Attempt
from oncekeeper.raft.ledger.answers import Outcome, Span
from oncekeeper.raft.ledger.commands import Lost, Result
from oncekeeper.worker.held_up import BEHIND_SLOW
from oncekeeper.worker.messages import Ended, HandlerInfo, Mode, Report

FORGOTTEN = "it is older than the ledger's memory of keyed tasks, so it may have run long ago"
"""Why a task is in doubt, for people. If a task's id is no number, but random or the hash of an idempotency key,
the ledger forgets that it was executed, by default after 35 days."""


class Dispatcher:
    def __init__(self, state: CoordinatorState, intake: Intake) -> None:
        self._state = state
        self._lanes = state.lanes
        """The *lanes*: each is a pool of workers, with the tasks that wait for it. Also knows the handlers, and
        counts each handler's claimed tasks."""
        self._ledger = state.ledger  # this node's replica, which may lag
        self._settings = state.settings
        self._partitions = state.partitions  # the partitions that this node owns
        self._claimed_ids = state.claimed_ids
        """The ids that this node is claiming or has claimed, until the claim is refused or settled. So a task that
        is in the log twice has only one claim at a time."""
        self._working = state.working  # the tasks that workers have got, and not reported on yet
        self._closings = state.closings  # the settlements for the next proposal
        self._other_apps = state.other_apps
        """Knows whether another node has a handler that this one lacks, or has with other parameters."""
        self._suspects = state.suspects  # this node's tasks in doubt
        self._parking = state.parking  # the tasks that are being parked
        self._stops = state.stops  # claimed tasks that must not start any more, because of a cancel
        self._moved_keys = state.moved_keys
        """A deploy may move a handler to another queue, where an idempotency key gets another id. This finds the
        tasks whose key was used in the other queue, so that they are not run as if they were new."""
        self._gate = state.gate  # knows the weight of each queue, by which queues share the workers
        self._intake = intake  # gets the tasks back after their claim, and decides where they wait next
        self.settled_tasks = 0
        """How many tasks this node has settled as executed or dead since it started. The node's status shows it."""

    def granted(
        self, piece: TaskSlice, span: Span, past: Past, session: int, claiming: Claiming, asked_ms: int
    ) -> None:
        """Starts tasks whose claim was granted, or settles them at once if they must not start.

        ``span``: the ledger's answer, whose ``detail`` is the number of the attempt. ``past``: what the ledger
        remembers of earlier attempts. ``asked_ms``: when this node asked for the claim, by the wall clock, and
        ``session``: its registration in the ledger then. ``claiming``: the request that ``span`` answers."""
        info = self._lanes.info(piece)
        holder = session if piece.seat is None else piece.seat.lease
        closing = Closing(piece, span.fence, holder, span.detail, self._state.wall_ms)
        if not self._may_start(session, span.fence):
            # The node is stopping, or has lost or been unsure of its session since it asked (see ``_may_start``).
            # Tell the ledger that the tasks never started. Then the next node can claim them at once, and they are
            # not in doubt.
            self._closings.append(closing.ended(Result.RELEASED))
        elif (
            info is None
            and piece.batch.handler
            and self._other_apps.wait_ms(piece.batch.handler, self._state.now_ms)
        ):
            # This node lacks the handler, and another may have it. Give the claim back, so that the tasks wait for
            # that node. When the tasks entered their lane, our application still had the handler, or the other
            # nodes' answer that they lack it was still valid.
            self._closings.append(closing.ended(Result.RELEASED))
        elif piece.seat is None and piece.batch.handler in self._lanes.remote:
            # Since we asked for the claim, it has turned out that only remote workers have the handler.
            self._closings.append(closing.ended(Result.RELEASED))
        elif info is None:
            if isinstance(piece.batch, UndecodableBatch):
                reason = piece.batch.reason
            else:
                reason = f"handler={piece.batch.handler!r} is not registered by the application"
            self._dead(closing, reason)
        elif span.detail == 1 and is_false_alarm(piece.batch, self._ledger):
            # This task is a *notice*: it tells the application that another task is a dead letter (see ``park``).
            # But that other task was executed or cancelled after all. Skip the notice, and count it as executed. Do
            # so only at the first attempt, because a handler that has begun may finish its work.
            self._closings.append(closing.ended(Result.DONE))
        elif reason := end_before_start(span.detail, past, info, self._settings.lost_attempts_max):
            # The task has no attempt left: its last one has failed, or too many were lost.
            self._dead(closing, reason)
        elif span.detail == 1 and self._partitions.may_have_run(piece):
            # The ledger calls this the first attempt, but the task is so old that an earlier run may be forgotten.
            # Put it in doubt, so that its handler's ``on_doubt`` decides: to run it, skip it, look for its effect,
            # or ask a person.
            closing.error = FORGOTTEN
            self._closings.append(closing.doubted(Lost.UNKNOWN))  # nobody knows if it has ever started
        elif self._stops.holds(piece):  # the cancel has come before the answer to the claim
            self._closings.append(closing.ended(Result.RELEASED))
        elif self._moved_keys.asks_log(piece, span.fence, span.detail, info):
            # The handler's other queue has had tasks with these keys. Only the task log knows whether those belong
            # to this handler or to another one. Much may change until the log answers, so all the checks above are
            # made again then.
            again = partial(self.granted, piece, span, past, session, claiming, asked_ms)
            self._moved_keys.wait(piece, again)
        else:
            closing.start_by_ms = claiming.start_by_ms
            closing.grace_ms = claiming.grace_ms
            self._start_unless_repeated(closing, info, asked_ms)

    def _start_unless_repeated(self, claim: Closing, info: HandlerInfo, asked_ms: int) -> None:
        """Puts a task in doubt if one with the same idempotency key may have run in another queue of its handler.
        ``_suspects`` later finds the same repeat, and so leaves the task to a person, whatever its ``on_doubt``.
        The other tasks go on."""
        at = 0
        for count, reason in self._moved_keys.repeats(claim.piece, claim.fence, claim.attempt, info):
            part = claim.part(at, count)
            at += count
            if reason:
                part.error = reason
                self._closings.append(part.doubted(Lost.UNKNOWN))
            else:
                self._dispatch_or_doubt(part, info, asked_ms)

    def _dispatch_or_doubt(self, claim: Closing, info: HandlerInfo, asked_ms: int) -> None:
        """Hands the tasks to workers. But a step of a workflow that was restored from a backup may have run before
        the restore. So its first attempt is put in doubt, unless its handler has ``on_doubt="rerun"``, or a person
        has said to trust the restored workflows."""
        at = 0
        for count, is_restored in restored_steps(self._ledger, claim.piece, claim.fence, claim.attempt, info):
            part = claim.part(at, count)
            at += count
            if is_restored:
                part.error = RESTORED
                self._closings.append(part.doubted(Lost.UNKNOWN))
            else:
                self._dispatch(part, info, asked_ms)

    def _may_start(self, session: int, fence: int) -> bool:
        """Whether tasks may start under this claim. They may not if the node is stopping (``draining``), or
        ``session`` is not its present one.

        Nor may they if the claim is too old. ``leased_at`` is the index of the ledger's entry since which the node
        has been sure, without a break, that its session is live. While it was unsure, the ledger may have put its
        claims in doubt. A fence is the index of the entry that granted the claim, so it must be higher."""
        return session == self._state.session and fence > self._state.leased_at and not self._state.draining

    def _dispatch(self, claim: Closing, info: HandlerInfo, asked_ms: int = 0) -> None:
        """``asked_ms``: as in ``granted``; 0: unknown, as for tasks that a worker has given back. The worker gets
        it as ``claimed_ms``, a time before which this attempt cannot have had an effect."""
        piece = claim.piece
        holder = claim.session
        s = self._settings
        lane = self._lanes.of(piece)
        # ``chunk``: the most tasks in one Work. By default, as many as run in about ``work_ms``.
        chunk = lane.chunk(info.name, s.work_ms, s.work_tasks_max, self._state.now_ms)
        runs_apart = info.kind != "pulled" and past_of(self._ledger, piece).runs_apart
        if runs_apart:
            # These tasks were in a shared process that crashed or hung. Each now gets a process of its own, so each
            # needs its own Work.
            chunk = 1
        elif piece.seat is not None and piece.seat.parts == SLOT:
            # ``parts``: how much of a slot each task takes. SLOT is a whole slot, as for long tasks. Send these
            # singly, because a remote worker can only take or refuse a whole Work.
            chunk = 1
        elif info.kind == "isolated":
            # With ``isolate=True``, a process runs only one task at a time. So only quick tasks share a Work.
            chunk = lane.isolated_chunk(info)
        elif info.kind == "pulled":
            chunk = s.work_tasks_max  # programs fetch any number of them, also single ones
        work = msgspec.structs.replace(
            make_work(0, Mode.RUN, piece, claim.fence, claim.attempt, info, self._ledger),
            is_long=lane.length(info.name) != SHORT,
            start_by_ms=claim.start_by_ms,
            grace_ms=claim.grace_ms,
            claimed_ms=asked_ms,
            weight=self._gate.weight(piece.batch.queue),
            # With ``if_fails="run"``: which of the tasks that these have waited for (``after``) took no effect.
            failed=failed_before(self._ledger, piece.batch),
            # True for an I/O handler that was found to keep the CPU busy. Such handlers have separate processes.
            computes=self._lanes.computes(info.name),
            runs_apart=runs_apart,
        )
        self._state.effects.extend(
            self._working.hand_over(piece, work, holder, chunk, self._state.now_ms, self._state.wall_ms)
        )

    # --- tasks that remote workers have got from other nodes ----------------------------------------------------

    def adopt_orphans(self) -> None:
        """An *orphan* is a task of our partitions whose claim a remote worker holds, and for whose report this node
        does not wait. The node that made the claim may be gone, or may have given up waiting, and then nobody would
        settle it. So this node asks the worker for the report; that does not run the task again. If it cannot ask,
        it looks the tasks up in the ledger again after ``held_look_ms``. In that name and in ``Outcome.HELD``,
        "held" means "claimed"."""
        state = self._state
        for orphan in state.orphans.take():
            for piece, claim in divided(orphan, self._ledger.claims(orphan.ids)):
                worker = claim and state.fleet.workers.get(claim.session)
                info = self._lanes.info(piece)
                may_ask = state.session and not state.draining and self._partitions.is_ours(piece)
                if not (claim and worker and info and may_ask):
                    self._intake.wait(piece, self._settings.held_look_ms, Outcome.HELD)
                    continue
                # ``followed``: the parts whose ids are in ``_claimed_ids`` already, because this node handles a
                # claim for another copy of them.
                free, followed = self._claimed_ids.take(piece)
                for part in followed:
                    self._intake.wait(part, self._settings.held_look_ms, Outcome.HELD)
                for part in [some for each in free for some, _ in by_past(self._ledger, each)]:
                    part.seat = self._state.slot_finder.seat_at(worker, part)
                    self._lanes.claimed(part)
                    work = make_work(0, Mode.RUN, part, claim.fence, claim.attempt, info)
                    state.effects.append(
                        self._working.adopt(part, work, worker.lease, state.now_ms, state.wall_ms)
                    )

    def unfollowed(self, event: m.Unfollowed) -> None:
        """Stops waiting for tasks whose remote worker will send this node no report, for example because it reports
        to another node. This node looks them up in the ledger again later."""
        for piece in self._working.unfollow(event):
            self._claimed_ids.leave(piece)
            self._lanes.left(piece)
            self._intake.wait(piece, event.wait_ms, Outcome.HELD)

    # --- what workers report ------------------------------------------------------------------------------------

    def reported(self, report: Report) -> None:
        # A worker also reports on *checks*: the user's functions that tell whether a suspect took effect.
        if self._suspects.reported(report, self._state.now_ms):
            return
        self._lanes.ended(self._working.piece(report), report, self._state.now_ms)
        for closing, ended in self._working.reported(report, self._state.now_ms):
            self._ended(closing, ended)

    def _ended(self, closing: Closing, ended: Ended) -> None:
        if ended is Ended.NOT_STARTED:
            self._not_started(closing)
            return
        info = self._lanes.last_info(closing.piece)
        closing.piece.sort_key = None  # a further attempt waits like a new task
        # Free the slots now, before the settlement: the ledger may be slow, and the workers can take more tasks.
        self._lanes.left(closing.piece)
        if is_unfit(closing, ended, info) and (
            # The worker has refused the arguments (``is_unfit``), but during a deploy other code may accept them.
            # Then give the claim back, which uses up no retry.
            self._fits_others(closing.piece) or self._leaves(closing.piece)
        ):
            self._closings.append(closing.ended(Result.RELEASED))
            return
        self._state.fleet.forget(closing.piece.ids)  # drops what ``_fits_others`` has noted about the tasks
        past = past_of(self._ledger, closing.piece) if self._ledger.version >= PASTS_SINCE else None
        # ``ran_on``: the tasks ran on after they should have been killed. Older ledger versions cannot record that.
        closing.ran_on &= self._ledger.version >= OVERRULED_SINCE
        for each in closings_of(closing, ended, info, past):
            if each.result is Result.DEAD:
                self._dead(each, each.error)
            else:
                self._closings.append(each)

    def _leaves(self, piece: TaskSlice) -> bool:
        """The worker has refused the tasks' arguments. Returns whether the tasks wait for a node with other code;
        if not, they become dead letters."""
        # GUEST: the owner of the task's partition has lent it to this node to run. Such a task waits at its owner,
        # which may lend it again. ``leaves`` would record its id as refused, which keeps a task from this node's
        # workers. So only ask whether another node may have the handler with other parameters: if none has,
        # ``wait_ms`` is 0.
        if piece.epoch == GUEST:
            return self._other_apps.wait_ms(piece.batch.handler, self._state.now_ms) > 0
        return self._other_apps.leaves(piece.ids)

    def _fits_others(self, piece: TaskSlice) -> bool:
        """Returns whether tasks whose arguments were refused may fit another worker that this node reaches, because
        it has parameter types that were not tried yet. If so, it also records the refusal in ``fleet``, so that the
        tasks go only to such workers. If the remote worker that has refused them is out of reach now, it returns
        True and records nothing."""
        fleet = self._state.fleet
        # ``takes`` is a digest of a handler's parameter types. ``own`` is "" if this node's own workers cannot run
        # the tasks. The second argument of ``refused`` is the digest of the worker that has refused.
        own = self._state.slot_finder.own_takes(piece)
        if piece.seat is None:
            return fleet.refused(piece, own, own)
        worker = fleet.workers.get(piece.seat.lease)
        return worker is None or fleet.refused(piece, worker.takes.get(piece.batch.handler, ""), own)

    def _not_started(self, closing: Closing) -> None:
        info = self._lanes.info(closing.piece)
        # *Held up*: the worker gave the tasks back because they were queued behind slow ones. Then the node claims
        # nothing more for that pool, for a short time or until a task ends there. A remote worker gets a pause
        # (``rest``) whatever the reason was, but a longer one for this reason.
        is_held_up = closing.error == BEHIND_SLOW
        if closing.piece.seat is not None:
            self._state.fleet.rest(closing.piece.seat, self._state.now_ms, is_held_up)
        elif is_held_up:
            self._lanes.of(closing.piece).held_up(self._state.now_ms)
        # A worker's journal records the start and end of each task. It may forget these tasks now. ``Release``
        # tells only the journal, so the claim stays open.
        self._state.effects.append(m.Release(closing.number, closing.number_at, closing.piece.count))
        # Under a limit of rate, tasks must start by ``start_by_ms``, or they could exceed the rate.
        is_too_late = 0 < closing.start_by_ms <= self._state.now_ms
        # For a remote worker ``is_ours`` is always False, because ``closing.session`` is then the worker's own
        # registration in the ledger (``seat.lease``). So its tasks are never sent twice under one fence.
        is_ours = self._may_start(closing.session, closing.fence) and self._partitions.is_ours(closing.piece)
        # Is another worker likely to start the tasks? Not if they are pulled: then usually no program asks for
        # them. Nor if they came back because the pool is busy with slow tasks.
        has_worker = info is not None and info.kind != "pulled" and not is_held_up
        if info and has_worker and is_ours and not is_too_late and not self._stops.holds(closing.piece):
            # The claim is still valid, so another worker gets the tasks under the same fence.
            self._dispatch(closing, info)
        else:
            closing.number = 0  # the journal was told above
            self._closings.append(closing.ended(Result.RELEASED))

    # --- parking ------------------------------------------------------------------------------------------------

    def _dead(self, closing: Closing, reason: str) -> None:
        """Parks the tasks; they are settled as dead once they are stored.

        If they were settled first, a crash could leave a dead letter without its message.
        """
        closing.error = closing.error or reason
        self.park("dead", closing.ended(Result.DEAD), reason)

    def park(self, kind: str, put: Closing | TaskSlice, reason: str, fence: int = 0) -> None:
        """Stores the tasks for a person. If the application has a handler that wants to be told of them, also
        submits a task for that handler, a *notice* (see ``notices``).

        ``kind``: "dead" or "suspect". ``put``: the closing of the dead letters, or the suspects' piece. ``fence``:
        for suspects, that of the claim whose result is unknown."""
        piece = put.piece if isinstance(put, Closing) else put
        # The notice must be stored in any case, and its queue may refuse a large one. So it gets only a size that
        # every queue takes. ``occasions`` has a text for each task that identifies this failure of it. That text
        # goes into the notice's idempotency key, so a task that is parked twice for one failure causes one notice.
        bytes_max = self._partitions.costs.sure_body_bytes
        occasions = occasions_of(put, fence, self._ledger)
        # The notice of a dead letter waits until the ledger shows how that task has ended, unless the ledger's
        # version is too old. The reason: if this node crashes before it has settled the task as dead, the task may
        # still succeed.
        waits = may_wait(kind, self._ledger)
        told = notices(
            kind, piece, occasions, reason, self._lanes.handlers, self._state.wall_ms, bytes_max, waits
        )
        self._state.effects.append(self._parking.put(kind, put, reason, self._state.wall_ms, told))

    def parked(self, ticket: int) -> None:
        stored = self._parking.stored(ticket)
        if isinstance(stored, Closing):
            self._closings.append(stored)
        # A suspect stays in memory until the ledger has recorded that it waits for a person. If it is no suspect of
        # ours any more, as after the loss of its partition, nothing is left to do for it.
        elif not self._suspects.parked(stored):
            self._intake.settled(stored)

    def park_held(self) -> None:
        """Parks the suspects that need a person.

        ``_suspects.held`` has those that the ledger already shows as waiting for a person ("held" does not mean
        "claimed" here). These were parked before. Their messages are safe outside of the partition, so the node may
        forget them, and the partition's next owner need not read them. But the person may have decided since, so
        the node first makes sure that its replica is up to date."""
        for piece, reason, fence in self._suspects.to_park.take():
            self.park("suspect", piece, reason, fence)
        for piece in self._suspects.held.take():
            self._state.confirmations.wait(piece)

    # --- what the ledger answers --------------------------------------------------------------------------------

    def settle_answered(self, closings: list[Closing], spans: list[Span]) -> None:
        reader = SpanReader(spans)
        ended: list[Attempt] = []
        for closing in closings:
            parts = reader.take(closing.piece)
            self._claimed_ids.leave(closing.piece)
            if closing.number:  # the number of the tasks' Work; the worker's journal may now forget them
                self._state.effects.append(m.Release(closing.number, closing.number_at, closing.piece.count))
            else:  # no worker has started the tasks, so ``_ended`` has not freed their slots
                self._lanes.left(closing.piece)
            # ``late``: the ledger has not answered SETTLED for all tasks, as when the session had ended by then.
            late = any(span.outcome is not Outcome.SETTLED for _, span in parts)
            if closing.result is not Result.RELEASED:
                seat = closing.piece.seat
                ended += closing.for_history(self._settings.node if seat is None else seat.name, late)
            for piece, span in parts:
                self._closed_as(piece, closing, span)
        if ended:
            self._state.effects.append(m.Remember(tuple(ended)))

    def _closed_as(self, piece: TaskSlice, closing: Closing, span: Span) -> None:
        if span.outcome is Outcome.SETTLED and closing.result in (Result.DONE, Result.DEAD):
            self.settled_tasks += piece.count
            self._intake.settled(piece)
        elif span.outcome is Outcome.SETTLED and closing.result is Result.RETRY:
            self._intake.retry_after(piece, closing.delay_ms)
        elif self._partitions.is_ours(piece):
            # The task is in doubt, or never started, or the ledger has refused the settlement because the claim was
            # lost. So look it up in the ledger again. If its partition is not ours, the owner does that.
            self._intake.back(piece)
