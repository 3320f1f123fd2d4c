"""Hands delayed tasks on to the log's store when they are read, and takes them back when they are due (pure).

A *piece* is a ``TaskSlice``: some tasks in memory that are in the same state. The *store* is a table beside the
log. It has a *row* for some neighbouring tasks, with their ``due_ms``. To *hand on* a piece is to write its row
(*defer*), or to change the ``due_ms`` of the row that it has (*move*). Once there is a row, the partition's
*position*, the offset at which its next owner would begin to read, may pass the tasks.

To *load* is to read rows, to *fetch* is to read the messages of due rows, and to *drop* is to delete rows. A row's
*way* (the field ``then``) says what happens when it is due: RUN here, or ENQUEUE at the end of the tasks' queue.

    read, not due --defer--> row --load, due, fetch--> piece --run, ended--> row dropped
                              ^-------move (a retry)-----'

**``due_ms`` is often not a time.** Numbers from WHEN_RESUMED_MS on name what else the tasks wait for: a paused
queue (``until_resumed``), other tasks (``until_executed``), or a permit for their *value*, which is what ``per``
names, such as one customer (``until_admitted``). ``waits_for`` tells which. The permit comes from the *ledger* (the
cluster's replicated record of tasks). Tasks that wait long for a limit or a worker go to the store, too
(``until_needed``). In memory all these would take the room of other tasks, and hold up their partition's position.

A person may *reschedule* a task. That changes its row, and not its message in the log. So a node that reads the
message again must not run the task by the time in it, even if that has come. Therefore the message alone decides
whether a task goes to the store (``always_goes_to_store``), and each node that reads such a message hands it on. If
the store has a row for it already, that row stays as it is. A task with the way ENQUEUE also goes there if only its
handler, and not its message, has an order (node/coordinator/intake.py).

A task that is due within HAND_ON_MS of its submit waits in memory, unless it must keep an order with other tasks.
When its time has come, it is looked up in the store (``look_up``): it has a row there only if somebody rescheduled
it, and then the row says when it is due. A piece that could not run yet is looked up or fetched again before it
runs (``again``), for the same reason.

Here a *ticket* is the number by which the store's answer names its request.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass

from attrs import define, field

from oncekeeper.log.delay_port import (
    ENQUEUE,
    RUN,
    WHEN_RESUMED_MS,
    Deferral,
    LogPosition,
    WaitRow,
    WaitsFor,
    has_order,
    waits_for,
    when_executed,
    when_resumed,
)
from oncekeeper.log.port import Fetched, Undecodable
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.flow_walk import Before
from oncekeeper.node.coordinator.base.left_tasks import LeftRows
from oncekeeper.node.coordinator.base.partitions import Partitions
from oncekeeper.node.coordinator.base.slices import (
    Mailbox,
    SliceState,
    StreamName,
    TaskSlice,
    is_delayed,
    share_out,
    stream_name,
)
from oncekeeper.node.coordinator.base.store_requests import EnqueueDue, FetchDue
from oncekeeper.node.coordinator.waiting.dependents import Dependents
from oncekeeper.node.coordinator.waiting.due_queue import DueQueue, part_of
from oncekeeper.node.coordinator.waiting.resumed import ResumedTasks, is_scan
from oncekeeper.raft.ledger.commands import Outcome

HAND_ON_MS = 2_000
"""A task that is due within this time after it was submitted waits in memory: the store would cost two writes."""
RETRY_HAND_ON_MS = 60_000
"""Retries with a longer delay go to the store. So do tasks with a permit that wait longer for a debounce or limit.

