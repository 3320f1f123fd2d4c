"""Asks about a task that was submitted through the outbox, and that the cluster may not know yet."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from typing import TYPE_CHECKING, Any, TypeVar

from oncekeeper.dedup.ids import TaskId
from oncekeeper.errors import KeyConflict, ResultLost, UnknownTask

if TYPE_CHECKING:
    from oncekeeper.client import Client
    from oncekeeper.message.times import Delay

T = TypeVar("T")

# How long a handle waits until the cluster knows the task, which may never have been committed.
KNOWN_S_MAX = 10.0
LOOK_S = 0.05  # between two questions


class LateClient:
    """The client of a task that the cluster may not know yet, because its row is still in the outbox.

    ``refusal``: as ``DatabaseOutbox.refusal``. ``has_key``: whether another task may have the same key. The
    cluster's answers are about that other task then, because it has the same id."""

    def __init__(
        self,
        client: Callable[[], Client],
        refusal: Callable[[], str | None] = lambda: None,
        has_key: bool = False,
    ) -> None:
        self._client = client
        self._refusal = refusal
        self._has_key = has_key

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client(), name)

    def task(self, task_id: TaskId) -> dict[str, Any]:
        return self._when_moved(task_id, lambda: self._client().task(task_id))

    def why(self, task_id: TaskId) -> dict[str, Any]:
        return self._when_moved(task_id, lambda: self._client().why(task_id))

    def cancel(self, task_id: TaskId, running: bool = False) -> str:
        return self._when_moved(task_id, lambda: self._client().cancel(task_id, running))

    def retry(self, task_id: TaskId) -> str:
        return self._when_moved(task_id, lambda: self._client().retry(task_id))

    def close_letter(self, task_id: TaskId, reason: str = "") -> str:
        return self._when_moved(task_id, lambda: self._client().close_letter(task_id, reason))

    def reschedule(
        self, task_id: TaskId, *, delay: Delay | None = None, due: datetime | str | None = None
    ) -> datetime:
        return self._when_moved(task_id, lambda: self._client().reschedule(task_id, delay=delay, due=due))

    def _when_moved(self, task_id: TaskId, ask: Callable[[], T]) -> T:
        """Calls ``ask`` when the row has left the outbox. With a key, always waits for the row first: otherwise a
        cancel could hit another task with the same key."""
        self._before_asking(task_id)
        if not self._has_key:
            with suppress(UnknownTask):
                return ask()
        self._wait_for_row()
        return ask()

    def _before_asking(self, task_id: TaskId) -> None:
        self._client()  # the test kit's cluster in memory moves the rows during this call

    def result(self, task_id: TaskId, timeout_s: float | None = None) -> Any:
        until = time.monotonic() + KNOWN_S_MAX
        while True:
            try:
                found = self._client().result(task_id, timeout_s)
            except UnknownTask:
                if time.monotonic() > until:
                    raise
            except ResultLost:
                self._check_row()
                raise
            else:
                self._check_row()
                return found
            time.sleep(LOOK_S)

    async def result_async(self, task_id: TaskId, timeout_s: float | None = None) -> Any:
        until = time.monotonic() + KNOWN_S_MAX
        while True:
            try:
                found = await self._client().result_async(task_id, timeout_s)
            except UnknownTask:
                if time.monotonic() > until:
                    raise
            except ResultLost:
                await self._check_row_async()
                raise
            else:
                await self._check_row_async()
                return found
            await asyncio.sleep(LOOK_S)

    def _check_row(self) -> None:
        if self._has_key:
            self._wait_for_row()

    def _wait_for_row(self) -> None:
        """Raises KeyConflict if the row was refused. Waits a little for the nodes to take it."""
        until = time.monotonic() + KNOWN_S_MAX
        while (reason := self._refusal()) is not None:
            if reason:
                raise KeyConflict(f"this task was refused from the outbox, and does not run: {reason}")
            if time.monotonic() > until:
                return
            time.sleep(LOOK_S)

    async def _check_row_async(self) -> None:
        if self._has_key:
            await asyncio.to_thread(self._check_row)
