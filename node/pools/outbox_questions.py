"""Asks a worker what waits in the application's outbox. Only workers can reach that database."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from oncekeeper.sql.outbox_look import OutboxLook


class OutboxQuestions[W]:
    """``ready`` returns a worker that moves rows, or None if none takes work now. ``send`` asks it.
    ``is_declared`` says whether the application's handlers tell of an outbox. Those of release 0.3.0 never do.

    ``W`` is a worker process, or the lease of a remote worker."""

    def __init__(
        self, ready: Callable[[], W | None], send: Callable[[W], None], is_declared: Callable[[], bool]
    ) -> None:
        self._ready = ready
        self._send = send
        self._is_declared = is_declared
        self._asked: tuple[W, asyncio.Future[OutboxLook | None]] | None = None
        """The worker that got the last question, and the future of its answer."""
        self._has_none: W | None = None  # a worker whose application has no outbox
        self._has_outbox: bool | None = None  # by the last answer

    async def look(self, timeout_s: float) -> OutboxLook | None:
        """Returns what the outbox had at some moment after this call began; None if the application has none."""
        worker = self._ready()
        if worker is None:
            return self._unknown("no worker is ready") if self._has_outbox or self._is_declared() else None
        if worker == self._has_none:
            return None
        try:
            async with asyncio.timeout(timeout_s):
                # A worker gets one question at a time, because a database that hangs would let them pile up. The
                # answer to an earlier question is too old. All callers that wait for it share the next one.
                if (earlier := self._open(worker)) is not None:
                    await asyncio.shield(earlier)
                return await asyncio.shield(self._open(worker) or self._ask(worker))
        except TimeoutError:
            if self._has_outbox is False and not self._is_declared():
                return None
            return self._unknown("its database, or the worker that asks it, does not answer")

    async def sure_look(self, timeout_s: float) -> OutboxLook | None:
        """Like ``look``, but also answers "unknown" while no worker has told whether there is an outbox."""
        found = await self.look(timeout_s)
        return self._unknown("no worker is ready") if found is None and self._has_outbox is None else found

    def answered(self, worker: W | None, found: OutboxLook | None) -> None:
        if worker is not None and (answer := self._open(worker)) is not None:
            self._has_outbox = found is not None
            self._has_none = worker if found is None else None
            answer.set_result(found)

    def ask_again(self, worker: W) -> None:
        """Repeats the open question to this worker, because it or its answer may be lost."""
        if self._open(worker) is not None:
            self._send(worker)

    def _open(self, worker: W) -> asyncio.Future[OutboxLook | None] | None:
        if self._asked is None or self._asked[0] != worker or self._asked[1].done():
            return None
        return self._asked[1]

    def _ask(self, worker: W) -> asyncio.Future[OutboxLook | None]:
        self._asked = worker, asyncio.get_running_loop().create_future()
        self._send(worker)
        return self._asked[1]

    @staticmethod
    def _unknown(why: str) -> OutboxLook:
        return OutboxLook(trouble=why, is_unknown=True)
