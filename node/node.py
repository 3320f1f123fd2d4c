"""The running node: starts its parts, joins the cluster, and connects the parts with each other.

    replica --applied--> records, ownership, coordinator        pools --reports--> coordinator
    coordinator --effects--> replica, pools, log, records        wake, ticks ----> coordinator

All of it runs on one event loop. Work that would block the loop runs in the log's thread, the history's thread or
the workers. At the start, first the replica catches up. Then the node compares the ledger with the log, and opens a
session. After that it takes work, and tells the ledger what the work journals of its former incarnations prove.
node/shutdown.py stops it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Coroutine, Mapping
from typing import Any, cast

from oncekeeper.dedup.ids import TaskId
from oncekeeper.log.plugins import plugin_of
from oncekeeper.node.api import Unavailable
from oncekeeper.node.chaos_hooks import CrashPoint, UnseenTasks
from oncekeeper.node.cluster.supervisor import EXIT_BAD_CONFIG
from oncekeeper.node.code.deployer import Deployer
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.messages import CoordinatorSettings
from oncekeeper.node.coordinator.coordinator import Coordinator
from oncekeeper.node.coordinator.scheduling.limit_gate import too_many_reserved
from oncekeeper.node.coordinator.waiting.dependents import ended_by
from oncekeeper.node.coordinator.waiting.flows import FlowWalks
from oncekeeper.node.effects.bulk_turns import BulkTurns
from oncekeeper.node.effects.delay_effects import DelayEffects
from oncekeeper.node.effects.economy_watch import EconomyWatch
from oncekeeper.node.effects.flow_reader import FlowReader
from oncekeeper.node.effects.log_reader import LogReader
from oncekeeper.node.effects.other_nodes import OtherNodes, waits_note
from oncekeeper.node.effects.performer import Performer
from oncekeeper.node.effects.position_committer import PositionCommitter
from oncekeeper.node.effects.proposer import Proposer
from oncekeeper.node.effects.retrying_log import RetryingLog
from oncekeeper.node.effects.wake_pacer import WakePacer
from oncekeeper.node.history.entry_times import EntryTimes
from oncekeeper.node.history.model import recorded
from oncekeeper.node.leader.jobs import LeaderJobs
from oncekeeper.node.pools.events import (
    HandlersChanged,
    PoolEvent,
    Printed,
    RoomChanged,
    WorkerEnded,
    WorkerStartError,
    log_event,
)
from oncekeeper.node.pools.pools import LEASE_OVER, NODE_FAILED
from oncekeeper.node.ports import HttpPart, Parts, PausableWake
from oncekeeper.node.recovery.copied import OldCopy
from oncekeeper.node.recovery.recovery import Recovery
from oncekeeper.node.remote.runners import Runners
from oncekeeper.node.session.assignment import Assignment
from oncekeeper.node.session.fitness import Fitness
from oncekeeper.node.session.generation import GenerationGuard, LedgerBehind
from oncekeeper.node.session.ledger_comparison import LedgerComparison, LedgersDiffer
from oncekeeper.node.session.member_news import MemberNews
from oncekeeper.node.session.reach import ReachKeeper
from oncekeeper.node.session.session import SessionKeeper
from oncekeeper.node.session.testimony import Testifier
from oncekeeper.node.shutdown import Shutdown
from oncekeeper.node.telemetry.outcome_logger import OutcomeLogger
from oncekeeper.node.telemetry.task_output import TaskOutputs
from oncekeeper.node.telemetry.value_logger import ValueLogger
from oncekeeper.node.views.task.served_queues import unknown_queue
from oncekeeper.node.views.task.wait import SettledWaiters
from oncekeeper.raft.ledger.commands import (
    Deleted,
    Effects,
    Freed,
    Joined,
    LeaseClosed,
    LeaseOpened,
    LimitChanged,
    MergeEnded,
    Proposal,
    QueueChanged,
    ReachChanged,
    Renewed,
    Resolved,
    ScheduleChanged,
    SessionClosed,
    SessionOpened,
    Suspected,
    TasksMerged,
    ValuesFreed,
)
from oncekeeper.raft.ledger.ledger import Ledger, NewerLedger
from oncekeeper.raft.ledger.state import LEASES_FROM
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.raft.members import Members
from oncekeeper.raft.replica import ReplicaStatus
from oncekeeper.worker.messages import HandlerInfo, Report

_log = logging.getLogger("oncekeeper.node")

LOOK_MS = 1_000  # how often to look at the log in any case, because a wake-up may have been lost
BARRIER_MS = 2_000
LEADERLESS_MS = 3_000
NEEDS_A_PERSON = (NewerLedger, LedgersDiffer, LedgerBehind)


class Node:
    def __init__(self, parts: Parts) -> None:
        config = parts.config
        self.config = config
        self.parts = parts
        self.clock = parts.clock
        self.log = parts.log
        self.records = parts.records
        self.started_ms = self.clock.wall_ms()
        self.ledger = Ledger(config.bloom_seed, speaks=min(config.ledger_version_max or NEWEST, NEWEST))
        self.replica = parts.make_replica(
            self.ledger, self._applied, self._replica_status, self._fatal, self._restored
        )
        self.recorder = parts.recorder
        self.counts = parts.counts
        name, wall_ms = parts.proposer_name, self.clock.wall_ms
        self._entry_times = EntryTimes(wall_ms)
        self.proposer = Proposer(self.replica, name, wall_ms, self.recorder, self.counts.proposals)
        # People's requests have a proposer of their own. Otherwise heartbeats and claims would wait behind them.
        self.requests = Proposer(self.replica, name ^ 1, wall_ms, self.recorder)
        self.coordinator = Coordinator(
            cast(Ledger, UnseenTasks(self.ledger)) if config.claims_unseen else self.ledger,
            CoordinatorSettings(
                node=config.node_id,
                testimony_wait_ms=config.testimony_wait_ms,
                check_wait_ms=config.check_wait_ms,
                grace_ms=config.grace_ms,
                grace_ms_max=config.grace_ms_max,
                began_alone=len(config.peers) == 1,
                served=config.served_queues,
                tells_errors=not config.encryption_keys,
            ),
        )
        self.is_restored = parts.restore_note.at_ms() > 0
        """Whether the cluster was restored from a copy or a surviving node. Then it must recover before it gives
        out ids or takes work."""
        if self.is_restored:
            for each in parts.evidence.incarnations():
                parts.evidence.forget(each)  # these journals do not know what ran after the copy was made
        self.incarnation = self._own_journals = parts.incarnations.next()
        self.pools = parts.make_pools(self.incarnation, self._reports, self._pool_event)
        self._comparison = LedgerComparison(self.ledger, config.node_id, parts.roster)
        self.session = SessionKeeper(
            config,
            self.proposer,
            self.clock,
            self._next_incarnation,
            heartbeat=self._comparison.heartbeat,
            on_joined=self._joined,
            on_lease=self._leased,
            on_fenced=self._fenced,
            on_closed=self.pools.kill_all,
            spawn=self._spawn,
        )
        self.notes: dict[str, str] = {}
        self.outputs = TaskOutputs(self.records.add_output)
        self.crash = CrashPoint(config.crash_at)
        self.settled = SettledWaiters(self.ledger, self.replica.want_news)
        self._is_log_remote = is_log_remote = not plugin_of(config.log).is_of_one_machine
        self.guard = GenerationGuard(
            self.log,
            is_log_remote,
            self.ledger,
            self.clock,
            parts.restore_note,
            self._barrier,
            self.notes,
            str(config.http),
        )
        self._reach = ReachKeeper(self.guard, self.clock)
        self._disk = RetryingLog(self.log, self.notes, self.guard.until_sure)
        self.deployer: Deployer | None = None
        if parts.bundles is not None:
            self.deployer = Deployer(
                config,
                parts.bundles,
                self.pools,
                parts.ask_peer,
                parts.roster.http,
                self.notes,
                self._check_handlers,
            )
        turns = BulkTurns(self.session.is_late, self._spawn)
        self.delays = DelayEffects(
            self.log,
            self._disk,
            self.coordinator,
            self.clock,
            self.crash,
            self.notes,
            self._feed,
            self._spawn,
            turns,
        )
        pausable = parts.wake if isinstance(parts.wake, PausableWake) else None
        self._pacer = WakePacer(self.clock, self._woken, pausable, len(self.config.peers))
        self.runners = Runners(
            parts,
            self.ledger,
            self.pools,
            self.coordinator,
            propose=self.proposer.propose,
            recovered_until=self.guard.recovered_until,
            is_ready=lambda: self.session.session != 0,
            feed=self._feed,
            spawn=self._spawn,
            on_line=lambda line: self.outputs.add(line, self.clock.wall_ms()),
            on_handlers=lambda: self._handlers_changed(declares=self._has_newest_code),
        )
        outcome_logger = OutcomeLogger(config.log_executed, tells_errors=not config.encryption_keys)
        self._value_logger = ValueLogger(outcome_logger, self.ledger, self.coordinator.owns_any)
        self._performer = Performer(
            self.coordinator,
            self.clock,
            proposer=self.proposer,
            pools=self.pools,
            dispatch=self.runners.submit,
            tell_load=self.runners.remote.tell_load_soon,
            records=self.records,
            log=self._disk,
            guard=self.guard,
            may_start=self._reach.may_start,
            reading=LogReader(
                self.log,
                self.guard,
                self.records,
                self.notes,
                self.coordinator.wants,
                self._was_read,
                self._pacer,
                turns,
            ),
            delays=self.delays,
            flows=FlowReader(
                FlowWalks(self.ledger), self.log, self.clock, self.runners.sure_look_at_outbox, self.notes
            ),
            crash=self.crash,
            counts=self.counts,
            outcome_logger=outcome_logger,
            value_logger=self._value_logger,
            outputs=self.outputs,
            wake=parts.wake.wake,
            barrier=self._barrier,
            others_have=OtherNodes(
                parts.ask_peer,
                parts.roster.http,
                self.notes,
                self._expects,
                lambda: self.runners.handlers,
                self.runners.may_come,
            ).have,
            spawn=self._spawn,
            on_failed=self._fatal,
        )
        self._economy = EconomyWatch(self.replica, self.ledger, self.coordinator, self._feed)
        self._assignment = Assignment(config, self.log, self.ledger, self.session, self.notes, self._feed)
        self.fitness = Fitness(
            config,
            self.log,
            is_log_remote,
            self.pools,
            self.ledger,
            self.session,
            self.notes,
            self._assignment.assign,
        )
        self._committer = PositionCommitter(self.coordinator, self._disk, self.crash)
        self._testifying = Testifier(
            config.node_id, self.incarnation, parts.evidence, self.ledger, self.proposer
        )
        self.jobs = LeaderJobs(
            parts,
            self.ledger,
            self.replica,
            proposer=self.proposer,
            requests=self.requests,
            disk=self._disk,
            guard=self.guard,
            crash=self.crash,
            notes=self.notes,
            has_log=lambda: self.fitness.lacks != "log",
            barrier=self._barrier,
            spawn=self._spawn,
            handlers=lambda: self.runners.handlers,
            look_at_outbox=self.runners.sure_look_at_outbox,
        )
        self._news = MemberNews(
            parts.ask_peer,
            parts.roster.http,
            lambda: self.replica.status().has_quorum,
            self._heard_of_members,
        )
        parts.roster.on_removed = self._removed
        self._tasks: set[asyncio.Task[Any]] = set()
        self._stop = asyncio.Event()
        self._shutdown = Shutdown(
            parts,
            self.ledger,
            self.replica,
            self.coordinator,
            self._feed,
            self.pools,
            self.runners,
            self.session,
            self.guard,
            self._committer,
            self.jobs,
            self._tasks,
        )
        self._is_removed = False

    def _expects(self, handler: str) -> bool:
        return self.deployer is not None and self.deployer.expects(handler)

    @property
    def _has_newest_code(self) -> bool:
        """Whether this node's handlers may decide which schedules there are."""
        is_behind = self.deployer is not None and self.deployer.is_behind
        return self.config.coordinate_only or (bool(self.config.app) and not is_behind)

    # --- starting and stopping ------------------------------------------------------------------------------

    def stop(self) -> None:
        """Makes ``run`` end, after running tasks have finished and are settled."""
        self._stop.set()

    def callback_failed(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """The event loop's exception handler.

        Stops the node if one of its own callbacks failed: otherwise the node would look alive, and do nothing. An
        error of one connection or request ends only that connection or request.
        """
        error = context.get("exception")
        if isinstance(error, Exception) and "handle" in context and "transport" not in context:
            self._fatal(error)
        elif isinstance(error, RuntimeError) and "the handler is closed" in str(error):
            _log.debug("a connection has ended: %s", error)  # uvloop's TLS answers a peer that has given up
        else:
            loop.default_exception_handler(context)

    async def run(self, http: HttpPart) -> int:
        """Runs the node, and ``http`` with it, until ``stop``, or until a part can no longer be trusted.

        Returns the process's exit code.
        """
        if self.log.group is not None:
            self.log.group.listen(self._assignment.assign, self._pacer.woken)
        self.delays.watch()
        await self.parts.wake.listen(self._pacer.woken)
        await http.start()
        await self.replica.start()
        if self.parts.shipping is not None:
            self._spawn(self.parts.shipping.run())
        self._spawn(self._take_part())
        self._spawn(self._news.run())
        await self._stop.wait()
        _log.info("stopping")
        await self._shutdown.wind_down(http)
        return self._shutdown.exit_code or (EXIT_BAD_CONFIG if self._is_removed else 0)

    def _check_handlers(self, handlers: Mapping[str, HandlerInfo]) -> str:
        """Returns why this node cannot run an application with these handlers; "" if it can."""
        if self.config.served_queues and (wrong := unknown_queue(self.config.served_queues, handlers)):
            return wrong
        queues = next((info.queues for info in handlers.values()), ())
        if wrong := too_many_reserved(sum(queue.reserved for queue in queues), self.parts.slots):
            return f"the application's queues: {wrong}"
        return ""

    def _check_queues(self) -> None:
        partitions, nodes = self.log.partitions, len(self.config.peers)
        if self.log.group is None and partitions < nodes:
            rule = "otherwise a node may own none, and gets no tasks of its queues"
            raise WorkerStartError(
                f"queues: partitions={partitions} must be at least {nodes}, the nodes: {rule}"
            )

    async def _take_part(self) -> None:
        """Catches up with the cluster, opens a session, and begins to take work."""
        await asyncio.gather(self._caught_up(), self._start_pools())
        # We may have caught up with a leader that does not know yet that it was deposed. Its ledger may lack a
        # later incarnation of this node, and joining under that number would continue its session and its claims.
        while not await self._barrier():
            await asyncio.sleep(0.02)  # barrier() returns at once if the replica is being closed
        seen = self.ledger.last_incarnation(self.config.node_id)
        if self.parts.incarnations.is_behind(seen):
            self.parts.incarnations.distrust()
            raise OldCopy(self.config.data_dir, seen)
        self.parts.incarnations.joins()
        # The ledger may know this process's incarnation number already: the numbers come from the clock's seconds,
        # and a new disk or a copy does not know the earlier ones. Joining under a known number would continue an
        # earlier incarnation's session.
        self.incarnation = self._next_incarnation(seen + 1)
        await self.jobs.versions.raise_new_ledger()
        await self._be_admitted()
        self.runners.begin()
        if self.config.app and self._has_newest_code:
            self.jobs.schedules.declare(self.runners.handlers)
        self.jobs.start()
        self._spawn(self._committer.run())
        self._spawn(self._reach.run())
        self._spawn(self._look_around())
        if self.config.app or self.config.coordinate_only:
            self._spawn(self.fitness.run())
        if self.deployer is not None:
            self._spawn(self.deployer.follow())
        self._spawn(self.session.run(self.incarnation))

    async def _be_admitted(self) -> None:
        """Returns when the ledger is known to belong to the log. Recovers the cluster first if a note says so."""
        while self.is_restored or not self.guard.is_admitted:
            if self.is_restored or self.parts.restore_note.at_ms():
                self.is_restored = True
                await self._recover()
            await self.guard.until_admitted()
        if self.replica.is_leader:
            self.jobs.begin_to_lead()

    async def until_ids_are_safe(self, timeout_ms: int) -> None:
        """Waits until the ledger may give out ids. Raises Unavailable."""
        until_ms = self.clock.monotonic_ms() + timeout_ms
        while not self.guard.is_admitted:
            if self.is_restored:
                raise Unavailable("the cluster is being recovered, and gives out no ids until that is done")
            if "generation" in self.notes or self.clock.monotonic_ms() > until_ms:
                late = f"the ledger could not be asked within {timeout_ms} ms: this node has not joined yet"
                raise Unavailable(self.notes.get("generation", late + self.requests.advice))
            await asyncio.sleep(0.02)

    async def _recover(self) -> None:
        # The work journals do not name this incarnation. So nobody testifies that the tasks that are put in doubt
        # under it never started.
        alone = self.parts.incarnations.next()
        log = RetryingLog(self.log, self.notes)
        recovery = Recovery(
            self.parts.restore_note,
            self.config,
            self.ledger,
            log,
            self.proposer,
            alone,
            self._is_log_remote,
            log_keeps_reach=self.log.group is None,
            finished=self.parts.finished,
        )
        await recovery.run(self.clock.wall_ms())
        self.incarnation = self._next_incarnation(alone + 1)
        self.is_restored = False
        self.guard.hurry()

    async def _caught_up(self) -> None:
        # Until the replica is ready it is an observer: it learns from the others, and proposes nothing.
        tell_ms = self.clock.monotonic_ms() + LEADERLESS_MS
        while not (status := self.replica.status()).ready:
            await asyncio.sleep(0.02)
            if self.clock.monotonic_ms() > tell_ms:
                tell_ms += 10 * LEADERLESS_MS
                away = ", ".join(name for name, connected in status.links.items() if not connected)
                _log.warning(
                    "this node takes no part yet: it waits for a leader that it can follow. Nodes that it cannot "
                    "reach: %s. The first leader of a new cluster needs all nodes, later ones need a majority "
                    "whose disks are whole",
                    away or "none",
                )
        self._spawn(self.guard.run())

    async def _start_pools(self) -> None:
        if self.deployer is not None:
            await self.deployer.begin()
        if not self.config.app and not self.config.coordinate_only:
            return
        await self.pools.start()
        if wrong := self._check_handlers(self.pools.handlers):
            raise WorkerStartError(wrong)
        if self.config.served_queues:
            self._check_queues()
        self._feed(self.runners.known(self.parts.slots))

    def _fatal(self, error: BaseException) -> None:
        """Stops the node at once, because one of its parts can no longer be trusted.

        The supervisor starts the node again, unless a person must do something first.
        """
        cause = error.__cause__ if isinstance(error.__cause__, NEEDS_A_PERSON) else error
        if isinstance(cause, NEEDS_A_PERSON):
            _log.critical("the node stops and stays down: %s", cause)
            self._shutdown.exit_code = EXIT_BAD_CONFIG
        else:
            is_ours = not isinstance(error, WorkerStartError)  # its text names the place in the application
            _log.critical("the node stops: %s", error, exc_info=error if is_ours else None)
            self._shutdown.exit_code = self._shutdown.exit_code or 1
        self._performer.end()
        self.pools.kill_all(NODE_FAILED)
        self._stop.set()

    def _spawn(self, work: Coroutine[Any, Any, Any]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._task_done)

    def _task_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if task.cancelled() or (error := task.exception()) is None:
            return
        if self._stop.is_set():
            _log.info("given up while stopping: %s", error)
        else:
            # Stop the node. With a dead part it would look alive, and do nothing.
            self._fatal(error)

    # --- the members ----------------------------------------------------------------------------------------

    def _heard_of_members(self, index: int, members: Members) -> None:
        self.parts.roster.follow(index, members)
        self.replica.meet(index, members)

    def _removed(self) -> None:
        """Ends this node's work in order, and for good: the supervisor does not start it again."""
        if not self._is_removed:
            self._is_removed = True
            _log.warning("this node was removed from the cluster: it ends its tasks and stays down")
            self.stop()

    # --- the session ----------------------------------------------------------------------------------------

    def _next_incarnation(self, at_least: int) -> int:
        """Returns the incarnation for the next join of this process.

        The work journals go on in the same directory, so their directory must name the new incarnation, too.
        """
        incarnation = self.parts.incarnations.next(at_least)
        self.parts.evidence.name(self._own_journals, incarnation)
        return incarnation

    def _joined(self, session: int, incarnation: int) -> None:
        _log.info("session %d opened, incarnation %d", session, incarnation)
        self.delays.joined()
        self.incarnation = incarnation
        self.runners.remote.joined(session)
        self._feed(m.SessionBegan(session))
        for task_id in self.ledger.stopped_of(session):  # nobody could tell us while we were absent
            self.stop_task(task_id)
        self._assignment.assign()
        self.guard.hurry()
        self._spawn(self._testify(incarnation))

    async def _testify(self, incarnation: int) -> None:
        await self._testifying.speak(incarnation, await self.guard.recovered_until())

    def _leased(self, deadline_ms: int) -> None:
        self.pools.set_lease(deadline_ms * 1_000_000)
        self.recorder.lease(self.session.session, deadline_ms, deadline_ms + self.config.fence_margin_ms)

    def _fenced(self) -> None:
        self.pools.return_waiting(LEASE_OVER)
        self.counts.fenced += 1
        self._feed(m.SessionLost())
        self._assignment.assign()

    # --- the coordinator ------------------------------------------------------------------------------------

    def _feed(self, *events: m.Event) -> None:
        self._performer.feed(*events)

    def stop_task(self, task_id: TaskId) -> None:
        self._feed(m.TaskStopped(task_id))
        self.runners.stop_task(task_id)

    def _reports(self, reports: list[Report]) -> None:
        self._feed(m.Reported(tuple(reports)))

    def _pool_event(self, event: PoolEvent) -> None:
        log_event(event, stopping=self._stop.is_set())
        self.fitness.noticed(event)
        if isinstance(event, Printed) and event.line.task:
            self.outputs.add(event.line, self.clock.wall_ms())
        if isinstance(event, WorkerEnded) and event.killed_for:
            self.counts.worker_kills[event.killed_for] += 1
        if isinstance(event, RoomChanged):
            self._feed(self.runners.known({event.lane: event.slots}))
        if isinstance(event, HandlersChanged):
            self._handlers_changed(declares=True)

    def _handlers_changed(self, declares: bool) -> None:
        self._feed(self.runners.known({}))
        if declares:
            self.jobs.schedules.declare(self.runners.handlers)
        for name in self.runners.handlers:
            self.notes.pop(waits_note(name), None)

    # --- what the ledger applied ----------------------------------------------------------------------------

    def _applied(self, index: int, payload: bytes, result: object) -> None:
        assert isinstance(result, Effects)
        self.recorder.applied(index, payload)
        if self.ledger.now_ms >= self._comparison.due_ms:
            self._comparison.take(is_member=self.session.session != 0)
        if result.repeated:
            return
        if result.answers and isinstance(result.answers[0], Renewed | Joined):
            self.jobs.silent.heard()
            asyncio.get_running_loop().call_soon(self._assignment.look)
        at_ms = self._entry_times.of(result.proposal)
        if result.events:
            events = recorded(result, at_ms)
            if events:
                self.records.add_events(events)
                self.counts.decided(events)
            for event in result.events:
                self._noticed(event, result.proposal)
        if self.coordinator.has_dependents and len(ended := ended_by(result)):
            asyncio.get_running_loop().call_soon(self._feed, m.TasksEnded(ended))
        self.settled.applied()
        self._economy.applied(result)

    def _restored(self, index: int) -> None:
        """A leader's snapshot has replaced the ledger's state. The entries that it covers gave no events here, so
        look at everything that they may have changed."""
        _log.info("caught up by a snapshot of entry %d", index)
        self._comparison.restored()
        asyncio.get_running_loop().call_soon(self._assignment.assign)
        asyncio.get_running_loop().call_soon(self._feed, m.TasksCancelled(None))
        asyncio.get_running_loop().call_soon(self.runners.look)

    def _noticed(self, event: object, proposal: Proposal) -> None:
        match event:
            case LeaseOpened(lease) | LeaseClosed(lease) | ReachChanged(lease) if lease > LEASES_FROM:
                asyncio.get_running_loop().call_soon(self.runners.look, (lease,))
            case SessionOpened() | SessionClosed() | ReachChanged():
                asyncio.get_running_loop().call_soon(self._assignment.assign)
            case Suspected() | QueueChanged() | LimitChanged():
                self._performer.soon()
            case ValuesFreed(keys) if self.coordinator.waits_for(keys):
                asyncio.get_running_loop().call_soon(self._feed, m.PlacesFreed(keys))
                if not self.proposer.has_made(proposal):
                    self.replica.want_news()  # in economy, a node learns late of other nodes' entries
            case Deleted(ids):
                asyncio.get_running_loop().call_soon(self._feed, m.TasksCancelled(ids))
            case Freed(ids) | Resolved(ids):
                self._performer.soon()
                self.jobs.requeue(ids)
            case TasksMerged(ids, lead, had_place):
                self._value_logger.merged(ids, lead)
                if had_place:
                    self.jobs.delay_cleaner.replaced(ids)
            case MergeEnded(ids, _, handler):
                self.jobs.merges.wake()
                self.counts.merged[handler] += len(ids)
            case ScheduleChanged():
                self.jobs.schedules.wake()
            case _:
                pass

    def _replica_status(self, status: ReplicaStatus) -> None:
        self.counts.led_by(status.leader)
        if status.role == "leader" and self.guard.is_admitted:
            self.jobs.begin_to_lead()

    # --- the log --------------------------------------------------------------------------------------------

    def _was_read(self, *answers: m.WasRead) -> None:
        for answer in answers:
            self._value_logger.read(answer.items)
        self._feed(*answers)

    def _woken(self, partitions: frozenset[int] | None) -> None:
        # Every node is told of every task, so ignore the partitions of other nodes at once.
        if partitions is None or self.coordinator.owns_any(partitions):
            self._feed(m.MoreToRead(partitions))

    async def _look_around(self) -> None:
        while True:
            wake_ms = self.clock.monotonic_ms() + LOOK_MS
            await asyncio.sleep(LOOK_MS / 1000)
            self.counts.loop_lags.add(max(0.0, self.clock.monotonic_ms() - wake_ms) / 1000)
            self._woken(None)
            self._compare_ledgers()
            self._assignment.look()
            _ = self.parts.ring.writes  # reads the keys again if it is time, also while there are no tasks
            self.runners.look_after_pauses()
            self.pools.forget_doubts(self._open_fences)

    def _open_fences(self) -> set[int]:
        left = {run.suspect.fence for run in self.ledger.suspects_of(self.config.node_id)}
        return left | {fence for _, fence, _ in self.ledger.open_claims(self.session.session)}

    def _compare_ledgers(self) -> None:
        differing = self._comparison.look()
        if differing and "ledger" not in self.notes:
            text = f"the ledger of {differing} differs from that of this node"
            self.notes["ledger"] = text
            _log.critical("%s", text)
        elif not differing:
            self.notes.pop("ledger", None)

    # --- what people see ------------------------------------------------------------------------------------

    @property
    def takes_work(self) -> bool:
        joined = self.session.session != 0 and not self.session.fenced
        has_runners = bool(self.pools.handlers) or self.config.coordinate_only
        return joined and has_runners and not self._stop.is_set() and not self.fitness.lacks

    def _barrier(self) -> Awaitable[bool]:
        return self.replica.barrier(BARRIER_MS)

    async def barrier(self, timeout_ms: int) -> None:
        if not await self.replica.barrier(timeout_ms):
            late = f"no leader confirmed within {timeout_ms} ms that this node is up to date"
            raise Unavailable(late + self.requests.advice)
