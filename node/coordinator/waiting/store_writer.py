"""Writes the rows of tasks that shall wait in the log's store (no I/O). delays.py takes them back.

A *piece* is a ``TaskSlice``: some tasks in memory that are in the same state. The *store* is a table beside the
log. It has a *row* for some neighbouring tasks, with their ``due_ms``. To *hand on* a piece is to write its row
(*defer*), or to change the ``due_ms`` of the row from which it was fetched (*move*; ``piece.row`` is that row, and
None for a piece from the log). Once there is a row, the partition's *position*, the offset at which its next owner
would begin to read, may pass the tasks. A row's *way* (the field ``then``) says what happens when it is due: RUN
here, or ENQUEUE at the end of the tasks' queue.

**``due_ms`` is often not a time.** Numbers from WHEN_RESUMED_MS on name what else the tasks wait for: a paused
queue (``until_resumed``), other tasks (``until_executed``), or their turn (a *permit*) among the tasks of their
*value*, which is what ``per`` names, such as one customer (``until_admitted``). ``waits_for`` tells which. The
permit comes from the *ledger* (the cluster's replicated record of tasks). All these tasks go to the store because,
in memory, they would take the room of others, and hold up their partition's position.

Here a *ticket* is the number by which the store's answer names its request.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator

from attrs import define, field

from oncekeeper.log.delay_port import (
    ENQUEUE,
    RUN,
    WHEN_RESUMED_MS,
    Deferral,
    LogPosition,
    WaitRow,
    WaitsFor,
    waits_for,
    when_executed,
    when_resumed,
)
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.flow_walk import Before
from oncekeeper.node.coordinator.base.mailbox import Mailbox
from oncekeeper.node.coordinator.base.partitions import Partitions
from oncekeeper.node.coordinator.base.slices import SliceState, TaskSlice
from oncekeeper.node.coordinator.base.spans import share_out
from oncekeeper.node.coordinator.waiting.dependents import Dependents
from oncekeeper.node.coordinator.waiting.due_queue import DueQueue
from oncekeeper.node.coordinator.waiting.expiry_notes import ExpiryNotes
from oncekeeper.raft.ledger.answers import Outcome

DEFER_ROWS_MAX = 512
"""The most new rows in one write to the store. They are made on the event loop, where Raft waits meanwhile."""
NOTED_ROWS_MAX = 512
"""The most rows whose times one proposal tells the ledger before they are moved. All nodes must apply it."""
MOVE_STEP_MS = 100
"""A row that is moved to a real time gets that time rounded up to a multiple of this. So many rows get the same
time, and the store can move them together."""
_LATEST_MS = WHEN_RESUMED_MS - MOVE_STEP_MS
"""A message from another producer may name any year, so its due time is cut to this. Even rounded up, it then stays
below WHEN_RESUMED_MS, from which on a number means that a task waits for something else."""
_Write = tuple[TaskSlice, int]
"""A piece, and the ``due_ms`` that its row shall have."""


@define(eq=False, slots=False)
class StoreWriter:
    _partitions: Partitions
    """The partitions that this node owns. Its ``settled(piece)`` lets the position pass the piece."""
    _numbers: Iterator[int]
    """Gives out the tickets."""
    _due_queue: DueQueue
    """Keeps in memory the rows that are due soon, and asks for their tasks when they are due. It must learn of each
    written row, because it may have loaded that span of time already. It is also told which rows may be deleted."""
    _dependents: Dependents
    """Knows which rows wait for other tasks, and says when to look at them again."""
    _ledger: m.LedgerReads
    """This node's replica of the ledger, which may lag. It shows whether a task that has just got a row has
    ended."""
    _expiry_notes: ExpiryNotes
    """Knows whether only its row says that a task was postponed. The task's ``expires`` counts from that time, so
    the ledger must *note* it before the row is overwritten."""

    tasks: int = field(default=0, init=False)
    """How many tasks are in ``to_defer``, ``_deferring`` and ``unconfirmed``: they get a new row, and the position
    may not pass them yet. The more there are, the less the node reads from the log, so that it does not outrun the
    store."""
    written_for_values: Mailbox[TaskSlice] = field(factory=Mailbox, init=False)
    """Pieces of ``until_admitted`` whose rows were just written. The caller of ``deferred`` and ``moved`` takes
    them out, and tells the *lines* (each has the waiting tasks of one value) that they are in the store now."""
    paused: frozenset[str] = field(default=frozenset(), init=False)
    """The queues that count as paused: a person has paused them, or no node that owns partitions runs them."""
    to_defer: list[_Write] = field(factory=list, init=False)
    """The pieces that shall get a row, and whose write has not begun."""
    to_move: list[_Write] = field(factory=list, init=False)
    """The pieces whose row gets another ``due_ms`` with the next write."""
    to_note: list[_Write] = field(factory=list, init=False)
    """The pieces whose row may be moved only when the ledger has noted its time, and for which nobody has asked it
    yet."""
    _noting: list[_Write] = field(factory=list, init=False)
    """The pieces whose notes the ledger has not answered yet. They have left ``to_note``."""
    _deferring: dict[int, list[_Write]] = field(factory=dict, init=False)
    """The pieces whose new rows are being written, by ticket. They have left ``to_defer``."""
    _moving: dict[int, list[_Write]] = field(factory=dict, init=False)
    """The pieces whose rows are being moved, by ticket. They have left ``to_move``."""
    unconfirmed: dict[TaskSlice, None] = field(factory=dict, init=False)
    """An ordered set of the pieces that have got their row, but that the position may not pass yet. The node must
    first make sure that they were not cancelled meanwhile (see ``deferred``)."""

    def assign(self) -> None:
        """Forgets the writes that have not begun, for partitions that are not ours any more."""
        writes = [write for write in self.to_defer if self._partitions.is_ours(write[0])]
        self.tasks -= sum(piece.count for piece, _ in self.to_defer) - sum(piece.count for piece, _ in writes)
        self.to_defer = writes
        self.to_move = [write for write in self.to_move if self._partitions.is_ours(write[0])]
        self.to_note = [write for write in self.to_note if self._partitions.is_ours(write[0])]

    # --- handing on -------------------------------------------------------------------------------------------

    def hand_on(self, piece: TaskSlice, due_ms: int) -> None:
        """Lets the piece wait in the store until ``due_ms`` (wall clock). If this node has lost the partition, it
        writes nothing: the new owner reads and stores the tasks. A piece from the log may turn out to have a row
        already. That row keeps its time, because a person may have rescheduled the tasks."""
        piece.enter(SliceState.STORING)
        if not self._partitions.is_ours(piece):
            return
        due_ms = min(due_ms, _LATEST_MS)
        if piece.row is None:
            self._defer(piece, due_ms)
        else:
            self._move(piece, -(-due_ms // MOVE_STEP_MS) * MOVE_STEP_MS)

    def _move(self, piece: TaskSlice, due_ms: int) -> None:
        # To save work, the node may have joined tasks of several submits into one piece. A row holds only
        # neighbours of one submitted batch, so split such a piece again.
        self.to_move += [(part, due_ms) for part in piece.unjoined()]

    def _defer(self, piece: TaskSlice, due_ms: int) -> None:
        self.to_defer += [(part, due_ms) for part in piece.unjoined()]
        self.tasks += piece.count

    def until_resumed(self, piece: TaskSlice, may_have_run: bool) -> None:
        """Lets the piece wait in the store until its queue is resumed. If the queue is not paused, the row is due
        at once; tasks for which there is no room in memory wait in this way.

        ``may_have_run``: the tasks are so old that the ledger may have forgotten an earlier run. The node does not
        simply start such a task, but treats its outcome as unknown. After a long pause all tasks are that old, also
        those that surely have not run. So the node judges their age before the wait, and the row records the
        result. Its ``due_ms`` is an even number made from a hash of the queue's name, plus 1 if ``may_have_run``.
        """
        self._without_time(piece, when_resumed(piece.batch.queue) + int(may_have_run))

    def until_executed(self, piece: TaskSlice, before: Before, may_have_run: bool) -> None:
        """Lets the piece wait in the store until a task that must be executed first (``before.awaited``) ends.
        ``may_have_run``: as in ``until_resumed``."""
        self._without_time(piece, when_executed(before.key, may_have_run))

    def until_admitted(self, piece: TaskSlice, due_ms: int) -> bool:
        """Lets the piece wait in the store for a permit of its value of ``per``. ``due_ms`` is a hash of that
        value, plus 1 if the tasks may have run (see ``until_resumed``). Returns whether that needs a write."""
        self._without_time(piece, due_ms)
        return piece.row is None or piece.row.due_ms != due_ms

    def _without_time(self, piece: TaskSlice, due_ms: int) -> None:
        piece.enter(SliceState.STORING)
        if not self._partitions.is_ours(piece):
            return
        if piece.row is None:
            self._defer(piece, due_ms)
        elif piece.row.due_ms == due_ms:
            # The row has the right ``due_ms`` already, for example because the queue was resumed and is paused
            # again. So nothing is written. ``release`` lets the row be fetched again later. If it waits for other
            # tasks, ``_dependents`` must learn that, as after a write.
            for offset, count in piece.places():
                self._due_queue.release(piece.row, offset, count)
            self._note_dependents([(piece, due_ms)])
        elif self._expiry_notes.only_in_row_ms(piece):
            self.to_note += [(part, due_ms) for part in piece.unjoined()]
        else:
            self._move(piece, due_ms)

    # --- times that the ledger must note first ----------------------------------------------------------------

    def take_to_note(self) -> list[TaskSlice]:
        """Returns the pieces whose times the next proposal shall tell the ledger. If there are any, call ``noted``
        when it has answered. Until then this returns no further ones."""
        if self._noting:
            return []
        self._noting = self.to_note[:NOTED_ROWS_MAX]
        self.to_note = self.to_note[NOTED_ROWS_MAX:]
        return [piece for piece, _ in self._noting]

    def noted(self) -> None:
        """Lets the rows be moved. That holds even if the ledger has refused their notes because it is full: the
        tasks must not stay in memory without end."""
        self.to_move += [write for write in self._noting if self._partitions.is_ours(write[0])]
        self._noting = []

    # --- the store's requests and answers ---------------------------------------------------------------------

    def writes(self) -> Iterator[m.Effect]:
        """Yields a request for up to DEFER_ROWS_MAX new rows, and one for all moves that have gathered. Only one
        write of each kind runs at a time, because few large writes are faster than many small ones."""
        if self.to_defer and not self._deferring:
            ticket = next(self._numbers)
            self._deferring[ticket] = self.to_defer[:DEFER_ROWS_MAX]
            self.to_defer = self.to_defer[DEFER_ROWS_MAX:]
            yield m.Defer(ticket, tuple(_deferral(*write) for write in self._deferring[ticket]))
        if self.to_move and not self._moving:
            ticket = next(self._numbers)
            self._moving[ticket] = self.to_move
            self.to_move = []
            groups: dict[tuple[int, int], list[LogPosition]] = {}
            for piece, due_ms in self._moving[ticket]:
                assert piece.row is not None
                place = LogPosition(piece.partition, piece.offset, piece.count)
                groups.setdefault((due_ms, piece.row.due_ms), []).append(place)
            moves = tuple((tuple(places), due_ms, was_ms) for (due_ms, was_ms), places in groups.items())
            yield m.MoveDelayed(ticket, moves)

    def _written(self, written: list[_Write]) -> None:
        """Reports new or moved rows whose ``due_ms`` is no time: those that wait for other tasks to
        ``_dependents``, and those that wait for a permit through ``written_for_values``. Rows that wait for a queue
        which is not paused become due at once. The scan that finds the rows of resumed queues
        (node/coordinator/waiting/resumed.py) may have run before the write, and missed them."""
        self._note_dependents(written)
        self.written_for_values += [
            piece
            for piece, due_ms in written
            if waits_for(due_ms) is WaitsFor.VALUE and self._partitions.is_ours(piece)
        ]
        self._due_queue.resumed(
            WaitRow(due_ms, piece.partition, piece.offset, piece.count)
            for piece, due_ms in written
            if waits_for(due_ms) is WaitsFor.QUEUE
            and piece.batch.queue not in self.paused
            and self._partitions.is_ours(piece)
        )

    def _note_dependents(self, written: list[_Write]) -> None:
        for piece, due_ms in written:
            if waits_for(due_ms) is WaitsFor.TASKS and self._partitions.is_ours(piece):
                self._dependents.stored(WaitRow(due_ms, piece.partition, piece.offset, piece.count), piece)

    def deferred(self, ticket: int) -> list[TaskSlice]:
        """The store has written the rows of this request. Returns the pieces that the position may not pass yet.
        The caller lets our replica of the ledger catch up, and then gives each piece to ``confirmed``.

        A task may have been cancelled just before its row was written. That row would stay until its wait is over,
        which may be never, so ``confirmed`` deletes it. A lagging replica cannot decide that: it may lack the
        cancel, or show a task as cancelled that a person has retried since.

        A piece that waits for a permit or for room in memory is not returned, and the position may pass it at once,
        unless the replica shows that one of its tasks has ended. The node loads its row again when its turn
        comes. It then sees the cancel, and deletes the row.
        """
        unsure: list[TaskSlice] = []
        written = self._deferring.pop(ticket)
        for piece, due_ms in written:
            if not self._partitions.is_ours(piece):
                self.tasks -= piece.count
                continue
            # A row that waits for anything but a time was written with the way RUN, and ``_way`` may differ from
            # that. This does no harm, because ``_due_queue.stored`` ignores such rows.
            self._due_queue.stored(
                (WaitRow(due_ms, piece.partition, piece.offset, piece.count, _way(piece.batch)),)
            )
            self.unconfirmed[piece] = None
            reason = waits_for(due_ms)
            is_paused = reason is WaitsFor.QUEUE and piece.batch.queue in self.paused
            if is_paused or reason in (WaitsFor.TIME, WaitsFor.TASKS) or any(self._ended_parts(piece)):
                unsure.append(piece)
            else:
                self._pass(piece)
        self._written(written)
        return unsure

    def confirmed(self, piece: TaskSlice) -> bool:
        """Call it when our replica has caught up after ``deferred``. Lets the position pass the piece, and deletes
        the rows of its tasks that were executed, cancelled or merged into another task, which runs in their place.
        Returns False if the piece was not waiting for this."""
        if piece not in self.unconfirmed:
            return False
        self._pass(piece)
        for part in self._ended_parts(piece):
            self.ended(part)
        return True

    def _pass(self, piece: TaskSlice) -> None:
        del self.unconfirmed[piece]
        self.tasks -= piece.count
        self._partitions.settled(piece)

    def _ended_parts(self, piece: TaskSlice) -> Iterator[TaskSlice]:
        for part, span in share_out((piece,), self._ledger.classify(piece.ids)):
            if span.outcome in (Outcome.EXECUTED, Outcome.CANCELLED, Outcome.MERGED):
                yield part

    def ended(self, piece: TaskSlice) -> None:
        """These tasks have ended. If they have rows, the store will delete them."""
        self._due_queue.forget(LogPosition(piece.partition, piece.offset, piece.count))

    def moved(self, ticket: int) -> None:
        """The store has changed the ``due_ms`` of the rows of this request."""
        written = self._moving.pop(ticket)
        for piece, due_ms in written:
            if piece.row is not None and self._partitions.is_ours(piece):
                self._due_queue.moved(piece.row, piece.offset, piece.count, due_ms)
        self._written(written)

    # --- unfinished writes, for shutdown and status reports ---------------------------------------------------

    @property
    def is_writing(self) -> bool:
        is_noting = self.to_note or self._noting
        return bool(self.to_defer or self.to_move or self._deferring or self._moving or is_noting)

    def _unfinished(self) -> Iterator[_Write]:
        waiting = (self.to_defer, self.to_move, self.to_note, self._noting)
        return itertools.chain(*waiting, *self._deferring.values(), *self._moving.values())

    def pieces(self) -> list[TaskSlice]:
        """Returns the pieces whose rows are being written or moved, or wait for such a write."""
        return [piece for piece, _ in self._unfinished()]

    def untimed_pieces(self) -> set[TaskSlice]:
        """Returns those of ``pieces`` that will wait for something other than a time."""
        return {piece for piece, due_ms in self._unfinished() if waits_for(due_ms) is not WaitsFor.TIME}


def _way(batch: TaskBatch) -> str:
    return ENQUEUE if batch.then == ENQUEUE else RUN


def _deferral(piece: TaskSlice, due_ms: int) -> Deferral:
    # ENQUEUE sends a delayed task to the end of its queue when its time has come. A task that waits for anything
    # but a time has waited in its queue already, so it gets RUN.
    way = RUN if waits_for(due_ms) is not WaitsFor.TIME else _way(piece.batch)
    return Deferral(piece.partition, piece.offset, due_ms, way, piece.own_batch)
