"""Appends new tasks to one partition in one round trip: the server chooses their places, and looks for their keys.

So the partition is locked only while the server works, however far away the program is. If the log knows a key, or
has begun a new life, nothing is stored, and the caller takes the general way (oncekeeper/log/tables/log.py).
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import cache
from typing import Final

from oncekeeper.log.delay_table import SHIFT
from oncekeeper.log.postgresql.connection import Connection, SentStatement
from oncekeeper.log.postgresql.lives import STANDS
from oncekeeper.log.tables.log import Piece

ROWS_MAX: Final = 32
"""The server prepares a statement for each number of rows."""
_LOCK = "SELECT p.partition FROM partitions p WHERE p.partition = ?"


def is_quick(pieces: Sequence[Piece]) -> bool:
    if not 0 < len(pieces) <= ROWS_MAX:
        return False
    first, has_keys = pieces[0][0], bool(pieces[0][1].ids.keys)
    return all(
        partition == first and len(batch.ids.keys) == has_keys and (has_keys or not batch.due_ms)
        for partition, batch, _, _ in pieces
    )


def send(
    connection: Connection, pieces: Sequence[Piece], locks: Collection[int], life: str, stored_ms: int
) -> SentStatement:
    """Returns a statement whose one row has the offset of the first task. Without a row, nothing was stored."""
    has_keys, rows, at = bool(pieces[0][1].ids.keys), list[object](), 0
    for _, batch, crc, message in pieces:
        rows += at, len(batch.bodies), batch.ids.keys[0] if has_keys else batch.ids.runs[0][0], crc, message
        at += len(batch.bodies)
    # A statement does not see what is committed while it waits. So the one that looks for keys must not wait.
    for partition in sorted(locks) if has_keys else ():
        connection.execute(f"{_LOCK} FOR UPDATE", (partition,))
    return connection.execute(_statement(len(pieces), has_keys), (pieces[0][0], at, life, stored_ms, *rows))


@cache
def _statement(count: int, has_keys: bool) -> str:
    kinds = "bigint", "bigint", "bytea" if has_keys else "bigint", "bigint", "bytea"
    rows = (
        ", ".join(f"?{5 + 5 * row + at}::{kind}" for at, kind in enumerate(kinds)) for row in range(count)
    )
    new = f"(VALUES ({'), ('.join(rows)})) AS new (at, count, id, crc, message)"
    # With ORDER BY, a plan that was made for an empty table uses the index, too.
    are_new = (
        f" AND NOT EXISTS (SELECT FROM {new}"
        " WHERE (SELECT key FROM keys WHERE key >= new.id ORDER BY key LIMIT 1) = new.id"
        " OR (SELECT a.id FROM aside a WHERE a.id >= new.id ORDER BY a.id LIMIT 1) = new.id)"
    )
    return (
        'WITH grown AS (UPDATE partitions p SET "end" = "end" + ?2 FROM meta m'
        f" WHERE p.partition = ?1 AND m.name = 'life' AND m.value = ?3 AND {STANDS}{are_new * has_keys}"
        f' RETURNING "end" - ?2 AS base, p.partition::bigint << {SHIFT} | ("end" - ?2) AS place),'
        f" put AS (INSERT INTO batches SELECT place + at, count, {'NULL' if has_keys else 'id'}, ?4, crc, message"
        f" FROM grown, {new})"
        + f", named AS (INSERT INTO keys SELECT id, place + at FROM grown, {new})" * has_keys
        + " SELECT base FROM grown"
    )
