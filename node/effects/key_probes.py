"""Decides whether the look-up of a key must include the other partitions of its queue.

That is needed as soon as the queue has keys whose partitions something else has chosen, such as another producer.
An earlier submit may then wait, unread, in any partition. Most queues have no such keys, and reading all partitions
on each node with an index would make them much slower. So a node only *probes* a queue for such keys, until it has
found one. A probe reads what has come since the last one, and decodes next to nothing.

Each look-up waits for a probe that begins after it, because only that one has seen all earlier submits. So the
first look-up on a node waits until the queue's whole backlog is skimmed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import Any

from attrs import define, field

from oncekeeper.log.port import Fetched
from oncekeeper.node.ports import Clock
from oncekeeper.runs.names import STEP_KEY, SUBMIT_KEY

REST_FACTOR = 9
"""After a probe the node rests for this many times as long as it took, so that more look-ups share the next."""
REST_MS_MAX = 100


def _are_of_runs(read: Iterable[Fetched]) -> bool:
    """Whether only a workflow can have submitted these keys."""
    return all(
        ":" in item.batch.handler or key.startswith((STEP_KEY, SUBMIT_KEY))
        for item in read
        for key in item.batch.keys
    )


@define(eq=False)
class KeyProbes:
    """``probe_log`` answers ``TaskLog.has_scattered_keys``, however long that takes."""

    _probe_log: Callable[[str], Awaitable[bool]]
    _clock: Clock
    _spawn: Callable[[Coroutine[Any, Any, None]], None]

    scattered: set[str] = field(factory=set, init=False)
    """The queues in which a probe has found such keys."""
    _due_ms: dict[str, float] = field(factory=dict, init=False)
    _waiting: dict[str, list[Callable[[], None]]] = field(factory=dict, init=False)
    """For each queue that is being probed, the look-ups that need the next probe."""

    def after_probe(self, queue: str, read: Iterable[Fetched], look_up: Callable[[], None]) -> None:
        """Calls ``look_up`` when ``scattered`` holds for these tasks. The calls of a queue keep their order."""
        if queue in self._waiting:
            self._waiting[queue].append(look_up)
        elif queue in self.scattered or _are_of_runs(read):
            look_up()
        else:
            self._waiting[queue] = [look_up]
            self._spawn(self._serve(queue))

    async def _serve(self, queue: str) -> None:
        while self._waiting[queue]:
            await asyncio.sleep(max(0, self._due_ms.get(queue, 0) - self._clock.monotonic_ms()) / 1000)
            look_ups = self._waiting[queue]
            self._waiting[queue] = []
            if queue not in self.scattered:
                await self._probe(queue)
            for look_up in look_ups:
                look_up()
        del self._waiting[queue]

    async def _probe(self, queue: str) -> None:
        began_ms = self._clock.monotonic_ms()
        if await self._probe_log(queue):
            self.scattered.add(queue)
        now_ms = self._clock.monotonic_ms()
        self._due_ms[queue] = now_ms + min(REST_FACTOR * (now_ms - began_ms), REST_MS_MAX)
