"""Appends new tasks in one round trip: the server chooses their places, and looks for their keys.

So the partitions are locked only while the server works, however far away the program is. If the log knows a key,
or has begun a new life, nothing is stored, and the caller takes the general way (oncekeeper/log/tables/log.py).

Several rows are sent as one array for each column, so that the server needs one plan for any number of rows.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from functools import cache
from typing import Final

from oncekeeper.log.delay_table import SHIFT
from oncekeeper.log.port import Appended
from oncekeeper.log.postgresql.connection import LOCK_S, Connection, SentStatement
from oncekeeper.log.postgresql.lives import STANDS
from oncekeeper.log.run_port import PageWrite
from oncekeeper.log.tables.log import Piece

ROWS_MAX: Final = 256
BYTES_MAX: Final = 1 << 20
"""Of several rows. More would take longer to copy into an array than a round trip takes."""
_LOCK = "SELECT p.partition FROM partitions p WHERE p.partition = ANY(?) ORDER BY p.partition FOR UPDATE"
_LOCK_LIMIT = f"set_config('lock_timeout', '{LOCK_S * 1000:.0f}', true) <> '' AND "
# With ORDER BY, a plan that was made for an empty table uses the index, too.
_PUT_PAGE = (
    f"WITH put AS (INSERT INTO aside SELECT ?1, ?2, ?3, ?4, ?5, ?6 WHERE {_LOCK_LIMIT}"
    "(SELECT a.id FROM aside a WHERE a.id >= ?7 ORDER BY a.id LIMIT 1) = ?7"
    " ON CONFLICT (id, kind) DO NOTHING RETURNING 1) SELECT * FROM put"
)


def is_quick(pieces: Sequence[Piece]) -> bool:
    if len(pieces) > 1 and (len(pieces) > ROWS_MAX or sum([len(piece[3]) for piece in pieces]) > BYTES_MAX):
        return False
    return all(len(batch.ids.keys) == 1 or not (batch.ids.keys or batch.due_ms) for _, batch, _, _ in pieces)


def send(
    connection: Connection, pieces: Sequence[Piece], locks: Collection[int], life: str, stored_ms: int
) -> SentStatement:
    """Returns a statement whose rows have each partition and its former end. Without a row, nothing was stored."""
    has_keys = False
    added = dict[int, int]()
    rows = []
    for partition, batch, crc, message in pieces:
        at = added.get(partition, 0)
        count = len(batch.bodies)
        keys = batch.ids.keys
        added[partition] = at + count
        first_id, key = (0, keys[0]) if keys else (batch.ids.runs[0][0], b"")
        rows.append((partition, at, count, first_id, key, crc, message))
        has_keys = has_keys or bool(keys)
    # A statement does not see what is committed while it waits, so the one that looks for keys must not wait. And
    # an UPDATE locks its rows in any order, which could cause a deadlock.
    if has_keys or len(added) > 1:
        connection.execute(_LOCK, (tuple(locks),))
    values = rows[0] if len(rows) == 1 else (*zip(*rows, strict=True), tuple(added), tuple(added.values()))
    return connection.execute(_statement(len(rows) == 1, has_keys), (*values, life, stored_ms))


def commit_single(connection: Connection, piece: Piece, life: str, stored_ms: int) -> list[tuple[int, int]]:
    """Does ``send`` for one row without a key, as a transaction of its own. Returns the statement's rows."""
    partition, batch, crc, message = piece
    values = partition, 0, len(batch.bodies), batch.ids.runs[0][0], b"", crc, message, life, stored_ms
    return connection.commit_one(_statement(True, False, _LOCK_LIMIT), values)


def is_bare_page(write: PageWrite) -> bool:
    """Such are the pages of a workflow's inline steps."""
    return write.page is not None and bool(write.follows) and write.summary is None and not write.batches


def commit_page(connection: Connection, row: Sequence[object], follows: bytes) -> bool:
    """Stores a bare page, as a transaction of its own. Returns whether it was the next one."""
    return bool(connection.commit_one(_PUT_PAGE, (*row, follows)))


def places(pieces: Sequence[Piece], former_ends: Mapping[int, int]) -> list[Appended]:
    ends = dict(former_ends)
    appended = []
    for partition, batch, _, _ in pieces:
        appended.append(Appended(partition, ends[partition], len(batch.bodies)))
        ends[partition] += len(batch.bodies)
    return appended


@cache
def _statement(is_single: bool, has_keys: bool, first: str = "") -> str:
    columns = "(?1, ?2, ?3, ?4, ?5, ?6, ?7)"
    if is_single:  # arrays would cost the server more time
        rows = f"(VALUES {columns})"
        which = "?1"
        added = "?3"
        life = "?8"
        stored_ms = "?9"
    else:
        rows = f"unnest{columns}"
        which = "ANY(?8)"
        life = "?10"
        stored_ms = "?11"
        added = "?9[array_position(?8, p.partition::bigint)]"
    new = f"{rows} AS new (partition, at, count, first_id, key, crc, message)"
    place = f"new.partition << {SHIFT} | (base + at)"
    placed = f"grown JOIN {new} USING (partition)"
    # With ORDER BY, a plan that was made for an empty table uses the index, too.
    are_new = (
        f" AND NOT EXISTS (SELECT FROM {new}"
        " WHERE (SELECT k.key FROM keys k WHERE k.key >= new.key ORDER BY k.key LIMIT 1) = new.key"
        " OR (SELECT a.id FROM aside a WHERE a.id >= new.key ORDER BY a.id LIMIT 1) = new.key)"
    )
    return (
        f'WITH grown AS (UPDATE partitions p SET "end" = "end" + {added} WHERE p.partition = {which}'
        f" AND (SELECT {first}m.value = {life} AND {STANDS} FROM meta m WHERE m.name = 'life'){are_new * has_keys}"
        f' RETURNING p.partition, "end" - {added} AS base),'
        f" put AS (INSERT INTO batches SELECT {place}, count, CASE key WHEN '' THEN first_id END, {stored_ms},"
        f" crc, message FROM {placed})"
        + f", named AS (INSERT INTO keys SELECT key, {place} FROM {placed} WHERE key <> '')" * has_keys
        + " SELECT partition, base FROM grown"
    )
