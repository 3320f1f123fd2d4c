"""Takes waiting tasks back from the log's store when they are due (no I/O).

A *piece* is a ``TaskSlice``: some tasks in memory that are in the same state. The *log* has the submitted tasks,
and the *store* is a table beside it. The store has a *row* for some neighbouring tasks, with their ``due_ms``. To
*load* is to read rows, to *fetch* is to read the messages of due rows, and to *drop* is to delete rows. A row's
*way* (the field ``then``) says what happens when it is due: RUN here, or ENQUEUE at the end of the tasks' queue.

    read, not due --defer--> row --load, due, fetch--> piece --run, ended--> row dropped
                              ^-------move (a retry)-----'

node/coordinator/waiting/delay_rules.py says which tasks go to the store. ``StoreWriter`` *defers* them (writes
their row) or *moves* their row to another ``due_ms``. ``RowLookUps`` asks whether a task from the log has a row.
``Delays.poll`` yields the requests of those two classes along with its own.

**``due_ms`` is often not a time.** Numbers from 2**47 on (WHEN_RESUMED_MS) name what else the tasks wait for: a
paused queue, other tasks, or their turn (a *permit*) among the tasks of their *value*, which is what ``per`` names,
such as one customer. Tasks that wait only for a limit or a worker may go to the store, too, if memory has no room
for them or they have waited long, by default for a day. They are fetched when there is room (``until_needed``).

A task of the store is *in hand* from when its row is due, or was fetched, until this node has finished with it. It
need not be in memory: it may still wait to be fetched, or have been left in the store for lack of room.

A person may *reschedule* a task, which writes or changes its row. So a delayed piece in memory may have to be
looked up or fetched again before it runs (``again``).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass

from attrs import define, field

from oncekeeper.log.delay_port import LogPosition, WaitRow, WaitsFor
from oncekeeper.log.port import Fetched, Undecodable
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.left_tasks import LeftRows
from oncekeeper.node.coordinator.base.partitions import Partitions
from oncekeeper.node.coordinator.base.slices import SliceState, StreamName, TaskSlice, stream_name
from oncekeeper.node.coordinator.base.store_requests import EnqueueDue, FetchDue
from oncekeeper.node.coordinator.waiting.dependents import Dependents
from oncekeeper.node.coordinator.waiting.due_queue import DueQueue, part_of
from oncekeeper.node.coordinator.waiting.resumed import ResumedTasks, is_scan
from oncekeeper.node.coordinator.waiting.row_look_ups import RowLookUps
from oncekeeper.node.coordinator.waiting.store_writer import StoreWriter

DEFERRING_MAX = 32_768
"""How many tasks may wait for a new row in the store, or be looked up there. From this number on, reading the log
pauses."""
DEFERRING_SLICES_MAX = 4_096  # reading also pauses once so many pieces are queued for a new row
RELOAD_MS = 15_000
"""How often the rows are loaded anew, in case this node has missed the news of a reschedule, or lacked the
encryption key of a due row. The scan for rows whose ``due_ms`` is no time is repeated then, because a write of a
partition's former owner may reach the store late."""
RELOAD_ROWS = 4_000
"""A reload forgets the loaded rows of a partition, which takes time, and a node may have hundreds of partitions. So
one ``poll`` begins no further reload once it has forgotten this many rows."""


@dataclass(frozen=True, slots=True)
class DueEntry:
    """A row that is due, with the message of its tasks."""

    row: WaitRow
    epoch: int
    """A number that changes whenever this node gets the row's partition anew. If the partition has another one by
    now, the node has lost the partition since the fetch, and the entry is outdated."""
    item: Fetched | Undecodable


