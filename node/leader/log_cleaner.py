"""Deletes old tasks from the log, and tells people of settings of the log that put tasks at risk. Only the Raft
leader does this."""

from __future__ import annotations

from typing import Final

from attrs import define

from oncekeeper.log.port import RESULTS_KEPT_MS
from oncekeeper.node.leader.key_keeper import results_kept_ms
from oncekeeper.node.leader.log_job import LogJob
from oncekeeper.node.ports import Clock
from oncekeeper.raft.ledger.ledger import Ledger

RISKS_TURNS: Final = 10
"""While there are no risks, they are looked for once in this many turns."""


@define(eq=False, slots=False)
class LogCleaner(LogJob):
    TURN_MS = 30_000
    FAILURES_MAX = 2
    NOTE = "log upkeep"
    HARM = "old tasks cannot be deleted, so the task log grows"

    _ledger: Ledger
    _keep_ms: int
    _clock: Clock

    async def _work(self) -> None:
        now_ms = self._clock.wall_ms()
        if self._risks or self._turns % RISKS_TURNS == 0:
            self._risks = "; ".join(await self._log.query(lambda log: log.risks()))
        self._turns += 1
        await self._log.run(lambda log: log.retain(self._keep_ms, now_ms))
        if (kept_ms := results_kept_ms(self._ledger)) < RESULTS_KEPT_MS:
            await self._log.run(lambda log: log.drop_results(now_ms - kept_ms))
