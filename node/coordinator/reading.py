"""Reads tasks as far as there is room in memory, and gives them to the *intake* (node/coordinator/intake.py), which
*sorts* them: it decides where each waits (no I/O).

Tasks come from the *log*, to which they were submitted, and from the *store*, a table beside it in which waiting
tasks have *rows*. A *piece* is a part of one batch of tasks, or single tasks that the node has joined. A *second
read* gets back the tasks of one stream (queue, handler and priority) that were left in the log for lack of room.

A *line* has the tasks of one value of ``per``, such as one customer, that wait for a *permit* to run from the
*ledger* (the cluster's replicated record of tasks). An *ordered* task must not be overtaken by later tasks of its
value. A *Confirm* waits until this node's replica of the ledger is up to date. A *ticket* is the number by which an
answer names its request."""

from __future__ import annotations

from operator import itemgetter

from oncekeeper.log.delay_port import WaitsFor
from oncekeeper.log.port import Fetched, Gap
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.body_room import weight_of
from oncekeeper.node.coordinator.base.pasts import divided
from oncekeeper.node.coordinator.base.slices import TaskSlice
from oncekeeper.node.coordinator.dead_letters import batch_of
from oncekeeper.node.coordinator.intake import Intake
from oncekeeper.node.coordinator.joined_tasks import join
from oncekeeper.node.coordinator.state import CoordinatorState
from oncekeeper.node.coordinator.waiting.delays import DueEntry
from oncekeeper.node.coordinator.waiting.flows import flow_of
from oncekeeper.node.coordinator.waiting.second_copies import may_have_copies


