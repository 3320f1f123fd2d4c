"""The table ``aside`` of a log in tables (log.py): what the log keeps by a task's id, outside of its partitions.

A row's *place* is its number in the table. There are three ranges of places:

- Above 0 are the *parked* tasks, such as dead letters, in the order in which they were parked.
- Below 0 are the results that tasks after them need; the newest one is the lowest. So a search for parked tasks
  need not read them, and the tables need no new format. Among them are the *marks* which say that a handler has
  returned, and the *lists* of the tasks that each handler has submitted (oncekeeper/log/children.py).
- Below RUNS_BELOW are the histories of workflows (run_log.py).

Methods that take a ``database`` are called inside of a transaction of the log. Other writes begin their own.
oncekeeper/log/port.py describes those that have the name of a method of TaskLog.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from functools import cache
from itertools import chain
from typing import Any, Protocol

from oncekeeper.dedup.ids import Ids, TaskId, ids_of
from oncekeeper.encryption.keyring import KeyRing
from oncekeeper.log.children import list_name
from oncekeeper.log.delay_table import Database
from oncekeeper.log.port import FirstResult, ParkedTask, ReturnMark, TaskResult, page_length
from oncekeeper.log.sealed_parking import lists_before, open_parked, results_of, seal_parked, show_parked
from oncekeeper.log.tables.first_copies import KEYS

_RESULT = "result"
RUNS_BELOW = -(1 << 62)  # in ``aside``, the histories of workflows have places below this
_OF_RESULTS = f"place < 0 AND place >= {RUNS_BELOW}"
_RESULT_ROWS = 128  # in one statement; older versions of SQLite take 999 values
_KEEP_FIRST = (
    "INSERT INTO aside (place, id, kind, message, reason, at_ms) VALUES (?, ?, ?, ?, ?, ?)"
    " ON CONFLICT (id, kind) DO NOTHING"
)
_KEEP_AGAIN = _KEEP_FIRST.replace("NOTHING", "UPDATE SET place = excluded.place, at_ms = excluded.at_ms")


class AsideAccess(Protocol):
    """The members of the log that this module uses."""

    ring: KeyRing
    _clock_ms: Callable[[], int]

    def _write(self, alone: bool = True) -> AbstractContextManager[Database]: ...

    def _rows(self, statement: str, values: Sequence[object] = ()) -> list[tuple[Any, ...]]: ...


class AsideTable:
    """Reads and writes the rows as SQLite has them. PostgreSQL has a subclass."""

    def __init__(self, log: AsideAccess) -> None:
        self._log = log

    # --- parked tasks ---------------------------------------------------------------------------------------

    def park(self, tasks: Sequence[ParkedTask]) -> None:
        if not tasks:
            return
        rows = [self.row_of(task) for task in seal_parked(self._log.ring, tasks)]
        with self._log._write() as database:
            # A task that is parked again gets a new place, so that places stay in the order of the times.
            database.executemany("DELETE FROM aside WHERE id = ? AND kind = ?", [row[:2] for row in rows])
            database.executemany(
                "INSERT INTO aside (id, kind, message, reason, at_ms) VALUES (?, ?, ?, ?, ?)"
                " ON CONFLICT (id, kind) DO UPDATE"
                " SET message = excluded.message, reason = excluded.reason, at_ms = excluded.at_ms",
                rows,
            )

    def parked(self, kind: str, after: int, limit: int) -> list[tuple[int, ParkedTask]]:
        return self._parked_page("place > ? AND kind = ? ORDER BY place", kind, after, limit)

    def parked_before(self, kind: str, before: int, limit: int) -> list[tuple[int, ParkedTask]]:
        return self._parked_page(
            "place > 0 AND place < ? AND kind = ? ORDER BY place DESC", kind, before, limit
        )

    def _parked_page(self, which: str, kind: str, after: int, limit: int) -> list[tuple[int, ParkedTask]]:
        page = f"FROM aside WHERE {which} LIMIT ?"
        sizes = self._log._rows(f"SELECT length(message) {page}", (after, kind, limit))
        if not (count := page_length(size for (size,) in sizes)):
            return []
        rows = self._log._rows(f"SELECT place, id, kind, message, reason, at_ms {page}", (after, kind, count))
        return [(place, show_parked(self._log.ring, self.task_of(*row))) for place, *row in rows]

    def find_parked(self, ids: Ids) -> list[ParkedTask]:
        return self.find(ids, "place > 0")

    def find(self, ids: Ids, which: str) -> list[ParkedTask]:
        """Returns the rows with these ids that meet the SQL condition ``which``, decrypted."""
        return [open_parked(self._log.ring, task) for task in self._find_stored(ids, which)]

    def _find_stored(self, ids: Ids, which: str) -> list[ParkedTask]:
        columns = f"SELECT id, kind, message, reason, at_ms FROM aside WHERE {which} AND id"
        rows: list[tuple[Any, ...]] = []
        for start, count in ids.runs:
            bounds = self._stored_id(start), self._stored_id(start + count - 1)
            rows += self._log._rows(f"{columns} BETWEEN ? AND ? ORDER BY id, kind", bounds)
        for at in range(0, len(ids.keys), KEYS):
            some = ids.keys[at : at + KEYS]
            rows += self._log._rows(f"{columns} IN ({','.join('?' * len(some))}) ORDER BY id, kind", some)
        return [self.task_of(*row) for row in rows]

    def drop_parked(self, tasks: Sequence[ParkedTask]) -> None:
        if not tasks:
            return
        with self._log._write() as database:
            database.executemany(
                "DELETE FROM aside WHERE id = ? AND kind = ? AND message = ? AND reason = ? AND at_ms = ?",
                [self.row_of(task) for task in self._as_stored(tasks)],
            )

    def _as_stored(self, tasks: Sequence[ParkedTask]) -> Iterable[ParkedTask]:
        """Returns the tasks as the table has them. Reads them, because sealing a task again gives another text."""
        if not self._log.ring.ids:
            return tasks
        stored = {
            show_parked(self._log.ring, each): each
            for each in self._find_stored(ids_of([task.id for task in tasks]), "place > 0")
        }
        return [stored.get(task, task) for task in tasks]

    # --- results --------------------------------------------------------------------------------------------

    def keep_results(self, results: Sequence[TaskResult]) -> None:
        now_ms = self._log._clock_ms()
        tasks = [ParkedTask(_RESULT, each.id, each.text, each.handler, now_ms) for each in results]
        rows = [(0, *self.row_of(task)) for task in seal_parked(self._log.ring, tasks)]
        firsts = [row for row, each in zip(rows, results, strict=True) if type(each) is FirstResult]
        if firsts:
            rows = [row for row, each in zip(rows, results, strict=True) if type(each) is not FirstResult]
        values = list(chain.from_iterable(rows))
        with self._log._write(alone=False) as database:
            first = self.below_results()
            values[::6] = range(first, first - len(rows), -1)
            # ``executemany`` would wait for the interpreter's lock after each row, while we hold the log's.
            # The numbers of rows are powers of two, so that there are few statements to prepare.
            at = 0
            while at < len(rows):
                count = min(_RESULT_ROWS, 1 << (len(rows) - at).bit_length() - 1)
                database.execute(_keep_results(count), values[6 * at : 6 * (at + count)])
                at += count
            if firsts:
                below = first - len(rows)
                database.executemany(_KEEP_FIRST, [(below - at, *row[1:]) for at, row in enumerate(firsts)])

    def below_results(self) -> int:
        """Returns the place for a new result. The newest one is the lowest."""
        ((lowest,),) = self._log._rows(f"SELECT coalesce(min(place), 0) FROM aside WHERE {_OF_RESULTS}")
        return int(lowest) - 1

    def kept_results(self, ids: Ids) -> list[TaskResult]:
        return results_of(self.find(ids, _OF_RESULTS))

    def old_results(self, ids: Ids, before_ms: int) -> list[TaskResult]:
        return results_of(each for each in self.find(ids, _OF_RESULTS) if each.at_ms < before_ms)

    def mark_row(self, mark: ReturnMark) -> tuple[object, ...]:
        return self.row_of(ParkedTask(_RESULT, mark.id, mark.text, mark.handler, self._log._clock_ms()))

    def keep_first(self, database: Database, row: tuple[object, ...]) -> object:
        """Stores a row of ``mark_row``, unless its id has one already. Returns the text of the one that stays."""
        database.executemany(_KEEP_FIRST, [(self.below_results(), *row)])
        ((text,),) = self._log._rows("SELECT message FROM aside WHERE id = ? AND kind = ?", row[:2])
        return text

    def erase_results(self, database: Database, ids: Iterable[TaskId]) -> None:
        database.executemany(
            "DELETE FROM aside WHERE id = ? AND kind = ?", [(self._stored_id(each), _RESULT) for each in ids]
        )

    def put_lists(self, database: Database, lists: Sequence[TaskResult]) -> None:
        """The lists have only ids, so they are not encrypted."""
        first = self.below_results()
        now_ms = self._log._clock_ms()
        tasks = [ParkedTask(list_name(each), each.id, each.text, each.handler, now_ms) for each in lists]
        database.executemany(_KEEP_AGAIN, [(first - at, *self.row_of(task)) for at, task in enumerate(tasks)])

    def kept_lists(self, ids: Ids, before_ms: int = 0) -> list[TaskResult]:
        return lists_before(self._find_stored(ids, f"{_OF_RESULTS} AND kind <> '{_RESULT}'"), before_ms)

    def drop_results(self, before_ms: int) -> None:
        """Deletes the results that were stored before this time."""
        while True:
            rows = self._log._rows(
                f"SELECT place, at_ms FROM aside WHERE {_OF_RESULTS} ORDER BY place DESC LIMIT 500"
            )
            old = [(place,) for place, at_ms in rows if at_ms < before_ms]
            if old:
                with self._log._write() as database:
                    database.executemany("DELETE FROM aside WHERE place = ?", old)
            if not rows or len(old) < len(rows):
                return

    # --- rows -----------------------------------------------------------------------------------------------

    def _stored_id(self, task_id: TaskId) -> object:
        """Returns the id as the table ``aside`` has it. Numbers must sort in numeric order."""
        return task_id

    def row_of(self, task: ParkedTask) -> tuple[object, ...]:
        """Returns the values of all columns but ``place``."""
        return task.id, task.kind, task.message, task.reason, task.at_ms

    def task_of(self, task_id: Any, kind: str, message: bytes, reason: Any, at_ms: int) -> ParkedTask:
        return ParkedTask(kind, task_id, message, reason, at_ms)


@cache
def _keep_results(count: int) -> str:
    rows = ", ".join(["(?, ?, ?, ?, ?, ?)"] * count)
    return (
        f"INSERT INTO aside (place, id, kind, message, reason, at_ms) VALUES {rows}"
        " ON CONFLICT (id, kind) DO UPDATE"
        " SET place = excluded.place, message = excluded.message, at_ms = excluded.at_ms"
    )
