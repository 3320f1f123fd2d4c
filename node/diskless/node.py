"""A node whose ledger is in the database of its task log, and of which nothing outlives the process.

It differs from a Raft node only in what follows from that (docs/internals/diskless.md). The simulation runs it,
too.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from math import inf
from typing import Final

from msgspec.structs import replace

from oncekeeper.log.former_data import FormerData
from oncekeeper.log.port import TaskLog
from oncekeeper.node.api import OutcomeUnknown, Unavailable
from oncekeeper.node.cluster.locks import Locked
from oncekeeper.node.coordinator.base.messages import Drain, WorkersReady
from oncekeeper.node.coordinator.base.settings import CoordinatorSettings
from oncekeeper.node.effects.retrying_log import RetryingLog
from oncekeeper.node.node import Node
from oncekeeper.node.pools.events import PoolEvent, Printed
from oncekeeper.node.ports import Parts
from oncekeeper.node.session.generation import WAIT_S, GenerationGuard
from oncekeeper.node.telemetry.notes import WENT_BACK
from oncekeeper.raft.ledger.commands import Heartbeat, StartIds
from oncekeeper.raft.stored.replica import StoredReplica

_log = logging.getLogger("oncekeeper.node")

PROPOSE_MS: Final = 2_000
ADVANCE_MS: Final = 1_020
"""Just above the time between heartbeats, so that at rest the ledger's clock moves only in their rows."""


class StoredNote:
    """RestoreNotePart (node/ports.py). The stored list says whether a recovery is needed, and its leader does
    it."""

    is_exact = is_awaited = False
    replica: StoredReplica

    def __init__(self, wall_ms: Callable[[], int]) -> None:
        self._wall_ms = wall_ms
        self._seen_ms = {0: 0}

    def at_ms(self) -> int:
        """Tasks have the times of their programs' clocks, and the database's may be behind. So ours counts, too."""
        noticed_ms = self.replica.restored_ms
        if noticed_ms not in self._seen_ms:
            self._seen_ms[noticed_ms] = max(noticed_ms, self._wall_ms())
        return self._seen_ms[noticed_ms]

    def remove(self) -> None:
        self.replica.end_recovery()

    def is_of(self, node: str) -> bool:
        return True

    def former_data(self, log: TaskLog) -> FormerData | None:
        """The list alone does not know it (node/diskless/database_note.py)."""
        return None

    def first_id(self, log: TaskLog, allocated: int) -> int:
        """Returns the lowest id that cannot have been given out, also if the database went back unnoticed."""
        return 0

    @contextmanager
    def lock(self) -> Iterator[None]:
        self.replica.offer_to_lead()
        if not self.replica.is_leader:
            raise Locked("another container recovers the cluster")
        self.replica.stay_in_era()
        yield


class SameDatabase(GenerationGuard):
    """Compares nothing, and keeps no horizon: the ledger cannot be behind a log in the same database."""

    @property
    def is_sure(self) -> bool:
        return self.is_admitted

    async def run(self) -> None:
        pass

    async def until_admitted(self) -> None:
        self.is_admitted = not self._note.at_ms()
        self._announce()

    async def recovered_until(self) -> int:
        return 0  # no work journal outlives a recovery

    async def close(self, within_s: float) -> None:
        pass


