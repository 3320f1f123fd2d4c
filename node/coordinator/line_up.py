"""Queues due tasks for a *claim*, the ledger's grant to run them, unless they must wait first (no I/O).

The *ledger* is the cluster's replicated record of tasks. ``add`` takes a *piece* (a part of one batch of tasks, or
single tasks that the node has joined) through these steps, and the piece waits at the first one that it cannot
pass:

1. A *dependent* waits for other tasks (``after``).
2. With ``per``, a task needs the ledger's *permit* for its *value*, such as one customer, and waits for it in the
   value's *line*. The settings of ``per`` are its *rule*. With ``debounce``, the task then waits a while, in which
   a newer task may replace it.
3. The tasks wait if their queue is paused, or if only another node can run them.
4. They go into a *lane*, which has the tasks that wait for one pool of workers, as far as there is room in memory.

Long waits are spent in the *store*, a table of waiting tasks beside the log; ``piece.row`` is set for tasks that
came from there. A *Confirm* waits until our replica of the ledger is up to date; ``piece.is_sure`` is set after it.
After a wait, node/coordinator/intake.py usually looks the piece up in the ledger anew. One that has just got its
permit goes straight to step 3 (``add_free``), unless it has ``unique`` or ``debounce``, or ``may_have_run`` is true
(see below).

``add`` drops a *guest* (a task that another node has lent), because its owner has it, too. A node that does not
serve a task's queue *forwards* it: it appends a copy to a partition whose owner does. A *proposal* is the commands
that a node sends to the ledger together.

``may_have_run`` says that tasks are so old that the ledger may have forgotten their run. It forgets a run only if
the task's id is no number, as with an idempotency key.
"""

from __future__ import annotations

from oncekeeper.dedup.value_rules import ValueRule, parse_rule
from oncekeeper.log.delay_port import WaitsFor, has_order
from oncekeeper.node.coordinator.base.pasts import by_past, divided
from oncekeeper.node.coordinator.base.slices import GUEST, JoinedSlice, SliceState, TaskSlice
from oncekeeper.node.coordinator.joined_tasks import join_admitted
from oncekeeper.node.coordinator.state import CoordinatorState
from oncekeeper.node.coordinator.waiting.delay_rules import DUE_LOOK_MS, EARLY_LOOK_MS, is_far_retry
from oncekeeper.node.coordinator.waiting.forwarder import LOOK_MS
from oncekeeper.node.coordinator.waiting.value_line import may_be_stale
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.permit import Permit
from oncekeeper.raft.ledger.value_table import RATE_LOOK_MS_MAX
from oncekeeper.runs.names import MESSAGE

RETRY_LOOK_MS = 20_000
"""If a limit of its value holds a retry back for over a minute, the retry waits in the store. If it has kept its
permit, it is due after this time, because a deploy may change that limit. The node cannot fetch it early when the
limit changes: its row looks like that of a task which a person has postponed, and which must keep its time."""
UNCONFIRMED_MAX = 4_096
"""A task that another node may have forwarded waits for a Confirm before it enters its line
(``_may_have_unseen_permit``). If this many tasks wait for the next Confirm already, it enters at once. Reading goes
on during the wait, so a flood of such tasks could otherwise fill the memory."""


def _make_ready(piece: TaskSlice) -> None:
    """Prepares a claim for this node's own workers, of tasks that have not waited in a lane."""
    piece.enter(SliceState.SORTING)
    piece.enter(SliceState.READY)
    piece.seat = None  # no remote worker gets them
    piece.is_apart = False  # they need no process of their own


