"""A job on the task log that the Raft leader does at intervals.

A turn that fails is not repeated at once, as other work on the log is, but at the next turn. A permission that is
always missing then causes only one failed request in each turn, and one note for people.
"""

from __future__ import annotations

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import ClassVar

from attrs import define

from oncekeeper.errors import LogUnusable
from oncekeeper.log.port import UnknownAppend, Unsent
from oncekeeper.node.ports import LogPart

_log = logging.getLogger("oncekeeper.node")


@define(eq=False, slots=False)
class LogJob(ABC):
    """``has_log``: whether this node reaches the log. If it does not, another note says so."""

    TURN_MS: ClassVar[int]
    FAILURES_MAX: ClassVar[int]
    """People are told after so many failures in a row. Fewer may be a restart of a server."""
    NOTE: ClassVar[str]
    """The name of the job's note."""
    HARM: ClassVar[str]
    """What a lasting failure means."""

    _log: LogPart
    _is_leader: Callable[[], bool]
    _has_log: Callable[[], bool]
    _notes: dict[str, str]

    _turns = 0  # since this node began to lead
    _failures = 0
    _risks = ""  # what the job has found that people should change

    @abstractmethod
    async def _work(self) -> None: ...

    async def run(self) -> None:
        while True:
            await asyncio.sleep(self.TURN_MS / 1000)
            await self.turn()

    async def turn(self) -> None:
        if not self._is_leader() or not self._has_log():
            self._turns = self._failures = 0
            self._risks = ""
            self._say("")
            return
        failure = ""
        try:
            await self._work()
        except (Unsent, UnknownAppend, LogUnusable) as error:
            self._failures += 1
            if self._failures >= self.FAILURES_MAX:
                failure = f"{self.HARM}: {error}"
        else:
            self._failures = 0
        self._say(self._risks or failure)

    def _say(self, text: str) -> None:
        if not text:
            self._notes.pop(self.NOTE, None)
        elif text != self._notes.get(self.NOTE):
            self._notes[self.NOTE] = text
            _log.warning("%s", text)
