"""Decides which waiting tasks a node keeps in memory (no I/O).

The others are on disk, in one of two places. The *log* has the submitted tasks in partitions, which the node reads
in order. A task that it reads and does not keep is *left* there: the node notes its offset, and gets it back by a
*second read*. The *store* is a table of waiting tasks beside the log, from which the node *fetches* them. A *piece*
is tasks that the node handles together: a part of one submitted batch, or single tasks that it has *joined* into
one batch. ``piece.row`` is the piece's row in the store (for joined tasks, one of their rows), or None if it came
from the log.

A node has room for ``ready_max`` tasks that wait only for a worker and their *claim*, the grant of the *ledger*
(the cluster's replicated record of tasks) to run them. The tasks of one handler in one queue are a *stream*. No
stream may take all of the room, or the node would not even read the tasks of other streams that stand later in the
log. So a stream's *share*, the number of tasks that it may have in memory, equals the room that is still unused,
but has a small minimum (Choudhury and Hahne, "Dynamic Queue Length Thresholds for Shared-Memory Packet Switches",
IEEE/ACM Transactions on Networking 6 (2), 1998).

Each priority given at a submit makes a separate stream, and so does a delay: a stream's name is (queue, handler,
priority or None, whether delayed). So a flood of ordinary tasks cannot keep an urgent one out of memory, nor the
reverse.

A stream is *slow* if its queue or handler has a limit of rate or concurrency, if its tasks count as long (the
handler declares that, they take over about 0.1 s on average, or one is stuck at a worker), or if they wait for an
outside program to ask for them. Such a stream may keep its room for days, so its share is much smaller, and is
divided equally among the partitions. Thus each partition has room for its oldest tasks.

    a task for which there is no room   waits          and comes back
    if it was just read from the log    in the log     by a second read
    if it came from the store           in the store   by another fetch
    if it has been in memory            in the store   by a fetch, once the node has written it there

In the last two cases, a slow stream has room for twice its share, and other streams for any number of tasks. But in
any stream, retries and delayed, heavy or old tasks may have to wait in the store (see below). And some tasks are
not left in the log, however little room there is (``_may_be_left``).

A retry queues up behind the tasks that wait already, like a new task. So it waits in the store while other tasks of
its stream and partition wait on disk for room. Otherwise tasks that are tried again and again would keep their room
for ever, and the others would never be read. A delayed task that is due waits in the same way.

Tasks with large arguments (*bodies*) are *heavy*, and are bounded by their bytes, too
(node/coordinator/base/body_room.py). ``piece.weight`` is the bytes of all bodies in a heavy piece's batch, and 0
for all other pieces.

A partition's *position* is the offset at which its next owner would begin to read. It cannot move past a waiting
task that has no row in the store. So the next owner would read all later tasks again, even executed ones, and only
the ledger keeps those from running twice. But the ledger forgets after some weeks that a task with an idempotency
key was executed. So tasks that have waited for a day are *old*: they go to the store, and the position moves on.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from attrs import define, field

from oncekeeper.node.coordinator.base.body_room import BodyRoom
from oncekeeper.node.coordinator.base.left_tasks import LeftStream
from oncekeeper.node.coordinator.base.messages import LedgerReads
from oncekeeper.node.coordinator.base.partitions import Partitions
from oncekeeper.node.coordinator.base.settings import CoordinatorSettings
from oncekeeper.node.coordinator.base.slices import StreamName, TaskSlice, is_delayed, stream_name
from oncekeeper.node.coordinator.scheduling.lanes import Lanes
from oncekeeper.node.coordinator.scheduling.limit_gate import LimitGate
from oncekeeper.node.coordinator.scheduling.urgency import AS_NEW
from oncekeeper.node.coordinator.waiting.delays import Delays
from oncekeeper.node.coordinator.waiting.second_copies import SecondCopies

SLOW_PART = 16
"""A slow stream gets 1 / SLOW_PART of the unused room, for all partitions together. A stream that is not slow, and
has no priority, gets at least ``ready_max`` / SLOW_PART."""
PRIORITY_PART = 256
"""The least share of a stream that has a priority, and is not slow, is only 1 / PRIORITY_PART of ``ready_max``. A
handler may have many such streams, and together they must not fill the room."""
SLOW_TASKS_MIN = 2
"""A slow stream's least share in each partition: one task to claim, and one more for the limit to refuse. The node
needs that refusal, because the ledger queues a node up for a limit only when it refuses the node's claim."""
OLD_MS = 86_400_000  # tasks are old after this wait, or sooner if the ledger forgets early (``take_old``)
OLD_LOOKS = 288
"""The time between two looks for old tasks is the age that makes a task old, divided by this: five minutes if that
age is a day."""
OLD_LOOK_MS_MIN = 100  # the least time between two such looks


