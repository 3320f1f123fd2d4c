"""Passes what the ledger has applied on to the parts of the node that must react to it."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence

from attrs import define, field

from oncekeeper.dedup.ids import TaskId
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.coordinator import Coordinator
from oncekeeper.node.coordinator.waiting.dependents import ended_by
from oncekeeper.node.effects.economy_watch import EconomyWatch
from oncekeeper.node.effects.loan_asker import offers_in
from oncekeeper.node.effects.performer import Performer
from oncekeeper.node.effects.proposer import Proposer
from oncekeeper.node.history.entry_times import EntryTimes
from oncekeeper.node.history.model import recorded
from oncekeeper.node.leader.jobs import LeaderJobs
from oncekeeper.node.ports import Parts
from oncekeeper.node.remote.runners import Runners
from oncekeeper.node.session.assignment import Assignment
from oncekeeper.node.session.ledger_comparison import LedgerComparison
from oncekeeper.node.session.session import SessionKeeper
from oncekeeper.node.telemetry.value_logger import ValueLogger
from oncekeeper.node.views.task.wait import SettledWaiters
from oncekeeper.raft.ledger.answers import Joined, Renewed
from oncekeeper.raft.ledger.commands import Command, Heartbeat, Proposal, Verdict
from oncekeeper.raft.ledger.events import (
    Deleted,
    Effects,
    Freed,
    LastAttempt,
    LeaseClosed,
    LeaseOpened,
    LimitChanged,
    MergeEnded,
    QueueChanged,
    ReachChanged,
    Resolved,
    ScheduleChanged,
    SessionClosed,
    SessionOpened,
    Suspected,
    TasksMerged,
    ValuesFreed,
)
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.ledger.state import LEASES_FROM
from oncekeeper.raft.port import ReplicaPort

_log = logging.getLogger("oncekeeper.node")


@define(eq=False)
class LedgerEvents:
    _parts: Parts
    _ledger: Ledger
    _replica: ReplicaPort
    _proposer: Proposer
    _session: SessionKeeper
    _comparison: LedgerComparison
    _assignment: Assignment
    _coordinator: Coordinator
    _performer: Performer
    _runners: Runners
    _jobs: LeaderJobs
    _settled: SettledWaiters
    _value_logger: ValueLogger
    _economy: EconomyWatch
    _entry_times: EntryTimes

    _beats: list[Command] = field(factory=list, init=False)
    """The heartbeats and joins of this turn of the event loop. Looking at each alone would go through all sessions
    for each session."""

    def applied(self, index: int, payload: bytes, result: object) -> None:
        assert isinstance(result, Effects)
        self._parts.recorder.applied(index, payload)
        if self._ledger.now_ms >= self._comparison.due_ms:
            self._comparison.take(is_member=self._session.session != 0)
        if result.repeated:
            return
        if result.answers and isinstance(result.answers[0], Renewed | Joined):
            if not self._beats:
                asyncio.get_running_loop().call_soon(self._heard)
            self._beats.append(result.proposal.commands[0])
        at_ms = self._entry_times.of(result.proposal)
        if result.events:
            events = recorded(result, at_ms)
            if events:
                self._parts.records.add_events(events)
                self._parts.counts.decided(events)
            for event in result.events:
                self._noticed(event, result.proposal)
            self._runners.withdraw_checks(result.events)
        if self._coordinator.has_dependents and self._coordinator.awaits_any(ended := ended_by(result)):
            asyncio.get_running_loop().call_soon(self._performer.feed, m.TasksEnded(ended))
        self._settled.applied()
        self._economy.applied(result)

    def _heard(self) -> None:
        beats = self._beats
        self._beats = []
        self._jobs.silent.heard()
        self._assignment.refresh()
        last = {each.session: offers_in(each.offers) for each in beats if isinstance(each, Heartbeat)}
        heeds = self._coordinator.heeds
        if news := [m.Offered(number, told) for number, told in last.items() if told and heeds(number, told)]:
            self._performer.feed(*news)

    def restored(self, index: int) -> None:
        """A leader's snapshot has replaced the ledger's state. The entries that it covers gave no events here, so
        look at everything that they may have changed."""
        _log.info("caught up by a snapshot of entry %d", index)
        self._comparison.restored()
        asyncio.get_running_loop().call_soon(self._assignment.assign)
        asyncio.get_running_loop().call_soon(self._performer.feed, m.TasksCancelled(None))
        asyncio.get_running_loop().call_soon(self._runners.refresh)
        asyncio.get_running_loop().call_soon(self._withhold_all)

    def _withhold_all(self) -> None:
        self.withhold(self._ledger.last_attempts_of(self._session.session), self._session.session)

    def withhold(self, task_ids: Sequence[TaskId], holder: int) -> None:
        """Keeps claimed tasks from starting, and interrupts none."""
        if holder == self._session.session or holder > LEASES_FROM:
            for task_id in task_ids:
                self._performer.feed(m.TaskStopped(task_id))
            self._runners.withhold(task_ids, holder)

    def _noticed(self, event: object, proposal: Proposal) -> None:
        match event:
            case LeaseOpened(lease) | LeaseClosed(lease) | ReachChanged(lease) if lease > LEASES_FROM:
                asyncio.get_running_loop().call_soon(self._runners.refresh, (lease,))
            case SessionOpened() | SessionClosed() | ReachChanged():
                asyncio.get_running_loop().call_soon(self._assignment.assign)
            case Suspected() | QueueChanged() | LimitChanged():
                self._performer.soon()
            case ValuesFreed(keys) if self._coordinator.waits_for(keys):
                asyncio.get_running_loop().call_soon(self._performer.feed, m.PermitsFreed(keys))
                if not self._proposer.has_made(proposal):
                    self._replica.want_news()  # in economy, a node learns late of other nodes' entries
            case Deleted(ids):
                asyncio.get_running_loop().call_soon(self._performer.feed, m.TasksCancelled(ids))
            case LastAttempt(ids, holder):
                asyncio.get_running_loop().call_soon(self.withhold, [*ids], holder)
            case Resolved(verdict=Verdict.HELD):
                self._performer.soon()
            case Freed(ids) | Resolved(ids):
                self._performer.soon()
                self._jobs.requeue(ids)
            case TasksMerged(ids, lead, had_permit):
                self._value_logger.merged(ids, lead)
                if had_permit:
                    self._jobs.delay_cleaner.replaced(ids)
            case MergeEnded(ids, _, handler):
                self._jobs.merges.wake()
                self._parts.counts.merged[handler] += len(ids)
            case ScheduleChanged():
                self._jobs.schedules.wake()
            case _:
                pass
