"""Lets requests that arrive together share one call, such as a commit or a question to a worker.

Such a call costs about the same for one request as for fifty. So only one runs at a time, and the requests that
arrive meanwhile share the next.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

SHARED_MAX = 256  # requests in one call
COMPANY_S = 0.001  # the wait for each request that is expected
COMPANY_S_MAX = 0.008
OVERDUE_S = 0.1  # if a call takes longer, the next one begins beside it


class SharedCalls[Q, A]:
    """``call`` gets the questions of several requests, and returns an answer or an error for each. If it raises,
    all of them get that error.

    ``gathers``: a busy client sends its next request as soon as it has got an answer. So for a moment after a
    call, the next one waits until as many new requests have come as were answered. A lone client never waits.
    """

    def __init__(
        self, call: Callable[[list[Q]], Awaitable[Sequence[A | Exception]]], *, gathers: bool = False
    ) -> None:
        self._gathers = gathers
        self._call = call
        self._waiting: list[tuple[Q, asyncio.Future[A]]] = []
        self._expected = 1  # how many requests the next call waits for
        self._expected_until = 0.0
        self._calls: set[asyncio.Task[None]] = set()  # asyncio keeps no reference to them
        self._running: asyncio.Task[None] | None = None  # the call that holds up the next one
        self._timer: asyncio.Handle | None = None  # begins the next call

    def ask(self, question: Q) -> asyncio.Future[A]:
        """Returns the future of the answer. If it is cancelled, the question is asked nevertheless."""
        answer: asyncio.Future[A] = asyncio.get_running_loop().create_future()
        self._waiting.append((question, answer))
        if len(self._waiting) == 1 or (len(self._waiting) == self._expected and self._running is None):
            self._plan()
        return answer

    def _plan(self) -> None:
        """Decides when the next call begins."""
        if self._timer is not None:
            self._timer.cancel()
        loop = asyncio.get_running_loop()
        if self._running is not None:
            self._timer = loop.call_later(OVERDUE_S, self._begin)
        elif len(self._waiting) < self._expected and loop.time() < self._expected_until:
            self._timer = loop.call_at(self._expected_until, self._begin)
        else:
            self._timer = loop.call_soon(self._begin)  # more may come in this turn of the event loop

    def _begin(self) -> None:
        sharing = self._waiting[:SHARED_MAX]
        self._waiting = self._waiting[SHARED_MAX:]
        self._timer = None
        self._running = asyncio.create_task(self._share(sharing))
        self._calls.add(self._running)
        if self._waiting:
            self._plan()

    async def _share(self, sharing: list[tuple[Q, asyncio.Future[A]]]) -> None:
        try:
            try:
                outcomes = await self._call([question for question, _ in sharing])
            except Exception as error:  # noqa: BLE001 - the callers raise it
                outcomes = [error] * len(sharing)
            for (_, answer), outcome in zip(sharing, outcomes, strict=True):
                if answer.cancelled():
                    continue
                if isinstance(outcome, Exception):
                    answer.set_exception(outcome)
                else:
                    answer.set_result(outcome)
        finally:
            for _, answer in sharing:
                answer.cancel()  # only if it has no outcome: the node stops
            self._end(len(sharing))

    def _end(self, answered: int) -> None:
        ended = asyncio.current_task()
        self._calls.discard(ended)
        if ended is self._running:
            self._running = None
            if self._gathers:
                self._expected = min(SHARED_MAX, answered + len(self._waiting))
                wait_s = min(COMPANY_S * self._expected, COMPANY_S_MAX)
                self._expected_until = asyncio.get_running_loop().time() + wait_s
            if self._waiting:
                self._plan()