class DisklessNode(Node):
    replica: StoredReplica
    _guard_kind = SameDatabase
    _recovers_at_ms = inf

    def __init__(self, parts: Parts) -> None:
        super().__init__(parts)
        self.jobs.time.longest_ms = ADVANCE_MS
        self._shutdown.keeps_journals = False
        self.fitness.quiet_checks = 60  # a node that cannot reach the database loses its session anyway

    def stop(self) -> None:
        self.replica.offer_to_lead(False)
        super().stop()

    def hold_claims(self, holds: bool) -> None:
        self.holds_claims = holds
        self._tell_ready_workers()

    async def finish_tasks(self) -> None:
        """Claims nothing more, and waits for the running handlers while the ledger can record their ends. Unlike
        ``stop`` it has no deadline, because no platform is about to kill this process.

        If the ledger is out of reach, the handlers get the time of a drain, and nothing waits for the database:
        until this process has ended, the platform starts no other."""
        self._feed(Drain())
        await self.session.stop_taking_tasks()
        while self.coordinator.running_tasks > self.pools.storing and self.replica.status().has_quorum:
            await asyncio.sleep(WAIT_S)
        until_ms = self.clock.monotonic_ms() + self.config.drain_ms_max
        while not self.replica.status().has_quorum:
            if not self.pools.may_take_effect or self.clock.monotonic_ms() > until_ms:
                self._shutdown.has_given_up = True
                return
            await asyncio.sleep(WAIT_S)

    def _coordinator_settings(self) -> CoordinatorSettings:
        # No journal will show that a claimed task has not started, and no restart that this node is dead.
        settings = super()._coordinator_settings()
        return replace(
            settings, keeps_journals=False, has_links=False, began_alone=False, testimony_wait_ms=0
        )

    def _pool_event(self, event: PoolEvent) -> None:
        if not isinstance(event, Printed):
            self._tell_ready_workers()
        super()._pool_event(event)

    def _tell_ready_workers(self) -> None:
        # Later, because the pools may be in the middle of a change.
        asyncio.get_running_loop().call_soon(lambda: self._feed(WorkersReady(self._ready_rooms())))

    def _ready_rooms(self) -> dict[str, int]:
        rooms = self.pools.ready_rooms()
        return dict.fromkeys(rooms, 0) if self.holds_claims else rooms

    def _may_come(self, handler: str) -> bool:
        """Programs and containers are deployed together, and a program may be ready first."""
        return handler not in self.runners.handlers or super()._may_come(handler)

    def recovery_note(self) -> str:
        then = "the cluster is recovered, which puts the tasks that are due in doubt"
        if (confirm_s := self.replica.confirm_wait_s) is not None:
            return (
                f"{WENT_BACK}Unless a running container confirms within {confirm_s:.0f} s that nothing was lost, "
                f"no task starts for {self._recovery_wait_ms / 1000:.0f} s more. Then {then}"
            )
        if not self.replica.restored_ms:
            return ""
        left_s = min(self._recovery_wait_ms, self._recovers_at_ms - self.clock.monotonic_ms()) / 1000
        if left_s < 1:
            return f"{WENT_BACK}Right now {then}"
        return (
            f"{WENT_BACK}No task starts for {left_s:.0f} s, because earlier ones may still run. Then {then}"
        )

    @property
    def _recovery_wait_ms(self) -> int:
        return self.config.session_timeout_ms + self.config.grace_ms

    def _heartbeat(self, session: int) -> Heartbeat:
        if session:  # without one, the caller only asks which version this node speaks
            self.jobs.time.step_soon()
            self._tell_ready_workers()  # no event tells of a process that retires
        return super()._heartbeat(session)

    async def _until_replica_is_ready(self) -> None:
        while not self.replica.status().ready:
            await asyncio.sleep(WAIT_S)

    async def _be_admitted(self) -> None:
        await self._skip_lost_ids()
        await super()._be_admitted()
        self.replica.stay_in_era()
        self.replica.offer_to_lead(not self._stop.is_set())

    async def _skip_lost_ids(self) -> None:
        """A start of the server may hide a restore, and programs may hold ids that the ledger has forgotten."""
        note = self.parts.restore_note
        assert isinstance(note, StoredNote)
        allocated = self.ledger.counts().allocated
        first = await RetryingLog(self.log, self.notes).run(lambda log: note.first_id(log, allocated))
        # During a recovery our proposal would not count, and the recovery leaps further.
        while first > allocated + 1 and not self.replica.restored_ms:
            with suppress(Unavailable, OutcomeUnknown):
                await self.proposer.propose((StartIds(first),), PROPOSE_MS)
                return

    async def _recover(self) -> None:
        """First waits for the tasks of containers that are paused or cut off, and so cannot hear of the recovery.
        Otherwise a check could be asked, or a task run again, while it still runs."""
        wait_s = self._recovery_wait_ms / 1000
        _log.warning("the database went back, or may have: the cluster is recovered within %g s", wait_s)
        self._recovers_at_ms = self.clock.monotonic_ms() + self._recovery_wait_ms
        while self.replica.restored_ms and self.clock.monotonic_ms() < self._recovers_at_ms:
            await asyncio.sleep(0.1)
        await super()._recover()

    @property
    def _may_log_be_ahead(self) -> bool:
        return False
