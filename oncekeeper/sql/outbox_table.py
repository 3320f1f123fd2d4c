"""The statements on the outbox's table in one database. oncekeeper/sql/outbox.py says what it is for."""

from __future__ import annotations

import logging
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

from oncekeeper.host.systems import try_lock, unlock
from oncekeeper.sql.database import Execute, UserDatabase
from oncekeeper.sql.outbox_look import LOOKED_AT, OutboxRows, first_line
from oncekeeper.sql.outbox_rows import (
    COLUMNS,
    DEPENDENT,
    FLOW,
    GROUP,
    WITH_RULE,
    StoredRow,
    id_of_key,
    needs_order,
    store_rows,
)

if TYPE_CHECKING:
    from oncekeeper.client import Client
    from oncekeeper.handlers import Handler

TABLE = "oncekeeper_outbox"
ROWS = 2_000  # moved in one transaction
BODIES_BYTES = 8 << 20  # the most in one transaction, not counting its last row
KEYS_MAX = 10_000  # in one statement; SQLite takes 32,766 parameters
SILENT_S = 120.0
"""The server ends the transaction of a worker that is suspended for so long. Otherwise that transaction would keep
its rows locked against the other workers, and hold up VACUUM in the whole database. A worker that only waits for
the task log gives up earlier."""
OLD_SIZE_REFUSAL = " bytes, the most is 262144: pass a reference instead"
"""Workers of release 0.1.0 refuse large rows with these words, also during an upgrade. This release moves such rows
anyway."""


def _names(columns: Sequence[str]) -> str:
    return ", ".join(f'"{name}"' for name in columns)


def _insert(columns: Sequence[str]) -> str:
    return f"INSERT INTO {TABLE} ({_names(columns)}) VALUES ({', '.join(f':{name}' for name in columns)})"


_ALL = _names(StoredRow._fields)
_WANTED = "app IN (:plain, :dependent, :flow, :group) AND (refused IS NULL OR refused LIKE :old)"
_WITHOUT_RULE = f"(app = :plain OR (app <> :group AND substr(body, 1, {len(WITH_RULE)}) <> :with_rule))"
_TAKE = f"""
    DELETE FROM {TABLE} WHERE number IN (
      SELECT number FROM (
        SELECT number, sum(size) OVER (ORDER BY number) - size AS before FROM (
          SELECT number, octet_length(body) AS size FROM {TABLE} WHERE {_WANTED} AND {{which}}
          ORDER BY number LIMIT {ROWS} FOR UPDATE {{if_locked}}) AS free) AS summed
      WHERE before < {BODIES_BYTES})
    RETURNING {_ALL}"""
_BEGIN = f"""
    SELECT pg_try_advisory_xact_lock(
        CAST(CAST(CAST('{TABLE}' AS regclass) AS oid) AS integer), CAST(:app AS integer)),
      set_config('idle_in_transaction_session_timeout', :silent_ms, true)"""
_EARLIER = f"""
    SELECT {_ALL} FROM {TABLE} WHERE {_WANTED} AND number < :last AND (task_key = ANY(:keys) OR {{also}})"""
_PAGE = f"SELECT {_ALL} FROM {TABLE} WHERE {_WANTED} AND number >= :first ORDER BY number LIMIT 50"
_DROP = f"DELETE FROM {TABLE} WHERE number = :number AND task_key = :task_key"
_LOCK = f"SELECT number FROM {TABLE} WHERE number = :number FOR UPDATE SKIP LOCKED"
_SIZES = f"SELECT number, octet_length(body) FROM {TABLE} WHERE {_WANTED} ORDER BY number LIMIT {ROWS}"
_OLDEST = f"SELECT number, app, handler, task_key, refused FROM {TABLE} ORDER BY number LIMIT {LOOKED_AT}"
_END = f"(SELECT number FROM {TABLE} WHERE {_WANTED} ORDER BY number {{}} LIMIT 1)"
_ENDS = f"SELECT {_END.format('ASC')}, {_END.format('DESC')}"
_KEYS = f"SELECT number, queue, task_key FROM {TABLE} {{}} ORDER BY number"
_ROW = f"SELECT {_ALL} FROM {TABLE} WHERE number = :number AND task_key = :key"
_ALIKE = f"SELECT body, refused FROM {TABLE} WHERE task_key = :key AND queue = :queue AND handler = :handler"

_log = logging.getLogger("oncekeeper.outbox")


def insert_rows(execute: Execute, rows: Sequence[Mapping[str, Any]]) -> None:
    """Inserts the rows of new tasks into the outbox's table."""
    if rows:
        execute(_insert(COLUMNS), *rows)


def rows_with_keys(execute: Execute, keys: Sequence[str]) -> Iterator[StoredRow]:
    """Yields the rows that have one of these keys; those with the same key in the order of their numbers."""
    for names, given in _in_groups(keys):
        for row in execute(f"SELECT {_ALL} FROM {TABLE} WHERE task_key IN ({names}) ORDER BY number", given):
            yield StoredRow(*row)


