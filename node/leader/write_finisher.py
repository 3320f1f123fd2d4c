"""Finishes writes to the task log whose writers have died half way (``TaskLog.finish_writes``). Only the Raft
leader does this."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from attrs import define

from oncekeeper.errors import LogUnusable
from oncekeeper.log.port import UnknownAppend, Unsent
from oncekeeper.node.ports import LogPart

_log = logging.getLogger("oncekeeper.node")

TURN_MS: Final = 2_000
FAILURES_MAX: Final = 5
"""People are told after so many failures in a row. Fewer may be a restart of a server."""
NOTE: Final = "unfinished writes"


@define(eq=False, slots=False)
class WriteFinisher:
    """``has_log``: whether this node reaches the log. If it does not, another note says so."""

    _log: LogPart
    _is_leader: Callable[[], bool]
    _has_log: Callable[[], bool]
    _notes: dict[str, str]

    _failures = 0

    async def run(self) -> None:
        while True:
            await asyncio.sleep(TURN_MS / 1000)
            await self.turn()

    async def turn(self) -> None:
        try:
            if self._is_leader() and self._has_log():
                await self._log.run(lambda log: log.finish_writes())
        except (Unsent, UnknownAppend, LogUnusable) as error:
            self._failures += 1
            if self._failures >= FAILURES_MAX:
                self._notes[NOTE] = f"tasks whose submit was interrupted may wait to be stored: {error}"
            if self._failures == FAILURES_MAX:
                _log.warning("%s", self._notes[NOTE])
        else:
            self._failures = 0
            self._notes.pop(NOTE, None)
