"""Which remote worker has room for the next tasks (no I/O).

A remote worker is known by the number of its *lease* in the *ledger* (the cluster's replicated record of tasks). It
has *lanes* (pools, such as "io"), each with a *slot* for every task that can run at once. A *seat* names the worker
and lane that get some tasks. To *claim* tasks is to ask the ledger for the right to run them, and a *look* is one
round in which this node chooses what to claim. A *piece* is some tasks of one queue and handler that the node
treats as one.

Every node claims tasks for every worker that it reaches, so the nodes share each worker's slots. They tell each
other how many slots they use, and for which queues they find no room: for those they are *hungry*.

- A node takes any slot that it knows to be free. Two nodes may take the same one, because their news is a moment
  old. The worker queues the extra tasks, unless long ones fill all its slots. Then it returns them, and their node
  gives it no more for a moment (``rest``).
- While another node is hungry for a queue that a worker serves, this node takes only its share of that worker's
  slots in the lane. Otherwise the node whose task has just ended would always be first, and the other nodes' tasks
  would wait. The shares rotate with the ledger's clock, so that a worker with one slot serves all nodes, too.
- A node with room may *borrow* waiting tasks from another node. Its share may rotate away before they arrive. So
  these tasks, and no others, may take free slots beyond its share (``SlotFinder.seat_guest``).

A handler's tasks are *long* above an average of 100 ms, and else *short*; long ones become short only below 50 ms
(node/coordinator/scheduling/learned_classes.py). They also count as long if they are declared so, are not measured
yet, or must run alone after a crash. And they count as long while one of them is *stuck*: a worker got it at least
250 ms ago, and since then later ones have overtaken it, or none has come back for that long (``Working.stuck``).

A long task takes a whole slot. A short one takes a fraction of a slot, so that the next ones already wait at the
worker. A wrong guess about room only costs time, because the ledger decides whether a task may run.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Mapping
from typing import Final

import msgspec

from oncekeeper.dedup.ids import Ids
from oncekeeper.dedup.runmap import RunMap
from oncekeeper.node.coordinator.base.fleet_messages import LoadKey, NodeLoad, RemoteWorker
from oncekeeper.node.coordinator.base.messages import LedgerReads
from oncekeeper.node.coordinator.base.slices import Seat, TaskSlice
from oncekeeper.node.coordinator.scheduling.lane import HELD_UP_MS

SLOT: Final = 40
"""A slot is divided into this many *parts*. So at most this many short tasks are claimed for each slot."""
SHORT_PARTS_MAX: Final = 32
"""The most parts that a short task takes. It must be below SLOT, because a task that takes SLOT counts as long."""
AHEAD_US: Final = 20_000
"""A slot gets as many short tasks as run for about this long one after the other: four tasks of 5 ms, for example.
But it gets at least one, and at most SLOT."""
REST_MS: Final = 200  # how long a worker that has returned tasks unstarted gets no more (see ``rest``)
ROTATE_MS: Final = 1_000
"""If a worker's slots do not divide evenly among the hungry nodes, some nodes get one more. After this time, the
extra slots move on to other nodes."""
HUNGRY_LOOK_MS: Final = 250  # how often a hungry node looks for room again
WORKERS_A_LOOK: Final = 64
"""At most so many workers get tasks of one lane in one look. Claims for thousands of workers at once would keep
every node busy for so long that it misses its heartbeats. And all nodes would take the same slots before they hear
that the others are hungry."""


class _Group(msgspec.Struct, eq=False):
    """The workers that take the same tasks."""

    queues: frozenset[str]
    """The queues that they serve. Empty: all."""
    takes: Mapping[str, str]
    """For each of their handlers: a text that stands for the names and types of its arguments; "": unknown."""
    size: int = 0
    """How many workers there are."""
    open: dict[str, OrderedDict[int, RemoteWorker]] = {}
    """For each lane: the workers whose slots are not all taken by long tasks, by lease. They take turns: the first
    is tried next, and then goes to the end."""
    near: OrderedDict[int, None] = msgspec.field(default_factory=OrderedDict)
    """An ordered set of the leases of the workers that are connected to this node. The others are reached through
    another node, which takes longer. So an idle worker in this set is preferred for short tasks
    (``_prefer_near``)."""

    def serves(self, queue: str) -> bool:
        return not self.queues or queue in self.queues


def parts_of(run_us: float, is_short: bool) -> int:
    """Returns how many parts of a slot a task takes. ``run_us``: how long such tasks run on average."""
    return max(1, min(SHORT_PARTS_MAX, int(SLOT * run_us / AHEAD_US))) if is_short else SLOT


def _share(slots: int, nodes: int, place: int) -> int:
    """Returns how many of a worker's slots one of so many nodes gets. ``place``: its place among them, from 0."""
    return slots // nodes + (place < slots % nodes)