The ledger decides by its own clock whether a retry may run. The store knows only the wall clock, so if that was an
hour fast when the retry was written, the retry runs an hour late. A retry with a shorter delay avoids this: it
waits in memory, by the machine's monotonic clock. The price is that the position cannot pass it meanwhile.
"""
DEFERRING_MAX = 32_768
"""How many tasks may be on their way to the store. Above this, reading pauses."""
DEFERRING_SLICES_MAX = 4_096  # the same for pieces
DEFER_ROWS_MAX = 512
"""Rows of one write to the store. They are made on the event loop, and holding it for long would delay Raft."""
RELOAD_MS = 15_000
"""How often the rows are loaded anew, in case this node has missed the news of a reschedule. The scan for rows
without a time is repeated then, too."""
RELOAD_ROWS = 4_000
"""A reload forgets the loaded rows of a partition, which takes time, and a node may have hundreds of partitions. So
one ``poll`` begins no further reload once it has forgotten this many rows."""
LOOK_UP_MAX = 256  # pieces of one LookUp: a few milliseconds of the loop
MOVE_STEP_MS = 100  # a row's new due time is rounded up to this, so that many share one write
_LATEST_MS = WHEN_RESUMED_MS - MOVE_STEP_MS
"""The latest due time that a row can have, because higher numbers mean that a task waits for something else. A
message from another producer may name any year, so its time is cut to this."""
_Write = tuple[TaskSlice, int]
"""A piece, and the ``due_ms`` that its row shall have."""


def always_goes_to_store(batch: TaskBatch) -> bool:
    """Whether the tasks of this message always go to the store, whichever node reads them, and however late."""
    return is_delayed(batch) and (is_far(batch.due_ms - batch.submitted_ms) or has_order(batch))


def due_by_message(piece: TaskSlice) -> int:
    """Returns the due time in the message, or 0 if the message does not decide when the piece may run.

    For a piece from the store, only its row says when it is due. A task that was appended to its queue when
    it was due has waited already. The messages of both may still name a due time from before a reschedule.
    """
    return piece.batch.due_ms if piece.row is None and is_delayed(piece.batch) else 0


def expires_from_ms(piece: TaskSlice) -> int:
    """Returns from when the handler's ``expires`` counts for these tasks; 0 if their message has no time."""
    since_ms = max(piece.batch.submitted_ms, piece.batch.due_ms)
    if piece.batch.due_ms and piece.row is not None and piece.row.reason is WaitsFor.TIME:
        return max(since_ms, piece.row.due_ms)  # they may have been rescheduled
    return since_ms


def is_far(delay_ms: int) -> bool:
    """Whether the delay is long enough to hand the task on to the store."""
    return delay_ms > HAND_ON_MS


def is_far_retry(delay_ms: int) -> bool:
    return delay_ms > RETRY_HAND_ON_MS


@dataclass(frozen=True, slots=True)
class DueEntry:
    """A row that is due, with the message of its tasks."""

    row: WaitRow
    epoch: int
    """Changes whenever this node gets the row's partition anew, so that tasks from before can be told apart."""
    item: Fetched | Undecodable


