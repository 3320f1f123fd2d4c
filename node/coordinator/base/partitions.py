"""The partitions that a node owns: what was read of each, what waits, and how far each is settled (no I/O).

A task is *settled* here when nobody need read it from the log again: it has ended, was skipped as a repeated
submit, or is on disk elsewhere. Tasks settle out of order, but a log keeps only one *position* for each partition,
the offset at which its next owner begins to read. A position moves over a task only after ``settled`` was called
for that task: committing a position above an unsettled task would lose the task in a crash. Nor does it move over a
task that was *left* in the log, because the node had no room for it (node/coordinator/base/left_tasks.py). A
*second read* gets such tasks back, for one stream (queue, handler and priority) at a time.

Each ownership of a partition is an *epoch*. Tasks that were read under an earlier epoch may still run to their end,
but they neither wait here nor move the position, because the partition's next owner reads them again.

A *piece* is some neighbouring tasks that were submitted together (a *batch*), or tasks of one partition that the
node has *joined* into one batch. The offsets of a joined piece may have gaps. The *store* is a table of waiting
tasks beside the log. The *ledger* (the cluster's replicated record of tasks) says whether a task has run. A *value*
is what a handler's option ``per`` names, such as one customer; its *rule* limits or orders the tasks of each value.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

from oncekeeper.log.port import Costs, Fetched, Gap
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.left_tasks import LeftStream, LeftTasks
from oncekeeper.node.coordinator.base.offsets import Offsets
from oncekeeper.node.coordinator.base.partition_view import PartitionView
from oncekeeper.node.coordinator.base.settings import CoordinatorSettings
from oncekeeper.node.coordinator.base.slices import SliceState, StreamName, TaskSlice, is_keyed, stream_name
from oncekeeper.node.coordinator.base.store_requests import PageLoad
from oncekeeper.node.coordinator.base.timed_waits import TimedWaits
from oncekeeper.raft.ledger.answers import Outcome

_WAITING = {Outcome.HELD: SliceState.HELD, None: SliceState.ELSEWHERE}
"""The state of a piece that waits, by the ``why`` of ``Partitions.wait``. HELD: for the end of a claim. ELSEWHERE:
for a node that can run it. With any other ``why``, the state is TIMED."""
READ_AGAIN_MIN = 256
"""A second read asks for at least this many tasks, because most of them may belong to other streams. The free room
in memory, and the setting ``read_max``, can still make it smaller."""


@dataclass(slots=True)
class _Partition:
    epoch: int
    """Changes each time that this node gets the partition."""
    offsets: Offsets
    """Which offsets are settled. Tasks that were left count as settled here, so that the gaps between them take no
    memory. ``position`` still stops at the first of them."""
    next_offset: int
    """Where reading goes on."""
    committed: int
    """The position that ``Partitions.moved`` has last returned, for the node to commit; at first, where reading
    began."""
    read: PageLoad = PageLoad.NONE
    """Whether a read is under way. It is OUTDATED if tasks may have been appended meanwhile, because the read may
    miss them."""
    reads_little: bool = False
    """Whether the next read is small, because many tasks of the last one had a rule of ``per``. Such tasks are
    handled one by one, so a large read would hold up the event loop."""
    exhausted: bool = False
    """Whether the partition was read to its end, and nobody has told of new tasks since."""
    left: LeftTasks = field(default_factory=LeftTasks)
    """The tasks that were read, and left in the log for lack of room."""
    reads_again: StreamName | None = None
    """If the present or last read is a second read: the stream whose left tasks it reads. None if it is one at
    ``next_offset``."""
    left_hidden: bool = False
    """Whether the log returned nothing when the left tasks were last read again, as Kafka's does while the node
    rejoins its consumer group. Asking again at once would be a busy loop, so second reads wait until ``more`` is
    called."""
    old_end: int = 0
    """If a task's id is random or the hash of an idempotency key, the ledger forgets after some weeks that it was
    executed. Such tasks below this offset were stored so long ago that they may have run, although the ledger calls
    them new. 0: no task that old was read."""

    @property
    def position(self) -> int:
        """All tasks below this offset are settled."""
        return min([self.offsets.position, *(stream.first for stream in self.left.streams.values())])

    def in_memory(self) -> int:
        """Returns how many tasks were read, and are neither settled nor left."""
        return self.next_offset - self.offsets.position - self.offsets.settled_above


class Partitions:
    def __init__(self, settings: CoordinatorSettings) -> None:
        self._settings = settings
        self._epochs = itertools.count(1)
        """Gives out the number of each new ownership."""
        self._owned: dict[int, _Partition] = {}
        """The partitions that this node owns, by number."""
        self._waiting = TimedWaits()
        """The pieces of these partitions that wait in memory for a time."""
        self._queues: Mapping[int, str] = {}
        """The queue of each partition. Empty if the log mixes the queues in its partitions."""
        self._paused: frozenset[str] = frozenset()
        """The queues that are paused now. A queue also counts as paused if this node has read tasks of it, but
        neither this node nor any owner of a partition has workers for it (*serves* it)."""
        self.costs = Costs()
        """What this kind of log can do, and how cheaply: whether it finds a task by its id without a search, for
        example. It is kept here only for other parts of the coordinator. Until ``describe`` is called, it has the
        values of a log in a database."""

    def describe(self, queues: Mapping[int, str], costs: Costs) -> None:
        """Notes the queue of each partition and the log's ``costs``. Both come with each new assignment of
        partitions (the event ``m.Assigned``)."""
        self._queues = queues
        self.costs = costs

    def assign(self, positions: Mapping[int, int]) -> frozenset[int]:
        """Owns exactly these partitions from now on, new ones from the given positions.

        Returns the partitions that were given up.
        """
        gone = frozenset(self._owned.keys() - positions.keys())
        for number in gone:
            del self._owned[number]
        for number in sorted(positions.keys() - self._owned.keys()):
            at = positions[number]
            self._owned[number] = _Partition(next(self._epochs), Offsets(at), at, at)
        if gone:
            self._waiting.take_if(lambda piece, _: piece.partition in gone)
        return gone

    def __len__(self) -> int:
        return len(self._owned)

    def epochs(self) -> dict[int, int]:
        """The partitions that are ours and not paused, each with its epoch."""
        return {
            number: partition.epoch for number, partition in self._owned.items() if not self.is_paused(number)
        }

    def all_epochs(self) -> dict[int, int]:
        """Like ``epochs``, but with the paused partitions."""
        return {number: partition.epoch for number, partition in self._owned.items()}

    def is_paused(self, number: int) -> bool:
        """Whether the partition is not read now, because all its tasks are of a paused queue."""
        return bool(self._queues) and self._queues.get(number) in self._paused

    def pause(self, queues: frozenset[str]) -> bool:
        """Exactly these queues are paused from now on. Returns whether each queue has partitions of its own. Only
        then can this call stop or start the reading of a partition."""
        self._paused = queues
        return bool(self._queues)

    @property
    def unread_queues(self) -> frozenset[str]:
        """The paused queues whose tasks can stay where they are, because their partitions are not read now."""
        return self._paused if self._queues else frozenset()

    def queue_of(self, number: int, otherwise: str) -> str:
        """Returns the queue of a partition, or ``otherwise`` if it has tasks of all queues."""
        return self._queues.get(number, otherwise)

    def is_ours(self, piece: TaskSlice) -> bool:
        return self.is_current(piece.partition, piece.epoch)

    def is_current(self, number: int, epoch: int) -> bool:
        partition = self._owned.get(number)
        return partition is not None and partition.epoch == epoch

    def settled(self, piece: TaskSlice) -> None:
        """Lets the position pass these tasks. Call it when they have ended, are merged into another task or skipped
        as repeats, or are on disk elsewhere."""
        piece.enter(SliceState.PASSED)
        if self.is_ours(piece):
            offsets = self._owned[piece.partition].offsets
            for first, count in piece.places():
                offsets.settle(first, count)

    def is_in_hand(self, number: int, offset: int) -> bool:
        """Whether the task was read and is neither settled nor left, so that this node has it in memory."""
        partition = self._owned[number]
        return offset < partition.next_offset and not partition.offsets.has(offset)

    def are_passed(self, number: int, stream: StreamName, start: int, end: int) -> bool:
        """Whether the position may pass all tasks from ``start`` to ``end`` (exclusive). They must all belong to
        this stream."""
        partition = self._owned[number]
        left = partition.left.streams.get(stream)
        return (left is None or end <= left.first) and partition.offsets.has_all(start, end)

    def passed(self, number: int, gap: Gap) -> None:
        """Counts a gap in the log as settled: no task was written at these offsets, or they were deleted."""
        self._owned[number].offsets.settle(gap.base, gap.count)

    def moved(self) -> dict[int, int]:
        """Returns the positions that moved since the last call."""
        moved = {}
        for number, partition in self._owned.items():
            if (position := partition.position) > partition.committed:
                moved[number] = partition.committed = position
        return moved

    def distrust_up_to(self, item: Fetched) -> None:
        """Records that the ledger may have forgotten a run of these tasks, and of all earlier ones.

        The ledger reports a task whose idempotency key it has forgotten as new. So the node does not run such a
        task, but puts it *in doubt*: it may or may not have taken effect."""
        partition = self._owned[item.partition]
        partition.old_end = max(partition.old_end, item.end)

    def may_have_run(self, piece: TaskSlice) -> bool:
        """Whether a task that the ledger calls new may have run so long ago that the ledger has forgotten it. The
        ledger forgets a run only if the task's id is random or the hash of an idempotency key (``is_keyed``), and
        never if the id is a number.

        For a task from the store, its age does not count. Its row says whether a forgotten run was possible when
        the row was written, and a run since then would have deleted the row.
        """
        if not is_keyed(piece):
            return False
        if piece.row is not None:
            return piece.row.may_have_run
        return self.is_ours(piece) and piece.offset < self._owned[piece.partition].old_end

    # --- waiting by time --------------------------------------------------------------------------------------

    def wait(self, piece: TaskSlice, until_ms: int, why: Outcome | None, value: bytes = b"") -> None:
        """Lets the piece wait in memory until ``until_ms`` (monotonic clock). One of an earlier epoch is dropped.

        ``why`` names the reason by an answer of the ledger:

        - HELD: a node or remote worker may have the tasks' *claim*, the sole right to run them. Or the ledger has
          refused our whole request without looking at them, as when this node's registration had ended.
        - EARLY: the ledger grants the claim only later, because of a retry's delay or a *reschedule*, a change of
          their due time.
        - NEW: they wait for their due time, a limit of their value, or a *debounce* (a time in which a newer task
          may replace them).
        - None: this node does not serve their queue, or its code lacks their handler or has refused their
          arguments.

        ``value``: the *key* (a hash) of their value, if ``take_freed`` may end the wait early."""
        piece.enter(_WAITING.get(why, SliceState.TIMED))
        if self.is_ours(piece):
            self._waiting.add(piece, until_ms, why, value)

    def waits_for(self, values: Iterable[bytes]) -> bool:
        """Whether a piece waits for a limit of one of the values with these keys."""
        return self._waiting.has_any(values)

    def take_freed(self, values: Iterable[bytes]) -> list[TaskSlice]:
        """The limits of these values may have room again. Takes out and returns the pieces that wait for them."""
        return self._waiting.take_of(values)

    def take_early(self, numbers: frozenset[int]) -> list[TaskSlice]:
        """Takes out and returns the pieces of these partitions that wait as EARLY, and may have a row in the store
        (``is_delayed``). Other pieces wait until their time.

        Call it when a reschedule has changed the store. While a reschedule works, the ledger answers EARLY for its
        tasks, so that none starts before the new time is stored. They may be free to run now."""

        def is_meant(piece: TaskSlice, why: Outcome | None) -> bool:
            return why is Outcome.EARLY and piece.partition in numbers and piece.is_delayed

        return self._waiting.take_if(is_meant)

    def pieces(self) -> list[TaskSlice]:
        return [piece for piece, _ in self._waiting]

    def due(self, now_ms: int) -> Iterable[TaskSlice]:
        """Takes out and yields the pieces whose wait has ended (monotonic clock)."""
        return self._waiting.due(now_ms)

    def next_due_ms(self) -> int | None:
        return self._waiting.next_due_ms()

    # --- reading ----------------------------------------------------------------------------------------------

    def owns_any(self, numbers: frozenset[int]) -> bool:
        return not self._owned.keys().isdisjoint(numbers)

    def more(self, numbers: frozenset[int] | None) -> bool:
        """Lets reading go on in these partitions, because tasks may have been appended; None: in all.

        Returns False if partitions are named, and none of them is ours."""
        ours = self._owned.keys() if numbers is None else numbers & self._owned.keys()
        for number in ours:
            partition = self._owned[number]
            partition.exhausted = partition.left_hidden = False
            partition.read = partition.read.after_change()
        return numbers is None or bool(ours)

    def left(self, number: int) -> LeftTasks:
        return self._owned[number].left

    def leave(self, piece: TaskSlice) -> None:
        """Leaves tasks in the log that were just read. They are read again when their stream needs them."""
        partition = self._owned[piece.partition]
        partition.left.leave(stream_name(piece.batch), piece.offset, piece.count, piece.ready_ms)
        partition.offsets.settle(piece.offset, piece.count)

    def take_back(
        self, number: int, stream: StreamName, pieces: list[TaskSlice], end: int, since_ms: int
    ) -> None:
        """Notes that ``pieces`` are in memory again. They are all that the stream had left in the log below
        ``end``. ``since_ms``: since when the tasks that stay there could run (wall clock)."""
        partition = self._owned[number]
        for piece in pieces:
            partition.offsets.reopen(piece.offset, piece.count)
        partition.left.taken(stream, end, sum(piece.count for piece in pieces), since_ms)

    @property
    def are_read(self) -> bool:
        """Whether all partitions are read to their ends, and no task was left in them. Then ``reads`` has nothing
        to return, whatever room there is."""
        return all(partition.exhausted and not partition.left.streams for partition in self._owned.values())

    def reads(
        self,
        room: int,
        may_read_on: Callable[[int], bool],
        wanted: Callable[[StreamName, int, LeftStream], int],
        in_overflows: Callable[[int], int] = lambda partition: 0,
    ) -> list[m.Read]:
        """Returns what to read next, for at most about ``room`` tasks. These reads then count as under way.

        ``may_read_on``: whether a partition may be read at ``next_offset``. ``wanted``: how many tasks a stream
        wants back, of those that it has left in a partition. ``in_overflows``: how many tasks of a partition wait
        in whole batches behind very many others of their value. Their memory has its own bound
        (node/coordinator/waiting/value_overflows.py), so they do not count for ``window_max``, the bound on a
        partition's tasks in memory.
        """
        reads = []
        for number, partition in self._owned.items():
            if room <= 0:
                break
            if partition.exhausted and not partition.left.streams:
                continue
            # A second read is allowed until twice ``window_max`` tasks are in memory. The tasks in memory may be
            # waiting for tasks that were left, and would otherwise wait for ever.
            in_memory = partition.in_memory() - in_overflows(number)
            is_reading = partition.read is not PageLoad.NONE
            if is_reading or self.is_paused(number) or in_memory >= 2 * self._settings.window_max:
                continue
            may_go_on = not partition.exhausted and in_memory < self._settings.window_max
            may_go_on = may_go_on and may_read_on(number)
            offset = partition.next_offset
            count = room if may_go_on else 0
            again = None
            # Second reads alternate with reads at ``next_offset``, so that a busy stream does not hide the tasks
            # behind it.
            if (
                partition.left.streams
                and not partition.left_hidden
                and not (may_go_on and partition.reads_again)
            ):
                for stream, left in partition.left.streams.items():
                    if (tasks := wanted(stream, number, left)) > 0:
                        offset = left.first
                        count = max(tasks, READ_AGAIN_MIN)
                        again = stream
                        break
            if count:
                partition.read = PageLoad.UNDER_WAY
                partition.reads_again = again
                bounds = self._settings.values if partition.reads_little else self._settings
                tasks_max = min(count, room, bounds.read_max)
                room -= tasks_max
                reads.append(m.Read(number, partition.epoch, offset, tasks_max))
        return reads

    def was_read(self, event: m.WasRead) -> bool:
        """Notes that a read has ended. Returns False if the partition was given up meanwhile: then the caller
        ignores the tasks, and the next owner reads them."""
        partition = self._owned.get(event.partition)
        if partition is None or partition.epoch != event.epoch:
            return False
        has_grown = partition.read is PageLoad.OUTDATED
        partition.read = PageLoad.NONE
        if partition.reads_again:
            # If the read has not reached the first left task, try again only when the log has changed.
            is_hidden = event.next_offset <= partition.left.streams[partition.reads_again].first
            partition.left_hidden = is_hidden and not has_grown
        else:
            partition.exhausted = event.exhausted and not has_grown
            partition.next_offset = event.next_offset
        return True

    def had_rules(self, number: int, tasks: int) -> None:
        """Notes how many tasks of the last read were handled one by one under a rule of ``per``. That decides the
        size of the next read."""
        self._owned[number].reads_little = 2 * tasks >= self._settings.values.read_max

    def read_to(self, number: int) -> int:
        return self._owned[number].next_offset

    def read_again(self, number: int) -> StreamName | None:
        """Returns the stream for which the partition was read last, if that was a second read."""
        return self._owned[number].reads_again

    # --- what people see --------------------------------------------------------------------------------------

    def views(
        self,
        ready: Iterable[TaskSlice],
        kept: Iterable[TaskSlice],
        doubted: Iterable[TaskSlice],
        in_hand: Mapping[int, int],
        further_ready: Mapping[int, int],
    ) -> list[PartitionView]:
        """Counts the unsettled tasks of each partition, in four groups:

        - waiting: ``ready``, ``further_ready``, left tasks, and those in the state ELSEWHERE;
        - delayed: ``kept``, and those that ``wait`` as EARLY or NEW;
        - suspect: ``doubted``;
        - running: all others, also those that ``wait`` as HELD.

        ``ready``: tasks that wait for a worker or their turn. ``kept``: tasks that are being stored with a due
        time, looked up in the store, or checked for a cancel that came while they were stored. ``in_hand``: by
        partition, how many tasks of the store this node is dealing with, because their wait there may be over,
        whether it has fetched them yet or not. They are added to the unsettled tasks, because
        ``_Partition.in_memory`` (like ``is_in_hand``) knows only those of the log. ``further_ready``: by partition,
        how many tasks wait behind others of their value, or are ``in_hand`` and wait to be fetched.
        """
        early = [piece for piece, why in self._waiting if why in (Outcome.EARLY, Outcome.NEW)]
        elsewhere = [piece for piece, _ in self._waiting if piece.state is SliceState.ELSEWHERE]
        waiting = _counts((*ready, *elsewhere))
        delayed = _counts((*early, *kept))
        suspects = _counts(doubted)
        views = []
        for number, partition in sorted(self._owned.items()):
            left = partition.left.tasks
            unsettled = partition.in_memory() + left + in_hand.get(number, 0)
            ready_here = waiting.get(number, 0) + left + further_ready.get(number, 0)
            counted = ready_here + delayed.get(number, 0) + suspects.get(number, 0)
            views.append(
                PartitionView(
                    partition=number,
                    position=partition.position,
                    frontier=partition.next_offset,
                    waiting=ready_here,
                    delayed=delayed.get(number, 0),
                    running=max(0, unsettled - counted),
                    suspect=suspects.get(number, 0),
                    in_hand=in_hand.get(number, 0),
                )
            )
        return views


def _counts(pieces: Iterable[TaskSlice]) -> dict[int, int]:
    counts: dict[int, int] = {}
    for piece in pieces:
        counts[piece.partition] = counts.get(piece.partition, 0) + piece.count
    return counts