class LineUp:
    def __init__(self, state: CoordinatorState) -> None:
        self._state = state
        self._lanes = state.lanes
        """The tasks that are ready for a claim, by pool of workers. It also knows the handlers."""
        self._ledger = state.ledger  # this node's replica, which may lag
        self._partitions = state.partitions
        """The partitions that this node owns, with the pieces that wait in memory for a time."""
        self._other_apps = state.other_apps
        """Knows whether another node has a handler that this one lacks, or has with other parameters."""
        self._forwarding = state.forwarding
        """Moves the tasks of queues that this node does not serve to nodes that do."""
        self._dependents = state.dependents  # the dependents that wait in memory or in the store
        self._lines = state.lines  # the line of each value
        self._store_writer = state.store_writer  # puts waiting tasks into the store
        self._delays = state.delays  # keeps tasks in the store until there is room for them in memory
        self._confirmations = state.confirmations  # the pieces that wait for a Confirm
        self._gate = state.gate  # knows which queues and handlers have a limit of rate or concurrency
        self._backlog = state.backlog  # decides which ready tasks stay in memory
        self.stores_paused = False
        """Whether the ledger's version lets tasks wait in the store for a paused queue. ``Intake`` sets it."""

    def add(self, piece: TaskSlice) -> None:
        """Queues the piece for a claim, unless it must wait for other tasks, its value, its paused queue or room in
        memory, or another node must run it. A guest is dropped, because its owner still has it."""
        if piece.epoch == GUEST:
            return
        if not piece.batch.after:
            self._add_for_value(piece)
            return
        # A dependent gets its permit only after the tasks that it awaits have ended. So one with a permit does not
        # wait for them again, even if a person has retried one of them since. The retried task may need that very
        # permit, and each would wait for the other. But a recovery from a backup gives out permits without looking
        # at ``after``, so ``have_lined_up`` (which of the tasks have a permit) does not count those permits.
        lined_up = self._ledger.values.have_lined_up(piece.ids, bool(piece.batch.per))
        for part, has_permit in divided(piece, lined_up):
            for some in self._dependents.alike(part):
                if has_permit or not self._waits_for_tasks(some):
                    self._add_for_value(some)

    def _add_for_value(self, piece: TaskSlice) -> None:
        if (rule := self._lanes.rule_of(piece)) is None:
            self.add_free(piece)
            return
        for some in piece.unjoined():
            if (
                self._may_have_unseen_permit(some, rule)
                and self._confirmations.unasked_tasks < UNCONFIRMED_MAX
            ):
                self._lines.keep_places(some)
                self._confirmations.wait(some)
                continue
            for part, permit in self._lines.enter(some, rule):
                self._add_admitted(part, permit)

    def _may_have_unseen_permit(self, piece: TaskSlice, rule: ValueRule) -> bool:
        """Whether the tasks need a Confirm before they enter their lines.

        A node forwards a task as soon as the task has its permit, so the copy may arrive here before our replica
        shows that permit. Usually all tasks of a value are in one partition, and no harm is done. But if submitters
        did not know the rule, other tasks of the value may wait in a line here. The copy would queue up behind
        them, while they wait for the permit that it holds. node/coordinator/waiting/value_holders.py would free it
        only many seconds later."""
        batch = piece.batch
        if not self._forwarding.may_receive(batch.queue) or not self._partitions.is_ours(piece):
            return False
        if piece.is_sure or piece.row is not None or piece.is_delayed:  # a forwarded copy has no delay
            return False
        carried = parse_rule(batch.per)
        lacks_rule = carried is None or not carried.is_like(rule)
        is_scattered = lacks_rule or self._state.strays.may_be_scattered(batch)
        return is_scattered and not all(map(self._ledger.values.permits.get, piece.ids))

    def _add_admitted(self, piece: TaskSlice, permit: Permit) -> None:
        """Goes on with a task that has its permit. It may still have to wait for a debounce, or a limit of its
        value."""
        piece.enter(SliceState.SORTING)
        wall_ms = self._state.wall_ms
        is_due_by_row = piece.row is not None and piece.row.reason is WaitsFor.TIME
        debounce_ms = permit.debounce_left_ms(wall_ms, self._ledger.now_ms)
        due_ms = min(permit.due_ms, wall_ms)  # when the debounce ends, but now at the latest; 0: it has none
        # In two cases our replica's permit may be outdated, so wait for a Confirm. A person may have cancelled and
        # retried the task, which takes its permit away; with the old one it would overtake its line. Or the task's
        # row in the store is due, although the permit says that the debounce goes on. The node that wrote the row
        # may have known of a shorter debounce.
        if may_be_stale(permit, piece, piece.offset) or (is_due_by_row and debounce_ms and not piece.is_sure):
            self._confirmations.wait(piece)
            return
        if wait_ms := self._ledger.values.wait_ms(permit):
            # A limit of the value holds the task back. Look at it less often the longer it has waited, so that in
            # the end it waits in the store. A wait in memory ends early when the limit has room again.
            wait_ms = max(wait_ms, min((self._ledger.now_ms - permit.since_ms) // 10, RATE_LOOK_MS_MAX))
        if not debounce_ms and self._lines.may_replace(permit):
            # The debounce is over, but newer tasks wait in the line to replace this one. Give them a moment.
            debounce_ms = EARLY_LOOK_MS
        wait_ms = debounce_ms or wait_ms
        if is_far_retry(wait_ms):
            # A wait of over a minute is spent in the store. ``was_claimed``: this is a retry under the same permit.
            self._store_writer.hand_on(
                piece, wall_ms + (min(wait_ms, RETRY_LOOK_MS) if permit.was_claimed else wait_ms)
            )
        elif wait_ms > 0:
            look_ms = self._state.now_ms + min(wait_ms, DUE_LOOK_MS)
            # NEW says that the tasks wait neither for somebody's claim nor for a retry's delay. ``permit.key``
            # names their value, so that the wait ends early when its limit has room.
            self._partitions.wait(piece, look_ms, Outcome.NEW, b"" if debounce_ms else permit.key)
        elif due_ms and not (is_due_by_row or permit.was_claimed or self._partitions.may_have_run(piece)):
            # The debounce is over. But a former owner of the partition may have put the task into the store, with
            # the time of a longer debounce. If the task ran now and failed, its retry would wait for that row's
            # time. So write it to the store as due, and let it start when it comes back from there. This write does
            # not change an old row's time. node/coordinator/waiting/value_holders.py finds such a row later, and
            # has it made due.
            self._store_writer.hand_on(piece, due_ms)
        else:
            if due_ms and not permit.was_claimed:
                # A debounced task takes its place in the lane (``sort_key``) by its due time, and not by the
                # present time. Each newer task that replaces it moves the due time, but only up to ``debounce_max``
                # after the first submit. By the present time, each replacement would begin at the end of the lane.
                # With steady submits and busy workers, none would ever run. After its first claim nothing replaces
                # the task, so a further attempt queues like that of any other task.
                piece.ready_ms = due_ms
                # So that no task starves, the lane records for how long other tasks have overtaken it
                # (``overtaking``), and in the end raises its urgency (``lift``). If the piece has no ``sort_key``,
                # both fields are left over from an earlier wait. Clear them, or they would count again with the new
                # key.
                if piece.sort_key is None:
                    piece.lift = None
                    piece.overtaking = None
                piece.sort_key = self._gate.own_ms(due_ms), -piece.offset
            self.add_free(piece)

    def add_free(self, piece: TaskSlice) -> None:
        """Goes on with tasks that wait neither for other tasks nor for their value."""
        if isinstance(piece, JoinedSlice) and not self.may_join(piece):
            # The handler or its limits have changed since the tasks were joined. Each gets its own place now.
            piece.sort_key = None
            for part in piece.unjoined():
                self.add(part)
            return
        # Divide the piece by two things. ``runs_apart``: after a crash, its tasks need a process of their own.
        # ``unfit``: a worker, local or remote, has got them from this node, and has refused their arguments.
        unfit = self._other_apps.unfit
        for some, past in by_past(self._ledger, piece):
            some.is_apart = past.runs_apart and self._lanes.info(some) is not None
            for part, _ in divided(some, unfit.spans(some.ids)) if unfit else ((some, None),):
                self._add_alike(part)

    def _add_alike(self, piece: TaskSlice) -> None:
        """The last step: the tasks go into a lane, to the store, or to a node that serves their queue. Or they wait
        for another node, if this one lacks their handler or has refused their arguments. If no other node may have
        fitting code (``wait_ms`` is 0), they go into a lane, too, and may fail here."""
        handler = piece.batch.handler
        queue = piece.batch.queue
        # ``paused`` also has the queues for which ``forward`` has found no node to serve them. A paused queue with
        # partitions of its own, as on Kafka, is just not read (``unread_queues``). So no further tasks of it come,
        # and those in memory need not go to the store, and may wait in a lane.
        is_paused = queue in self._state.paused and queue not in self._partitions.unread_queues
        is_for_others = bool(handler) and self._is_for_others(piece)
        if handler and not is_for_others:
            if self._lanes.info(piece) is None:
                wait_ms = self._other_apps.wait_ms(handler, self._state.now_ms)
            else:
                wait_ms = self._other_apps.unfit_wait_ms(handler, piece.ids, self._state.now_ms)
            if wait_ms:
                self._partitions.wait(piece, self._state.now_ms + wait_ms, None)
                return
        if is_paused and self.stores_paused:
            self._store_writer.until_resumed(piece, self._partitions.may_have_run(piece))
        elif not is_for_others:
            # A piece without a handler will fail for good: its log entry could not be decoded, or its submit was
            # refused (``Intake.refuse``). The store could not keep its bytes, so it stays in memory.
            here, stored = self._backlog.divide(piece) if handler else (piece, None)
            if here is not None:
                self._lanes.push(here, self._state.now_ms, self._gate.since_ms(here, self._state.wall_ms))
            if stored is not None:
                self._delays.until_needed(stored, self._partitions.may_have_run(stored))
        elif is_paused or not self._forwarding.forward(piece):
            self._partitions.wait(piece, self._state.now_ms + LOOK_MS, None)

    def _waits_for_tasks(self, piece: TaskSlice) -> bool:
        """Returns False if ``after`` lets the piece go on. True: this method has taken it over. It now waits for
        other tasks or for a Confirm, or is cancelled because one of those tasks has failed."""
        # ``holds`` keeps the piece if the node must first find out for which tasks it waits. ``before.awaited``: a
        # task for which the piece still waits. ``before.failed``: a task of ``after`` that has failed for good or
        # is cancelled. None: there is no such task.
        if self._dependents.holds(piece, self._state.now_ms):
            return True
        before = self._dependents.before(piece)
        if before.awaited is not None:
            if piece.row is not None or has_order(piece.batch):
                self._store_writer.until_executed(piece, before, self._partitions.may_have_run(piece))
            else:
                self._dependents.wait(piece, before, self._state.now_ms)
            return True
        if before.failed is None:
            return False
        if not piece.is_sure:
            self._confirmations.wait(piece)  # somebody may have retried the task that failed
            return True
        if piece.batch.if_fails == "run":
            return False
        self._dependents.cancel(piece, before.failed)
        return True

    def _is_for_others(self, piece: TaskSlice) -> bool:
        """Whether the piece is left to another node, because this one was told not to serve its queue, and reaches
        no remote worker that does."""
        # On Kafka, each partition belongs to one queue. That queue counts, even if the message names another one.
        if self._forwarding.serves(self._partitions.queue_of(piece.partition, piece.batch.queue)):
            return False
        # A task may be so old that the ledger has forgotten its run. If we forwarded it, the copy would look new to
        # the next node. So this node claims it, and reports it as *in doubt*: it may or may not have run. When that
        # is decided, the ledger knows the task, and another node may run it.
        if not self._partitions.may_have_run(piece):
            return True
        return all(self._ledger.describe(task_id).state != "new" for task_id in piece.ids)

    # --- short cuts ---------------------------------------------------------------------------------------------

    def may_join(self, piece: TaskSlice) -> bool:
        """Whether tasks like these may be joined with those of other batches into one piece. That saves work, but
        is allowed only if nothing depends on their submit times or their exact order."""
        queue = piece.batch.queue
        handler = piece.batch.handler
        info = self._lanes.info(piece)
        if info is None or info.expires_ms or self._partitions.may_have_run(piece):
            return False
        if handler.endswith(MESSAGE):
            # A message to a workflow. Its own submit time tells whether it has come before the workflow's wait for
            # it timed out.
            return False
        if piece.batch.traceparent and not info.takes:
            # ``takes`` is a digest of the handler's parameter types. If it is empty, the worker may be written in
            # another language. Such a worker takes only one trace for all tasks that it gets together, so joined
            # tasks would lose theirs.
            return False
        return not (self._lanes.is_slow(handler) or self._gate.is_limited(queue, handler))

    def ready_at_once(self, pieces: list[TaskSlice]) -> list[TaskSlice]:
        """These tasks of one partition and handler are asking for permits. Prepares them for a claim in the same
        proposal, and returns them. Returns an empty list if any of them may have to wait for more than its
        permit."""
        if any(self._other_apps.is_unfit(each.ids) or self._partitions.may_have_run(each) for each in pieces):
            return []
        joined = join_admitted(pieces, self.may_join)
        if any(piece.batch.after or not self._is_plain(piece) for piece in joined):
            return []
        for piece in joined:
            _make_ready(piece)
        return joined

    def may_go_next(self, piece: TaskSlice) -> bool:
        """Whether a dependent could start here as soon as the tasks that it awaits have succeeded: nothing else
        holds it back, this node's own pool has room to claim it, and no other task waits for that pool.

        It is always False for tasks with ``per``, on a node with remote workers, and if a queue reserves slots.
        The dependent is then queued like any other task."""
        if self._other_apps.is_unfit(piece.ids):
            return False
        if self._lanes.rule_of(piece) is not None or not self._is_plain(piece):
            return False
        return self._state.slot_finder.takes_now([piece], self._gate, self._state.now_ms)

    def ready_as_next(self, piece: TaskSlice) -> None:
        """Prepares a dependent for a claim in the proposal that reports the success of the task before it."""
        piece.ready_ms = self._state.wall_ms
        _make_ready(piece)

    def _is_plain(self, piece: TaskSlice) -> bool:
        """Whether the tasks may be claimed without being queued first. Not if they have a due time, are paused, are
        for another node, or need a process of their own. Nor if ``may_join`` is False, as for slow tasks or under a
        limit of rate or concurrency, even if they could start now."""
        batch = piece.batch
        if batch.due_ms or batch.queue in self._state.paused or self._is_for_others(piece):
            return False
        return self.may_join(piece) and not any(past.runs_apart for _, past in by_past(self._ledger, piece))