@define(eq=False, slots=False)
class Delays:
    _partitions: Partitions
    """The partitions that this node owns. Its ``settled(piece)`` lets the position pass the piece."""
    _numbers: Iterator[int]
    """Gives out the tickets."""
    _due_queue: DueQueue
    """Keeps the loaded rows until they are due, and knows which of their tasks are then in memory (*in hand*)."""
    _dependents: Dependents
    """Knows which rows wait for other tasks, and says when to look at them again."""
    _ledger: m.LedgerReads
    """This node's replica of the ledger, which may lag."""

    tasks: int = field(default=0, init=False)
    """How many tasks are being deferred, until the position may pass them, or being looked up. Moves do not
    count."""
    left: LeftRows = field(factory=LeftRows, init=False)
    """Due rows that stay in the store, because their *stream* (the tasks of one queue, handler and priority) has no
    room in memory."""
    written_for_values: Mailbox[TaskSlice] = field(factory=Mailbox, init=False)
    """Pieces of ``until_admitted`` whose rows were just written. The caller takes them out, and tells the *lines*
    (each has the waiting tasks of one value) that these tasks are in the store now."""
    _wanted: set[WaitRow] = field(factory=set, init=False)
    """Rows from ``left`` that are being fetched again."""
    _arrived: set[WaitRow] = field(factory=set, init=False)
    """Those of them that the last fetch has brought."""
    _scans: ResumedTasks = field(factory=ResumedTasks, init=False)
    """Scans the store for the rows whose ``due_ms`` is no time, such as those of a queue that was resumed."""
    _paused: frozenset[str] = frozenset()
    """The queues that are paused now, or that no live node serves."""
    _to_defer: list[_Write] = field(factory=list, init=False)
    """The pieces that get a row with the next write."""
    _to_move: list[_Write] = field(factory=list, init=False)
    """The pieces whose row gets another due time with the next write."""
    _deferring: dict[int, list[_Write]] = field(factory=dict, init=False)
    """Those of ``_to_defer`` that are being written, by ticket."""
    _moving: dict[int, list[_Write]] = field(factory=dict, init=False)
    """Those of ``_to_move`` that are being written, by ticket."""
    _unconfirmed: dict[TaskSlice, None] = field(factory=dict, init=False)
    """An ordered set of the pieces that have got their row, but that the position may not pass yet. The node must
    first make sure that they were not cancelled meanwhile (``deferred``)."""
    _to_look: deque[TaskSlice] = field(factory=deque, init=False)
    """The pieces for which the store is asked next whether somebody has rescheduled them."""
    _looking: dict[int, list[TaskSlice]] = field(factory=dict, init=False)
    """Those for which it is being asked, by ticket."""
    _fetching: int = field(default=0, init=False)
    """How many tasks are being fetched. No other fetch begins meanwhile."""
    _reload_ms: int = field(default=0, init=False)
    """When the last periodic reload began (monotonic clock)."""
    _to_reload: list[int] = field(factory=list, init=False)
    """The partitions that this reload has not reached yet."""
    _is_open: bool = field(default=False, init=False)
    """Whether the node could take tasks at the last ``poll``: it had a session and handlers, and was not
    stopping."""

    # --- partitions -------------------------------------------------------------------------------------------

    def assign(self) -> None:
        """Forgets the tasks of partitions that are not ours any more.

        The next owner reads from the log what was not handed on, and loads the rest from the store.
        """
        epochs = self._partitions.epochs()
        self._due_queue.assign(epochs)
        self._scans.assign(epochs)
        self.left.assign(epochs)
        self._wanted.clear()
        writes = [write for write in self._to_defer if self._partitions.is_ours(write[0])]
        self.tasks -= sum(piece.count for piece, _ in self._to_defer) - sum(
            piece.count for piece, _ in writes
        )
        self._to_defer = writes
        self._to_move = [write for write in self._to_move if self._partitions.is_ours(write[0])]
        looked = deque(piece for piece in self._to_look if self._partitions.is_ours(piece))
        self.tasks -= sum(piece.count for piece in self._to_look) - sum(piece.count for piece in looked)
        self._to_look = looked

    def pause(self, queues: frozenset[str]) -> None:
        """Exactly these queues are paused now. The tasks of queues that were resumed are fetched from the store."""
        self._paused = queues
        self._due_queue.assign(self._partitions.epochs())
        self.left.assign(self._partitions.epochs())
        self._wanted.clear()
        self._scans.pause(queues, self._partitions.epochs())

    def changed(self, partitions: Iterable[int]) -> None:
        """Somebody has rescheduled tasks of these partitions, so their rows are loaded anew."""
        for number in partitions:
            self._due_queue.reload(number)

    # --- to the store -----------------------------------------------------------------------------------------

    def hand_on(self, piece: TaskSlice, due_ms: int) -> None:
        """Lets the piece wait in the store until ``due_ms`` (wall clock). If this node has lost the partition, it
        does nothing: the new owner reads and stores the tasks."""
        piece.enter(SliceState.STORING)
        if not self._partitions.is_ours(piece):
            return
        due_ms = min(due_ms, _LATEST_MS)
        if piece.row is None:
            self._defer(piece, due_ms)
        else:
            self._move(piece, -(-due_ms // MOVE_STEP_MS) * MOVE_STEP_MS)

    def _move(self, piece: TaskSlice, due_ms: int) -> None:
        # A piece may have been joined from tasks that were submitted one by one. A row has only neighbours of one
        # batch, so split the piece again.
        self._to_move += [(part, due_ms) for part in piece.unjoined()]

    def _defer(self, piece: TaskSlice, due_ms: int) -> None:
        self._to_defer += [(part, due_ms) for part in piece.unjoined()]
        self.tasks += piece.count

    def until_resumed(self, piece: TaskSlice, may_have_run: bool) -> None:
        """Lets the piece wait in the store until its queue is resumed.

        ``may_have_run``: the tasks are so old that they may have run, and the ledger has forgotten it. The row must
        record that now, because after a long pause all tasks are old, also those that surely have not run. So it
        gets the queue's ``due_ms``, which is even, plus 1.
        """
        self._without_time(piece, when_resumed(piece.batch.queue) + int(may_have_run))

    def until_needed(self, piece: TaskSlice, may_have_run: bool) -> None:
        """Lets a piece that may run wait in the store until its stream has room.

        There is no ``due_ms`` for this wait. A piece without a row is stored as if its queue were paused. The queue
        is not, so every owner of the partition finds the row due. A piece that has a row keeps it.
        """
        if piece.row is None:
            self.until_resumed(piece, may_have_run)
            return
        piece.enter(SliceState.STORING)
        if self._partitions.is_ours(piece):
            for row in _rows_of(piece):
                self.left.leave(stream_name(piece.batch), row, self.was_wanted(piece))

    def was_wanted(self, piece: TaskSlice) -> bool:
        """Whether the piece had been left in the store, and the last fetch has brought it because its turn has
        come."""
        return piece.row in self._arrived

    def fetch_left(self, wanted: Callable[[StreamName, int], int]) -> None:
        """Fetches rows that were left in the store, if their streams have room again. ``wanted`` says how many
        tasks a stream wants from a partition. It does not count tasks that are on their way, so nothing is fetched
        until the rows of the last call have arrived."""
        if self.left.tasks and not self._wanted:
            for row in self.left.take(wanted):
                self._wanted.add(row)
                self._due_queue.again(row, row.offset, row.count)

    def until_executed(self, piece: TaskSlice, before: Before, may_have_run: bool) -> None:
        """Lets the piece wait in the store until a task that must be executed first (``before.awaited``) ends.
        ``may_have_run``: as in ``until_resumed``."""
        self._without_time(piece, when_executed(before.key, may_have_run))

    def until_admitted(self, piece: TaskSlice, due_ms: int) -> bool:
        """Lets the piece wait in the store for a permit of its value of ``per``. ``due_ms`` is a hash of that
        value. Returns whether that needs a write."""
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
            # again. So only forget that the tasks are in memory.
            for offset, count in piece.places():
                self._due_queue.release(piece.row, offset, count)
            self._note_dependents([(piece, due_ms)])
        else:
            self._move(piece, due_ms)

    def _written(self, written: list[_Write]) -> None:
        """Tells the parts that look after rows without a time that these rows are written. Rows of a queue that is
        not paused become due at once: the scan for such rows (resumed.py) may have run before the write, and missed
        them."""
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
            and piece.batch.queue not in self._paused
            and self._partitions.is_ours(piece)
        )

    def _note_dependents(self, written: list[_Write]) -> None:
        for piece, due_ms in written:
            if waits_for(due_ms) is WaitsFor.TASKS and self._partitions.is_ours(piece):
                self._dependents.stored(WaitRow(due_ms, piece.partition, piece.offset, piece.count), piece)

    def deferred(self, ticket: int) -> list[TaskSlice]:
        """The store has written the rows of this request. Returns the pieces that the position may not pass yet.
        The caller lets our replica of the ledger catch up, and then gives each to ``confirmed``.

        A task may have been cancelled just before its row was written. That row would stay until its wait is over,
        which may be never, so ``confirmed`` deletes it. A lagging replica cannot decide that: it may lack the
        cancel, or show a task as cancelled that a person has retried since.
        """
        unsure: list[TaskSlice] = []
        written = self._deferring.pop(ticket)
        for piece, due_ms in written:
            if not self._partitions.is_ours(piece):
                self.tasks -= piece.count
                continue
            self._due_queue.stored(
                (WaitRow(due_ms, piece.partition, piece.offset, piece.count, _way(piece.batch)),)
            )
            self._unconfirmed[piece] = None
            reason = waits_for(due_ms)
            is_paused = reason is WaitsFor.QUEUE and piece.batch.queue in self._paused
            if is_paused or reason in (WaitsFor.TIME, WaitsFor.TASKS) or any(self._ended_parts(piece)):
                unsure.append(piece)
            else:
                self._pass(piece)
        self._written(written)
        return unsure

    def confirmed(self, piece: TaskSlice) -> bool:
        """Call it when our replica has caught up after ``deferred``. Lets the position pass the piece, and deletes
        the rows of its tasks that have ended. Returns False if the piece was not waiting for this."""
        if piece not in self._unconfirmed:
            return False
        self._pass(piece)
        for part in self._ended_parts(piece):
            self.ended(part)
        return True

    def _pass(self, piece: TaskSlice) -> None:
        del self._unconfirmed[piece]
        self.tasks -= piece.count
        self._partitions.settled(piece)

    def _ended_parts(self, piece: TaskSlice) -> Iterator[TaskSlice]:
        for part, span in share_out((piece,), self._ledger.classify(piece.ids)):
            if span.outcome in (Outcome.EXECUTED, Outcome.CANCELLED, Outcome.MERGED):
                yield part

    def ended(self, piece: TaskSlice) -> None:
        """Adds the places of tasks that have ended to the next ``drops``, in case they have rows."""
        self._due_queue.forget(LogPosition(piece.partition, piece.offset, piece.count))

    def moved(self, ticket: int) -> None:
        written = self._moving.pop(ticket)
        for piece, due_ms in written:
            if piece.row is not None and self._partitions.is_ours(piece):
                self._due_queue.moved(piece.row, piece.offset, piece.count, due_ms)
        self._written(written)

    @property
    def keeps_up(self) -> bool:
        """Whether the store writes fast enough that reading may go on. The number of pieces is bounded, too:
        status reports and Python's garbage collector visit each piece, and block the event loop meanwhile."""
        return self.tasks < DEFERRING_MAX and len(self._to_defer) < DEFERRING_SLICES_MAX

    def _writes(self) -> Iterator[m.Effect]:
        """Writes all that has gathered. Only one write of each kind runs at a time, because few large writes are
        faster than many small ones."""
        if self._to_defer and not self._deferring:
            ticket = next(self._numbers)
            self._deferring[ticket] = self._to_defer[:DEFER_ROWS_MAX]
            self._to_defer = self._to_defer[DEFER_ROWS_MAX:]
            yield m.Defer(ticket, tuple(_deferral(*write) for write in self._deferring[ticket]))
        if self._to_move and not self._moving:
            ticket = next(self._numbers)
            self._moving[ticket] = self._to_move
            self._to_move = []
            groups: dict[tuple[int, int], list[LogPosition]] = {}
            for piece, due_ms in self._moving[ticket]:
                assert piece.row is not None
                place = LogPosition(piece.partition, piece.offset, piece.count)
                groups.setdefault((due_ms, piece.row.due_ms), []).append(place)
            moves = tuple((tuple(places), due_ms, was_ms) for (due_ms, was_ms), places in groups.items())
            yield m.MoveDelayed(ticket, moves)

    # --- from the store ---------------------------------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        """Whether only time, or an answer of the store, can give ``poll`` or ``fetch_left`` something to do."""
        if self._to_defer or self._to_move or self._to_reload or self._to_look or self._dependents.due:
            return False
        return not (self.left.tasks or self._scans.is_scanning) and self._due_queue.is_idle

    def poll(self, now_ms: int, wall_ms: int, is_open: bool, room: int) -> Iterator[m.Effect]:
        """Yields the writes to the store. If the node can take tasks (``is_open``), also yields the loads, and
        fetches of about ``room`` due tasks at most."""
        if self._to_defer or self._to_move:
            yield from self._writes()
        self._is_open = is_open
        if not is_open:
            return
        if now_ms - self._reload_ms > RELOAD_MS:
            self._reload_ms = now_ms
            # Stop waiting for the rows that ``fetch_left`` has asked for. If the wall clock was set back, such a
            # row is not due any more, and would never arrive.
            self._wanted.clear()
            self._to_reload = list(self._partitions.epochs())
            self._scans.scan(self._partitions.epochs())
        given_up = 0
        while self._to_reload and given_up < RELOAD_ROWS:
            given_up += self._due_queue.reload(self._to_reload.pop())
        if self._to_look and not self._looking:
            yield self._look_up()
        if self._dependents.due:
            self._due_queue.resumed(self._dependents.due.take())
        # One fetch at a time, so that the event loop can do other work between two of them.
        for effect in self._due_queue.poll(wall_ms, 0 if self._fetching else room):
            if isinstance(effect, FetchDue):
                self._fetching += sum(row.count for row in effect.rows)
            if isinstance(effect, EnqueueDue):
                yield from self._by_queue(effect)
            else:
                yield effect
        if not self._due_queue.has_due:
            yield from self._scans.loads()

    def _by_queue(self, effect: EnqueueDue) -> Iterator[EnqueueDue]:
        """Makes one EnqueueDue for each queue that has partitions of its own.

        Otherwise a queue that cannot be written would hold up the others.
        """
        parts: dict[str, list[WaitRow]] = {}
        for row in effect.rows:
            parts.setdefault(self._partitions.queue_of(row.partition, ""), []).append(row)
        return (EnqueueDue(tuple(rows)) for rows in parts.values())

    def loaded(self, event: m.DueLoaded) -> None:
        if is_scan(event.load):
            self._due_queue.resumed(self._dependents.unknown(self._scans.loaded(event.load, event.rows)))
        else:
            self._due_queue.loaded(event.load, event.rows)

    def found_hash_ranges(self) -> Sequence[tuple[int, int]]:
        """Returns (partition, first hash of a range) for the ranges in which scans have met rows of
        ``until_admitted`` since the last call. The hashes of one handler's values lie in one range."""
        return self._scans.hash_ranges.take()

    def hurry(self, row: WaitRow) -> None:
        """Makes a row due now whose wait may be over, without waiting until it is loaded in its turn."""
        self._due_queue.hurry(row)

    def is_in_hand(self, partition: int, offset: int) -> bool:
        """Whether this node has the task at this place in its memory, from the log or from the store."""
        return self._partitions.is_in_hand(partition, offset) or self._due_queue.is_busy(partition, offset)

    def not_in_hand(self, rows: Iterable[WaitRow]) -> Iterator[WaitRow]:
        return (part for row in rows for part in self._due_queue.not_busy(row))

    def take_in_hand(self, row: WaitRow) -> list[WaitRow]:
        """Records that another part of the node has fetched this row. Returns the parts of it that were not in
        memory already."""
        parts = self._due_queue.not_busy(row)
        for part in parts:
            self._due_queue.take(part)
        return parts

    def fetched(self, event: m.DueFetched) -> list[DueEntry]:
        self._fetching -= sum(row.count for row in (*event.fetch.rows, *event.rest))
        self._due_queue.put_off(event.rest)
        self._arrived = self._wanted.intersection(event.fetch.rows) if self._wanted else set()
        self._wanted -= self._arrived
        return [DueEntry(*each) for each in self._due_queue.fetched(event.fetch, event.found)]

    def enqueued(self, event: m.DueEnqueued) -> list[DueEntry]:
        """Due tasks with the way ENQUEUE were appended to their queues. Returns the entries that could not be
        decoded, and so not be appended: they become dead letters."""
        self._partitions.more(event.partitions)
        return [
            DueEntry(*each)
            for each in self._due_queue.fetched(FetchDue(event.enqueue.rows), event.undecodable)
        ]

    def again(self, piece: TaskSlice) -> None:
        """Asks the store again about a piece that has waited in memory: somebody may have rescheduled it
        meanwhile."""
        if piece.row is None:
            self.look_up(piece)
        elif self._partitions.is_ours(piece):
            for row in _rows_of(piece):
                self._due_queue.again(row, row.offset, row.count)

    # --- what waited in memory ----------------------------------------------------------------------------------

    def look_up(self, piece: TaskSlice) -> None:
        """Asks the store whether a retry, or a task that is due by its message, was rescheduled."""
        piece.enter(SliceState.STORING)
        if self._partitions.is_ours(piece):
            self._to_look.append(piece)
            self.tasks += piece.count

    def _look_up(self) -> m.LookUp:
        ticket = next(self._numbers)
        pieces = [self._to_look.popleft() for _ in range(min(LOOK_UP_MAX, len(self._to_look)))]
        self._looking[ticket] = pieces
        read = (Fetched(piece.partition, piece.offset, piece.own_batch) for piece in pieces)
        return m.LookUp(ticket, tuple(read))

    def looked_up(self, event: m.LookedUp) -> list[TaskSlice]:
        """Returns the pieces that are not in the store, and so may run.

        The others wait in the store, durably, so the position may pass them.
        """
        rows: dict[int, list[WaitRow]] = {}
        for row in event.rows:
            rows.setdefault(row.partition, []).append(row)
        runs: list[TaskSlice] = []
        for piece in self._looking.pop(event.ticket):
            self.tasks -= piece.count
            if not self._partitions.is_ours(piece):
                continue
            at = 0
            for row in rows.get(piece.partition, ()):
                low = max(row.offset - piece.offset, at)
                high = min(row.end - piece.offset, piece.count)
                if low >= high:
                    continue
                if low > at:
                    runs.append(piece.part(at, low - at))
                self._partitions.settled(piece.part(low, high - low))
                at = high
            if at < piece.count:
                runs.append(piece.part(at, piece.count - at))
        return runs

    # --- what has ended, and the next look ----------------------------------------------------------------------

    def settled(self, piece: TaskSlice) -> None:
        """The tasks of a piece from the store have ended, or are on disk elsewhere, such as in another partition.
        Their rows will be dropped."""
        piece.enter(SliceState.PASSED)
        if piece.row is None or not self._partitions.is_ours(piece):
            return
        if piece.row.reason is WaitsFor.VALUE:
            # A joined piece may have tasks of several values, and so rows with different ``due_ms``.
            for row in _rows_of(piece):
                self._due_queue.settled(row, row.offset, row.count)
        else:
            for offset, count in piece.places():
                self._due_queue.settled(piece.row, offset, count)

    def drops(self) -> list[LogPosition]:
        """Returns the places whose rows the store may delete, as found since the last call."""
        return self._due_queue.drops()

    def next_look_ms(self, now_ms: int, wall_ms: int) -> int | None:
        if not self._is_open:
            return None
        at_ms = self._due_queue.next_look_ms(wall_ms)
        return None if at_ms is None else now_ms + max(0, at_ms - wall_ms)

    # --- what people see --------------------------------------------------------------------------------------

    @property
    def is_writing(self) -> bool:
        return bool(self._to_defer or self._to_move or self._deferring or self._moving)

    def pieces(self) -> list[TaskSlice]:
        """Returns the pieces that are being stored, moved to another time in the store, or looked up there."""
        writes = (self._to_defer, self._to_move, *self._deferring.values(), *self._moving.values())
        looked = (self._to_look, *self._looking.values(), self._unconfirmed)
        return [piece for some in writes for piece, _ in some] + [piece for some in looked for piece in some]

    def in_hand(self) -> dict[int, int]:
        """Counts by partition the tasks that this node has taken from the store into memory, and whose rows are
        still there."""
        return self._due_queue.in_hand_by_partition()

    def in_hand_untimed(self) -> dict[int, int]:
        """Like ``in_hand``, but only the tasks whose ``due_ms`` is no time."""
        return self._due_queue.untimed_by_partition()


def _rows_of(piece: TaskSlice) -> list[WaitRow]:
    """Returns the parts of rows that have exactly the tasks of a piece from the store."""
    return [part_of(part.row, part.offset, part.count) for part in piece.unjoined() if part.row is not None]


def _way(batch: TaskBatch) -> str:
    return ENQUEUE if batch.then == ENQUEUE else RUN


def _deferral(piece: TaskSlice, due_ms: int) -> Deferral:
    # A task that waits for anything but a time has waited in its queue already, so it is not enqueued again.
    way = RUN if waits_for(due_ms) is not WaitsFor.TIME else _way(piece.batch)
    return Deferral(piece.partition, piece.offset, due_ms, way, piece.own_batch)
