"""Serves small submits in rounds, so that those of one round share a validation and a commit.

A client mostly sends its next request when it has got an answer. So a round waits a moment until it has as many
requests as were open at the same time during the last round. A lone client never waits.

All clients use the first node that answers. So its rounds are large, and nodes do not compete for an embedded log.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from oncekeeper.node.operations.shared_calls import SharedCalls

T = TypeVar("T")
Serve = Callable[[], Awaitable[None]]

SMALL_BYTES = 16 * 1024  # of a request


class SubmitRounds:
    """Each request is served in a task of its own. So its answer waits for no other request of its round."""

    def __init__(self) -> None:
        self._rounds: SharedCalls[Serve, None] = SharedCalls(self._round, lambda: self._most)
        self._here = 0  # requests without an answer
        self._most = 0  # since the last round began

    def start(self, serve: Serve) -> None:
        """Calls ``serve`` in the next round. It must raise nothing."""
        self._here += 1
        self._most = max(self._most, self._here)
        self._rounds.ask(serve)

    async def run(self, work: Callable[[], Awaitable[T]]) -> T:
        """Calls ``work`` in the next round. Returns and raises what it does."""
        outcome: asyncio.Future[T] = asyncio.get_running_loop().create_future()

        async def serve() -> None:
            try:
                result = await work()
            except Exception as error:  # noqa: BLE001 - the caller raises it
                if not outcome.cancelled():
                    outcome.set_exception(error)
            else:
                if not outcome.cancelled():
                    outcome.set_result(result)

        self.start(serve)
        return await outcome

    async def _round(self, requests: list[Serve]) -> list[None]:
        self._most = self._here
        return await asyncio.gather(*map(self._serve, requests))

    async def _serve(self, serve: Serve) -> None:
        try:
            await serve()
        finally:
            self._here -= 1  # at once: the client may send its next request before the round has ended
