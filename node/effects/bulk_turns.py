"""Gives the node's bulk work short turns on the event loop, so that heartbeats and Raft go first.

Each partition may have a load or a read that takes milliseconds, and each causes the next. A message of Raft needs
several turns of the loop: it is read, the engine steps, and its proposer wakes. If all partitions worked in each of
these turns, a node with a fraction of a core would need longer for a heartbeat than its lease lasts.

If a heartbeat is late nevertheless, bulk work gets only a small share of the time until it is confirmed. It does
not stop, because on a slow disk every heartbeat is late.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any

FREE_TURNS = 6
"""So many turns of the loop follow each piece of work. A turn with nothing to do takes microseconds."""
REST_TIMES = 8
"""While a heartbeat is late, the rest after a piece of work is so many times as long as the piece."""
POLL_S = 0.01


class BulkTurns:
    def __init__(
        self, is_heartbeat_late: Callable[[], bool], spawn: Callable[[Coroutine[Any, Any, None]], None]
    ) -> None:
        self._is_heartbeat_late = is_heartbeat_late
        self._spawn = spawn
        self._rest_until = 0.0
        self._waiting: deque[Callable[[], None]] = deque()
        self._is_turning = False

    def add(self, work: Callable[[], None]) -> None:
        """Does the work in a later turn of the loop, after all that was added before."""
        self._waiting.append(work)
        if not self._is_turning:
            self._is_turning = True
            self._spawn(self._take_turns())

    async def wait(self) -> None:
        """Returns when the caller may do a piece of work."""
        has_turn = asyncio.Event()
        self.add(has_turn.set)
        await has_turn.wait()

    async def _take_turns(self) -> None:
        now = asyncio.get_running_loop().time
        while self._waiting:
            if now() < self._rest_until and self._is_heartbeat_late():
                await asyncio.sleep(POLL_S)
                continue
            began = now()
            self._waiting.popleft()()
            for _ in range(FREE_TURNS):
                await asyncio.sleep(0)
            self._rest_until = now() + REST_TIMES * (now() - began)
        self._is_turning = False
