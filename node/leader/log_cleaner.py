"""Deletes old tasks from the log, and tells people of settings of the log that put tasks at risk. Only the Raft
leader does this.

No task waits for this work. So after a failure it is not repeated at once, as other work on the log is, but at the
next turn. A permission that is always missing then causes only one failed request in each turn, and one note for
people.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from attrs import define

from oncekeeper.errors import LogUnusable
from oncekeeper.log.port import RESULTS_KEPT_MS, UnknownAppend, Unsent
from oncekeeper.node.leader.key_keeper import results_kept_ms
from oncekeeper.node.ports import Clock, LogPart
from oncekeeper.raft.ledger.ledger import Ledger

_log = logging.getLogger("oncekeeper.node")

TURN_MS: Final = 30_000
RISKS_TURNS: Final = 10
"""While there are no risks, they are looked for once in this many turns."""
NOTE: Final = "log upkeep"


@define(eq=False, slots=False)
class LogCleaner:
    """``has_log``: whether this node reaches the log. If it does not, another note says so."""

    _ledger: Ledger
    _log: LogPart
    _keep_ms: int
    _clock: Clock
    _is_leader: Callable[[], bool]
    _has_log: Callable[[], bool]
    _notes: dict[str, str]

    _turns = 0
    _failures = 0
    _risks = ""

    async def run(self) -> None:
        while True:
            await asyncio.sleep(TURN_MS / 1000)
            await self.turn()

    async def turn(self) -> None:
        if not self._is_leader() or not self._has_log():
            self._turns, self._failures, self._risks = 0, 0, ""
            self._say("")
            return
        now_ms, failure = self._clock.wall_ms(), ""
        try:
            if self._risks or self._turns % RISKS_TURNS == 0:
                self._risks = "; ".join(await self._log.query(lambda log: log.risks()))
            self._turns += 1
            await self._log.run(lambda log: log.retain(self._keep_ms, now_ms))
            if (kept_ms := results_kept_ms(self._ledger)) < RESULTS_KEPT_MS:
                await self._log.run(lambda log: log.drop_results(now_ms - kept_ms))
        except (Unsent, UnknownAppend, LogUnusable) as error:
            self._failures += 1
            if self._failures > 1:  # A single one may be a restart of the server.
                failure = f"old tasks cannot be deleted, so the task log grows: {error}"
        else:
            self._failures = 0
        self._say(self._risks or failure)

    def _say(self, text: str) -> None:
        if not text:
            self._notes.pop(NOTE, None)
        elif text != self._notes.get(NOTE):
            self._notes[NOTE] = text
            _log.warning("%s", text)
