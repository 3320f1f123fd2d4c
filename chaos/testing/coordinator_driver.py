"""Performs a coordinator's effects at once, on a log and a ledger in memory. In a real node,
node/effects/performer.py does that.

Only proposals and dispatched work are not performed at once: they wait until the caller asks for them. So the
caller decides in which order things happen.
"""

from __future__ import annotations

from collections import deque
from typing import Protocol, assert_never

from oncekeeper.dedup.ids import TaskId
from oncekeeper.log.children import children_of
from oncekeeper.log.locating import handlers_of
from oncekeeper.log.tables.log import TableLog
from oncekeeper.log.unbound_numbers import unbound_arguments
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.settings import CoordinatorSettings
from oncekeeper.node.coordinator.coordinator import Coordinator
from oncekeeper.node.coordinator.waiting.flows import FlowWalks
from oncekeeper.node.coordinator.waiting.store_answers import answer_of_store
from oncekeeper.node.history.model import Attempt
from oncekeeper.raft.ledger.answers import Answer
from oncekeeper.raft.ledger.commands import Command, Fact
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.worker.messages import Work

READ_BYTES_MAX = 1 << 20

Marks = dict[tuple[int, TaskId], Fact]
"""Stands for the work journals: how far each task got in a worker, by fence and id."""


class SharedWorld(Protocol):
    """What all nodes of a cluster in memory share."""

    now_ms: int
    ledger: Ledger
    attempts: list[Attempt]

    @property
    def wall_ms(self) -> int: ...

    @property
    def log(self) -> TableLog: ...

    def propose(self, commands: tuple[Command, ...]) -> tuple[Answer, ...]: ...

    def tell_grown(self, partitions: set[int]) -> None: ...


class CoordinatorDriver[W: SharedWorld]:
    """One incarnation of a node, without its workers. A subclass takes tasks from ``works`` and reports on them."""

    def __init__(self, world: W, settings: CoordinatorSettings, incarnation: int) -> None:
        self.world = world
        self.name = settings.node
        self.incarnation = incarnation
        self.alive = True
        self.session = 0
        self.coordinator = Coordinator(world.ledger, settings)
        self.marks: Marks = {}
        self.asked: deque[m.Propose] = deque()
        self.works: deque[tuple[Work, int]] = deque()
        """The work that was dispatched, each with the position of its next task."""
        self._walks = FlowWalks(world.ledger)
        self._events: deque[m.Event] = deque()
        self._feeding = False

    def feed(self, event: m.Event) -> None:
        """Gives the coordinator this event, and all events that its effects cause."""
        self._events.append(event)
        if self._feeding or not self.alive:
            return
        self._feeding = True
        try:
            while self._events:
                now_ms = self.world.now_ms
                wall_ms = self.world.wall_ms
                for effect in self.coordinator.on(self._events.popleft(), now_ms, wall_ms):
                    self.perform(effect)
        finally:
            self._feeding = False

    def perform(self, effect: m.Effect) -> None:
        log = self.world.log
        match effect:
            case m.Propose():
                self.asked.append(effect)
            case m.Dispatch(work):
                self.works.append((work, 0))
            case m.Read(partition, epoch, offset, tasks_max):
                items = log.read(partition, offset, tasks_max, READ_BYTES_MAX)
                end = items[-1].end if items else offset
                self._events.append(m.WasRead(partition, epoch, tuple(items), end, not items))
            case m.Park(ticket, tasks, notices=notices):
                log.park(tasks)
                if notices:
                    self.world.tell_grown({each.partition for each in log.append(list(notices))})
                self._events.append(m.WasParked(ticket))
            case m.Confirm(ticket):
                self._events.append(m.Confirmed(ticket))
            case m.Forward(ticket, forwarded):
                log.append_to(forwarded)
                self._events.append(m.Forwarded(ticket))
                self.world.tell_grown({partition for partition, _ in forwarded})
            case m.AskOthers(handlers):
                # All nodes here have the same application.
                self._events.append(m.OthersAsked(dict.fromkeys(handlers, False)))
            case m.TellOffers() | m.Borrow():
                self.share(effect)
            case m.WalkFlows():
                self.walk(effect)
            case m.StraySearch():
                self._events.append(effect.step(log))
            case m.FindArguments(numbers, unknown_until_ms):
                self._events.append(m.ArgumentsFound(unbound_arguments(numbers, unknown_until_ms, log)))
            case m.LookUpHandlers(ids):
                self._events.append(m.HandlersFound(handlers_of(ids, log)))
            case m.Remember(attempts):
                self.world.attempts.extend(attempts)
            case m.Defer() | m.MoveDelayed() | m.EnqueueDue():
                self._events.append(answer_of_store(log.delays, effect))
            case m.LoadDue() | m.FetchDue() | m.LookUp() | m.LoadLines():
                self._events.append(answer_of_store(log.delays, effect))
            case m.CheckUnsure() | m.Release() | m.TellLoad() | m.StartWorker():
                pass  # there is no log for people here, no journal that could fill up, and no remote worker
            case _:
                assert_never(effect)

    def share(self, effect: m.TellOffers | m.Borrow) -> None:
        """The nodes here offer each other nothing, unless a subclass carries their offers and wishes."""

    def walk(self, effect: m.WalkFlows) -> None:
        rounds = self._walks.rounds(effect, self.world.now_ms)
        try:
            wanted = next(rounds)
            while True:
                wanted = rounds.send(children_of(wanted, self.world.log))
        except StopIteration as end:
            self.feed(end.value)

    def answer_one(self) -> None:
        """Lets the ledger answer the oldest proposal."""
        asked = self.asked.popleft()
        self.feed(m.Answers(asked.ticket, self.world.propose(asked.commands)))

    def answer_all(self) -> None:
        while self.asked and self.alive:
            self.answer_one()

    def commit(self) -> None:
        """Commits the positions, and deletes the delayed tasks that have ended."""
        if positions := self.coordinator.commit_positions():
            self.world.log.commit(positions)
        if drops := self.coordinator.delayed_drops():
            self.world.log.delays.drop(drops)
