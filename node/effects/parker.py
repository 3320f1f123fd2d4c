"""Writes the tasks that the coordinator parks. All that has gathered during one write shares the next one.

A bug may fail thousands of tasks at once. A synced transaction for each would keep the log from all other work.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

from attrs import define, field

from oncekeeper.log.port import PAGE_BYTES
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.effects.retrying_log import RetryingLog

TASKS_MAX = 500  # of one write, unless a single effect has more


@define(eq=False)
class Parker:
    """The callables are those of the ``Performer``."""

    _log: RetryingLog
    _wake: Callable[[set[int]], None]
    _spawn: Callable[[Coroutine[Any, Any, None]], None]
    _feed: Callable[..., None]

    _waiting: deque[m.Park] = field(factory=deque, init=False)
    _is_writing: bool = field(default=False, init=False)

    def park(self, effect: m.Park) -> None:
        self._waiting.append(effect)
        if not self._is_writing:
            self._is_writing = True
            self._spawn(self._write_all())

    async def _write_all(self) -> None:
        while self._waiting:
            await self._write(self._next_effects())
        self._is_writing = False

    def _next_effects(self) -> list[m.Park]:
        taken: list[m.Park] = []
        tasks = size = 0
        while self._waiting and tasks < TASKS_MAX and size < PAGE_BYTES:
            taken.append(effect := self._waiting.popleft())
            tasks += len(effect.tasks)
            size += sum(len(task.message) for task in effect.tasks)
        return taken

    async def _write(self, effects: Sequence[m.Park]) -> None:
        tasks = [task for effect in effects for task in effect.tasks]
        await self._log.run(lambda log: log.park(tasks))
        if notices := [batch for effect in effects for batch in effect.notices]:
            appended = await self._log.run(lambda log: log.append(notices))
            self._wake({each.partition for each in appended})
        self._feed(*(m.WasParked(effect.ticket) for effect in effects))
