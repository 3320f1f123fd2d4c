"""Asks the log's store whether somebody has rescheduled tasks that this node has read from the log (no I/O).

The *log* has the messages of submitted tasks, and the *store* is a table of waiting tasks beside it. A person may
*reschedule* a task that was submitted with a due time, or whose retry waits in the store. That gives it a *row* in
the store, and leaves its message as it is. So two kinds of tasks are looked up before they run. The first has not
come from the store, and the due time in its message has passed. For example, it has spent a delay of up to 2 s in
memory (node/coordinator/waiting/delay_rules.py). The second was just read from the log, and the cluster's record
says that it waits for a retry: the partition's former owner may have stored it. If the task has a row, that row
says when it is due.

A *piece* is a ``TaskSlice``: some tasks in memory that are in the same state. A partition's *position* is the
offset at which its next owner would begin to read. A *ticket* is the number by which the store's answer names its
request.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from attrs import define, field

from oncekeeper.log.delay_port import WaitRow
from oncekeeper.log.port import Fetched
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.partitions import Partitions
from oncekeeper.node.coordinator.base.slices import SliceState, TaskSlice

LOOK_UP_MAX = 256  # the most pieces in one LookUp, whose query may block the event loop for milliseconds


@define(eq=False, slots=False)
class RowLookUps:
    _partitions: Partitions
    """The partitions that this node owns. Its ``settled(piece)`` lets the position pass the piece."""
    _numbers: Iterator[int]
    """Gives out the tickets."""

    tasks: int = field(default=0, init=False)
    """How many tasks the pieces in ``to_look`` and ``_looking`` have. The node reads that many fewer from the log,
    so that a slow store does not fill its memory."""
    to_look: deque[TaskSlice] = field(factory=deque, init=False)
    """The pieces for which the store is asked next whether somebody has rescheduled them."""
    _looking: dict[int, list[TaskSlice]] = field(factory=dict, init=False)
    """The pieces for which the store is being asked, by ticket."""

    def assign(self) -> None:
        """Forgets the look-ups that have not begun, for partitions that are not ours any more."""
        looked = deque(piece for piece in self.to_look if self._partitions.is_ours(piece))
        self.tasks -= sum(piece.count for piece in self.to_look) - sum(piece.count for piece in looked)
        self.to_look = looked

    def add(self, piece: TaskSlice) -> None:
        """Queues a look-up for a retry, or for a task whose message names a due time that has come. Meanwhile the
        piece has the state STORING, which stands for any wait for the store, also for a read. The piece is dropped
        if this node has lost its partition since reading it."""
        piece.enter(SliceState.STORING)
        if self._partitions.is_ours(piece):
            self.to_look.append(piece)
            self.tasks += piece.count

    def requests(self) -> Iterator[m.LookUp]:
        """Yields a request for the next pieces of ``to_look``, unless one is under way."""
        if not self.to_look or self._looking:
            return
        ticket = next(self._numbers)
        pieces = [self.to_look.popleft() for _ in range(min(LOOK_UP_MAX, len(self.to_look)))]
        self._looking[ticket] = pieces
        read = (Fetched(piece.partition, piece.offset, piece.own_batch) for piece in pieces)
        yield m.LookUp(ticket, tuple(read))

    def looked_up(self, event: m.LookedUp) -> list[TaskSlice]:
        """Returns the pieces that are not in the store, and so were not rescheduled. The caller goes on with them.

        The others wait in the store, durably, so the position may pass them. Pieces of a partition that this node
        has lost are dropped, because its new owner reads them again.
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

    def pieces(self) -> list[TaskSlice]:
        return [piece for some in (self.to_look, *self._looking.values()) for piece in some]
