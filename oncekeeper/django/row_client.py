"""Answers for a task whose row is still in the outbox, so that a page can show its status at once."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec
from asgiref.sync import sync_to_async

from oncekeeper.databases import OUTBOX_TABLE, arguments_text, id_of_key
from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.django.database import DjangoDatabase
from oncekeeper.django.isolation import is_testing
from oncekeeper.django.loops import in_djangos_thread
from oncekeeper.errors import ClusterUnreachable, KeyConflict, NoCluster, ResultTimeout, UnknownTask
from oncekeeper.message.envelope import time_text
from oncekeeper.sql import late_client
from oncekeeper.sql.outbox_rows import StoredRow

if TYPE_CHECKING:
    from oncekeeper.client import Client

_COLUMNS = ", ".join(f'"{name}"' for name in StoredRow._fields)
_KEYS = f"SELECT number, queue, task_key FROM {OUTBOX_TABLE} ORDER BY number"
_ROW = f"SELECT {_COLUMNS} FROM {OUTBOX_TABLE} WHERE number = :number AND task_key = :key"
_IN_A_TEST = "call oncekeeper.django.testing.run_tasks() first, or use an InMemoryCluster"
_ELSEWHERE = "nodes take it after its transaction has committed, which ATOMIC_REQUESTS does after the view"


class RowClient(late_client.LateClient):
    """``databases``: returns those whose outbox may have the row."""

    def __init__(
        self,
        databases: Callable[[], Sequence[DjangoDatabase]],
        client: Callable[[], Client],
        refusal: Callable[[], str | None],
        has_key: bool,
    ) -> None:
        super().__init__(client, refusal, has_key)
        self._databases = databases

    def task(self, task_id: TaskId) -> dict[str, Any]:
        if not self._has_key and not is_testing():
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
        # Only a test needs Django's one thread, which has its transaction. Elsewhere others would wait for it.
        await sync_to_async(self._before_result, thread_sensitive=is_testing())(task_id, timeout_s)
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
            if is_testing() or time.monotonic() >= until:
                advice = _IN_A_TEST if is_testing() else _ELSEWHERE
                raise ResultTimeout(f"task {id_text(task_id)} is still in the outbox: {advice}")
            time.sleep(late_client.LOOK_S)

    def _only_row(self, task_id: TaskId) -> StoredRow | None:
        """Returns the task's row, unless the cluster knows the task. Raises KeyConflict if the row was refused."""
        if is_testing():  # the client may be that of an earlier test, which has used the same key
            with suppress(NoCluster):
                self._client()  # a cluster in memory moves the rows during this call
        else:
            with suppress(UnknownTask):
                self._client().task(task_id)
                return None
        row = in_djangos_thread(partial(next, self._rows(id_text(task_id)), None))
        if row is not None and row.refused is not None:
            raise KeyConflict(f"this task was refused from the outbox, and does not run: {row.refused}")
        return row

    def _rows(self, text: str) -> Iterator[StoredRow]:
        """The table has keys and no ids, but it is almost empty while a cluster answers."""
        for database in self._databases():
            for number, queue, key in database.read(_KEYS, {}):
                if id_of_key(queue, key) == text:
                    yield from (
                        StoredRow(*row) for row in database.read(_ROW, {"number": number, "key": key})
                    )
