"""Stops a node in order.

The node gives its partitions away and claims nothing more. Its running tasks end and are settled, and then it
closes its session. It keeps voting in Raft while other nodes need it for a majority. A node that has failed skips
every step that is not urgent: its open claims become suspects, and evidence decides.

A container's evidence ends with it. So it waits for the database until its drain is over.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Collection
from typing import Any

from attrs import define

from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.coordinator import Coordinator
from oncekeeper.node.effects.position_committer import PositionCommitter
from oncekeeper.node.leader.jobs import LeaderJobs
from oncekeeper.node.pools.pools import WorkerPools
from oncekeeper.node.ports import HttpPart, Parts
from oncekeeper.node.remote.runners import Runners
from oncekeeper.node.session.assignment import Assignment
from oncekeeper.node.session.generation import WAIT_S, GenerationGuard
from oncekeeper.node.session.session import SessionKeeper
from oncekeeper.node.telemetry.unsettled import ends_text
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.port import ReplicaPort
from oncekeeper.text.words import counted

_log = logging.getLogger("oncekeeper.node")

SETTLE_S_MAX = 5.0
FAILED_STOP_S = 1.0
STOP_POLL_S = 0.1
TELL_FIRST_S = 2.0
TELL_S = 10.0


@define(eq=False, slots=False)
class Shutdown:
    """``tasks``: the asyncio tasks that the node has at each moment."""

    _parts: Parts
    _ledger: Ledger
    _replica: ReplicaPort
    _coordinator: Coordinator
    _feed: Callable[[m.Event], None]
    _pools: WorkerPools
    _runners: Runners
    _session: SessionKeeper
    _assignment: Assignment
    _guard: GenerationGuard
    _committer: PositionCommitter
    _jobs: LeaderJobs
    _tasks: Collection[asyncio.Task[Any]]
    _keeps_journals: bool

    exit_code = 0
    """Not 0: a part of the node has failed. That may also happen while it winds down."""
    _has_given_up = False
    """Whether the database will never take this container back, so that a drain would wait in vain."""

    @property
    def _drain_ms(self) -> int:
        return 0 if self._has_given_up else self._parts.config.drain_ms_max

    async def finish_tasks(self) -> None:
        """Claims nothing more, and waits for the running handlers while the ledger can record their ends. Unlike
        ``wind_down`` it has no deadline, because no platform is about to kill this process.

        If the ledger is out of reach, the handlers get the time of a drain, and nothing waits for the database:
        until this process has ended, the platform starts no other."""
        clock = self._parts.clock
        self._feed(m.Drain())
        await self._session.stop_taking_tasks()
        while self._coordinator.running_tasks > self._pools.storing and self._replica.status().has_quorum:
            await asyncio.sleep(WAIT_S)
        until_ms = clock.monotonic_ms() + self._parts.config.drain_ms_max
        while not self._replica.status().has_quorum:
            if not self._pools.may_take_effect or clock.monotonic_ms() > until_ms:
                self._has_given_up = True
                return
            await asyncio.sleep(WAIT_S)

    async def wind_down(self, http: HttpPart) -> None:
        drained_ms = self._parts.clock.monotonic_ms() + self._drain_ms
        telling = asyncio.ensure_future(self._tell_waits(drained_ms))
        try:
            await self._leave(drained_ms)
        finally:
            telling.cancel()
        await self._close(http)

    async def _leave(self, drained_ms: float) -> None:
        """Lets the running tasks end, settles them, and closes the session."""
        self._feed(m.Drain())
        self._jobs.schedules.wind_down()
        self._runners.gateway.close()
        if self.exit_code == 0:  # else there is no time to lose
            await self._session.stop_taking_tasks()
            if self._jobs.members is not None:
                self._jobs.members.give_way()
        if self._parts.config.app or self._parts.config.coordinate_only:
            await self._stop_pools()
        # Only now: as long as our session is live, no other node can follow the tasks that we gave to remote
        # workers.
        await self._runners.remote.stop()
        if not self._keeps_journals:
            while not self._is_settled and self._parts.clock.monotonic_ms() < drained_ms:
                await asyncio.sleep(0.01)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._settle_s()):
                while not self._is_settled:
                    await asyncio.sleep(0.01)
                if self.exit_code == 0:
                    await self._committer.commit()
        if not self._coordinator.idle:
            self._tell_left()
        with contextlib.suppress(TimeoutError):
            # A node that failed does not wait long for an answer. Without one its session lapses, or the node
            # closes it when it joins again.
            async with asyncio.timeout(FAILED_STOP_S if self.exit_code else None):
                await self._session.leave()
        self._assignment.leave()  # now, so that others take over while we close
        if self.exit_code == 0:
            await self._guard.close(FAILED_STOP_S)
            await self._vote_for_others(drained_ms + SETTLE_S_MAX * 1000)

    @property
    def _is_settled(self) -> bool:
        # After a failure the coordinator gets no events any more, so open claims stay open.
        return self._coordinator.idle or self.exit_code != 0

    def _settle_s(self) -> float:
        """A container that has waited for its database in vain must say what it leaves before it is killed."""
        return STOP_POLL_S if self._lacks_database else SETTLE_S_MAX

    @property
    def _lacks_database(self) -> bool:
        """A database that is silent causes an error only late, but the lease ends within seconds."""
        return not self._keeps_journals and (self._session.fenced or not self._replica.status().has_quorum)

    async def _tell_waits(self, drained_ms: float) -> None:
        """Names the tasks early, because the platform may kill this process before its drain is over."""
        await asyncio.sleep(TELL_FIRST_S)
        while (left_s := (drained_ms - self._parts.clock.monotonic_ms()) / 1000) > 0:
            if storing := self._pools.storing:
                _log.warning(
                    "stopping: waiting up to %.0f s for the task log, to store the results and submits of %s",
                    left_s,
                    counted(storing, "finished task"),
                )
            if self._lacks_database and not self._coordinator.idle:
                ends = ends_text(self._coordinator.unsettled()) or "the ends of its tasks"
                _log.warning("stopping: waiting up to %.0f s for the database, to record: %s", left_s, ends)
            await asyncio.sleep(TELL_S)

    def _tell_left(self) -> None:
        ends = ends_text(self._coordinator.unsettled())
        if self._keeps_journals:
            _log.warning("the ledger could not be told of all that ran: the rest is left to its evidence")
        elif ends:
            _log.warning("the database has not recorded these ends, so the tasks will be in doubt: %s", ends)
        else:
            _log.warning(
                "the database has not answered all requests: tasks that were claimed may be in doubt"
            )

    async def _close(self, http: HttpPart) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._runners.gateway.close_relays()
        await http.stop()
        await self._parts.close_peers()
        await self._replica.stop()
        self._parts.records.close()
        if self._parts.shipping is not None:
            await self._parts.shipping.finish()
        self._parts.log.close()
        self._parts.wake.close()

    async def _vote_for_others(self, until_ms: float) -> None:
        """Waits while other nodes run tasks and would have no majority without this one.

        If all nodes are stopped at once, those without tasks are done first. If they ended, the others could not
        keep their sessions, and would have to kill their tasks. The ledger closes sessions one after the other, so
        two nodes cannot both believe that the other one stays."""
        this = self._parts.config.node_id
        voters = self._replica.members[1].voters
        # Nodes that are not stopped with this one go on to claim tasks. So wait only for claims that are made in
        # the first SETTLE_S_MAX seconds.
        latecomers_ms = self._parts.clock.monotonic_ms() + SETTLE_S_MAX * 1000
        last_fence = self._ledger.applied_index
        while this in voters and not self.exit_code and self._parts.clock.monotonic_ms() < until_ms:
            if self._parts.clock.monotonic_ms() < latecomers_ms:
                last_fence = self._ledger.applied_index
            others = {
                number: each.node for number, each in self._ledger.sessions.items() if each.node != this
            }
            have_majority = 2 * len(set(voters).intersection(others.values())) > len(voters)
            fences = (fence for each in others for _, fence, _ in self._ledger.open_claims(each))
            if have_majority or all(fence > last_fence for fence in fences):
                return
            await asyncio.sleep(STOP_POLL_S)

    async def _stop_pools(self) -> None:
        """Stops the workers. When it returns, they have reported on all their tasks.

        A worker that hangs in the kernel cannot be killed. The node waits for it, unless the node has failed. Such
        workers hold the locks of their journals, so the node's next incarnation waits for them before it testifies.
        """
        stopping = asyncio.ensure_future(self._pools.stop(self._drain_ms / 1000))
        failed_s = 0.0
        while not stopping.done() and failed_s < FAILED_STOP_S:
            await asyncio.wait((stopping,), timeout=STOP_POLL_S)
            failed_s += STOP_POLL_S if self.exit_code else 0.0
        if not stopping.done():
            stopping.cancel()
        await asyncio.gather(stopping, return_exceptions=self.exit_code != 0)
