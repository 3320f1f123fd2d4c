"""Coordinators in virtual time, with machines of different sizes and speeds, and tasks that take time.

It watches what users would: whether a task waits beside a free slot, and by how many later tasks it is passed.
"""

from __future__ import annotations

import heapq
import itertools
from collections import deque
from dataclasses import dataclass, field

import msgspec

from oncekeeper.dedup.ids import Ids, TaskId
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.loans import Loan
from oncekeeper.node.effects.loan_asker import packed_loan
from oncekeeper.raft.ledger.commands import Advance, AllocateIds, Heartbeat, Leave
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.worker.messages import Ended, HandlerInfo, Mode, Part, Report
from tests.support.coordinated import FakeNode, World

IDLE_MS_MAX = 500
WATCH_MS = 50


def slow_handler(name: str, **options) -> HandlerInfo:
    info = HandlerInfo(name, "io", "long", False, 0, 3, 50, 50, "check", "default")
    return msgspec.structs.replace(info, **options)


@dataclass
class Task:
    handler: str
    queue: str
    run_ms: int
    ready_ms: int
    after: TaskId | None = None
    fails: int = 0  # so many attempts raise
    starts: list[tuple[int, str]] = field(default_factory=list)
    is_running: bool = False
    ended_ms: int = 0
    again_ms: int = 0  # as in Retry(after=…); 0: the handler's delay
    retry_ms: int = 0  # when that wait ends


