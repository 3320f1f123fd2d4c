"""The history of containers without disks. PostgreSQL has all of it, because their files end with them.

So it also has outputs, sums and lists of decisions (oncekeeper/diskless/history_tables.py). A container has one
connection for reading and writing all this, and closes it when it is not used.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import msgspec

from oncekeeper.dedup.ids import TaskId
from oncekeeper.encryption.keyring import KeyRing
from oncekeeper.node.history.file_tables import output_lines
from oncekeeper.node.history.id_lookup import RUN_MAX
from oncekeeper.node.history.model import Attempt, EventKind, RecordedEvent, TaskOutput
from oncekeeper.node.history.postgres import (
    EVENT,
    LISTED,
    READ_MS,
    WRITE_MS,
    HistoryConnection,
    HistoryDatabase,
    attempt_in,
    event_in,
    open_history,
    storable,
)
from oncekeeper.node.history.sums import LocalSums, Period, Sum

IDLE_S = 4.0


class SharedHistory(HistoryDatabase):
    is_shared = True

    def __init__(self, url: str, cluster_id: str, ring: KeyRing) -> None:
        super().__init__(url, cluster_id, ring)
        self.ship: Callable[[], object] = lambda: None
        """Waits a moment, until PostgreSQL has this container's rows."""
        self._in_use = threading.Lock()
        self._used_s = 0.0

    async def shipped(self) -> None:
        await asyncio.to_thread(self.ship)

    @contextmanager
    def writing(self) -> Iterator[HistoryConnection]:
        """Lends the connection. Raises HistoryAway."""
        with self._in_use:
            if self._idle is not None and self._idle.is_spent:
                self.close()
            db = self._idle = self._idle or open_history(self._url, self._cluster_id, READ_MS)
            db.limit_ms = WRITE_MS
            try:
                yield db
            except BaseException:
                self.close()
                raise
            db.limit_ms = READ_MS
            self._used_s = time.monotonic()

    def close_if_idle(self) -> None:
        with self._in_use:
            if time.monotonic() > self._used_s + IDLE_S:
                self.close()

    def _rows(self, query: str, values: Sequence[Any]) -> list[tuple[Any, ...]]:
        with self._in_use:
            self._used_s = time.monotonic()
            return super()._rows(query, values)

    def attempts_of(self, ids: Sequence[TaskId]) -> list[Attempt]:
        """Each attempt has one id, and neither results nor a traceback."""
        columns = ["NULL::text" if each == "trace" else each for each in LISTED]
        return [attempt_in(row, self._texts) for row in self._of_each("attempts", columns, ids)]

    def events_of(self, ids: Sequence[TaskId]) -> list[RecordedEvent]:
        """Each event has one id, and no reason. There may be a copy from each container."""
        columns = ["''::text" if each == "reason" else each for each in EVENT]
        return [event_in(row, self._texts) for row in self._of_each("events", columns, ids)]

    def _of_each(self, table: str, columns: Sequence[str], ids: Sequence[TaskId]) -> list[tuple[Any, ...]]:
        """In both tables, the three columns after the time have the ids."""
        at = columns[0]
        rest = ", ".join(columns[4:])
        return self._rows(
            f"SELECT {at}, one, 1, NULL, {rest} FROM unnest(%s::int8[]) AS one"
            f" JOIN {table} ON first BETWEEN one - {RUN_MAX - 1} AND one AND first + count > one UNION ALL"
            f" SELECT {at}, NULL, 1, ARRAY[one], {rest} FROM unnest(%s::bytea[]) AS one"
            f" JOIN {table} ON keys @> ARRAY[one]",
            [[each for each in ids if isinstance(each, kind)] for kind in (int, bytes)],
        )

    def decisions(self, kind: EventKind, what: str, last: tuple[int, int], limit: int) -> list[RecordedEvent]:
        """As ``HistoryStore.decisions``, without the reasons."""
        rows = self._rows(
            "SELECT event FROM task_decisions WHERE kind = %s AND %s IN ('', what) AND (entry, number) <= (%s, %s)"
            " ORDER BY entry DESC, number DESC LIMIT %s",
            (int(kind), what, *last, limit),
        )
        return [msgspec.msgpack.decode(event, type=RecordedEvent) for (event,) in rows]

    def outputs(self, task: str) -> list[tuple[str, TaskOutput]]:
        """Returns what the failed attempts of a task have printed, and in which container."""
        rows = self._rows(
            "SELECT node, fence, attempt, at_ms, lines FROM task_outputs WHERE task = %s ORDER BY id", (task,)
        )
        return [
            (node, TaskOutput(task, fence, attempt, at_ms, output_lines(lines, at_ms, self._texts)))
            for node, fence, attempt, at_ms, lines in rows
        ]

    def sums(self, period: Period, now_ms: int, queue: str, handler: str) -> LocalSums:
        """Returns the sums of all containers. They have no gaps: nothing runs while no container counts."""
        first_ms = period.first_ms(now_ms)
        rows = self._rows(
            "SELECT at_ms, queue, handler, sum(executed)::int8, sum(failed)::int8, sum(dead)::int8,"
            " sum(waits)::int8,"
            " sum(waited_ms), sum(runs)::int8, sum(ran_us), max(waited_ms_max) FROM task_sums"
            " WHERE step_ms = %s AND at_ms BETWEEN %s AND %s AND %s IN ('', queue) AND %s IN ('', handler)"
            " GROUP BY GROUPING SETS ((at_ms), (queue, handler))",
            (period.step_ms, first_ms, now_ms, storable(queue), storable(handler)),
        )
        ((after_doubt,),) = self._rows(
            "SELECT sum(tasks)::int8 FROM task_decisions WHERE kind = %s AND what = 'executed' AND at_ms >= %s",
            (int(EventKind.RESOLVED), first_ms),
        )
        steps = [(row[0], Sum(*row[3:])) for row in rows if row[0] is not None]
        handlers = [(row[1], row[2], Sum(*row[3:])) for row in rows if row[0] is None]
        return LocalSums(steps, handlers, [(0, now_ms)], [], after_doubt or 0)
