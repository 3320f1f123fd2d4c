"""How PostgreSQL has the rows of the table ``aside`` (oncekeeper/log/tables/aside_table.py).

A column has only one type there, so an id that is a number is stored as 8 bytes. Reasons are bytes, too.
"""

from __future__ import annotations

import random

from oncekeeper.dedup.ids import TaskId
from oncekeeper.log.port import ParkedTask
from oncekeeper.log.tables.aside_table import AsideTable


class PostgresAsideTable(AsideTable):
    def below_results(self) -> int:
        """Returns a place made of the time and random bits, because processes that store results at the same time
        do not see each other's rows before they commit."""
        return -(self._log._clock_ms() << 20 | random.getrandbits(20))

    def _stored_id(self, task_id: TaskId) -> bytes:
        return task_id.to_bytes(8, "big") if isinstance(task_id, int) else task_id

    def row_of(self, task: ParkedTask) -> tuple[object, ...]:
        reason = task.reason.encode("utf-8", "surrogatepass")
        return self._stored_id(task.id), task.kind, task.message, reason, task.at_ms

    def task_of(self, task_id: bytes, kind: str, message: bytes, reason: bytes, at_ms: int) -> ParkedTask:
        number = int.from_bytes(task_id, "big") if len(task_id) == 8 else task_id
        return ParkedTask(kind, number, message, reason.decode("utf-8", "surrogatepass"), at_ms)