@define(eq=False, slots=False)
class Delays:
    _partitions: Partitions
    """The partitions that this node owns."""
    _due_queue: DueQueue
    """Keeps the loaded rows until they are due, and knows which tasks of the store are in hand."""
    _dependents: Dependents
    """Knows which rows wait for other tasks, and says when to look at them again."""
    _writer: StoreWriter
    """Writes and moves rows."""
    _look_ups: RowLookUps
    """Asks whether tasks from the log have rows."""

    left: LeftRows = field(factory=LeftRows, init=False)
    """Due rows that stay in the store, because their *stream* (the tasks of one queue, handler and priority, either
    delayed or not) has no room in memory."""
    _wanted: set[WaitRow] = field(factory=set, init=False)
    """The rows that ``fetch_left`` has taken from ``left``, and that have not arrived yet. It takes no further ones
    until this is empty. A row may never arrive, as when its partition is lost or the wall clock is set back. So
    each ``assign``, ``pause`` and periodic reload empties this, too."""
    _arrived: set[WaitRow] = field(factory=set, init=False)
    """The rows from ``_wanted`` that the last fetch or enqueue was for. Their tasks have waited for room already,
    so they go ahead of the rows that are still in ``left`` (``was_wanted``)."""
    _scans: ResumedTasks = field(factory=ResumedTasks, init=False)
    """Scans the store for the rows whose ``due_ms`` is no time, such as those of a queue that was resumed."""
    _fetching: int = field(default=0, init=False)
    """How many tasks the FetchDue that is under way asks for. No other one begins meanwhile."""
    _reload_ms: int = field(default=0, init=False)
    """When the last periodic reload began (monotonic clock)."""
    _to_reload: list[int] = field(factory=list, init=False)
    """The partitions that the periodic reload has not reached yet. It is spread over several polls
    (RELOAD_ROWS)."""
    _is_open: bool = field(default=False, init=False)
    """Whether the node could take tasks at the last ``poll``: it had a session (its registration in the
    cluster) and handlers, and was not stopping. If not, ``poll`` only writes to the store, so no timer is
    needed."""

    # --- partitions -------------------------------------------------------------------------------------------

    def assign(self) -> None:
        """Begins to look for the rows of partitions that this node has got, and forgets the tasks of lost ones.

        The next owner reads from the log what was not written to the store, and loads the rest from the store.
        """
        epochs = self._partitions.epochs()
        self._due_queue.assign(epochs)
        self._scans.assign(epochs)
        self.left.assign(epochs)
        self._wanted.clear()
        self._writer.assign()
        self._look_ups.assign()

    def pause(self, queues: frozenset[str]) -> None:
        """Records that exactly these queues are paused now, or count as paused because no node serves them. The
        tasks of queues that were resumed are fetched from the store."""
        self._writer.paused = queues
        # If each queue has its own partitions (Kafka), ``epochs`` leaves out those of paused queues. So their
        # loaded rows are forgotten.
        self._due_queue.assign(self._partitions.epochs())
        self.left.assign(self._partitions.epochs())
        self._wanted.clear()
        self._scans.pause(queues, self._partitions.epochs())

    def changed(self, partitions: Iterable[int]) -> None:
        """A reschedule or another node has changed rows of these partitions, so their rows are loaded anew."""
        for number in partitions:
            self._due_queue.reload(number)

    # --- tasks that wait for room in memory -------------------------------------------------------------------

    def until_needed(self, piece: TaskSlice, may_have_run: bool) -> None:
        """Lets a piece that is ready to run wait in the store until its stream has room.

        There is no ``due_ms`` for this wait. A piece without a row is stored as if its queue were paused. Since the
        queue is not really paused, every owner of the partition finds the row due. A piece that has a row keeps it.

        ``may_have_run``: the tasks are so old that the cluster may have forgotten an earlier run of them. A new row
        records this now, because after a long wait even tasks that never ran are that old.
        """
        if piece.row is None:
            self._writer.until_resumed(piece, may_have_run)
            return
        piece.enter(SliceState.STORING)
        if self._partitions.is_ours(piece):
            for row in _rows_of(piece):
                self.left.leave(stream_name(piece.batch), row, self.was_wanted(piece))

    def was_wanted(self, piece: TaskSlice) -> bool:
        """Whether the piece had been left in the store, and the last fetch has brought it because its stream has
        room again."""
        return piece.row in self._arrived

    def fetch_left(self, wanted: Callable[[StreamName, int], int]) -> None:
        """Fetches rows that were left in the store, if their streams have room again. ``wanted(stream, partition)``
        says how many tasks the stream wants from that partition. It does not count tasks that are on their way, so
        nothing is fetched until the rows of the last call have arrived."""
        if self.left.tasks and not self._wanted:
            for row in self.left.take(wanted):
                self._wanted.add(row)
                self._due_queue.again(row, row.offset, row.count)

    # --- from the store ---------------------------------------------------------------------------------------

    @property
    def keeps_up(self) -> bool:
        """Whether the store writes fast enough that reading may go on. The number of pieces is bounded, too:
        status reports and Python's garbage collector visit each piece, and block the event loop meanwhile."""
        tasks = self._writer.tasks + self._look_ups.tasks
        return tasks < DEFERRING_MAX and len(self._writer.to_defer) < DEFERRING_SLICES_MAX

    @property
    def is_idle(self) -> bool:
        """Whether this class needs no ``poll`` after frequent events, such as submits and workers' reports: no
        write or look-up is queued, no reload or scan is unfinished, and no row in memory is due, or waits for its
        time or for room."""
        if self._writer.to_defer or self._writer.to_move or self._look_ups.to_look:
            return False
        if self._to_reload or self._dependents.due:
            return False
        return not (self.left.tasks or self._scans.is_scanning) and self._due_queue.is_idle

    def poll(self, now_ms: int, wall_ms: int, is_open: bool, room: int) -> Iterator[m.Effect]:
        """Yields the writes to the store. If the node can take tasks (``is_open``), also yields the look-ups,
        the loads, the appends of due rows with the way ENQUEUE, and a fetch of about ``room`` due tasks at most."""
        if self._writer.to_defer or self._writer.to_move:
            yield from self._writer.writes()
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
        if self._look_ups.to_look:
            yield from self._look_ups.requests()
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
        """Returns (partition, first hash of a range) for the ranges in which scans have met rows that wait for a
        permit since the last call. The ``due_ms`` of such a row is a hash of its value, and the hashes of one
        handler's values lie in one range."""
        return self._scans.hash_ranges.take()

    def hurry(self, row: WaitRow) -> None:
        """The caller has found a row whose wait may be over. Makes that row due now, although no load has reached
        it."""
        self._due_queue.hurry(row)

    def is_in_hand(self, partition: int, offset: int) -> bool:
        """Whether the task at this place is in hand, or was read from the log and is still in memory."""
        return self._partitions.is_in_hand(partition, offset) or self._due_queue.is_busy(partition, offset)

    def not_in_hand(self, rows: Iterable[WaitRow]) -> Iterator[WaitRow]:
        """Yields the parts of these rows whose tasks are not in hand."""
        return (part for row in rows for part in self._due_queue.not_busy(row))

    def take_in_hand(self, row: WaitRow) -> list[WaitRow]:
        """Marks as in hand the tasks of a row that the caller has fetched itself. Returns the parts of the row that
        were not in hand already."""
        parts = self._due_queue.not_busy(row)
        for part in parts:
            self._due_queue.take(part)
        return parts

    def fetched(self, event: m.DueFetched) -> list[DueEntry]:
        """Returns the tasks that a fetch has brought. The rows in ``event.rest`` did not fit into the answer, and
        are fetched next. ``event.fetch`` names only the others."""
        self._fetching -= sum(row.count for row in (*event.fetch.rows, *event.rest))
        self._due_queue.put_off(event.rest)
        return self._answered(event.fetch, event.found)

    def enqueued(self, event: m.DueEnqueued) -> list[DueEntry]:
        """Due tasks with the way ENQUEUE were appended to ``event.partitions``, so this node reads on in those that
        it owns. Returns the entries that were not appended, usually because they cannot be decoded. The caller
        treats them like fetched ones, so the undecodable ones become dead letters."""
        self._partitions.more(event.partitions)
        return self._answered(FetchDue(event.enqueue.rows), event.undecodable)

    def _answered(
        self, asked: FetchDue, found: Sequence[tuple[WaitRow, Fetched | Undecodable]]
    ) -> list[DueEntry]:
        self._arrived = self._wanted.intersection(asked.rows) if self._wanted else set()
        self._wanted -= self._arrived
        return [DueEntry(*each) for each in self._due_queue.fetched(asked, found)]

    def again(self, piece: TaskSlice) -> None:
        """Asks the store again about a piece that has waited in memory: somebody may have rescheduled it
        meanwhile."""
        if piece.row is None:
            self._look_ups.add(piece)
        elif self._partitions.is_ours(piece):
            for row in _rows_of(piece):
                self._due_queue.again(row, row.offset, row.count)

    # --- what has ended, and the next look ----------------------------------------------------------------------

    def settled(self, piece: TaskSlice) -> None:
        """The tasks of a piece from the store have ended, or are on disk elsewhere, such as in another partition.
        Their rows will be dropped."""
        piece.enter(SliceState.PASSED)
        if piece.row is None or not self._partitions.is_ours(piece):
            return
        if piece.row.reason is WaitsFor.VALUE:
            # Tasks that got their permits together may have been joined into one piece. They may be of several
            # values, and so have rows with different ``due_ms``.
            for row in _rows_of(piece):
                self._due_queue.settled(row, row.offset, row.count)
        else:
            for offset, count in piece.places():
                self._due_queue.settled(piece.row, offset, count)

    def drops(self) -> list[LogPosition]:
        """Returns the places in the log (partition, offset, count) whose rows the store may delete, as found since
        the last call."""
        return self._due_queue.drops()

    def next_look_ms(self, now_ms: int, wall_ms: int) -> int | None:
        """Returns when to call ``poll`` again (monotonic clock, like ``now_ms``). None: no timer is needed."""
        if not self._is_open:
            return None
        at_ms = self._due_queue.next_look_ms(wall_ms)
        return None if at_ms is None else now_ms + max(0, at_ms - wall_ms)

    # --- what people see --------------------------------------------------------------------------------------

    def pieces(self) -> list[TaskSlice]:
        """Returns the pieces that are being stored, moved to another time in the store, or looked up there. Also
        those that were just stored, while the node makes sure that they were not cancelled meanwhile."""
        return [*self._writer.pieces(), *self._look_ups.pieces(), *self._writer.unconfirmed]

    def in_hand(self) -> dict[int, int]:
        """Counts by partition the tasks in hand, and those that have ended and that ``drops`` has not returned
        yet."""
        return self._due_queue.in_hand_by_partition()

    def waiting_in_store(self) -> Counter[int]:
        """Counts by partition the tasks in hand that wait to be fetched, or were left in the store for lack of
        room."""
        return self._due_queue.unfetched_by_partition() + Counter(self.left.tasks)

    def in_hand_untimed(self) -> dict[int, int]:
        """Counts by partition the tasks in hand whose ``due_ms`` is no time."""
        return self._due_queue.untimed_by_partition()


def _rows_of(piece: TaskSlice) -> list[WaitRow]:
    """Returns the parts of rows that have exactly the tasks of a piece from the store."""
    return [part_of(part.row, part.offset, part.count) for part in piece.unjoined() if part.row is not None]
