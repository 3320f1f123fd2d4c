"""Decides whether the look-up of a key must include the other partitions of its queue.

That is needed as soon as the queue has keys whose partitions something else has chosen, such as another producer.
An earlier submit may then wait, unread, in any partition. Most queues have no such keys, and reading all partitions
on each node would make them much slower. So a node only *probes* a queue for such keys, until it has found one.
"""

from __future__ import annotations

import asyncio
import contextlib

from attrs import define, field

from oncekeeper.errors import LogUnusable
from oncekeeper.node.ports import Clock, LogPart

REST_FACTOR = 40
"""Tasks wait for a probe. So its answer holds for this many times as long as it took."""


@define(eq=False)
class KeyProbes:
    _log: LogPart
    _clock: Clock

    scattered: set[str] = field(factory=set, init=False)
    """The queues in which a probe has found such keys."""
    _due_ms: dict[str, float] = field(factory=dict, init=False)
    _probing: asyncio.Lock = field(factory=asyncio.Lock, init=False)

    def is_due(self, queue: str) -> bool:
        return queue not in self.scattered and self._clock.monotonic_ms() >= self._due_ms.get(queue, 0)

    async def probe(self, queue: str) -> None:
        async with self._probing:
            if not self.is_due(queue):
                return
            began_ms = self._clock.monotonic_ms()
            # One partition that is out of reach must not stop the tasks of all others.
            with contextlib.suppress(LogUnusable):
                if await self._log.search_keys(lambda log: log.has_scattered_keys(queue)):
                    self.scattered.add(queue)
            now_ms = self._clock.monotonic_ms()
            self._due_ms[queue] = now_ms + REST_FACTOR * max(1, now_ms - began_ms)
