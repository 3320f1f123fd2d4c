"""What a node counts while it works.

The parts of the node change plain integers, once for each batch of tasks. All else is computed when somebody asks
(node/views/cluster/metrics.py). Counters begin at 0 when the node starts.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable

from oncekeeper.log.port import ParkedTask
from oncekeeper.node.history.model import Attempt, Ending, EventKind, RecordedEvent
from oncekeeper.node.pools.events import Histogram

QUEUES_MAX = 100
"""Submitters choose the names of queues. Those after the first hundred are counted together, as ``other``."""
_ENDINGS = {each: each.name.lower() for each in Ending}  # the name of an Enum's member is slow to read


class NodeCounts:
    """Counted by node/effects/ and the HTTP server. All methods run on the node's event loop."""

    def __init__(self) -> None:
        self.attempts: Counter[tuple[str, str, str]] = Counter()  # by queue, handler and ending
        self.requests: Counter[tuple[str, str]] = Counter()  # by route and HTTP status
        self.request_times: defaultdict[str, Histogram] = defaultdict(Histogram)  # by route
        self.suspects: Counter[str] = Counter()  # by reason
        self.rulings: Counter[tuple[str, str]] = Counter()  # by source and verdict
        self.merged: Counter[str] = Counter()  # by handler
        self.waits: defaultdict[str, Histogram] = defaultdict(Histogram)  # by queue, until handed to a worker
        self.lateness = Histogram()  # the same of delayed tasks only
        self.loop_lags = Histogram()  # how much too late the event loop woke a timer
        self.proposals = Histogram()  # until the ledger's answer
        self.syncs = Histogram()  # of the Raft journal
        self.worker_kills: Counter[str] = Counter()  # by reason
        self.fenced = 0
        self.leader_changes = 0
        self.certificate_ends_s = 0  # epoch; 0: there is none
        self.disks: dict[str, str] = {}  # what is stored there, and a path on it
        self._leader: str | None = None
        self._queues: set[str] = set()

    def ended(self, attempts: Iterable[Attempt]) -> None:
        for each in attempts:
            self.attempts[self.queue(each.queue), each.handler, _ENDINGS[each.ending]] += len(each.ids)

    def parked(self, tasks: Iterable[ParkedTask], handler: str) -> None:
        """Counts dead letters that no attempt is recorded for, because they never started."""
        if dead := sum(task.kind == "dead" for task in tasks):
            self.attempts["", handler, "dead"] += dead

    def waited(self, queue: str, ms: int, tasks: int, *, is_delayed: bool) -> None:
        seconds = max(0, ms) / 1000  # the clock of the node that stored them may be ahead
        self.waits[self.queue(queue)].add(seconds, tasks)
        if is_delayed:
            self.lateness.add(seconds, tasks)

    def answered(self, route: str, status: int, seconds: float) -> None:
        self.requests[route, str(status)] += 1
        self.request_times[route].add(seconds)

    def led_by(self, leader: str | None) -> None:
        if leader is not None and leader != self._leader:
            self._leader = leader
            self.leader_changes += 1

    def decided(self, events: Iterable[RecordedEvent]) -> None:
        for event in events:
            if event.kind is EventKind.SUSPECTED:
                self.suspects[event.what] += len(event.ids)
            elif event.kind is EventKind.RESOLVED:
                self.rulings[event.by.partition(":")[0], event.what] += len(event.ids)

    def queue(self, name: str) -> str:
        if name not in self._queues:
            if len(self._queues) >= QUEUES_MAX:
                return "other"
            self._queues.add(name)
        return name
