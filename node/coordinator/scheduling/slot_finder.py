"""Finds slots for the tasks that wait in a node's lanes, and so says which may be claimed now (no I/O).

A *lane* is a pool of workers with the tasks that wait for it (node/coordinator/scheduling/lanes.py). The pool has a
*slot* for each task that it can hold at once. Before a task runs, the node *claims* it in the *ledger* (the
cluster's replicated record of tasks), and node/coordinator/scheduling/lane.py says how much may be claimed for a
pool. The *gate* says how much the cluster's limits of rate and concurrency allow. A *piece* is some tasks that the
node treats as one, and a *stream* the waiting tasks of one queue, handler and level of urgency
(node/coordinator/scheduling/urgency.py).

Tasks for which the node's own pool has no room go to remote workers, if there are any
(node/coordinator/scheduling/fleet.py). The rest are *crowded*, and may be offered to the other nodes
(node/coordinator/sharing/offering.py). Some tasks never count as crowded: those that a program outside of the
cluster pulls, those of unknown handlers, and those in the lane APART, which run alone in a process.

A *guest* is a task that this node has borrowed from another one. Its piece is marked by ``epoch == GUEST``. A
*seat* names the remote worker that gets a task. A queue counts as *paused* if a person has paused it, or neither
this node nor the owner of any partition serves it.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import Enum, auto

from oncekeeper.node.coordinator.base.fleet_messages import RemoteWorker
from oncekeeper.node.coordinator.base.loans import Kind
from oncekeeper.node.coordinator.base.settings import CoordinatorSettings
from oncekeeper.node.coordinator.base.slices import GUEST, Seat, TaskSlice
from oncekeeper.node.coordinator.scheduling.fair_queues import Stream
from oncekeeper.node.coordinator.scheduling.fleet import Fleet, parts_of
from oncekeeper.node.coordinator.scheduling.lane import Lane
from oncekeeper.node.coordinator.scheduling.lanes import UNKNOWN_KIND, Lanes
from oncekeeper.node.coordinator.scheduling.learned_classes import SHORT
from oncekeeper.node.coordinator.scheduling.limit_gate import LimitGate
from oncekeeper.worker.messages import APART


class RemoteSlots(Enum):
    """Which slots of remote workers a node may take for some tasks. While other nodes lack room, a worker's slots
    are divided among them and this one, and each node's part is its *share*
    (node/coordinator/scheduling/fleet.py)."""

    NONE = auto()
    SHARE = auto()  # free ones, but no more than its share while other nodes lack room, too
    FREE = auto()  # those of its share first, and then any that are free


class SlotFinder:
    """Decides who gets a task: this node's own pool, a remote worker, or nobody yet."""

    def __init__(self, settings: CoordinatorSettings, lanes: Lanes, fleet: Fleet) -> None:
        self._settings = settings
        self._lanes = lanes
        """This node's pools, with the tasks that wait for them."""
        self._fleet = fleet
        """The remote workers."""
        self.ready: dict[str, int] = {}
        """For each lane: how many of its slots are in processes that have started. The coordinator fills it only on
        a node without a disk. Such a node claims only for these slots, except for handlers with
        ``on_doubt="rerun"`` (``_own_room`` says why). A lane without an entry has no such bound.

        A node without a disk keeps the ledger in PostgreSQL. All counts are 0 while PostgreSQL refuses new logins,
        because the node could not replace a lost connection. It might then fail to record how tasks end, and leave
        them *in doubt*: nobody knows whether they took effect. Handlers with ``on_doubt="rerun"`` go on, because
        their tasks would simply run again."""
        self.lack_workers: dict[str, None] = {}
        """An ordered set of the names of the lanes that would claim more if they had more ``ready`` slots. The
        coordinator takes each out, and asks for a further process, which the pool may refuse."""
        self.crowded: dict[Kind, int] = {}
        """The pairs of queue and handler whose ready tasks found no slot when this node last chose what to claim.
        The value is since when the pair has been crowded without any of its tasks being claimed here (monotonic
        clock). If its tasks must wait before they are offered to other nodes, that wait counts from then."""
        self._was_crowded: dict[Kind, int] = {}
        """What ``crowded`` was before the last call of ``claims``. A pair that is still crowded keeps its time from
        here. When one of its tasks is claimed, the pair is removed from here, so that its time begins anew."""

    def claims(
        self, paused: frozenset[str], gate: LimitGate, now_ms: int, enough: set[str]
    ) -> Iterator[TaskSlice]:
        """Takes out and yields what may be claimed now. If the caller claims a piece, it must call
        ``Lanes.claimed`` before it takes the next one.

        The caller cancels expired tasks instead of claiming them, but only a limited number at once. When it has
        got that many, it adds the last piece's handler to ``enough``, and that piece's lane yields no more. So the
        lane's other handlers do not take the free slots, and the handler in ``enough`` goes on at the next call."""
        self._was_crowded = self.crowded
        self.crowded = {}
        for lane in self._lanes:
            if lane.waiting:
                yield from self._claims(lane, paused, gate, now_ms, enough)

    def _claims(
        self, lane: Lane, paused: frozenset[str], gate: LimitGate, now_ms: int, enough: set[str]
    ) -> Iterator[TaskSlice]:
        blocked: set[tuple[str, str]] = set()
        before: Stream | None = None
        room = 0
        seat = None
        while (stream := lane.waiting.next_stream(paused, blocked)) is not None:
            queue = stream.queue.name
            handler = stream.handler
            # While the same stream goes on, ``room`` is what it has left.
            if stream is not before or room <= 0 or self._fleet.workers:
                seat, room = self._room(lane, stream.handler, stream.pieces[0], gate, now_ms)
                if room <= 0:
                    # Another node or lane may wait for the same limit. If its tasks are more urgent, count them as
                    # having overtaken this stream, so that the stream gets a turn in the end.
                    if (rival := gate.rival(queue, handler, lane.number)) is not None:
                        stream.passed(rival, lane.handler(handler).run_us)
                    blocked.add((queue, handler))
                    continue
            before = stream
            if self._was_crowded:
                self._was_crowded.pop((queue, handler), None)
            slot_us = lane.handler(handler).run_us  # what one task uses of its queue's share of the pool
            if lane.name in self.ready and not self._is_rerun(handler):
                # On a node without a disk, the slot also stands idle until the ledger has answered the claim.
                slot_us += 1000 * gate.answer_ms
            taken = lane.waiting.take(stream, room, slot_us, gate.weight(queue))
            taken.seat = seat
            room -= taken.count
            yield taken
            if handler in enough:
                return

    def _room(
        self,
        lane: Lane,
        handler: str,
        first: TaskSlice,
        gate: LimitGate,
        now_ms: int,
        remote: RemoteSlots = RemoteSlots.SHARE,
    ) -> tuple[Seat | None, int]:
        """Returns who runs ``first`` and the tasks behind it (None: this node's own pool), and how many of them may
        be claimed. If it finds no slot, and the tasks may be offered to other nodes, it notes them in ``crowded``.
        If it has searched the remote workers in vain, it tells ``_fleet``, so that this node gets a share of
        them."""
        assert first.sort_key is not None
        queue = first.batch.queue
        is_guest = first.epoch == GUEST
        # ``gate.room`` may allow one task beyond a limit, because the ledger answers that refused claim by giving
        # the lane a place among those that wait for the limit. Guests do not wait here, so their place would only
        # hold up others. ``gate.free`` allows no such extra task.
        allows = gate.free if is_guest else gate.room
        room = 0
        if lane.name == UNKNOWN_KIND or self.is_own(first):
            room = self._own_room(lane, handler, now_ms, lane.kept_for_others(gate.reserved, queue))
        if self._fleet.workers and room > 0 and (takes := self.own_takes(first)):
            # During a deploy, this node's own code may have refused the tasks' arguments already. ``takes`` is a
            # digest of the handler's parameter types, and ``unfit`` has those of the workers that have refused the
            # first ``count`` tasks.
            count, unfit = self._fleet.unfit(first)
            room = 0 if takes in unfit else min(room, count)
        if room > 0:
            return None, min(room, allows(queue, handler, lane.number, first.sort_key))
        if self._fleet.workers and lane.name != UNKNOWN_KIND and remote is not RemoteSlots.NONE:
            if (allowed := allows(queue, handler, lane.number, first.sort_key)) <= 0:
                return None, 0
            parts = self._parts(lane, handler)
            found = self._fleet.seat(first, lane.name, parts, gate.reserved)
            if found is None and remote is RemoteSlots.FREE:
                found = self._fleet.seat(first, lane.name, parts, gate.reserved, beyond_share=True)
            if found is not None:
                return found[0], min(found[1], allowed)
            self._fleet.lacks_room(lane.name, queue)
        if not is_guest and self._lanes.for_guests(handler) is lane:
            self.crowded[queue, handler] = self._was_crowded.get((queue, handler), now_ms)
        return None, 0

    def seat_offered(
        self, piece: TaskSlice, gate: LimitGate, now_ms: int, is_urgent: bool
    ) -> TaskSlice | None:
        """Returns as many of the tasks that another node offers as there is room for, with their seat; None if
        there is none.

        Nodes with a disk (``has_links``) all reach the same remote workers, so the offering node can give its tasks
        to an idle one by itself. Then offered tasks get a seat at a remote worker only with ``is_urgent``: this
        node has waiting tasks that could run, and the offered ones are more urgent than those."""
        remote = RemoteSlots.NONE if self._settings.has_links and not is_urgent else RemoteSlots.SHARE
        return self._seated(piece, gate, now_ms, remote)

    def seat_guest(self, piece: TaskSlice, gate: LimitGate, now_ms: int) -> TaskSlice | None:
        """Like ``seat_offered``, for tasks that this node has already borrowed. It had room for them when it asked,
        but its share of a remote worker may have moved to another node since. The tasks then take a free slot
        beyond the share, because that other node does not know of these tasks, and would give the slot to a less
        urgent one."""
        return self._seated(piece, gate, now_ms, RemoteSlots.FREE)

    def _seated(
        self, piece: TaskSlice, gate: LimitGate, now_ms: int, remote: RemoteSlots
    ) -> TaskSlice | None:
        seat, room = self._room(self._lanes.of(piece), piece.batch.handler, piece, gate, now_ms, remote)
        if room <= 0:
            return None
        seated = piece.part(0, min(room, piece.count))
        seated.seat = seat
        return seated

    def crowded_firsts(self, paused: frozenset[str]) -> dict[Kind, tuple[Lane, TaskSlice]]:
        """Returns the next piece of each crowded pair of queue and handler, with its lane."""
        found: dict[Kind, tuple[Lane, TaskSlice]] = {}
        for lane in self._lanes:
            for stream in sorted(lane.waiting.streams(), key=lambda stream: stream.sort_key):
                kind = stream.queue.name, stream.handler
                if kind in self.crowded and kind[0] not in paused and self._lanes.for_guests(kind[1]) is lane:
                    found.setdefault(kind, (lane, stream.pieces[0]))
        return found

    def _own_room(self, lane: Lane, handler: str, now_ms: int, reserved: int = 0) -> int:
        """Returns how many tasks of the handler may be claimed for this node's own pool; 0 or less: none.
        ``reserved``: slots that long tasks must leave free for other queues.

        When a node without a disk dies, no record shows which of its claimed tasks had not begun, so all of them
        are in doubt. Therefore it claims only for idle slots of processes that have started. Handlers with
        ``on_doubt="rerun"`` are exempt, because their tasks in doubt simply run again."""
        is_rerun = self._is_rerun(handler)
        room = lane.room(handler, is_rerun, now_ms, reserved)
        if is_rerun or (ready := self.ready.get(lane.name)) is None:
            return room
        idle = lane.idle_slots(handler, ready, self._is_rerun)
        if idle <= 0 < room and ready < lane.slots:
            self.lack_workers[lane.name] = None
        return min(room, idle)

    def takes_now(self, pieces: list[TaskSlice], gate: LimitGate, now_ms: int) -> bool:
        """Whether this node's own pool has room for all these tasks of one handler, and no other task waits for
        that pool. Always False if there are remote workers, or a queue has reserved slots: then ``claims`` decides.
        The caller must check that no limit holds for the tasks."""
        first = pieces[0]
        handler = pieces[0].batch.handler
        lane = self._lanes.of_handler(handler)
        if lane.waiting.tasks() or self._fleet.workers or gate.reserved or not self.is_own(first):
            return False
        return sum([piece.count for piece in pieces]) <= self._own_room(lane, handler, now_ms)

    def _parts(self, lane: Lane, handler: str) -> int:
        """Returns how much of a remote worker's slot one task takes, in 40ths. Short tasks take less than a whole
        slot, so that several can queue for it."""
        return parts_of(lane.handler(handler).run_us, lane.length(handler) == SHORT and lane.name != APART)

    def seat_at(self, worker: RemoteWorker, piece: TaskSlice) -> Seat:
        lane = self._lanes.of(piece)
        return Seat(worker.lease, worker.name, lane.name, self._parts(lane, piece.batch.handler))

    def is_own(self, piece: TaskSlice) -> bool:
        """Whether this node's own workers may get the tasks. Not if only remote workers have the handler, or only
        they serve the queue.

        If neither own nor remote workers serve the queue, the answer is True. Such tasks enter a lane only if this
        node must claim them itself (node/coordinator/line_up.py). For example, a task is so old that the ledger may
        have forgotten its run. It would look new to another node, so it is claimed here, only to be put in doubt.
        Or a task is in a Kafka partition of a queue that is served here, although its message names another
        queue."""
        if piece.batch.handler in self._lanes.remote:
            return False
        served = self._settings.served
        queue = piece.batch.queue
        return not served or queue in served or not self._fleet.serves(queue)

    def own_takes(self, piece: TaskSlice) -> str:
        """Returns the digest of the handler's parameter types in this node's own code; "" if it is unknown, or this
        node's own workers must not get the piece."""
        info = self._lanes.info(piece)
        return info.takes if info is not None and self.is_own(piece) else ""

    def _is_rerun(self, handler: str) -> bool:
        info = self._lanes.handlers.get(handler)
        return info is not None and info.on_doubt == "rerun"
