"""While this node leads, moves the ledger's clock on by the time that has passed here.

Time without a leader is not counted, and a long wait for a commit counts only as one step. That only makes leases
longer, which is safe. Containers make up for it by their database's clock (raft/ledger/standstills.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from attrs import define, field

from oncekeeper.node.api import OutcomeUnknown, Unavailable
from oncekeeper.node.effects.proposer import Proposer
from oncekeeper.node.ports import Clock
from oncekeeper.raft.ledger.commands import Advance
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.ledger.standstills import STANDSTILL_MS, STANDSTILLS_SINCE

ADVANCE_MS = 500
DISKLESS_ADVANCE_MS = 1_020
"""Just above the time between heartbeats, so that at rest the ledger's clock moves only in their rows."""
WINDOW_KEPT_MS = 2_000
"""The ledger knows the window of a value's rate only while it counts starts. It forgets them just before the next
tasks start, and a long step at that moment would lengthen each window. So the steps stay short for this time."""


@define(eq=False, slots=False)
class TimeKeeper:
    _node_id: str
    _ledger: Ledger
    _proposer: Proposer
    _clock: Clock
    _is_leader: Callable[[], bool]
    _barrier: Callable[[], Awaitable[bool]]

    _windows: dict[int, float] = field(factory=dict, init=False)
    """When the ledger last had starts under each window."""
    steps_with_heartbeats = False
    """Set in a container, where each further row costs a transaction."""
    database_ms: Callable[[], int] = field(default=lambda: 0, init=False)
    """In a container: returns the time of the last row that it has read."""
    _is_due: asyncio.Event = field(factory=asyncio.Event, init=False)

    def heartbeat_follows(self) -> None:
        """In a container, makes the next step now, so that it shares a commit with the heartbeat."""
        if self.steps_with_heartbeats:
            self._is_due.set()

    async def _wait(self, wait_s: float) -> None:
        self._is_due.clear()
        timer = asyncio.get_running_loop().call_later(wait_s, self._is_due.set)
        await self._is_due.wait()
        timer.cancel()

    async def run(self) -> None:
        last: float | None = None
        while True:
            await self._wait(self._step_ms() / 1000)
            if not self._is_leader():
                last = None
                continue
            now = self._clock.monotonic_ms()
            if last is not None:
                await self._advance(int(now - last))
            last = now

    async def catch_up(self) -> None:
        """Call it before a container joins. The delays that its first tasks begin must count from the true time."""
        # Also in a new ledger, which has no such time yet: its first container may stop before it has made a step.
        is_behind = self._ledger.database_ms < self.database_ms() - STANDSTILL_MS
        if is_behind and self._ledger.version >= STANDSTILLS_SINCE:
            await self._proposer.propose((self._command(0),))

    def _command(self, elapsed_ms: int) -> Advance:
        return Advance(self._node_id, elapsed_ms, self.database_ms(), self._ledger.database_ms)

    async def _advance(self, elapsed_ms: int) -> None:
        try:
            await self._proposer.propose((self._command(elapsed_ms),), timeout_ms=ADVANCE_MS)
        except Unavailable, OutcomeUnknown:
            # The disks may stall. Further steps would be committed all at once, and lapse the sessions of nodes
            # that only waited for the same disks.
            while self._is_leader() and not await self._barrier():
                pass

    def _step_ms(self) -> int:
        now_ms = self._clock.monotonic_ms()
        kept = {each: at_ms for each, at_ms in self._windows.items() if now_ms - at_ms < WINDOW_KEPT_MS}
        self._windows = kept | dict.fromkeys(self._ledger.values.starts.windows, now_ms)
        longest_ms = DISKLESS_ADVANCE_MS if self.steps_with_heartbeats else ADVANCE_MS
        return self._ledger.limits.step_ms(longest_ms, self._windows)
