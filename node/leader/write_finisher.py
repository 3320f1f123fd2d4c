"""Finishes writes to the task log whose writers have died half way (``TaskLog.finish_writes``). Only the Raft
leader does this."""

from __future__ import annotations

from oncekeeper.node.leader.log_job import LogJob


class WriteFinisher(LogJob):
    TURN_MS = 2_000
    FAILURES_MAX = 5
    NOTE = "unfinished writes"
    HARM = "tasks whose submit was interrupted may wait to be stored"

    async def _work(self) -> None:
        await self._log.run(lambda log: log.finish_writes())