def _in_groups(keys: Sequence[str]) -> Iterator[tuple[str, dict[str, str]]]:
    """Yields as many keys as fit into one statement: the list of their parameters, and their values."""
    for start in range(0, len(keys), KEYS_MAX):
        given = {f"key{at}": key for at, key in enumerate(keys[start : start + KEYS_MAX])}
        yield ", ".join(f":{name}" for name in given), given


def drop_rows(execute: Execute, rows: Sequence[tuple[int, str]]) -> None:
    """Deletes the rows with these numbers and keys. SQLite uses a number again when its row is gone, so the number
    alone could be that of a new row."""
    if rows:
        execute(_DROP, *({"number": number, "task_key": key} for number, key in rows))


class OutboxTable:
    def __init__(self, app: str, database: UserDatabase, handlers: Mapping[str, Handler]) -> None:
        self.database = database
        self.trouble = ""
        """The error that keeps rows from being moved."""
        self.again_s = 0.0
        """After an error: when to try again, by the monotonic clock."""
        self.has_given_way = False
        """Whether the last move has left the rows to another worker. Then it says nothing about ``trouble``."""
        self._app = app
        self._handlers = handlers
        names = {"plain": app, "dependent": app + DEPENDENT, "flow": app + FLOW, "group": app + GROUP}
        self._wanted = names | {"old": f"%{OLD_SIZE_REFUSAL}%"}

    def move(self, client: Client) -> int:
        if self.database.dialect == "sqlite":
            return self._move_without_lock(client)
        if self.database.dialect == "mysql":
            return self._move_from_the_first(client)
        with self.database.transaction() as execute:
            # A second worker skips the rows that the first has locked, and could store later ones before them. So
            # only the worker with this lock moves rows that have a rule, or whose handler may have one. The lock
            # ends with the transaction, so after a crash the next worker begins with the same rows.
            given = {"app": zlib.crc32(self._app.encode()) >> 1, "silent_ms": f"{SILENT_S * 1000:.0f}"}
            keeps_order = any(map(needs_order, self._handlers.values()))
            # With an order, a locked row is an error, because later rows must not pass it. A person may hold it.
            take = partial(_TAKE.format, if_locked="NOWAIT" if keeps_order else "SKIP LOCKED")
            has_lock = execute(_BEGIN, given)[0][0]
            self.has_given_way = keeps_order and not has_lock
            if has_lock:
                taken = execute(take(which="true"), self._wanted)
            elif keeps_order:
                return 0
            else:
                taken = execute(take(which=_WITHOUT_RULE), self._wanted | {"with_rule": WITH_RULE})
            if rows := [StoredRow(*row) for row in taken]:
                earlier = self._earlier(execute, rows, with_rules=has_lock and not keeps_order)
                _keep(execute, rows, store_rows(client, (*earlier, *rows), self._handlers))
        return len(rows)

    def _earlier(self, execute: Execute, rows: Sequence[StoredRow], with_rules: bool) -> list[StoredRow]:
        """Returns the skipped rows that must be stored before these. A later move stores them again, harmlessly.

        Another node may be moving an earlier row with the key of one of these, and that row decides the task's
        options. ``with_rules``: also the rows that bring their own rule, which a person may have locked."""
        bounds = {"last": max(row.number for row in rows), "keys": [row.task_key for row in rows]}
        query = _EARLIER.format(also=f"NOT {_WITHOUT_RULE}" if with_rules else "false")
        rule = {"with_rule": WITH_RULE} if with_rules else {}
        return [StoredRow(*row) for row in execute(query, self._wanted | bounds | rule)]

    def _move_without_lock(self, client: Client) -> int:
        """Moves rows without holding SQLite's only write lock while the tasks are stored, because the application
        needs that lock."""
        with _alone(self.database.file) as is_alone:
            if not is_alone:
                return 0
            with self.database.transaction(writes=False) as execute:
                rows = self._first_rows(execute)
            if not rows:
                return 0
            refused = store_rows(client, rows, self._handlers)
            with self.database.transaction() as execute:
                _drop(execute, rows)
                _keep(execute, rows, refused)
        return len(rows)

    def _move_from_the_first(self, client: Client) -> int:
        """Moves rows in MySQL, where a statement that locks a range would wait for the application's transactions.

        Each worker stores the committed rows from the first one on, so none can overtake another. The lock on that
        row only keeps several workers from doing the same work."""
        with self.database.transaction(writes=False) as execute:
            ((first, _),) = execute(_ENDS, self._wanted)
        if first is None:
            return 0
        with self.database.transaction() as execute:
            if not execute(_LOCK, {"number": first}):
                return 0
            # One query chooses the rows. With several, a transaction could commit in between, and lack its first
            # rows.
            numbers = []
            size = 0
            for number, its_size in execute(_SIZES, self._wanted):
                if size < BODIES_BYTES:
                    numbers.append(number)
                size += its_size
            chosen = f"{_WANTED} AND number IN ({', '.join(map(str, numbers)) or 'NULL'})"
            found = execute(f"SELECT {_ALL} FROM {TABLE} WHERE {chosen} ORDER BY number", self._wanted)
            if rows := [StoredRow(*row) for row in found]:
                refused = store_rows(client, rows, self._handlers)
                _drop(execute, rows)
                _keep(execute, rows, refused)
        return len(rows)

    def _first_rows(self, execute: Execute) -> list[StoredRow]:
        """Reads a few rows at a time, because each may be large."""
        rows: list[StoredRow] = []
        size = 0
        while page := execute(_PAGE, {**self._wanted, "first": rows[-1].number + 1 if rows else -(2**63)}):
            for each in page:
                rows.append(row := StoredRow(*each))
                size += len(row.body)
                if size >= BODIES_BYTES or len(rows) == ROWS:
                    return rows
        return rows

    def oldest_rows(self) -> Iterator[OutboxRows]:
        alike: dict[tuple[str, bool], list[tuple[int, str, str, str]]] = {}
        for number, app, handler, key, refused in self.database.read(_OLDEST, {}):
            app = app.removesuffix(FLOW).removesuffix(DEPENDENT).removesuffix(GROUP)
            alike.setdefault((app, refused is not None), []).append((number, handler, key, refused))
        for (app, is_refused), some in alike.items():
            number, handler, key, refused = some[0]
            is_ours = app == self._app
            if is_ours or not is_refused:  # another application's cluster reports its own refused rows
                why = first_line(f"{handler}: {refused}") if is_refused else ""
                yield OutboxRows(app, len(some), f"{number} {zlib.crc32(key.encode())}", is_ours, why)

    def numbers(self, is_apart: bool = False) -> tuple[int, int] | None:
        """Returns the lowest and the highest number of the rows that wait to be moved. ``is_apart``: as in
        ``UserDatabase.read``."""
        ((lowest, highest),) = self.database.read(_ENDS, self._wanted, is_apart)
        return None if lowest is None else (lowest, highest)

    def last_number_of(self, keys: Sequence[str]) -> int | None:
        """Returns the highest number of the rows with these keys that wait to be moved."""
        numbers = []
        for names, given in _in_groups(keys):
            query = f"SELECT max(number) FROM {TABLE} WHERE {_WANTED} AND task_key IN ({names})"
            ((number,),) = self.database.read(query, self._wanted | given, is_apart=True)
            if number is not None:
                numbers.append(number)
        return max(numbers, default=None)

    def find(self, task_id: str, key: str | None) -> StoredRow | None:
        """Returns the first row of a task. The table has no ids, so without ``key`` this reads all keys. But the
        table is almost empty while a cluster answers."""
        where, given = ("WHERE task_key = :key", {"key": key}) if key else ("", {})
        for number, queue, its_key in self.database.read(_KEYS.format(where), given, is_apart=True):
            if id_of_key(queue, its_key) == task_id:
                for values in self.database.read(_ROW, {"number": number, "key": its_key}, is_apart=True):
                    row = StoredRow(*values)
                    return row._replace(refused=None) if OLD_SIZE_REFUSAL in (row.refused or "") else row
        return None

    def refusals(self, handler: str, queue: str, key: str, body: str) -> list[str]:
        """Returns why the cluster has refused each row of this task; "" for a row that waits."""
        rows = self.database.read(_ALIKE, {"key": key, "queue": queue, "handler": handler}, is_apart=True)
        reasons = [refused or "" for text, refused in rows if body in text]
        return ["" if OLD_SIZE_REFUSAL in each else each for each in reasons]


def _drop(execute: Execute, rows: Sequence[StoredRow]) -> None:
    drop_rows(execute, [(row.number, row.task_key) for row in rows])


def _keep(execute: Execute, rows: Sequence[StoredRow], refused: Mapping[int, str]) -> None:
    for row in rows:
        if (reason := refused.get(row.number)) is not None:
            _log.error("the outbox keeps a task of %s that cannot be submitted: %s", row.handler, reason)
            execute(_insert(StoredRow._fields), row._replace(refused=reason)._asdict())


@contextmanager
def _alone(path: str | None) -> Iterator[bool]:
    """Yields False if another process is moving rows of this SQLite file. Both would store the same tasks."""
    if path is None:
        yield True
        return
    with open(f"{path}-outbox", "a") as file:
        if not try_lock(file.fileno()):
            yield False
            return
        try:
            yield True
        finally:
            # Closing the file is not enough: a process that a handler has forked meanwhile has it open, too.
            unlock(file.fileno())
