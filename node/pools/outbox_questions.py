"""Asks a worker what waits in the application's outbox. Only workers can reach that database."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from oncekeeper.node.pools.process import WorkerProcess
from oncekeeper.sql.outbox_look import OutboxLook
from oncekeeper.worker.frames import LookAtOutbox


class OutboxQuestions:
    """``ready`` returns a process that moves rows, or None if none takes work now."""

    def __init__(self, ready: Callable[[], WorkerProcess | None]) -> None:
        self._ready = ready
        self._asked: tuple[WorkerProcess, asyncio.Future[OutboxLook | None]] | None = None
        self._has_none: WorkerProcess | None = None  # a process whose application has no outbox
        self._has_outbox: bool | None = None  # by the last answer

    async def look(self, timeout_s: float) -> OutboxLook | None:
        """Returns what the outbox had at some moment after this call began; None if the application has none."""
        process = self._ready()
        if process is None:
            return self._unknown("no worker is ready") if self._has_outbox else None
        if process is self._has_none:
            return None
        try:
            async with asyncio.timeout(timeout_s):
                # A process gets one question at a time, because a database that hangs would let them pile up. The
                # answer to an earlier question is too old. All callers that wait for it share the next one.
                if (earlier := self._open(process)) is not None:
                    await asyncio.shield(earlier)
                return await asyncio.shield(self._open(process) or self._ask(process))
        except TimeoutError:
            if self._has_outbox is False:
                return None
            return self._unknown("its database, or the worker that asks it, does not answer")

    def answered(self, process: WorkerProcess | None, found: OutboxLook | None) -> None:
        if process is not None and (answer := self._open(process)) is not None:
            self._has_outbox = found is not None
            self._has_none = process if found is None else None
            answer.set_result(found)

    def _open(self, process: WorkerProcess) -> asyncio.Future[OutboxLook | None] | None:
        if self._asked is None or self._asked[0] is not process or self._asked[1].done():
            return None
        return self._asked[1]

    def _ask(self, process: WorkerProcess) -> asyncio.Future[OutboxLook | None]:
        self._asked = process, asyncio.get_running_loop().create_future()
        process.send(LookAtOutbox())
        return self._asked[1]

    @staticmethod
    def _unknown(why: str) -> OutboxLook:
        return OutboxLook(trouble=why, is_unknown=True)
