"""Moves tasks of queues that this node does not serve to the nodes that serve them (no I/O).

In each kind of log except Kafka, a partition has tasks of all queues, and only its owner reads it. So a node that
serves only some queues also reads tasks of others. It appends such a task to a partition whose owner serves the
queue, and only then lets its own partition's *position* (the committed offset) pass the task. A crash in between
leaves the task in the log twice, and the cluster lets only one of the two run. A *piece* is some neighbouring tasks
of one batch, or tasks of several batches that the node has joined; ``unjoined`` takes those apart again.

If none of the partitions' owners serves a queue, that queue's tasks wait in the *store* (a table of waiting tasks
beside the log), like those of a paused queue. In memory they would take the room of other tasks.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Mapping

from oncekeeper.log.delay_port import enqueued
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.slices import SliceState, TaskSlice

LOOK_MS = 1_000
"""How long a piece waits in memory if ``forward`` has found no node for it. Its queue counts as paused from then
on, so the piece goes to the store next. But if each queue has partitions of its own (Kafka), or if the cluster's
version is too old to store tasks of paused queues, the piece stays in memory, and waits so long again."""


class Forwarder:
    def __init__(
        self, served: frozenset[str], numbers: Iterator[int], has_remote: Callable[[str], bool]
    ) -> None:
        """``served``: the queues that this node serves; empty: all. It also serves the queues for which
        ``has_remote`` returns True."""
        self._has_remote = has_remote  # whether a remote worker that this node reaches serves a queue
        self._served = served  # the queues that this node's own workers serve; empty: all
        self._numbers = numbers  # gives each write a ticket, a number that its answer repeats
        self._rotation = itertools.count()
        """Counts the forwarded pieces, so that they go in turn to the partitions whose owners serve their queue."""
        self._owners: Mapping[int, frozenset[str]] = {}
        """For each partition of the cluster, the queues that its owner serves; an empty set: all. It has no entries
        on Kafka, where no task is forwarded, nor while this node takes no tasks."""
        self._choices: set[frozenset[str]] = set()
        """Each set of queues that an owner in ``_owners`` has ever served, except "all". From these,
        ``may_receive`` tells whether some node may forward a queue's tasks. Sets are never removed, because
        ``_owners`` may be wrong for a moment: after a snapshot of the cluster's state was loaded, each node seems
        to serve all queues until its next heartbeat."""
        self._waiting: list[tuple[int, TaskSlice]] = []
        """The pieces for the next write, each with its new partition."""
        self._moving: dict[int, list[TaskSlice]] = {}
        """The pieces of the write that is under way, by its ticket."""
        self.tasks = 0
        """How many tasks are in ``_waiting`` and ``_moving``. They reduce the room for reading further tasks."""
        self.unserved: frozenset[str] = frozenset()
        """The queues whose tasks this node has read, and that neither it nor any of ``_owners`` serves. On this
        node they count as paused, until ``look_at_unserved`` finds that somebody serves them."""

    def serves(self, queue: str) -> bool:
        return not self._served or queue in self._served or self._has_remote(queue)

    def may_receive(self, queue: str) -> bool:
        """Whether another node may forward tasks of this queue to this one: this node serves the queue, and some
        owner of a partition does not, or once did not.

        A task with the option ``per`` is forwarded once it has its *permit*: its turn among the tasks of one value,
        such as a customer. The task may arrive before this node's copy of the cluster's state shows that permit.
        The node could then queue it behind tasks that wait for this very permit. So the caller may have to let that
        copy catch up first (node/coordinator/line_up.py)."""
        return bool(self._choices) and any(queue not in each for each in self._choices) and self.serves(queue)

    def assign(self, owners: Mapping[int, frozenset[str]]) -> None:
        """``owners``: the queues that the owner of each partition serves; an empty set: all."""
        self._owners = owners
        self._choices.update(filter(None, owners.values()))
        self.look_at_unserved()

    def look_at_unserved(self) -> None:
        self.unserved = frozenset(
            each for each in self.unserved if not (self._places(each) or self.serves(each))
        )

    def forward(self, piece: TaskSlice) -> bool:
        """Chooses a partition whose owner serves the piece's queue, and keeps the piece for the next write
        (``moves``). If there is no such partition, returns False and adds the queue to ``unserved``."""
        places = self._places(piece.batch.queue)
        if not places:
            self.unserved |= {piece.batch.queue}
            return False
        piece.enter(SliceState.FORWARDING)
        self.tasks += piece.count
        place = places[next(self._rotation) % len(places)]
        self._waiting += [(place, part) for part in piece.unjoined()]
        return True

    def _places(self, queue: str) -> list[int]:
        return [number for number, served in self._owners.items() if not served or queue in served]

    def moves(self) -> Iterator[m.Forward]:
        """Yields one write for all pieces in ``_waiting``. Yields nothing while a write is under way. So pieces
        gather, and a few large writes are faster than many small ones."""
        if self._waiting and not self._moving:
            ticket = next(self._numbers)
            self._moving[ticket] = [piece for _, piece in self._waiting]
            tasks = tuple((partition, _message(piece)) for partition, piece in self._waiting)
            self._waiting = []
            yield m.Forward(ticket, tasks)

    def moved(self, ticket: int) -> list[TaskSlice]:
        """The log has the tasks in their new places. Returns the pieces, which the position may pass."""
        pieces = self._moving.pop(ticket)
        self.tasks -= sum(piece.count for piece in pieces)
        return pieces

    def pieces(self) -> list[TaskSlice]:
        return [piece for _, piece in self._waiting] + [
            piece for some in self._moving.values() for piece in some
        ]


def _message(piece: TaskSlice) -> TaskBatch:
    batch = piece.own_batch
    # A delayed task that gets here was due. Mark its copy so, or the next node would let it wait a second time.
    return enqueued(batch) if batch.due_ms else batch
