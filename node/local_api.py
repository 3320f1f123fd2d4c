"""Implements ``NodeApi`` (node/api.py), which HTTP and the operations use,
with the parts of the running node."""

from __future__ import annotations

import asyncio
import os
import socket
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from importlib.metadata import version
from typing import TYPE_CHECKING, Any, Final, Protocol, cast, runtime_checkable

import msgspec

from oncekeeper.context import TaskProgress
from oncekeeper.dedup.ids import TaskId
from oncekeeper.errors import LogUnusable
from oncekeeper.log.group_commit import Batches, Committed, Outcome, store_together
from oncekeeper.log.port import TaskLog, UnknownAppend
from oncekeeper.node.api import (
    Deploys,
    FlowStatus,
    LocalStatus,
    NodeIdentity,
    OutcomeUnknown,
    PartitionStatus,
    Unavailable,
)
from oncekeeper.node.coordinator.base.slices import SliceState
from oncekeeper.node.history.store import HistoryStore
from oncekeeper.node.node import Node
from oncekeeper.node.operations.change_schedules import schedule_keys
from oncekeeper.node.operations.proposals import PROPOSE_MS
from oncekeeper.node.operations.shared_submits import SharedSubmits
from oncekeeper.node.pools.events import HandlerStats, WorkerStartError
from oncekeeper.node.pools.pulled import PulledTasks
from oncekeeper.node.session.generation import LogTakenOver
from oncekeeper.node.session.owner_watch import OwnerWatch
from oncekeeper.node.telemetry.activity import STUCK, NodeStep, TaskActivity
from oncekeeper.node.telemetry.lost_commits import LostCommits
from oncekeeper.node.telemetry.stall import told
from oncekeeper.node.views.attention.stalls import StallWatch
from oncekeeper.raft.ledger.answers import Answer
from oncekeeper.raft.ledger.commands import AllocateIds, Command, Extend
from oncekeeper.raft.members import Members, MembersChange, encode_change
from oncekeeper.raft.messages import MEMBERS
from oncekeeper.raft.proposals import ProposalRefused, Unknown
from oncekeeper.raft.replica import Replica
from oncekeeper.sql.outbox_look import OutboxLook
from oncekeeper.worker.messages import HandlerInfo

if TYPE_CHECKING:
    from oncekeeper.node.history.postgres import HistoryDatabase


RELEASE: Final = version("oncekeeper")
"""Read at the start, because the files of a newer release may be installed while this node runs."""
_STEPS = {
    SliceState.READY: NodeStep.READY,
    SliceState.HELD: NodeStep.HELD,
    SliceState.ELSEWHERE: NodeStep.ELSEWHERE,
}


@runtime_checkable
class KeepsLostTimes(Protocol):
    """The restore note of a container (node/diskless/database_note.py)."""

    def lost_times(self, log: TaskLog) -> list[LostCommits]: ...