class BusyNode(FakeNode):
    world: BusyWorld

    def __init__(self, world: BusyWorld, name: str, incarnation: int) -> None:
        super().__init__(world, name, incarnation)
        self.threads, self.latency_ms = world.machines[name]
        self.running: set[TaskId] = set()
        self.wishes = self.extra_beats = 0
        self.is_cut_off = False
        """Whether the wishes of other nodes get no answer."""
        self.free_since_ms = world.now_ms
        self._waiting = deque()
        self._tick_ms = None

    def join(self) -> None:
        super().join()
        self.feed(m.HandlersKnown(self.handlers, {"io": self.threads}, without_spare=frozenset({"io"})))
        self.later(1000, self._beat_regularly)

    def later(self, ms: int, call, *arguments) -> None:
        self.world.later(ms, lambda: self.alive and call(*arguments))

    def feed(self, event: m.Event) -> None:
        super().feed(event)
        at_ms = self.coordinator.next_look_ms()
        if at_ms is not None and (self._tick_ms is None or at_ms < self._tick_ms):
            self._tick_ms = at_ms
            self.later(max(1, at_ms - self.world.now_ms), self._tick, at_ms)

    def _tick(self, at_ms: int) -> None:
        if self._tick_ms == at_ms:
            self._tick_ms = None
            self.feed(m.Tick())

    def perform(self, effect: m.Effect) -> None:
        if isinstance(effect, m.Dispatch):
            self._waiting += [(effect.work, at, each) for at, each in enumerate(effect.work.ids)]
            self.later(0, self._start)
            return
        super().perform(effect)
        if isinstance(effect, m.Propose):
            self.later(self.latency_ms, self.answer_one)

    # --- workers ------------------------------------------------------------------------------------------------

    def _start(self) -> None:
        while self._waiting:
            self._start_next()

    def _start_next(self) -> None:
        world = self.world
        work, at, task_id = self._waiting.popleft()
        if work.mode is Mode.CHECK:
            self._report(work, at, Ended.TRUE if world.effects[task_id] else Ended.FALSE, 0)
            return
        task = world.tasks[task_id]
        assert len(self.running) < self.threads, f"{self.name} has claimed a task that it cannot start"
        assert (task.is_running, task.ended_ms) == (False, 0), f"{task} starts twice"
        assert task.after is None or world.effects[task.after], f"{task} starts before the task before it"
        assert world.now_ms >= task.retry_ms, f"{task} is retried early, at {world.now_ms}"
        task.is_running = True
        task.starts.append((world.now_ms, self.name))
        self.running.add(task_id)
        self.later(task.run_ms, self._end, work, at, task_id)

    def _end(self, work, at: int, task_id: TaskId) -> None:
        world = self.world
        task = self.world.tasks[task_id]
        if len(self.running) == self.threads:
            self.free_since_ms = world.now_ms
        self.running.remove(task_id)
        task.is_running = False
        if fails := len(task.starts) <= task.fails:
            task.retry_ms = world.now_ms + task.again_ms
            task.ready_ms = task.retry_ms + 550  # its delay, and a step of the ledger's clock
        else:
            task.ended_ms = world.now_ms
            world.effects[task_id] += 1
        self._report(work, at, Ended.RAISED if fails else Ended.DONE, task.run_ms, fails * task.again_ms)

    def _report(self, work, at: int, ended: Ended, run_ms: int, again_ms: int = 0) -> None:
        now_ms = self.world.now_ms
        part = Part(at, 1, ended, again_ms=again_ms)
        self.feed(m.Reported((Report(work.number, (part,), now_ms, now_ms, 1000 * run_ms, 1),)))

    def kill(self) -> None:
        super().kill()
        for task_id in self.running:
            self.world.tasks[task_id].is_running = False

    # --- offers and wishes --------------------------------------------------------------------------------------

    def share(self, effect: m.TellOffers | m.Borrow) -> None:
        if isinstance(effect, m.TellOffers):
            self.extra_beats += 1
            self.later(0, self._beat)
        else:
            self.wishes += 1
            self.later(self.latency_ms, self._ask, effect)

    def _beat_regularly(self) -> None:
        self._beat()
        self.commit()
        self.feed(m.MoreToRead(None))
        self.later(1000, self._beat_regularly)

    def _beat(self) -> None:
        self.world.propose((Heartbeat(self.session),))
        offers = self.coordinator.offers(self.world.now_ms)
        for node in self.world.nodes.values():
            node.later(self.latency_ms + node.latency_ms, node.hear, self.session, offers)

    def hear(self, session: int, offers) -> None:
        if self.coordinator.heeds(session, offers):
            self.feed(m.Offered(session, offers))

    def _ask(self, effect: m.Borrow) -> None:
        owner = self.world.nodes[effect.node]
        if owner.is_cut_off or not owner.alive:
            self.later(2000, self.feed, m.Borrowed(effect.ticket, None))
            return
        loan = owner.coordinator.lend(effect.wish, self.world.now_ms, self.world.wall_ms)
        loan = msgspec.msgpack.decode(packed_loan(loan).loan, type=Loan)
        owner.feed(m.Tick())
        self.later(owner.latency_ms, self.feed, m.Borrowed(effect.ticket, loan))