@define(eq=False, slots=False)
class Backlog:
    _settings: CoordinatorSettings
    _ledger: LedgerReads
    _lanes: Lanes
    """The tasks in memory that wait for a claim, by pool of workers. It counts them, and knows their handlers."""
    _gate: LimitGate
    """Knows which queues and handlers have a limit."""
    _partitions: Partitions
    """The partitions that this node owns, each with the tasks that were left in it."""
    _bodies: BodyRoom
    """Counts the bytes of the heavy tasks in memory."""
    _copies: SecondCopies
    """On Kafka, holds tasks that were just read, while the node finds out whether the log has an earlier copy of
    them. They will soon need room, so they count against their stream's share already."""

    store: Delays | None = field(default=None, init=False)
    """The node's access to the store. ``store.left`` lists the rows that wait there only for room. The field is
    None while the cluster may have nodes of an old release (as the ledger's version tells), which might not fetch
    such rows. Then no task is sent to the store for lack of room."""
    _old_ms: int = field(default=0, init=False)
    """Tasks that have been ready to run since before this time (wall clock) are old. It is 0, and no task is old,
    until the node's second look for old tasks (``take_old``)."""
    _old_look_ms: int | None = field(default=None, init=False)
    """When to look for old tasks again (monotonic clock). None before the first call of ``take_old``."""
    _stored_bytes: dict[StreamName, int] = field(factory=dict, init=False)
    """For each stream whose heavy tasks were fetched and found no room: the average bytes of one such task.
    ``wanted_from_store`` uses it to fetch fewer. The entry goes when a fetch brings tasks of the stream that are
    not heavy."""

    @property
    def _may_store(self) -> bool:
        """Whether more tasks may wait in the store for room. The list of their rows takes memory, and is
        bounded."""
        return self.store is not None and not self.store.left.is_full

    # --- room -------------------------------------------------------------------------------------------------

    def free(self) -> int:
        """Returns how many more tasks may be read or fetched; 0 or less: none.

        Slow streams must not stop the reading for all others. So together they count for at most half of the room.
        But they count in full while ``store.left`` is full, because their further tasks could not go to the store,
        and would stay in memory.
        """
        if self._bodies.free <= 0:
            return 0
        free = self._unused()
        half = self._settings.ready_max // 2
        if free > half or (self.store is not None and not self._may_store):
            return free
        slow = sum(self._lanes.counts.of(stream) for stream in self._lanes.counts if self._is_slow(stream))
        return min(self._settings.ready_max, free + max(0, slow - half))

    def _unused(self) -> int:
        """Returns how much of ``ready_max`` is unused; negative if it is exceeded.

        If queues have partitions of their own, those of a paused queue are not read. Its tasks that were read
        before the pause do not count here, so that other queues can still be read."""
        return self._settings.ready_max - self._lanes.ready_tasks(self._partitions.unread_queues)

    def _is_slow(self, stream: StreamName) -> bool:
        """Whether the stream has a limit or slow tasks, so that most of its tasks wait elsewhere."""
        return self._gate.is_limited(stream[0], stream[1]) or self._lanes.is_slow(stream[1])

    def _share(self, stream: StreamName, partition: int) -> tuple[int, int]:
        """Returns how many tasks the stream may keep in memory, and how many it has. For a slow stream both numbers
        are of this partition, else of the whole node. The second number also counts the stream's tasks in
        ``_copies``; of these, only this partition's, even if the stream is not slow."""
        unused = self._unused()
        counts = self._lanes.counts
        coming = self._copies.looked_up_of(stream, partition)
        if self._is_slow(stream):
            share = unused // SLOW_PART // max(1, len(self._partitions))
            return max(SLOW_TASKS_MIN, share), counts.in_partition(stream, partition) + coming
        part = SLOW_PART if stream[2] is None else PRIORITY_PART
        return max(1, unused, self._settings.ready_max // part), counts.of(stream) + coming

    def wanted(self, stream: StreamName, partition: int) -> int:
        """Returns how many tasks the stream wants back from the log or the store; 0 while it has more than half of
        its share, or too many bytes of heavy tasks."""
        share, waiting = self._share(stream, partition)
        return share - waiting if 2 * waiting <= share and self._bodies.wants(stream, partition) else 0

    def wanted_from_store(self, stream: StreamName, partition: int) -> int:
        """Like ``wanted``, but fewer if the stream's heavy tasks have found no room before. Otherwise the node
        would fetch tasks only to leave them in the store again."""
        wanted = self.wanted(stream, partition)
        if size := self._stored_bytes.get(stream):
            # All partitions together fetch up to a quarter of the free bytes.
            return min(wanted, max(1, self._bodies.free // 4 // size // max(1, len(self._partitions))))
        return wanted

    def wanted_from_log(self, stream: StreamName, partition: int, left: LeftStream) -> int:
        """Like ``wanted``. ``left``: the tasks that the stream has left in this partition. If the first of them is
        old, the stream wants as many as one read may bring, even without room, because they will move to the
        store."""
        return self._settings.read_max if self._is_old(left.since_ms) else self.wanted(stream, partition)

    # --- tasks in the log -------------------------------------------------------------------------------------

    def admit(self, partition: int, pieces: Iterable[TaskSlice]) -> Iterator[TaskSlice]:
        """Takes tasks that were just read. Yields those that have room or must not be left in the log, and leaves
        the others there."""
        for piece in self._admitted(partition, pieces):
            if piece.weight:
                self._bodies.add(piece)
            yield piece

    def _admitted(self, partition: int, pieces: Iterable[TaskSlice]) -> Iterator[TaskSlice]:
        left = self._partitions.left(partition).streams
        rooms: dict[StreamName, int] = {}
        for piece in pieces:
            stream = stream_name(piece.batch)
            # A rule of ``per`` sets limits or an order for each customer, say. Tasks whose message has such a rule
            # are never left in the log (see ``_may_be_left``). If only their handler's code has the rule, the node
            # keeps them, too, unless some tasks of their stream are left in this partition already. A second read
            # takes all of the stream's tasks from the first left one on. So if the node kept these now, it would
            # get them twice.
            if not _may_be_left(piece) or (stream not in left and self._lanes.rule_of(piece) is not None):
                yield piece
                continue
            room = rooms.get(stream)
            if room is None:
                share, waiting = self._share(stream, partition)
                # New tasks must not keep the room full while older ones wait for it in the store.
                is_behind = stream in left or self._has_rows(stream, partition)
                room = 0 if is_behind else max(0, share - waiting)
            if piece.weight and not self._bodies.takes(stream, partition):
                room = 0
            if room >= piece.count:
                rooms[stream] = room - piece.count
                yield piece
                continue
            rooms[stream] = 0
            self._partitions.leave(piece.part(room, piece.count - room))
            if room:
                yield piece.part(0, room)

    def admit_again(
        self, stream: StreamName, partition: int, pieces: Iterable[TaskSlice], end: int
    ) -> list[TaskSlice]:
        """Returns the tasks that the stream gets back from a second read, which went up to the offset ``end``."""
        left = self._partitions.left(partition).streams[stream]
        share, waiting = self._share(stream, partition)
        # The read asked for no more than the free room. So a stream that is not slow takes all its tasks, unless
        # they are too heavy, and need not read them a third time. A slow stream usually asks when half of its share
        # is free (``wanted``). It gets that half, even if tasks from the store have filled it meanwhile.
        room = max(share - waiting, share // 2) if self._is_slow(stream) else self._settings.ready_max
        since_ms = left.since_ms
        first = left.first
        last = left.ranges[-1][1]
        taken: list[TaskSlice] = []
        for piece in pieces:
            low = max(first, piece.offset)
            high = min(last, piece.offset + piece.count)
            if low >= high or stream_name(piece.batch) != stream or not _may_be_left(piece):
                continue
            since_ms = piece.ready_ms
            count = high - low
            if not self._is_old(since_ms):  # old tasks take no room, because they go to the store
                count = max(0, min(room, count))
                room -= count
                if piece.weight and not self._bodies.takes(stream, partition):
                    count = 0
            if count:
                self._bodies.add(piece)
                taken.append(piece.part(low - piece.offset, count))
            if low + count < high:
                end = low + count
                break
        self._partitions.take_back(partition, stream, taken, end, since_ms)
        return taken

    # --- tasks for the store ----------------------------------------------------------------------------------

    def admit_due(self, piece: TaskSlice) -> bool:
        """Takes tasks that were fetched from the store, and counts their bodies as in memory. Returns False if the
        bodies are heavy and find no room, and the tasks may wait in the store: then the caller leaves them
        there."""
        stream = stream_name(piece.batch)
        if not piece.weight:
            self._stored_bytes.pop(stream, None)
        elif self._may_store and not self._bodies.takes(stream, piece.partition):
            self._stored_bytes[stream] = piece.weight // piece.count
            return False
        self._bodies.add(piece)
        return True

    def divide(self, piece: TaskSlice) -> tuple[TaskSlice | None, TaskSlice | None]:
        """Divides tasks that may be claimed. Returns (the part that waits in memory, the part that must go to the
        store), with None for an empty part."""
        if self._must_go(piece):
            return None, piece
        # ``sort_key`` is a piece's place among the tasks that wait for a claim. A piece that has one already stays
        # in memory. For example, a limit has refused its claim, or its ``debounce`` has just ended.
        if piece.sort_key is not None:
            return piece, None
        is_retry = any(is_retry for _, is_retry in self._ledger.retries(piece.ids))
        if (is_retry or is_delayed(piece.batch)) and self._would_pass_left(piece):
            return None, piece
        here, stored = self._by_room(piece)
        if is_retry and here is not None:
            here.sort_key = AS_NEW  # it queues as if it were submitted now, not by its age
        return here, stored

    def _would_pass_left(self, piece: TaskSlice) -> bool:
        """Whether this retry or delayed piece must wait in the store, because other tasks of its stream and
        partition wait on disk for room.

        That does not apply if the piece was just fetched because its turn has come. Nor if it has waited for other
        tasks (``after``), or under a rule of ``per`` (limits or an order for each customer, say): such tasks have
        queued once already."""
        if self.store is None or not self._may_store or self.store.was_wanted(piece):
            return False
        if piece.batch.after or self._lanes.rule_of(piece) is not None or not self._partitions.is_ours(piece):
            return False
        stream = stream_name(piece.batch)
        return stream in self._partitions.left(piece.partition).streams or self._has_rows(
            stream, piece.partition
        )

    def _has_rows(self, stream: StreamName, partition: int) -> bool:
        return self.store is not None and self.store.left.has(stream, partition)

    def _by_room(self, piece: TaskSlice) -> tuple[TaskSlice | None, TaskSlice | None]:
        stream = stream_name(piece.batch)
        if not self._is_slow(stream) or not self._may_store:
            return piece, None
        share, waiting = self._share(stream, piece.partition)
        # Twice the share, so that tasks which were just admitted from the log or fetched again are not sent away.
        room = 2 * share - waiting
        if room >= piece.count:
            return piece, None
        if room <= 0:
            return None, piece
        return piece.part(0, room), piece.part(room, piece.count - room)

    def _must_go(self, piece: TaskSlice) -> bool:
        """Whether the tasks are old and have no row in the store, so that they keep the position from moving. In a
        partition that belongs to a paused queue they may stay: no later task runs there, so none could run twice
        after the ledger has forgotten it."""
        is_old = piece.row is None and self._is_old(piece.ready_ms)
        return is_old and not self._partitions.is_paused(piece.partition)

    def _is_old(self, since_ms: int) -> bool:
        """Whether tasks that have been ready to run since this time (wall clock; 0: unknown) are old. Always False
        while ``_may_store`` is False."""
        return 0 < since_ms < self._old_ms and self._may_store

    def take_old(self, now_ms: int, wall_ms: int) -> list[TaskSlice]:
        """Takes the old tasks that must go to the store out of ``_lanes``, and returns them. It looks only at
        intervals (OLD_LOOKS). ``now_ms`` is by the monotonic clock."""
        if self._old_look_ms is not None and now_ms < self._old_look_ms:
            return []
        kept = self._ledger.settings
        # The position must move long before the ledger forgets how the tasks at later offsets have ended. So if the
        # ledger remembers for less than eight days, tasks are old after an eighth of that time.
        age_ms = min(OLD_MS, kept.closed_retention_ms // 8, kept.keyed_retention_ms // 8)
        is_first = self._old_look_ms is None
        self._old_look_ms = now_ms + max(OLD_LOOK_MS_MIN, age_ms // OLD_LOOKS)
        if is_first:  # after an outage, old tasks first get the chance to run
            return []
        self._old_ms = wall_ms - age_ms
        return self._lanes.take_out(self._must_go)


def _may_be_left(piece: TaskSlice) -> bool:
    """Whether the tasks may be left in the log. Delayed tasks may not, because the node would not notice when they
    are due. Nor may those whose message has a rule of ``per``, such as one task at a time for each customer: one
    customer's tasks could fill the stream's share, and those of all other customers would stay unread. Nor may an
    entry without a handler, which could not be decoded, and becomes a dead letter."""
    return bool(piece.batch.handler) and not piece.batch.per and not is_delayed(piece.batch)
