"""Bounds the memory that the *bodies* (the arguments) of a node's tasks take (no I/O).

The other limits on the coordinator's backlog count tasks, which is enough while they are small. A batch is *heavy*
if its tasks have more than LIGHT_BYTES on average. The bytes of heavy batches are counted here, in whatever state
their tasks are, from the read until they leave the memory. Tasks borrowed from another node do not count. A *batch*
is tasks that were submitted together, or single tasks that the node has joined. A *piece* is all or a part of one
batch; ``piece.weight`` is what ``weight_of`` returns for that batch.

A *stream* is the tasks of one queue, handler and priority; delayed tasks form streams of their own. As with the
number of tasks (node/coordinator/backlog.py), a stream has room while its heavy batches take fewer bytes than are
still unused of the node's bound. (So a stream that is alone gets about half of the bound.) Without room, a stream's
further tasks stay on disk, in the log or in the log's *store* of waiting tasks, and the node goes on to the tasks
of other streams behind them. But some tasks are taken into memory even without room, such as delayed ones that are
read from the log.

Bytes are added when tasks come, but not subtracted when they go: tasks leave in many ways, and if the code missed
one, the sum would grow until the node stops for ever. Instead the node adds up anew what it has (a *count*), when
the sum is high enough to hold a stream back.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable

from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.flows import order_of
from oncekeeper.node.coordinator.base.slices import StreamName, TaskSlice, stream_name

LIGHT_BYTES = 1024
PIECES_PER_MS = 100
"""A count visits every piece in memory. So for each PIECES_PER_MS pieces that it has visited, the next count waits
one millisecond."""


def weight_of(batch: TaskBatch) -> int:
    """Returns the bytes of a heavy batch, and 0 for a light one."""
    bodies = batch.bodies
    size = len(bodies[0]) if len(bodies) == 1 else sum(map(len, bodies))
    # A batch that waits for very many other tasks has a text with the order in which the submitter named those,
    # which may be far longer than the bodies.
    size += len(order_of(batch.after))
    return size if size > LIGHT_BYTES * len(bodies) else 0


class BodyRoom:
    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max  # for all heavy batches together; the last ones taken may exceed it
        self.total = 0
        """The bytes of all heavy batches. It may be too high, above all between two counts."""
        self._streams: Counter[StreamName] = Counter()
        """The same for each stream."""
        self._places: set[tuple[StreamName, int]] = set()
        """The pairs of stream and partition that have heavy tasks in memory, or have had some since the last
        count."""
        self._count_ms = 0
        """The batches are not counted again before this time (monotonic clock)."""
        self.look_ms: int | None = None
        """When ``poll`` must be called (monotonic clock), because it has put off a count. None: it has not."""

    def add(self, piece: TaskSlice) -> None:
        """Adds the bytes of the piece's whole batch, because a piece keeps that batch in memory."""
        if piece.weight:
            stream = stream_name(piece.batch)
            self.total += piece.weight
            self._streams[stream] += piece.weight
            self._places.add((stream, piece.partition))

    def poll(self, in_hand: Callable[[], Iterable[TaskSlice]], now_ms: int) -> None:
        """Counts again, if the result may matter. ``in_hand`` yields all pieces that the node has in memory."""
        self.look_ms = None
        # While ``total`` is at most a third of the bound, ``wants`` is true even for a stream that has all these
        # bytes. So a sum that is too high holds no stream back, and needs no count.
        if 3 * self.total <= self._bytes_max:
            return
        if now_ms < self._count_ms:
            self.look_ms = self._count_ms
            return
        self.total = 0
        self._streams = Counter()
        self._places = set()
        pieces = list(in_hand())
        for piece in {id(piece.batch): piece for piece in pieces if piece.weight}.values():
            self.add(piece)
        self._count_ms = now_ms + len(pieces) // PIECES_PER_MS

    @property
    def free(self) -> int:
        """The unused bytes. It is negative if the heavy batches exceed their bound. At 0 or less, the node reads
        no new tasks from the log, not even light ones."""
        return self._bytes_max - self.total

    def takes(self, stream: StreamName, partition: int) -> bool:
        """Whether the stream has room for a heavy batch that was just read. ``wants`` says whether to read more."""
        return self._streams[stream] < self.free or self._is_left_out(stream, partition)

    def wants(self, stream: StreamName, partition: int) -> bool:
        """Whether the stream should get more tasks from the log or the store: only when it has at most half as many
        bytes as are still unused, or if ``_is_left_out``."""
        return 2 * self._streams[stream] <= self.free or self._is_left_out(stream, partition)

    def _is_left_out(self, stream: StreamName, partition: int) -> bool:
        """Whether the partition gets one batch beyond the stream's room, because it has no heavy one of this stream
        in memory, and more than a quarter of all bytes is free. Otherwise the partitions that are read first could
        take all of the room."""
        return (stream, partition) not in self._places and 4 * self.free > self._bytes_max