class LocalNodeApi:
    def __init__(self, node: Node, history: HistoryDatabase | None = None) -> None:
        self._node = node
        self.history = history
        self.ledger = node.ledger
        self.records = cast(HistoryStore, node.records)  # HTTP is served on real parts only
        self.counts = node.counts
        self._identity: NodeIdentity | None = None  # each submit reads it
        self.caches: dict[type, Any] = {}
        self.ring = node.parts.ring
        self.peers = node.parts.roster.http
        self.barrier = node.barrier
        self.stop = node.stop_task
        self.delays_changed = node.delays.changed
        self.lend = node.lend
        self.wait_settled = node.settled.wait
        self.claimed_ms = node.coordinator.claimed_ms
        self.gateway = node.runners.gateway
        self.reached_workers = node.runners.reached
        self.lacks_worker = node.runners.lacks_worker
        self.remote_progress = node.runners.remote.progress
        self.check = node.runners.check
        self.ask_peer = node.parts.ask_peer
        self.printed = node.outputs.of
        shared = SharedSubmits(self._validate, self._store)
        self.validate = shared.validate
        self.append = shared.append
        self.owners = OwnerWatch(self, node.assignment.others, node.assignment.rejoin)
        self.watch = StallWatch(
            self,
            node.coordinator,
            node.counts,
            node.runners.at_work,
            node.config.stall_ms,
            self.look_at_outbox,
            self.lacks_worker,
            lambda: not self.ring.ids,
            lambda: self.owners.unowned,
        )

    @property
    def identity(self) -> NodeIdentity:
        if self._identity is None or self._identity.incarnation != self._node.incarnation:
            self._identity = self._new_identity()
        return self._identity

    def _new_identity(self) -> NodeIdentity:
        node = self._node
        config = self._node.config
        diskless = self.history is not None and self.history.is_shared
        return NodeIdentity(
            node=config.node_id,
            cluster_id=config.cluster_id,
            incarnation=node.incarnation,
            version=RELEASE,
            pid=os.getpid(),
            started_ms=node.started_ms,
            app=config.app,
            app_dir=str(config.app_dir),
            data_dir=str(config.data_dir),
            log=config.log,
            partitions=node.log.partitions,
            raft="" if diskless else str(config.raft),
            http="" if diskless else str(config.http),
            session_timeout_ms=config.session_timeout_ms,
            fence_margin_ms=config.fence_margin_ms,
            host=socket.gethostname(),
            log_keep_ms=config.log_keep_ms,
            coordinate_only=config.coordinate_only,
            diskless=diskless,
        )

    @property
    def handlers(self) -> Mapping[str, HandlerInfo]:
        return self._node.runners.handlers

    @property
    def handlers_to_tell(self) -> Mapping[str, HandlerInfo]:
        return self._node.runners.handlers_to_tell

    async def look_at_outbox(self, timeout_s: float) -> OutboxLook | None:
        return await self._node.runners.look_at_outbox(timeout_s)

    async def until_handlers_are_known(self) -> None:
        clock = self._node.clock
        until_ms = clock.monotonic_ms() + PROPOSE_MS
        while not self._node.runners.knows_handlers:
            if clock.monotonic_ms() > until_ms:
                why = self._node.notes.get("generation", "it is still starting")
                raise Unavailable(
                    f"nothing was changed, because this node has not joined its cluster yet: {why}"
                )
            await asyncio.sleep(0.02)
        # Another cluster is taking over the log. It would not learn of a change in our ledger, and would misread
        # what the change does to the log: a task whose row a cancel has deleted would count as executed.
        if self._node.guard.is_refused:
            raise Unavailable(f"nothing was changed, because {self._node.notes['generation']}")

    @property
    def pulled(self) -> PulledTasks:
        return self._node.pools.pulled

    def has_tasks_to_pull(self, handlers: Collection[str]) -> bool:
        running = self.pulled.running()
        paused = self.ledger.paused_queues()
        return any(self._node.coordinator.lanes.open_tasks(name, paused) > running[name] for name in handlers)

    @property
    def deploys(self) -> Deploys | None:
        return self._node.deployer

    @property
    def handler_stats(self) -> Mapping[str, HandlerStats]:
        return self._node.pools.stats().handlers

    @property
    def members(self) -> tuple[int, Members]:
        return self._node.replica.members

    @property
    def heard_members(self) -> tuple[int, Members]:
        replica = self._node.replica
        return replica.heard_members if isinstance(replica, Replica) else replica.members

    @property
    def keeps_members(self) -> bool:
        return self._node.parts.roster.is_kept()

    async def change_members(self, change: MembersChange, timeout_ms: int) -> None:
        outcome = await self._node.replica.propose(encode_change(change), timeout_ms=timeout_ms, kind=MEMBERS)
        if isinstance(outcome, ProposalRefused):
            raise Unavailable(outcome.reason)
        if isinstance(outcome, Unknown):
            raise OutcomeUnknown(outcome.reason)

    @property
    def takes_work(self) -> bool:
        return self._node.takes_work

    async def with_log[T](self, work: Callable[[TaskLog], T]) -> T:
        if self._node.fitness.is_log_silent:  # people and Prometheus need an answer most of all now
            raise LogUnusable("it does not answer")
        try:
            return await self._node.log.query(partial(self._node.guard.run_if_ours, work))
        except LogTakenOver as error:
            # Only here, because the log's thread would take LogUnusable for an outage, and fail other calls.
            raise LogUnusable(str(error)) from error

    async def read_log[T](self, work: Callable[[TaskLog], T]) -> T:
        if self._node.fitness.is_log_silent:  # the caller can ask another node
            raise LogUnusable("it does not answer")
        return await self._node.log.fetch(work)

    async def write_log[T](self, work: Callable[[TaskLog], T]) -> T:
        node = self._node
        # This process may have been suspended while the request waited in its socket. By now the worker may be
        # dead, and another attempt of its task may have stored other tasks or another result.
        if not node.session.lease.left_ms(node.clock.lease_ms()):
            raise Unavailable("this node has no lease at the moment: ask another one")
        if node.fitness.is_log_silent:  # the caller can ask another node
            raise LogUnusable("it does not answer")
        return await node.log.run(work)

    def wake(self, partitions: Collection[int]) -> None:
        if partitions:
            self._node.parts.wake.wake(partitions)

    async def lost_times(self) -> list[LostCommits]:
        note = self._node.parts.restore_note
        return await self.with_log(note.lost_times) if isinstance(note, KeepsLostTimes) else []

    def flow(self) -> FlowStatus:
        node = self._node
        lanes = node.coordinator.lanes
        times = {name: lanes.learned.explained(name) for name in self.handlers}
        return FlowStatus(dict(node.parts.slots), node.coordinator.by_queue(), times)

    def local_status(self) -> LocalStatus:
        node = self._node
        replica = node.replica.status()
        views = node.coordinator.partition_views()
        keeper = node.session
        runs = node.deployer.runs if node.deployer is not None else None
        return LocalStatus(
            node=node.config.node_id,
            incarnation=node.incarnation,
            session=keeper.session,
            role=replica.role,
            # An observer does not notice that the leader is gone.
            leader=replica.leader if replica.has_quorum else None,
            term=replica.term,
            applied_index=replica.applied_index,
            last_index=replica.last_index,
            lease_left_ms=keeper.lease.left_ms(self._node.clock.lease_ms()),
            takes_work=node.takes_work and not node.holds_claims,
            pid=os.getpid(),
            partitions=msgspec.convert(views, tuple[PartitionStatus, ...], from_attributes=True),
            running=node.coordinator.running_tasks,
            tasks_settled=node.coordinator.settled_tasks,
            ledger_version=node.ledger.version,
            ledger_version_known=node.ledger.speaks,
            workers=self._worker_counts(),
            refused=dict(replica.refused),
            notes=self._notes(),
            queues=tuple(sorted(node.config.served_queues)),
            code=f"{runs.code} ({runs.number})" if runs is not None else "",
            unserved=tuple(sorted(node.coordinator.unserved_queues)),
            keys=tuple(node.parts.ring.ids),
            encrypts=node.parts.ring.writes,
            schedule_keys=tuple(sorted(schedule_keys(node.ledger))),
            clock_ms=node.clock.wall_ms(),
            stalls=self.watch.stalls,
            private_workers=node.runners.private_workers(),
            lacks=node.fitness.lacks or ("log" if node.guard.lacks_log else ""),
        )

    def _worker_counts(self) -> dict[str, int]:
        stats = self._node.pools.stats()
        counts = {"restarts": stats.restarts, "busy": sum(worker.tasks > 0 for worker in stats.workers)}
        return counts | Counter(worker.kind for worker in stats.workers)

    def _notes(self) -> tuple[str, ...]:
        node = self._node
        parts = node.records, node.parts.shipping, node.parts.ring
        trouble = [part.trouble for part in parts if part is not None]
        if node.pools.stats().doubts_dropped:
            trouble.append(
                "too many tasks were in doubt at once: if this node is killed now, a person may be asked about "
                "tasks that never started; a restart mends it"
            )
        return (*node.notes.values(), *filter(None, [*trouble, node.log.trouble, node.mode.recovery_note()]))

    async def propose(self, commands: tuple[Command, ...], timeout_ms: int) -> tuple[Answer, ...]:
        if any(isinstance(command, AllocateIds) for command in commands):
            await self._node.until_ids_are_safe(timeout_ms)
        elif not all(isinstance(command, Extend) for command in commands):
            # The caller may next rely on this change at another node, for example by using a new key there.
            self._node.replica.want_news()
        return (await self._node.requests.propose(commands, timeout_ms)).answers

    async def _validate(self, handler: str, queue: str, bodies: Sequence[bytes]) -> tuple[int, str] | None:
        try:
            return await self._node.runners.validate(handler, queue, bodies)
        except WorkerStartError as error:  # for example, the lease has ended and all workers were killed
            raise Unavailable(str(error)) from error

    async def count_equal(self, handler: str, queue: str, pairs: Sequence[tuple[bytes, bytes]]) -> int:
        try:
            return await self._node.runners.count_equal(handler, queue, pairs)
        except WorkerStartError as error:
            raise Unavailable(str(error)) from error

    async def result_refusal(self, handler: str, queue: str, result: bytes) -> str:
        return await self._node.runners.result_refusal(handler, queue, result)

    async def _store(self, submits: list[Batches]) -> list[Outcome]:
        # Only new submits are appended here. If two clients submit the same key at the same moment, only the first
        # of the tasks is stored.
        outcomes, grown = await self._node.log.run(lambda log: _store_or_raise(log, submits))
        self.wake(grown)
        return outcomes

    def readers(self) -> Mapping[str, frozenset[str]]:
        return self._node.assignment.readers()

    def skip(self, partition: int) -> bool:
        return self._node.assignment.skip(partition)

    def activity(self, task_id: TaskId) -> TaskActivity:
        if self.ledger.describe(task_id).state in ("executed", "dead", "cancelled", "merged"):
            return TaskActivity()
        does = self._node.coordinator.where(task_id)
        stall = self.watch.stall_of(task_id)
        stuck = ". ".join(told(stall)) if stall else ""
        endings = (does and f"{does}.", stuck and STUCK + stuck)
        text = " ".join(f"Node {self._node.config.node_id} {ending}" for ending in endings if ending)
        return TaskActivity(text, _STEPS.get(SliceState(does), "") if does else "", stuck)

    def progress(self, task_id: TaskId) -> TaskProgress | None:
        return self._node.pools.progress(task_id) if self._node.config.app else None


def _store_or_raise(log: TaskLog, submits: list[Batches]) -> Committed:
    """Stores the submits. If all of them fail because the log is away, raises that error. The log's thread needs
    the exception to learn that the log is away, and to let the calls behind this one fail at once
    (node/effects/log_access.py)."""
    done = store_together(log, submits)
    error = done.outcomes[0]
    if isinstance(error, LogUnusable | UnknownAppend) and all(
        type(each) is type(error) for each in done.outcomes
    ):
        raise error
    return done