class Fleet:
    def __init__(self, ledger: LedgerReads, node: str) -> None:
        self._ledger = ledger  # only for its clock, which all nodes share
        self._node = node  # this node's name
        self.workers: dict[int, RemoteWorker] = {}
        """The workers that this node reaches, by their leases."""
        self.by_queue: Counter[str] = Counter()
        """By queue: for how many tasks this node has a seat, because it is borrowing or claiming them, or awaits
        their result. The node's status counts them as running."""
        self.has_news = False
        """Whether the result of ``load`` may have changed since the other nodes were told it. The coordinator
        resets this when it tells them."""
        self._groups: dict[tuple[frozenset[str], bytes], _Group] = {}
        """The workers of ``workers``, grouped by their queues and the digest of their handlers. Groups take turns:
        they are tried in this order, and one that gets tasks goes to the end."""
        self._own: dict[LoadKey, int] = {}
        """How many parts of slots this node's tasks take: by lease, lane, and whether the tasks are long."""
        self._others: dict[str, NodeLoad] = {}
        """By the name of each other node: how many parts of slots it uses, and for which lanes and queues it is
        hungry, as it has last told."""
        self._used: Counter[LoadKey] = Counter()
        """How many parts of slots all nodes use together (``_own`` plus ``_others``), with the same keys as
        ``_own``."""
        self._hungry: set[tuple[str, str]] = set()
        """The pairs of lane and queue for which the last look has found no room."""
        self._was_hungry: set[tuple[str, str]] = set()
        """The same for the look before. If the two differ, the other nodes must be told (``has_news``)."""
        self._seated: defaultdict[str, set[int]] = defaultdict(set)
        """By lane: the leases of the workers that have got tasks in this look. It enforces WORKERS_A_LOOK."""
        self._rests_until_ms: dict[int, int] = {}
        """A worker that has returned tasks without starting them *rests*: it gets no more until this time
        (monotonic clock), or until one of this node's tasks ends there. By lease."""
        self._refused: RunMap[frozenset[str]] = RunMap()
        """During a deploy, workers may have a handler with different parameters, so one may refuse arguments that
        another accepts. This map has, by task id, the parameter types (as in ``_Group.takes``) of the workers that
        have refused the task, be they remote or this node's own. The task then goes only to a worker with other
        types. All entries are dropped when the number of groups falls: the workers with other types may be gone,
        and the task would wait for them for ever."""
        self._now_ms = 0
        """The time of the last ``begin`` (monotonic clock)."""

    # --- workers and other nodes --------------------------------------------------------------------------------

    def know(self, lease: int, worker: RemoteWorker | None) -> bool:
        """Notes a worker, or that it cannot be reached (None). Returns whether a group of workers has appeared or
        gone, so that the served queues and handlers may have changed."""
        before = set(self._groups)
        if (former := self.workers.pop(lease, None)) is not None:
            group = self._groups[former.queues, former.code]
            group.size -= 1
            group.near.pop(lease, None)
            for workers in group.open.values():
                workers.pop(lease, None)
            if not group.size:
                del self._groups[former.queues, former.code]
        if worker is None:
            self._rests_until_ms.pop(lease, None)
        else:
            self.workers[lease] = worker
            group = self._groups.setdefault((worker.queues, worker.code), _Group(worker.queues, worker.takes))
            group.size += 1
            if worker.is_near:
                group.near[lease] = None
            for lane in worker.rooms:
                self._list(worker, lane)
        if len(self._groups) < len(before):
            self._refused = RunMap()
        return before != self._groups.keys()

    def serves(self, queue: str) -> bool:
        return any(group.serves(queue) for group in self._groups.values())

    def is_at_work(self, queue: str, handler: str) -> bool:
        """Whether a worker that takes this queue and handler has tasks now, from any node. Other nodes tell only
        whole slots (``load``), so a few short tasks of theirs may not show."""
        workers = (self.workers.get(lease) for lease, _, _ in self._used)
        return any(
            each is not None and handler in each.takes and (not each.queues or queue in each.queues)
            for each in workers
        )

    def others_use(self, node: str, load: NodeLoad) -> None:
        before = self._others.get(node, NodeLoad()).parts
        self._others[node] = load
        for key in sorted({key for key, _ in before.items() ^ load.parts.items()}):
            self._use(key, load.parts.get(key, 0) - before.get(key, 0))

    def load(self) -> NodeLoad:
        """Returns what to tell the other nodes of this node's use. It is rounded to whole slots. Otherwise it would
        change whenever a short task starts or ends."""
        slots = ((key, (parts + SLOT // 2) // SLOT) for key, parts in self._own.items())
        return NodeLoad({key: SLOT * count for key, count in slots if count}, frozenset(self._hungry))

    def count(self, seat: Seat, queue: str, count: int) -> None:
        """Notes that this node is claiming ``count`` tasks for the seat's worker. ``count`` is negative if they
        have left that worker, or will not reach it."""
        key = seat.lease, seat.lane, seat.parts == SLOT
        if total := self._own.get(key, 0) + count * seat.parts:
            self._own[key] = total
        else:
            del self._own[key]
        self._use(key, count * seat.parts)
        self.by_queue[queue] += count
        if not self.by_queue[queue]:
            del self.by_queue[queue]
        self.has_news = True

    def _use(self, key: LoadKey, parts: int) -> None:
        self._used[key] += parts
        if not self._used[key]:
            del self._used[key]
        lease, lane, is_long = key
        if is_long and (worker := self.workers.get(lease)) is not None:
            self._list(worker, lane)

    def _list(self, worker: RemoteWorker, lane: str) -> None:
        """Puts the worker into its group's ``open`` for this lane, or takes it out if long tasks fill all its
        slots."""
        workers = self._groups[worker.queues, worker.code].open.setdefault(lane, OrderedDict())
        if SLOT * worker.rooms.get(lane, 0) > self._used[worker.lease, lane, True]:
            workers[worker.lease] = worker
        else:
            workers.pop(worker.lease, None)

    # --- finding room -------------------------------------------------------------------------------------------

    def begin(self, now_ms: int) -> None:
        """Begins a look at what may be claimed. ``end`` must follow."""
        self._now_ms = now_ms
        self._seated.clear()
        self._was_hungry = self._hungry
        self._hungry = set()

    def end(self) -> None:
        self.has_news |= self._hungry != self._was_hungry

    def lacks_room(self, lane: str, queue: str) -> None:
        if self.serves(queue):
            self._hungry.add((lane, queue))

    @property
    def look_ms(self) -> int | None:
        """When to look again (monotonic clock), because a rest may be over or the shares may have rotated. None:
        this node is not hungry."""
        return self._now_ms + HUNGRY_LOOK_MS if self._hungry else None

    def seat(
        self,
        piece: TaskSlice,
        lane: str,
        parts: int,
        reserved: Mapping[str, int],
        beyond_share: bool = False,
    ) -> tuple[Seat, int] | None:
        """Returns a seat for the first tasks of the piece, and how many get it; None if no worker has room, or this
        look has reached WORKERS_A_LOOK. ``parts``: how many parts of a slot each task takes.

        ``reserved``: how many slots each queue has reserved on every worker that serves it. Long tasks of other
        queues must not take these. ``beyond_share``: the tasks may also take free slots of other nodes' shares."""
        if len(self._seated[lane]) >= WORKERS_A_LOOK:
            return None
        queue = piece.batch.queue
        handler = piece.batch.handler
        count, unfit = self.unfit(piece)
        for name, group in self._groups.items():
            workers = group.open.get(lane)
            if not workers or not group.serves(queue) or handler not in group.takes:
                continue
            if group.takes[handler] in unfit:
                continue
            rivals = [self._node] if beyond_share else self._rivals(group, lane)
            kept = sum(slots for other, slots in reserved.items() if other != queue and group.serves(other))
            if parts < SLOT:
                self._prefer_near(group, lane)
            for _ in range(len(workers)):
                # Workers take turns. One without room goes to the end, too, or each call would look at it again.
                lease, worker = next(iter(workers.items()))
                workers.move_to_end(lease)
                if self._rests_until_ms.get(lease, 0) > self._now_ms:
                    continue
                if (room := self._free(worker, lane, parts == SLOT, rivals, kept) // parts) > 0:
                    self._groups[name] = self._groups.pop(name)  # groups take turns
                    self._seated[lane].add(lease)
                    # Spread the tasks over the workers. But give each at least enough to fill one slot, because
                    # each worker costs a claim and a message.
                    spread = max(-(-count // len(workers)), SLOT // parts)
                    return Seat(lease, worker.name, lane, parts), min(room, count, spread)
        return None

    def _prefer_near(self, group: _Group, lane: str) -> None:
        """Each call tests another of the workers that are connected to this node. If that worker has no task in
        this lane, it is tried first. For a short task, the way through another node would take longer than the
        task."""
        if group.near:
            lease = next(iter(group.near))
            group.near.move_to_end(lease)
            if lease in group.open[lane] and not (
                self._used[lease, lane, False] or self._used[lease, lane, True]
            ):
                group.open[lane].move_to_end(lease, last=False)

    def _rivals(self, group: _Group, lane: str) -> list[str]:
        """Returns this node, and the others that are hungry for the group's workers."""
        others = (
            node
            for node, load in self._others.items()
            if any(each == lane and group.serves(queue) for each, queue in load.hungry)
        )
        return sorted([self._node, *others])

    def _free(self, worker: RemoteWorker, lane: str, is_long: bool, rivals: list[str], kept: int) -> int:
        """Returns how many parts of the worker's slots this node may still take. ``rivals``: the nodes that share
        them. ``kept``: the slots that other queues have reserved, which long tasks must not take. But long tasks
        may use one slot even if all are reserved."""
        slots = worker.rooms[lane]
        # The rivals' order begins at the index ``first``, which rotates with time, and depends on the worker, so
        # that no node is first everywhere. ``before``: the nodes ahead of this one.
        first = -(worker.lease + self._ledger.now_ms // ROTATE_MS) % len(rivals)
        before = (rivals[first:] + rivals[:first])[: (rivals.index(self._node) - first) % len(rivals)]
        share = _share(slots, len(rivals), len(before))
        long = (worker.lease, lane, True)
        short = (worker.lease, lane, False)
        ours = SLOT * share - self._own.get(long, 0)
        if is_long:
            # A node may still use slots from a time when its share was larger. Then the free slots are too few for
            # all shares, and they go to the nodes in their order, so that no two take the same one.
            theirs = sum(
                max(0, SLOT * _share(slots, len(rivals), place) - self._others[node].parts.get(long, 0))
                for place, node in enumerate(before)
            )
            return min(ours, min(SLOT * max(1, slots - kept), SLOT * slots - theirs) - self._used[long])
        return min(ours - self._own.get(short, 0), SLOT * slots - self._used[long] - self._used[short])

    def rest(self, seat: Seat, now_ms: int, is_held_up: bool) -> None:
        """The worker has returned tasks without starting them, so it gets none for a while. ``is_held_up``: they
        were queued behind slow tasks there, so the rest is longer."""
        if seat.lease in self.workers:
            self._rests_until_ms[seat.lease] = now_ms + (HELD_UP_MS if is_held_up else REST_MS)

    def has_run(self, seat: Seat) -> None:
        """A task has ended on the worker, so the worker has room again, and its rest is over."""
        self._rests_until_ms.pop(seat.lease, None)

    # --- old and new code side by side --------------------------------------------------------------------------

    def refused(self, piece: TaskSlice, takes: str, own_takes: str) -> bool:
        """Notes that a worker whose handler has the parameter types ``takes`` has refused the arguments of the
        tasks. Returns whether some worker has the handler with types that were not tried yet. If none has, this
        forgets all refusals of the tasks. ``own_takes``: the types in this node's own workers; "" if those cannot
        run the tasks."""
        unfit = self._refused.spans(piece.ids)[0][1] or frozenset()
        if not self._types(piece, own_takes) - unfit - {takes}:
            self.forget(piece.ids)
            return False
        self._refused.set(piece.ids, unfit | {takes})
        return True

    def unfit(self, piece: TaskSlice) -> tuple[int, frozenset[str]]:
        """Returns (count, types): the first ``count`` tasks of the piece were refused by workers with these
        parameter types. No types: no worker has refused these tasks."""
        count, unfit = self._refused.spans(piece.ids)[0] if self._refused else (piece.count, None)
        return count, unfit or frozenset()

    def forget(self, ids: Ids) -> None:
        if self._refused:
            self._refused.remove(ids)

    def _types(self, piece: TaskSlice, own_takes: str) -> set[str]:
        groups = (group for group in self._groups.values() if group.serves(piece.batch.queue))
        return {own_takes, *(group.takes.get(piece.batch.handler, "") for group in groups)} - {""}
