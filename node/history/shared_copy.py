"""Writes the rows of a container into the history in PostgreSQL (node/history/shared.py), and trims that."""

from __future__ import annotations

import secrets
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import msgspec
from msgspec.structs import astuple, replace

from oncekeeper.encryption.keyring import KeyRing
from oncekeeper.node.history import postgres_copy
from oncekeeper.node.history.history_file import OUTPUTS_KEPT
from oncekeeper.node.history.model import Attempt, EventKind, RecordedEvent, TaskOutput
from oncekeeper.node.history.postgres import HistoryConnection, storable
from oncekeeper.node.history.sealed_texts import SealedTexts
from oncekeeper.node.history.sums import MINUTE_MS, PERIODS, Sum, SumKey

_ADD_SUMS = (
    f"INSERT INTO task_sums AS s VALUES (%s{', %s' * 12}) ON CONFLICT (step_ms, at_ms, node, queue, handler)"
    " DO UPDATE SET waited_ms_max = greatest(s.waited_ms_max, excluded.waited_ms_max)"
    + "".join(f", {name} = s.{name} + excluded.{name}" for name in Sum.__struct_fields__[:-1])
)


class Shipment(msgspec.Struct):
    attempts: list[Attempt] = []
    events: list[RecordedEvent] = []
    outputs: list[TaskOutput] = []
    last_row: int = 0  # in the container's file
    size: int = 0  # of the results and tracebacks

    def __len__(self) -> int:
        return len(self.attempts) + len(self.events) + len(self.outputs)


class SharedCopy:
    """Writes each shipment once. The table ``lives`` counts them, in the same transaction."""

    def __init__(self, node: str, ring: KeyRing) -> None:
        self._node = node
        self._texts = SealedTexts(ring)
        self._life = secrets.randbits(63)
        self._written = 0
        self._weeks: set[int] = set()
        self._has_failed = False

    def write(self, db: HistoryConnection, rows: Shipment) -> None:
        """Raises psycopg.Error. Then call it again with the same rows."""
        after = self._written
        if self._has_failed:  # the last try may have been committed, or the database may have gone back
            after = postgres_copy.copied(db, self._life) or 0
            self._weeks = set()
        self._has_failed = True
        if after <= self._written:
            self._write(db, rows, after)
        self._written += 1
        self._has_failed = False

    def _write(self, db: HistoryConnection, rows: Shipment, after: int) -> None:
        times = {each.ended_ms for each in rows.attempts} | {each.at_ms for each in rows.events}
        if missing := set(map(postgres_copy.week_of, times)) - self._weeks:
            postgres_copy.make_partitions(db, missing)
            self._weeks |= missing
        _write_decisions(db, rows.events)
        seal = self._texts.seal_bytes
        encode = msgspec.msgpack.encode
        with db.ours(), db.cursor() as cursor:
            postgres_copy.write_rows(cursor, rows.attempts, rows.events, self._texts)
            if rows.attempts:
                cursor.executemany(_ADD_SUMS.encode(), self._sums(rows.attempts))
            if rows.outputs:
                cursor.executemany(
                    "INSERT INTO task_outputs VALUES (DEFAULT, %s, %s, %s, %s, %s, %s)",
                    [
                        (o.task, o.at_ms, self._node, o.fence, o.attempt, seal(encode(o.lines)))
                        for o in rows.outputs
                    ],
                )
                _delete(db, "task_outputs", f"id <= (SELECT max(id) FROM task_outputs) - {OUTPUTS_KEPT}")
            postgres_copy.note_copied(cursor, self._life, self._node, after, self._written + 1)

    def _sums(self, attempts: Sequence[Attempt]) -> list[tuple[Any, ...]]:
        minutes: defaultdict[SumKey, Sum] = defaultdict(Sum)
        for one in attempts:
            minutes[one.ended_ms - one.ended_ms % MINUTE_MS, one.queue, one.handler].count(one)
        return [
            (step_ms, at_ms - at_ms % step_ms, self._node, storable(queue), storable(handler), *astuple(each))
            for (at_ms, queue, handler), each in minutes.items()
            for step_ms, _ in PERIODS.values()
        ]


def _write_decisions(db: HistoryConnection, events: Sequence[RecordedEvent]) -> None:
    """Every container writes the same rows. So this is one statement outside of a transaction, which a paused
    container cannot keep open."""
    rows = [
        (
            int(e.kind),
            e.index,
            e.number,
            e.what,
            e.at_ms,
            len(e.ids),
            msgspec.msgpack.encode(replace(e, reason="")),
        )
        for e in events
        if e.kind in (EventKind.CANCELLED, EventKind.RESOLVED)
    ]
    if rows:
        db.execute(
            f'INSERT INTO "{db.schema}".task_decisions SELECT * FROM unnest(%s::int4[], %s::int8[], %s::int4[],'
            " %s::text[], %s::int8[], %s::int8[], %s::bytea[]) ON CONFLICT DO NOTHING".encode(),
            [list(column) for column in zip(*rows, strict=True)],
        )


def trim(db: HistoryConnection, now_ms: int, days: int) -> None:
    """Deletes what no chart shows, and what is older than ``days`` (0: nothing). Raises psycopg.Error."""
    before_ms = now_ms - days * postgres_copy.DAY_MS if days else 0
    with db.ours():
        for period in PERIODS.values():
            first_ms = period.first_ms(now_ms) - period.step_ms
            _delete(db, "task_sums", f"step_ms = {period.step_ms} AND at_ms < {first_ms}")
        for table in ("task_outputs", "task_decisions"):
            _delete(db, table, f"at_ms < {before_ms}")
        _delete(db, "lives", f"at < to_timestamp({before_ms / 1000})")
    if days and postgres_copy.drop_partitions(db, before_ms):
        with db.ours():
            _delete(db, "causes", "NOT EXISTS (SELECT FROM attempts WHERE cause = causes.id)")
    postgres_copy.analyze(db)


def _delete(db: HistoryConnection, table: str, condition: str) -> None:
    """Does not wait for another container that deletes the same rows."""
    chosen = f"SELECT ctid FROM {table} WHERE {condition} FOR UPDATE SKIP LOCKED"
    db.execute(f"DELETE FROM {table} WHERE ctid = ANY(ARRAY({chosen}))".encode())
