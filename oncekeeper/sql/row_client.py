"""Answers for a task whose row is still in the outbox, so that a page can show its status at once."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import msgspec

from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.errors import ClusterUnreachable, KeyConflict, NoCluster, ResultTimeout, UnknownTask
from oncekeeper.message.envelope import time_text
from oncekeeper.sql import late_client
from oncekeeper.sql.database import UserDatabase
from oncekeeper.sql.outbox_rows import StoredRow, arguments_text, id_of_key
from oncekeeper.sql.outbox_table import TABLE

if TYPE_CHECKING:
    from oncekeeper.client import Client

_COLUMNS = ", ".join(f'"{name}"' for name in StoredRow._fields)
_KEYS = f"SELECT number, queue, task_key FROM {TABLE} ORDER BY number"
_ROW = f"SELECT {_COLUMNS} FROM {TABLE} WHERE number = :number AND task_key = :key"


class RowClient(late_client.LateClient):
    """``databases``: returns those whose outbox may have the row. A subclass adds what depends on its library."""

    in_test = False
    """In a test no node takes the row, so it is of no use to wait."""
    advice = "nodes take it after its transaction has committed"

    def __init__(
        self,
        databases: Callable[[], Sequence[UserDatabase]],
        client: Callable[[], Client],
        refusal: Callable[[], str | None],
        has_key: bool,
    ) -> None:
        super().__init__(client, refusal, has_key)
        self._databases = databases

    def task(self, task_id: TaskId) -> dict[str, Any]:
        if not self._has_key and not self.in_test:
            with suppress(UnknownTask):
                return self._client().task(task_id)
        if (row := self._only_row(task_id)) is None:
            return super().task(task_id)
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

    def result(self, task_id: TaskId, timeout_s: float | None = None) -> Any:
        self._before_result(task_id, timeout_s)
        return super().result(task_id, timeout_s)

    async def result_async(self, task_id: TaskId, timeout_s: float | None = None) -> Any:
        await asyncio.to_thread(self._before_result, task_id, timeout_s)
        return await super().result_async(task_id, timeout_s)

    def _before_result(self, task_id: TaskId, timeout_s: float | None) -> None:
        with suppress(ClusterUnreachable):  # ``result`` itself waits for the cluster
            self._wait_until_known(task_id, timeout_s)

    def _before_asking(self, task_id: TaskId) -> None:
        self._wait_until_known(task_id, None)

    def _wait_until_known(self, task_id: TaskId, timeout_s: float | None) -> None:
        limit_s = late_client.KNOWN_S_MAX if timeout_s is None else min(timeout_s, late_client.KNOWN_S_MAX)
        until = time.monotonic() + limit_s
        while self._only_row(task_id) is not None:
            if self.in_test or time.monotonic() >= until:
                raise ResultTimeout(f"task {id_text(task_id)} is still in the outbox: {self.advice}")
            time.sleep(late_client.LOOK_S)

    def _only_row(self, task_id: TaskId) -> StoredRow | None:
        """Returns the task's row, unless the cluster knows the task. Raises KeyConflict if the row was refused."""
        if self.in_test:  # the client may be that of an earlier test, which has used the same key
            with suppress(NoCluster):
                self._client()  # a cluster in memory moves the rows during this call
        else:
            with suppress(UnknownTask):
                self._client().task(task_id)
                return None
        row = self.find_row(id_text(task_id))
        if row is not None and row.refused is not None:
            raise KeyConflict(f"this task was refused from the outbox, and does not run: {row.refused}")
        return row

    def find_row(self, text: str) -> StoredRow | None:
        """Looks for a task's id. The table has only keys, but it is almost empty while a cluster answers."""
        for database in self._databases():
            for number, queue, key in database.read(_KEYS, {}):
                if id_of_key(queue, key) == text:
                    for row in database.read(_ROW, {"number": number, "key": key}):
                        return StoredRow(*row)
        return None