@dataclass
class BusyWorld(World):
    machines: dict[str, tuple[int, int]] = field(default_factory=dict)
    """The threads of each machine, and how long its messages take."""
    tasks: dict[TaskId, Task] = field(default_factory=dict)
    calm_from_ms: int = 0
    """Until then, a fault excuses an idle slot."""
    idle: list[str] = field(default_factory=list)
    """A sentence for each time that a task was seen waiting beside a free slot."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self._calls = []
        self._turns = itertools.count()
        while self.ledger.version < NEWEST:
            self.raise_version()
        self.later(0, self._advance)
        self.later(0, self._watch)

    def new_node(self, name: str, incarnation: int) -> BusyNode:
        return BusyNode(self, name, incarnation)

    def add(self, name: str, threads: int, latency_ms: int = 3) -> BusyNode:
        self.machines[name] = threads, latency_ms
        self.calm_from_ms = max(self.calm_from_ms, self.now_ms + 1000)  # until it has heard all heartbeats
        return self.start(name)

    def lose(self, name: str) -> None:
        """The machine dies, and its session ends a second later."""
        node = self.nodes[name]
        node.kill()
        self.calm_from_ms = self.now_ms + 3000
        self.later(1000, lambda: self.propose((Leave(node.session),)))

    def later(self, ms: int, call) -> None:
        heapq.heappush(self._calls, (self.now_ms + ms, next(self._turns), call))

    def run(self, ms: int) -> None:
        until_ms = self.now_ms + ms
        while self._calls[0][0] <= until_ms:
            self.now_ms, _, call = heapq.heappop(self._calls)
            call()
        self.now_ms = until_ms

    def run_to_the_end(self, ms_max: int = 3_600_000) -> None:
        until_ms = self.now_ms + ms_max
        while self.unsettled():
            assert self.now_ms < until_ms, [task for task in self.tasks.values() if not task.ended_ms]
            self.run(1000)
        assert self.effects == dict.fromkeys(self.tasks, 1)

    def _advance(self) -> None:
        self.propose((Advance("t", 250),))
        self.later(250, self._advance)

    def put(
        self, handler: str, runs_ms: list[int], partition: int = 0, fails: int = 0, **header
    ) -> list[TaskId]:
        """Submits tasks as one row of a partition."""
        (allocated,) = self.propose((AllocateIds(len(runs_ms)),))
        ids = Ids(((allocated.start, len(runs_ms)),))
        body = header.pop("body", b"{}")
        batch = TaskBatch(handler, ids=ids, bodies=(body,) * len(ids), submitted_ms=self.wall_ms, **header)
        ready_ms = max(self.now_ms, batch.due_ms)
        after = next(iter(batch.after), None)
        for task_id, run_ms in zip(ids, runs_ms, strict=True):
            self.tasks[task_id] = Task(handler, batch.queue, run_ms, ready_ms, after, fails)
        self.log.append_to([(partition, batch)])
        self.tell_grown({partition})
        return list(ids)

    def put_in_order(self, handler: str, account: int, run_ms: int, before: TaskId | None) -> TaskId:
        """Submits a task of a handler with ``ordered``. ``before``: the last task of the account."""
        body = b'{"account":%d}' % account
        per = self.handlers[handler].per
        (allocated,) = self.propose((AllocateIds(1),))
        ids = Ids(((allocated.start, 1),))
        self.tasks[allocated.start] = Task(handler, "default", run_ms, self.now_ms, before)
        batch = TaskBatch(handler, ids=ids, bodies=(body,), submitted_ms=self.wall_ms, per=per)
        self.tell_grown({each.partition for each in self.log.append([batch])})
        return allocated.start

    # --- the oracle ---------------------------------------------------------------------------------------------

    def _watch(self) -> None:
        self.later(WATCH_MS, self._watch)
        since_ms = self.now_ms - IDLE_MS_MAX
        free = [
            node
            for node in self.nodes.values()
            if node.alive and len(node.running) < node.threads and node.free_since_ms <= since_ms
        ]
        if not free or since_ms < self.calm_from_ms:
            return
        for task_id, task in self.tasks.items():
            if not (task.ended_ms or task.is_running) and self._ready_ms(task) <= since_ms:
                for node in free:
                    if task.queue in self.served.get(node.name, (task.queue,)):
                        self.idle.append(f"at {self.now_ms} ms, {task_id} {task} waits beside {node.name}")

    def _ready_ms(self, task: Task) -> float:
        ready_ms = task.ready_ms
        if task.after is not None:
            ready_ms = max(ready_ms, self.tasks[task.after].ended_ms or float("inf"))
        if limit := self.handlers[task.handler].concurrency:
            alike = [each for each in self.tasks.values() if each.handler == task.handler]
            if sum(each.is_running for each in alike) >= limit:
                return float("inf")
            ready_ms = max(
                ready_ms, *(each.starts[-1][0] + each.run_ms for each in alike if each.ended_ms), 0
            )
        return ready_ms
