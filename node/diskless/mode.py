"""What a container does differently from a Raft node (node/mode.py).

Its ledger is in the database of its task log, and nothing of it outlives the process (docs/internals/diskless.md).
The simulation runs this code, too.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from math import inf
from typing import Final

from oncekeeper.log.former_data import FormerData
from oncekeeper.log.port import TaskLog
from oncekeeper.node.api import OutcomeUnknown, Unavailable
from oncekeeper.node.cluster.config import NodeConfig
from oncekeeper.node.cluster.locks import Locked
from oncekeeper.node.effects.proposer import Proposer
from oncekeeper.node.effects.retrying_log import RetryingLog
from oncekeeper.node.ports import Clock
from oncekeeper.node.session.generation import WAIT_S, GenerationGuard
from oncekeeper.node.telemetry.notes import WENT_BACK
from oncekeeper.raft.ledger.commands import StartIds
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.port import ReplicaPort
from oncekeeper.raft.stored.replica import StoredReplica

_log = logging.getLogger("oncekeeper.node")

PROPOSE_MS: Final = 2_000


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


class DisklessMode:
    """NodeMode (node/mode.py)."""

    keeps_journals = False
    has_links = False
    awaits_unknown_handlers = (
        True  # programs and containers are deployed together, and a program may be first
    )
    is_ledger_with_log = True
    guard_kind: type[GenerationGuard] = SameDatabase

    def __init__(self, note: StoredNote, config: NodeConfig, clock: Clock) -> None:
        self._note = note
        self._clock = clock
        self._recovery_wait_ms = config.session_timeout_ms + config.grace_ms
        self._recovers_at_ms = inf
        """When that wait ends (``Clock.monotonic_ms``), once it has begun."""

    @property
    def _replica(self) -> StoredReplica:
        return self._note.replica

    async def until_ready(self, replica: ReplicaPort, clock: Clock) -> None:
        while not replica.status().ready:
            await asyncio.sleep(WAIT_S)

    async def skip_lost_ids(self, ledger: Ledger, log: RetryingLog, proposer: Proposer) -> None:
        """A start of the server may hide a restore, and programs may hold ids that the ledger has forgotten."""
        allocated = ledger.counts().allocated
        first = await log.run(lambda opened: self._note.first_id(opened, allocated))
        # During a recovery our proposal would not count, and the recovery leaps further.
        while first > allocated + 1 and not self._replica.restored_ms:
            with suppress(Unavailable, OutcomeUnknown):
                await proposer.propose((StartIds(first),), PROPOSE_MS)
                return

    async def until_recovery_may_begin(self) -> None:
        """Waits for the tasks of containers that are paused or cut off, and so cannot hear of the recovery.
        Otherwise a check could be asked, or a task run again, while it still runs."""
        wait_s = self._recovery_wait_ms / 1000
        _log.warning("the database went back, or may have: the cluster is recovered within %g s", wait_s)
        self._recovers_at_ms = self._clock.monotonic_ms() + self._recovery_wait_ms
        while self._replica.restored_ms and self._clock.monotonic_ms() < self._recovers_at_ms:
            await asyncio.sleep(0.1)

    def recovery_note(self) -> str:
        then = "the cluster is recovered, which puts the tasks that are due in doubt"
        if (confirm_s := self._replica.confirm_wait_s) is not None:
            return (
                f"{WENT_BACK}Unless a running container confirms within {confirm_s:.0f} s that nothing was lost, "
                f"no task starts for {self._recovery_wait_ms / 1000:.0f} s more. Then {then}"
            )
        if not self._replica.restored_ms:
            return ""
        left_s = min(self._recovery_wait_ms, self._recovers_at_ms - self._clock.monotonic_ms()) / 1000
        if left_s < 1:
            return f"{WENT_BACK}Right now {then}"
        return (
            f"{WENT_BACK}No task starts for {left_s:.0f} s, because earlier ones may still run. Then {then}"
        )

    def admitted(self, *, is_stopping: bool) -> None:
        self._replica.stay_in_era()
        self._replica.offer_to_lead(not is_stopping)

    def stopping(self) -> None:
        self._replica.offer_to_lead(False)
