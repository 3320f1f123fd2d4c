"""Answers for a task that was submitted through the outbox, and that the cluster may not know yet."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import datetime
from typing import TYPE_CHECKING, Any

import msgspec

from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.errors import (
    KeyConflict,
    NoCluster,
    ResultLost,
    ResultTimeout,
    UnknownTask,
)
from oncekeeper.host.own_threads import in_thread
from oncekeeper.message.envelope import time_text
from oncekeeper.sql.outbox_rows import StoredRow, arguments_text
from oncekeeper.sql.outbox_table import OutboxTable

if TYPE_CHECKING:
    from oncekeeper.client import Client
    from oncekeeper.message.times import Delay


KNOWN_S_MAX = 10.0
"""How long a handle waits until the cluster knows its task, which may never have been committed."""
POLL_S = 0.05

OwnRow = tuple[str, str, str, str]
"""Handler, queue, key and arguments of the row that a submit has inserted."""


class StillInOutbox(ResultTimeout, UnknownTask):
    """Programs with Django's outbox catch the first of these errors, and those with another outbox the second."""


class RowClient:
    """``tables`` returns the tables that may have the row. ``has_key``: whether the program chose the key. Then an
    earlier task may have the same id, and the cluster's answers are about that task."""

    in_test = False
    """In a test no node takes the row, so it is of no use to wait."""
    advice = "nodes take it after its transaction has committed"
    read_errors: tuple[type[Exception], ...] = (Exception,)
    """After these errors the row counts as absent. A program may have only the right to insert."""

    def __init__(
        self,
        tables: Callable[[], Sequence[OutboxTable]],
        client: Callable[[], Client],
        row: OwnRow | None,
        has_key: bool,
    ) -> None:
        self._tables = tables
        self._client = client
        self._row = row
        self._has_key = has_key

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client(), name)

    def task(self, task_id: TaskId) -> dict[str, Any]:
        if self.in_test:
            row = self._unmoved_row(task_id)
        else:
            with suppress(UnknownTask):
                return self._unless_refused(self._client().task(task_id))
            row = self._waiting_row(task_id)
        if row is None:  # it may have been moved just now
            return self._unless_refused(self._client().task(task_id))
        return {
            "id": id_text(task_id),
            "state": "delayed" if row.due_ms > time.time() * 1000 else "waiting",
            "handler": row.handler,
            "queue": row.queue,
            "key": row.task_key,
            "body": msgspec.json.decode(arguments_text(row.app, row.body)),
            "due": time_text(row.due_ms),
            "attempts": [],
        }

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

    def _when_moved[T](self, task_id: TaskId, ask: Callable[[], T]) -> T:
        """Calls ``ask`` when the row has left the outbox. With a key, always waits for the row first: otherwise a
        cancel could hit another task with the same key."""
        if not (self._has_key or self.in_test):
            with suppress(UnknownTask):
                return ask()
        self._wait_until_moved(task_id)
        self._unless_refused(None)
        return ask()

    def result(self, task_id: TaskId, timeout_s: float | None = None) -> Any:
        if self.in_test:
            self._wait_until_moved(task_id)
        began_s = time.monotonic()
        while True:
            try:
                return self._unless_refused(self._client().result(task_id, timeout_s))
            except ResultLost:
                self._unless_refused(None)
                raise
            except UnknownTask:
                if not self._may_wait(task_id, began_s, timeout_s):
                    raise
            time.sleep(POLL_S)

    async def result_async(self, task_id: TaskId, timeout_s: float | None = None) -> Any:
        if self.in_test:
            await in_thread(self._wait_until_moved, task_id)
        began_s = time.monotonic()
        while True:
            try:
                found = await self._client().result_async(task_id, timeout_s)
                return await in_thread(self._unless_refused, found) if self._has_key else found
            except ResultLost:
                await in_thread(self._unless_refused, None)
                raise
            except UnknownTask:
                if not await in_thread(self._may_wait, task_id, began_s, timeout_s):
                    raise
            await asyncio.sleep(POLL_S)

    def _may_wait(self, task_id: TaskId, began_s: float, timeout_s: float | None) -> bool:
        """Whether ``result`` asks again for a task that the cluster does not know. Raises ResultTimeout."""
        waited_s = time.monotonic() - began_s
        is_late = waited_s >= KNOWN_S_MAX or (timeout_s is not None and waited_s >= timeout_s)
        if is_late and self._waiting_row(task_id) is not None:
            raise self._still_waiting(task_id)
        return waited_s < KNOWN_S_MAX

    def _wait_until_moved(self, task_id: TaskId) -> None:
        until = time.monotonic() + KNOWN_S_MAX
        while self._unmoved_row(task_id) is not None:
            if self.in_test or time.monotonic() >= until:
                raise self._still_waiting(task_id)
            time.sleep(POLL_S)

    def _still_waiting(self, task_id: TaskId) -> ResultTimeout:
        return StillInOutbox(f"task {id_text(task_id)} is still in the outbox: {self.advice}", 404)

    def _unmoved_row(self, task_id: TaskId) -> StoredRow | None:
        """Does ``_waiting_row``, unless the cluster knows the task."""
        if self.in_test:  # the client may be that of an earlier test, which has used the same key
            with suppress(NoCluster):
                self._client()  # a cluster in memory moves the rows during this call
        else:
            with suppress(UnknownTask):
                self._client().task(task_id)
                return None
        return self._waiting_row(task_id)

    def _waiting_row(self, task_id: TaskId) -> StoredRow | None:
        """Returns the task's row, if it has one. Raises KeyConflict if the row was refused."""
        row = self.find_row(id_text(task_id))
        if row is not None and row.refused is not None:
            raise _refused(row.refused)
        return row

    def find_row(self, text: str) -> StoredRow | None:
        for table in self._tables():
            with suppress(*self.read_errors):
                if row := table.find(text, self._row[2] if self._row else None):
                    return row
        return None

    def _unless_refused[T](self, answer: T) -> T:
        """Returns the cluster's answer. Raises KeyConflict if our row was refused, so that the answer is about
        another task. Waits a little for the nodes to take the row."""
        if self._has_key and self._row is not None:
            until = time.monotonic() + KNOWN_S_MAX
            while (reason := self._refusal(self._row)) == "" and time.monotonic() <= until:
                time.sleep(POLL_S)
            if reason:
                raise _refused(reason)
        return answer

    def _refusal(self, row: OwnRow) -> str | None:
        """Returns why the cluster has refused the row; "" while it waits; None if it is gone."""
        reasons: list[str] = []
        for table in self._tables():
            with suppress(Exception):  # this program may have only the right to insert
                reasons += table.refusals(*row)
        return max(reasons, default=None)


def _refused(reason: str) -> KeyConflict:
    return KeyConflict(f"this task was refused from the outbox, and does not run: {reason}")
