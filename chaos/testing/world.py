"""The parts that the nodes, the client and the schedules of an in-memory cluster share: ledger, log, clock,
handlers and history."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from typing import Any, Protocol

from oncekeeper.context import CurrentTask
from oncekeeper.dedup.ids import TaskId
from oncekeeper.errors import Refused, UnknownTask
from oncekeeper.handlers import Handler
from oncekeeper.log.memory import MemoryLog
from oncekeeper.log.port import ReturnMark, TaskLog
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.api import ApiError
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.waiting.dependents import ended_by
from oncekeeper.node.history.model import Attempt, RecordedEvent, recorded
from oncekeeper.node.leader import task_requeuer as sweeper
from oncekeeper.raft.ledger.answers import Answer
from oncekeeper.raft.ledger.commands import Command, Proposal, RaiseVersion
from oncekeeper.raft.ledger.events import (
    Deleted,
    Freed,
    LastAttempt,
    LimitChanged,
    QueueChanged,
    Resolved,
    SessionClosed,
    SessionOpened,
    Suspected,
    ValuesFreed,
)
from oncekeeper.raft.ledger.ledger import Ledger, LedgerSettings
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.worker.handlers import Calls
from oncekeeper.worker.messages import HandlerInfo
from oncekeeper.worker.step_reports import StepReports

EPOCH_MS = 1_767_225_600_000  # 2026-01-01T00:00:00Z
STEP_MS_MAX = 300_000  # by how much the ledger's clock moves at once if nothing happens meanwhile


class WorldListener(Protocol):
    """The methods by which the world tells a node what happened."""

    alive: bool

    def assign(self) -> None:
        """Called when sessions have changed, because partitions may then have new owners."""

    def feed(self, event: m.Event) -> None: ...

    def answer_all(self) -> None:
        """Answers all proposals that this node has made to the ledger."""


class MemoryWorld:
    """What the nodes share. ``nodes`` is the cluster's own dictionary, to which the cluster still adds nodes."""

    def __init__(self, partitions: int, nodes: Mapping[str, WorldListener], epoch_ms: int = EPOCH_MS) -> None:
        self._epoch_ms = epoch_ms
        self.nodes = nodes
        self.now_ms = 1_000
        self.step_reports: StepReports | None = None
        self.ledger = Ledger(1, LedgerSettings(advance_ms_max=STEP_MS_MAX))
        self.log = MemoryLog(partitions, clock_ms=lambda: self.wall_ms)
        self.calls: dict[str, Calls] = {}
        self.infos: dict[str, HandlerInfo] = {}
        self.attempts: list[Attempt] = []
        self.events: list[RecordedEvent] = []
        self.starts: Counter[TaskId] = Counter()
        self.handlers: dict[str, Handler] = {}
        self.prepared: set[str] = set()
        """The handlers whose table of marks was made since the test last had control."""
        self.started_ms: dict[tuple[int, TaskId], int] = {}
        """When each attempt began, by fence and task. It is the real time, which the user's database has."""
        self.unconfirmed: dict[TaskId, tuple[CurrentTask, BaseException]] = {}
        """The attempts that have raised, and whose check has said "no" before ``absent_after`` was over."""
        self._index = 0
        self._may_requeue = False
        while self.ledger.version < NEWEST:  # there are no nodes yet that could be too old
            self.propose((RaiseVersion(self.ledger.version + 1, ()),))

    @property
    def wall_ms(self) -> int:
        """Milliseconds of the epoch on the virtual clock, which starts with the year 2026."""
        return self._epoch_ms + self.now_ms

    def live(self) -> list[WorldListener]:
        return [node for node in self.nodes.values() if node.alive]

    def append(self, batches: Iterable[TaskBatch]) -> None:
        """Appends tasks to the log, and tells the nodes."""
        self.tell_grown({appended.partition for appended in self.log.append(list(batches))})

    def append_once(self, batches: Sequence[TaskBatch], mark: ReturnMark) -> bool:
        """Appends what a handler has submitted. Returns False if another attempt has done so."""
        appended = self.log.append_once(batches, mark)
        self.tell_grown({each.partition for each in appended or ()})
        return appended is not None

    def tell_grown(self, partitions: set[int]) -> None:
        self._feed_all(m.MoreToRead(frozenset(partitions)))

    def _feed_all(self, event: m.Event) -> None:
        for node in self.live():
            node.feed(event)

    def propose(self, commands: tuple[Command, ...]) -> tuple[Answer, ...]:
        """Applies commands at once, and tells all nodes what they changed."""
        self._index += 1
        effects = self.ledger.apply_proposal(self._index, Proposal(1, self._index, commands))
        self.events.extend(recorded(effects, self.wall_ms))
        for event in effects.events:
            self._tell(event)
        if len(ended := ended_by(effects)):
            self._feed_all(m.TasksEnded(ended))
        return effects.answers

    def _tell(self, event: object) -> None:
        match event:
            case SessionOpened() | SessionClosed():
                for node in self.live():
                    node.assign()
            case Freed() | Resolved() | Suspected() | QueueChanged() | LimitChanged():
                self._may_requeue |= isinstance(event, Freed | Resolved)
                self._feed_all(m.Tick())
            case ValuesFreed(keys):
                self._feed_all(m.PermitsFreed(keys))
            case LastAttempt(ids):
                for task_id in ids:
                    self._feed_all(m.TaskStopped(task_id))
            case Deleted(ids):
                self._feed_all(m.TasksCancelled(ids))
            case _:
                pass

    def requeue(self) -> bool:
        """Appends to the log the parked tasks that may run again. Returns whether there were any."""
        if not self._may_requeue:
            return False
        self._may_requeue = False
        found = False
        for kind in ("dead", "suspect"):
            tasks = [task for _, task in self.log.parked(kind, 0, 1_000_000)]
            again, drop = sweeper.sort_parked(self.ledger, tasks)
            if again:
                sweeper.append_again(self.log, again, self.tell_grown)
                found = True
            self.log.drop_parked(drop)
        return found


class WorldAsNode:
    """Answers the questions that a real node's operations ask (LedgerAndLog in node/api.py)."""

    def __init__(self, world: MemoryWorld) -> None:
        self._world = world
        self.ledger = world.ledger

    async def propose(self, commands: tuple[Command, ...], timeout_ms: int) -> tuple[Answer, ...]:
        answers = self._world.propose(commands)
        self._world.requeue()  # as the leader does at once after a retry
        return answers

    async def barrier(self, timeout_ms: int) -> None:
        """The only replica is always up to date."""

    async def with_log[T](self, work: Callable[[TaskLog], T]) -> T:
        return work(self._world.log)

    @property
    def handlers(self) -> Mapping[str, HandlerInfo]:
        return self._world.infos

    @property
    def handlers_to_tell(self) -> Mapping[str, HandlerInfo]:
        return self._world.infos

    async def result_refusal(self, handler: str, queue: str, result: bytes) -> str:
        calls = self._world.calls.get(handler)
        return "" if calls is None else calls.result_refusal(result)

    def wake(self, partitions: Collection[int]) -> None:
        self._world.tell_grown({*partitions})


def at_once[T](work: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine to its end. It may await nothing but ``sleep(0)``."""
    try:
        while True:
            work.send(None)
    except StopIteration as end:
        result: T = end.value
        return result


def refusing[T](operation: Coroutine[Any, Any, T]) -> T:
    """Runs an operation. If it refuses, raises the error that a client would raise."""
    try:
        return at_once(operation)
    except ApiError as error:
        kind = UnknownTask if error.status == 404 else Refused
        raise kind(error.message, error.status, error.field) from None
