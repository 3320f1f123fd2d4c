"""Builds the parts of a node, and connects them with each other.

    replica --applied--> records, ownership, coordinator        pools --reports--> coordinator
    coordinator --effects--> replica, pools, log, records        wake, ticks ----> coordinator

The methods after the constructor are the callbacks through which the parts reach each other. Those for applied
entries are in node/ledger_events.py. Nothing runs until node/node.py starts it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Coroutine, Mapping
from functools import partial
from typing import Any

from msgspec.structs import replace

from oncekeeper.dedup.ids import TaskId
from oncekeeper.log.plugins import plugin_of
from oncekeeper.node.chaos_hooks import CrashPoint
from oncekeeper.node.cluster.settings import NodeConfig
from oncekeeper.node.cluster.supervisor import EXIT_BAD_CONFIG
from oncekeeper.node.code.deployer import Deployer
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.settings import CoordinatorSettings
from oncekeeper.node.coordinator.coordinator import Coordinator
from oncekeeper.node.coordinator.scheduling.limit_gate import too_many_reserved
from oncekeeper.node.coordinator.waiting.flows import FlowWalks
from oncekeeper.node.effects.bulk_turns import BulkTurns
from oncekeeper.node.effects.delay_effects import DelayEffects
from oncekeeper.node.effects.economy_watch import EconomyWatch
from oncekeeper.node.effects.flow_reader import FlowReader
from oncekeeper.node.effects.loan_asker import borrow, packed_offers
from oncekeeper.node.effects.log_reader import LogReader
from oncekeeper.node.effects.other_nodes import OtherNodes, waits_note
from oncekeeper.node.effects.performer import Performer
from oncekeeper.node.effects.position_committer import PositionCommitter
from oncekeeper.node.effects.proposer import Proposer
from oncekeeper.node.effects.retrying_log import RetryingLog
from oncekeeper.node.effects.stray_searcher import StraySearcher
from oncekeeper.node.effects.wake_pacer import WakePacer
from oncekeeper.node.history.entry_times import EntryTimes
from oncekeeper.node.leader.jobs import LeaderJobs
from oncekeeper.node.ledger_events import LedgerEvents
from oncekeeper.node.mode import NodeMode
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
from oncekeeper.node.ports import Parts
from oncekeeper.node.recovery.rollback import NoWholeMajority, RollbackWatch
from oncekeeper.node.remote.runners import Runners
from oncekeeper.node.session.assignment import assignment_of
from oncekeeper.node.session.fitness import Fitness
from oncekeeper.node.session.generation import LedgerBehind, LogIsNew
from oncekeeper.node.session.ledger_comparison import LedgerComparison, LedgersDiffer
from oncekeeper.node.session.log_loss import LogLossWatch
from oncekeeper.node.session.member_news import MemberNews
from oncekeeper.node.session.reach import ReachKeeper
from oncekeeper.node.session.session import SessionKeeper
from oncekeeper.node.session.testimony import Testifier
from oncekeeper.node.shutdown import Shutdown
from oncekeeper.node.telemetry.outcome_logger import OutcomeLogger
from oncekeeper.node.telemetry.task_output import TaskOutputs
from oncekeeper.node.telemetry.value_logger import ValueLogger
from oncekeeper.node.unseeing_coordinator import UnseeingCoordinator
from oncekeeper.node.views.task.served_queues import unknown_queue
from oncekeeper.node.views.task.wait import SettledWaiters
from oncekeeper.raft.ledger.commands import Heartbeat
from oncekeeper.raft.ledger.ledger import Ledger, NewerLedger
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.raft.members import Members
from oncekeeper.raft.replica import Replica, ReplicaStatus
from oncekeeper.raft.stored.replica import WentBack
from oncekeeper.raft.stored.rows import ListUnusable
from oncekeeper.worker.messages import HandlerInfo, Report

_log = logging.getLogger("oncekeeper.node")

BARRIER_MS = 2_000
QUIET_CHECKS = 60
"""A node whose heartbeats go to the database of the log need seldom ask whether it reaches the log."""
NEEDS_A_PERSON = (NewerLedger, LedgersDiffer, LedgerBehind, LogIsNew, NoWholeMajority, ListUnusable)


class Wiring:
    def __init__(self, parts: Parts, mode: NodeMode) -> None:
        self.config = config = parts.config
        self.parts = parts
        self.mode = mode
        self.clock = parts.clock
        self.log = parts.log
        self.records = parts.records
        self.started_ms = self.clock.wall_ms()
        self.recorder = parts.recorder
        self.counts = parts.counts
        self.notes: dict[str, str] = {}
        self.outputs = TaskOutputs(self.records.add_output)
        self.crash = CrashPoint(config.crash_at)
        self._tasks: set[asyncio.Task[Any]] = set()
        self._stop = asyncio.Event()
        self._is_removed = False
        self.holds_claims = False
        """Whether it claims only tasks that may simply run again, because its database refuses new logins."""
        self._sized: set[str] = set()
        """The lanes whose workers have told how many slots they have. The others have those of ``parts.slots``."""
        self._build_core(parts, config)
        self._build_session(parts, config)
        self._build_effects(parts, config)
        self._build_watchers(parts, config)

    def _build_core(self, parts: Parts, config: NodeConfig) -> None:
        """Builds the parts that decide: the replicated ledger and the coordinator."""
        self.ledger = Ledger(config.bloom_seed, speaks=min(config.ledger_version_max or NEWEST, NEWEST))
        self.replica = parts.make_replica(
            self.ledger,
            lambda index, payload, result: self._events.applied(index, payload, result),
            self._replica_status,
            self._fatal,
            lambda index: self._events.restored(index),
        )
        name = parts.proposer_name
        wall_ms = self.clock.wall_ms
        note = partial(parts.evidence.note_proposal, name)
        self.proposer = Proposer(self.replica, name, wall_ms, self.recorder, self.counts.proposals, note)
        # People's requests have a proposer of their own. Otherwise heartbeats and claims would wait behind them.
        self.requests = Proposer(self.replica, name ^ 1, wall_ms, self.recorder)
        make = UnseeingCoordinator if config.claims_unseen else Coordinator
        self.coordinator = make(self.ledger, self._coordinator_settings())

    def _coordinator_settings(self) -> CoordinatorSettings:
        config = self.config
        # Only a node that keeps its journals comes back after a crash, and says what became of its claims.
        comes_back = self.mode.keeps_journals
        return CoordinatorSettings(
            node=config.node_id,
            keeps_journals=self.mode.keeps_journals,
            has_links=self.mode.has_links,
            testimony_wait_ms=config.testimony_wait_ms if comes_back else 0,
            check_wait_ms=config.check_wait_ms,
            grace_ms=config.grace_ms,
            grace_ms_max=config.grace_ms_max,
            began_alone=comes_back and len(config.peers) == 1,
            served=config.served_queues,
            tells_errors=not config.encryption_keys,
        )

    def _build_session(self, parts: Parts, config: NodeConfig) -> None:
        """Builds the workers, and the parts that say whether they may start tasks, and with which code."""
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
            heartbeat=self._heartbeat,
            on_unfenced=self._joined,
            on_lease=self._leased,
            on_fenced=self._fenced,
            on_closed=lambda: self.pools.kill_all(LEASE_OVER, spares_ended=True),
            spawn=self._spawn,
        )
        self.settled = SettledWaiters(self.ledger, self.replica.want_news)
        self._is_log_remote = not plugin_of(config.log).is_of_one_machine
        self._rollback: RollbackWatch | None = None
        if isinstance(self.replica, Replica):
            self._rollback = RollbackWatch(parts, self.replica, lambda: self.incarnation, self.notes)
        losses = None
        if (file := parts.progress_file) is not None:
            losses = LogLossWatch(file, self.log, self.ledger, self.proposer.propose, self.clock.wall_ms)
        self.guard = self.mode.guard_kind(
            self.log,
            self._is_log_remote,
            self.ledger,
            self.clock,
            parts.restore_note,
            self._barrier,
            self.notes,
            str(config.http),
            dict if self._rollback is None else self._rollback.own_end,
            losses,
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

    def _build_effects(self, parts: Parts, config: NodeConfig) -> None:
        """Builds the parts that do what the coordinator has decided."""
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
        self._pacer = WakePacer(self.clock, self._woken, parts.wake, len(config.peers), parts.queued_ms)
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
            tell_offers=self.session.beat_now,
            borrow=partial(borrow, parts.ask_peer),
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
            strays=StraySearcher(self.log, self.notes),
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
                self._may_come,
            ).have,
            spawn=self._spawn,
            on_failed=self._fatal,
        )
        self.lend = self._performer.lend

    def _build_watchers(self, parts: Parts, config: NodeConfig) -> None:
        """Builds the parts that work in the background, or react to the ledger or to a stop."""
        self.assignment = assignment_of(
            config, self.log, self.ledger, self.session, self.notes, self._assigned
        )
        self.fitness = Fitness(
            config,
            self.log,
            self._is_log_remote,
            self.pools,
            self.ledger,
            self.session,
            self.notes,
            self.assignment,
            quiet_checks=QUIET_CHECKS if self.mode.is_ledger_with_log else 0,
        )
        self._committer = PositionCommitter(
            self.coordinator, self._disk, self.crash, lambda: self.replica.saves
        )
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
        parts.roster.on_removed = self._removed
        self._shutdown = Shutdown(
            parts,
            self.ledger,
            self.replica,
            self.coordinator,
            self._feed,
            self.pools,
            self.runners,
            self.session,
            self.assignment,
            self.guard,
            self._committer,
            self.jobs,
            self._tasks,
            keeps_journals=self.mode.keeps_journals,
        )
        self._events: LedgerEvents = LedgerEvents(
            parts,
            self.ledger,
            self.replica,
            self.proposer,
            self.session,
            self._comparison,
            self.assignment,
            self.coordinator,
            self._performer,
            self.runners,
            self.jobs,
            self.settled,
            self._value_logger,
            EconomyWatch(self.replica, self.ledger, self.coordinator, self._feed),
            EntryTimes(self.clock.wall_ms),
        )

    # --- stopping -------------------------------------------------------------------------------------------

    def stop(self) -> None:
        """Makes ``run`` end, after running tasks have finished and are settled."""
        self.mode.stopping()
        self._stop.set()

    async def finish_tasks(self) -> None:
        """Call it before ``stop`` if the running tasks shall get more time than a drain gives them."""
        await self._shutdown.finish_tasks()

    def _fatal(self, error: BaseException) -> None:
        """Stops the node at once, because one of its parts can no longer be trusted.

        The supervisor starts the node again, unless a person must do something first.
        """
        cause = error.__cause__ if isinstance(error.__cause__, NEEDS_A_PERSON) else error
        if isinstance(cause, NEEDS_A_PERSON):
            _log.critical("the node stops and stays down: %s", cause)
            self._shutdown.exit_code = EXIT_BAD_CONFIG
        else:
            is_ours = not isinstance(error, WorkerStartError | WentBack)  # their texts say all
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

    # --- the replica ----------------------------------------------------------------------------------------

    def _barrier(self) -> Awaitable[bool]:
        return self.replica.barrier(BARRIER_MS)

    def _replica_status(self, status: ReplicaStatus) -> None:
        self.counts.led_by(status.leader)
        if status.role == "leader" and self.guard.is_admitted:
            self.jobs.begin_to_lead()

    async def _follow_members(self, replica: Replica) -> None:
        def heard(index: int, members: Members) -> None:
            self.parts.roster.follow(index, members)
            replica.meet(index, members)

        peers = self.parts.roster.http
        await MemberNews(self.parts.ask_peer, peers, lambda: replica.status().has_quorum, heard).run()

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

    def _heartbeat(self, session: int) -> Heartbeat:
        heartbeat = self._comparison.heartbeat(session)
        if not session:  # the caller only asks which version this node speaks
            return heartbeat
        self.jobs.time.heartbeat_follows()
        self._tell_ready_workers()  # no event tells of a process that retires
        return replace(heartbeat, offers=packed_offers(self.coordinator.offers(self.clock.lease_ms())))

    def _joined(self, session: int, incarnation: int) -> None:
        _log.info("session %d opened, incarnation %d", session, incarnation)
        self.delays.joined()
        self.incarnation = incarnation
        self.runners.remote.joined(session)
        self._feed(m.SessionBegan(session))
        for task_id in self.ledger.stopped_of(session):  # nobody could tell us while we were absent
            self.stop_task(task_id)
        self._events.withhold(self.ledger.last_attempts_of(session), session)
        self.assignment.assign()
        self.guard.hurry()
        self._spawn(self._testify(incarnation))

    async def _testify(self, incarnation: int) -> None:
        await self._testifying.speak(incarnation, await self.guard.recovered_until())

    def _leased(self, deadline_ms: int) -> None:
        self.pools.set_lease(deadline_ms * 1_000_000)
        self.pools.resume_suspended(self._is_claimed)
        self.recorder.lease(self.session.session, deadline_ms, deadline_ms + self.config.fence_margin_ms)

    def _is_claimed(self, task_id: TaskId, fence: int) -> bool:
        known = self.ledger.describe(task_id)
        return known.state == "claimed" and known.fence == fence

    def _fenced(self) -> None:
        self.pools.return_waiting(LEASE_OVER)
        self.counts.fenced += 1
        self._feed(m.SessionLost())
        self.assignment.assign()

    # --- the coordinator ------------------------------------------------------------------------------------

    def _feed(self, *events: m.Event) -> None:
        self._performer.feed(*events)

    def _assigned(self, event: m.Assigned) -> None:
        self.parts.wake.own(event.positions)  # before the first read, so that no later task is missed
        self._feed(event)

    def stop_task(self, task_id: TaskId) -> None:
        self._feed(m.TaskStopped(task_id))
        self.runners.stop_task(task_id)

    def _reports(self, reports: list[Report]) -> None:
        self._feed(m.Reported(tuple(reports)))

    def _pool_event(self, event: PoolEvent) -> None:
        if not isinstance(event, Printed):
            self._tell_ready_workers()
        log_event(event, stopping=self._stop.is_set())
        self.fitness.noticed(event)
        if isinstance(event, Printed) and event.line.task:
            self.outputs.add(event.line, self.clock.wall_ms())
        if isinstance(event, WorkerEnded) and event.killed_for:
            self.counts.worker_kills[event.killed_for] += 1
        if isinstance(event, RoomChanged):
            self._sized.add(event.lane)
            known = self.runners.known({event.lane: event.slots})
            self._feed(known if event.keeps_spare else replace(known, without_spare=frozenset({event.lane})))
        if isinstance(event, HandlersChanged):
            self._handlers_changed(declares=True)

    def hold_claims(self, holds: bool) -> None:
        """Only for a node that keeps no journals."""
        self.holds_claims = holds
        self._tell_ready_workers()

    def _tell_ready_workers(self) -> None:
        if not self.mode.keeps_journals:
            # Later, because the pools may be in the middle of a change.
            asyncio.get_running_loop().call_soon(lambda: self._feed(m.WorkersReady(self._ready_rooms())))

    def _ready_rooms(self) -> dict[str, int]:
        rooms = self.pools.ready_rooms()
        return dict.fromkeys(rooms, 0) if self.holds_claims else rooms

    def _was_read(self, *answers: m.WasRead) -> None:
        for answer in answers:
            self._value_logger.read(answer.items)
        self._feed(*answers)

    def _woken(self, partitions: frozenset[int] | None) -> None:
        # A node may be told of every task, so ignore the partitions of other nodes at once.
        if partitions is None or self.coordinator.owns_any(partitions):
            self._feed(m.MoreToRead(partitions))

    # --- the application ------------------------------------------------------------------------------------

    def _may_come(self, handler: str) -> bool:
        if self.mode.awaits_unknown_handlers and handler not in self.runners.handlers:
            return True
        return self.runners.may_come(handler)

    def _expects(self, handler: str) -> bool:
        return self.deployer is not None and self.deployer.expects(handler)

    @property
    def _has_newest_code(self) -> bool:
        """Whether this node's handlers may decide which schedules there are."""
        is_behind = self.deployer is not None and self.deployer.is_behind
        return self.config.coordinate_only or (bool(self.config.app) and not is_behind)

    def _check_handlers(self, handlers: Mapping[str, HandlerInfo]) -> str:
        """Returns why this node cannot run an application with these handlers; "" if it can."""
        if (
            self.config.app
            and self.config.served_queues
            and (wrong := unknown_queue(self.config.served_queues, handlers))
        ):
            return wrong
        queues = next((info.queues for info in handlers.values()), ())
        if wrong := too_many_reserved(sum(queue.reserved for queue in queues), self.parts.slots):
            return f"the application's queues: {wrong}"
        return ""

    def _handlers_changed(self, declares: bool) -> None:
        self._feed(self.runners.known({}))
        if declares:
            self.jobs.schedules.declare(self.runners.handlers)
        for name in self.runners.handlers:
            self.notes.pop(waits_note(name), None)