class Reading:
    def __init__(self, state: CoordinatorState, intake: Intake) -> None:
        self._state = state
        self._intake = intake  # gets the tasks that were read, and decides where each waits
        self._line_up = intake.line_up
        """Takes tasks whose time has come. It lets them wait for what else they need (other tasks, a permit in
        their line, a paused queue), or queues them for a worker."""
        self._backlog = state.backlog
        """Decides how many tasks there is room for, and leaves the others on disk."""
        self._bodies = state.bodies  # counts the bytes of tasks with large arguments
        self._copies = state.copies  # finds second submits of a task, in logs that store every submit
        self._forwarding = state.forwarding
        """Has the tasks that are on their way to a node that serves their queue. They are still in memory, and so
        reduce the room for new reads."""
        self._lanes = state.lanes  # knows the handlers, and has the tasks that wait for a worker
        self._ledger = state.ledger  # this node's replica, which may lag
        self._lines = state.lines  # the line of each value
        self._loads = state.line_loads  # loads lines from the store
        self._store_writer = state.store_writer  # puts waiting tasks into the store
        self._look_ups = state.look_ups  # asks the store whether tasks from the log were rescheduled
        self._delays = state.delays
        """Gets tasks back from the store, or leaves them there while memory has no room. Its ``poll`` also yields
        the requests of ``_store_writer`` and ``_look_ups``."""
        self._partitions = state.partitions  # the partitions that this node owns, and how far each is read
        self.unconfirmed: dict[int, m.LinesLoaded] = {}
        """By the ticket of a Confirm: an answer of the store, with tasks for lines, that waits for that Confirm.
        Each answer has an ordered task that waits for other tasks (``after``). As an exception to the order, later
        tasks of its line may overtake that task, but only while it still waits for those. A lagging replica cannot
        tell whether it does."""

    def was_read(self, event: m.WasRead) -> None:
        if not self._partitions.was_read(event):
            return
        stream = self._partitions.read_again(event.partition)  # None unless this was a second read
        kept_ms = self._ledger.keys_kept_ms
        old_ms = self._state.wall_ms - kept_ms if kept_ms else 0
        pieces: list[TaskSlice] = []
        for item in event.items:
            if isinstance(item, Gap):
                if stream is None:
                    self._partitions.passed(event.partition, item)
                continue
            if isinstance(item, Fetched):
                batch = item.batch
                stored_ms = item.stored_ms  # when the log got the tasks (wall clock); 0: unknown
                if 0 < stored_ms < old_ms:
                    # The ledger may forget the 16-byte ids (hashed idempotency keys, or random) of executed tasks
                    # after ``kept_ms``, so it cannot tell whether these tasks have run. ``kept_ms`` is 0 while the
                    # ledger is too young to have forgotten any. Up to this place in the log, a due task with such
                    # an id is put in doubt, and not run, if the ledger does not know it.
                    self._partitions.distrust_up_to(item)
            else:
                batch = batch_of(item)
                stored_ms = 0
            piece = TaskSlice(event.partition, event.epoch, item.base, batch, 0, len(batch.bodies))
            # If a queue or handler has a limit of rate or concurrency, equally urgent tasks go by their wait.
            # It counts from when the log got the task, or from its due time if that is later (wall clock). Not from
            # its submit: if a person retries a dead task, it is appended anew with the old submit time.
            piece.ready_ms = stored_ms if stored_ms > batch.due_ms else batch.due_ms
            piece.weight = weight_of(batch)
            if pieces and batch.after.is_same(pieces[-1].batch.ids):
                # The tasks wait for exactly the batch before them. So this node will probably run that batch
                # itself, and need not ask for prompt updates of the ledger to learn of its end (``is_chained``).
                # That does not hold if they also wait for the tasks which that batch submits (its *flow*).
                piece.is_chained = flow_of(batch) is None
            pieces.append(piece)
        read = pieces if stream is None else ()
        entered = self._lines.entered
        if stream is None:
            admitted = list(self._backlog.admit(event.partition, pieces))
        else:
            admitted = self._backlog.admit_again(stream, event.partition, pieces, event.next_offset)
        if self._partitions.costs.stores_every_submit:
            self._copies.note(event.partition, event.epoch, read)
            # ``doubled``: tasks that may have been submitted twice. They wait while the node searches for an
            # earlier copy, and ``stored`` gets the answer.
            if doubled := [*filter(may_have_copies, admitted)]:
                self._state.effects.append(self._copies.look_up(doubled))
                admitted = [piece for piece in admitted if not may_have_copies(piece)]
        self._join_and_sort(admitted)
        # Some ordered tasks may not have entered their lines yet. The lines list them as *absent*, which keeps
        # their places, so that none is overtaken.
        self._lines.list_absent(read)
        # Putting tasks into lines is slow. If many tasks of this read went there, the partition's next read is
        # smaller.
        self._partitions.had_rules(event.partition, self._lines.entered - entered)

    def _join_and_sort(self, pieces: list[TaskSlice]) -> None:
        for piece in join(pieces, self._state.wall_ms, self._may_join_unsorted):
            if piece.is_delayed or not any(map(itemgetter(1), retries := self._ledger.retries(piece.ids))):
                self._intake.sort(piece)
                continue
            # Some of the tasks are retries, which the partition's former owner may have put into the store. If
            # somebody has rescheduled one since, only its row has its time. So ask the store first.
            for part, is_retry in divided(piece, retries):
                for each in part.unjoined():
                    (self._look_ups.add if is_retry else self._intake.sort)(each)

    def _may_join_unsorted(self, piece: TaskSlice) -> bool:
        return self._lanes.rule_of(piece) is None and self._line_up.may_join(piece)

    # --- the store of waiting tasks -----------------------------------------------------------------------------

    def stored(self, event: m.StoreAnswer) -> None:
        """Handles an answer of the store of waiting tasks."""
        match event:
            case m.Deferred(ticket):
                self._loads.hurry()
                for piece in self._store_writer.deferred(ticket):
                    self._state.confirmations.wait(piece)
            case m.DelayedMoved(ticket):
                self._store_writer.moved(ticket)
            case m.DueLoaded():
                self._delays.loaded(event)
                for partition, first_hash in self._delays.found_hash_ranges():
                    self._loads.found(partition, first_hash)
            case m.LinesLoaded() if event.has_dependents:
                self.unconfirmed[ticket := next(self._state.numbers)] = event
                self._state.effects.append(m.Confirm(ticket))
            case m.LinesLoaded():
                self.lines_loaded(event)
            case m.DueEnqueued():
                self._take_due(self._delays.enqueued(event))
            case m.DueFetched():
                self._take_due(self._delays.fetched(event))
            case m.LookedUp(ticket) if ticket in self._copies:
                firsts, others = self._copies.looked_up(event)
                self._join_and_sort(firsts)
                for piece in others:
                    self._state.confirmations.wait(piece)
            case m.LookedUp():
                for piece in self._look_ups.looked_up(event):
                    (self._line_up.add if piece.is_delayed else self._intake.back)(piece)
        for piece in self._store_writer.written_for_values.take():
            self._lines.written(piece)

    def lines_loaded(self, event: m.LinesLoaded) -> None:
        if self._partitions.is_current(event.load.partition, event.load.epoch):
            found, holders = (
                [_piece_of(DueEntry(row, event.load.epoch, item)) for row, item in rows]
                for rows in (event.found, event.holders)
            )
            self._loads.loaded(event, found, lambda pieces: self._sort_loaded(pieces + holders))

    def _sort_loaded(self, pieces: list[TaskSlice]) -> None:
        for whole in pieces:
            row = whole.row
            assert row is not None
            for part in self._delays.take_in_hand(row):
                piece = whole.part(part.offset - row.offset, part.count)
                if row.reason is WaitsFor.TIME:
                    # A line waits for this task, which has a permit, but was in the store. So the load of the line
                    # has fetched it by its id (``holders`` in ``lines_loaded``). Its *debounce* (a wait in which a
                    # newer task may replace it), if any, is over. Yet its row may have a time in the future,
                    # computed from an older ``per`` or a wrong clock. Make the row due now, or the line would wait
                    # until then. This cuts no retry's delay short, because the load leaves out such rows.
                    self._store_writer.hand_on(piece, min(row.due_ms, self._state.wall_ms))
                else:
                    self._bodies.add(piece)
                    self._intake.sort(piece)
        self._lines.list_absent(pieces)

    def _take_due(self, due: list[DueEntry]) -> None:
        pieces: list[TaskSlice] = []
        for piece in map(_piece_of, due):
            if self._backlog.admit_due(piece):
                pieces.append(piece)
            else:
                self._delays.until_needed(piece, self._partitions.may_have_run(piece))
        self._join_and_sort(pieces)

    def delays_changed(self, partitions: frozenset[int]) -> None:
        """Delayed tasks of these partitions were rescheduled, or another node has changed their rows. So the due
        times in memory may be wrong."""
        for piece in self._lanes.take_out(lambda piece: piece.is_delayed and piece.partition in partitions):
            self._delays.again(piece)
        # While a reschedule works, the ledger refuses its tasks as too early, so some may wait in memory for that
        # reason. The reschedule has now finished with the store, and may have left their times as they were. So
        # sort them again at once. If the ledger still refuses them, they wait again.
        for piece in self._partitions.take_early(partitions):
            self._intake.back(piece)
        self._delays.changed(partitions)
        self._lines.wake_all(partitions)

    # --- reading on ---------------------------------------------------------------------------------------------

    def read_more(self, is_routine: bool) -> None:
        """Asks for the next reads of the log, and the next reads and writes of the store. ``is_routine``: only
        events of steady work have come (submits, reads, the ledger's answers, workers' reports). To keep such calls
        cheap, they skip the store if ``per`` is not in use and the store is *idle*: no request to it is queued, and
        no loaded row is due, or waits for its time or for room. The periodic reload of its rows then waits for a
        later call."""
        # ``has_met_rules``: this node has met a *rule* (a ``per`` option) in a task, the store or the ledger.
        skips_store = is_routine and not self._lines.has_met_rules and self._delays.is_idle
        if skips_store and self._partitions.are_read:
            return
        # ``is_open``: the node may take in tasks. It is registered in the ledger (``session``), is not about to
        # stop (``draining``), and knows handlers. ``room``: how many more tasks fit in memory.
        is_open = bool(self._state.session and not self._state.draining and self._lanes.handlers)
        room = self._backlog.free() - self._forwarding.tasks - self._copies.tasks
        room -= self._state.later_submits.tasks
        is_behind = False
        if self._lines.has_met_rules:
            self._loads.release_absent()
            self._state.line_overflows.poll()
            self._state.line_cache.examine()
            self._state.line_cache.evict_idle()
            self._state.effects.extend(self._state.strays.searches())
            if is_open and room > 0:
                self._state.effects.extend(self._loads.loads())
            is_behind = self._loads.is_behind
            room -= 0 if self._lines.may_store else self._lines.tasks
        if not skips_store:
            if is_open:
                self._delays.fetch_left(self._backlog.wanted_from_store)
            self._state.effects.extend(
                self._delays.poll(self._state.now_ms, self._state.wall_ms, is_open, room)
            )
        room -= self._store_writer.tasks + self._look_ups.tasks
        is_open = is_open and self._delays.keeps_up
        if is_open and not is_behind:
            self._state.effects.extend(
                self._partitions.reads(
                    room, self._may_read_on, self._backlog.wanted_from_log, self._lines.overflow_tasks
                )
            )

    def _may_read_on(self, partition: int) -> bool:
        return self._copies.has_room(partition) and not self._loads.awaits_search(partition)


def _piece_of(found: DueEntry) -> TaskSlice:
    row = found.row
    batch = batch_of(found.item)
    piece = TaskSlice(row.partition, found.epoch, row.offset, batch, 0, row.count, row)
    if row.reason is WaitsFor.TIME:
        piece.ready_ms = row.due_ms
    piece.weight = weight_of(batch)
    return piece
