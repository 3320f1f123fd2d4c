"""What happens to the log if PostgreSQL was restarted, or if another server took its place.

PostgreSQL may then lack its last commits: a replica that was behind was promoted, or an old backup was restored. So
offsets could be given out a second time. A node that has read up to offset 1,000 would never see new tasks at 990,
and what it still wants to commit or delete would hit tasks that it does not know.

Therefore each start of the server, and each copy of the tables, begins a new *life* of the log. That is only a
precaution: oncekeeper/log/postgresql/origin.py decides whether the database went back. Before anybody writes, all
tasks that are not committed yet are moved up, together with the ends and the committed positions. So everything
that nodes remember of former lives lies below the committed positions, where it does no harm:

- A node that continues from its old offset finds a mark (a row without a message), which says that there is nothing
  more up to the new place of the first task that is not committed. So the node reads all of these tasks again. The
  ledger knows which of them have run, or are running.
- A position that is committed late is lower than the stored one, and is ignored.
- Delayed tasks that are deferred late are ignored, too, because they are read again.

The marks also tell where the log ended, and so how many tasks PostgreSQL has lost.

The origin cannot take the place of the life. It must stay the same through a restart, because a new one may put
tasks in doubt, and only the tables of containers have one.
"""

from __future__ import annotations

import threading
from bisect import bisect_right
from collections.abc import Mapping
from pathlib import Path

import msgspec

from oncekeeper.errors import LogUnusable
from oncekeeper.log.delay_table import OFFSETS, SHIFT
from oncekeeper.log.postgresql.connection import Connection
from oncekeeper.log.postgresql.origin import follow_origin
from oncekeeper.log.tables.retention import LIFE_MARK
from oncekeeper.message.formats import after_format_line

LIVES_FORMAT = 1
LIFE_OFFSETS = 10_000_000
"""A new life begins this much above the end of the former one. There is room for about 1.7 million lives."""

_SERVER = "m.tableoid::text || ' ' || extract(epoch FROM pg_postmaster_start_time())::text || ' '"
"""This text changes when the server is started, and when the table ``meta`` (m) is restored."""
_DATABASE = "rtrim(pg_relation_filepath(m.tableoid), '0123456789')"
"""The folder of the table. Its name has the database's oid, and is much quicker to get."""
LIFE = (
    f"{_SERVER} || extract(epoch FROM clock_timestamp())::text"
    f" || ' ' || (txid_current() & 4294967295) || {_DATABASE}"
)
_STAMP = f"m.xmin::text || {_DATABASE}"
"""What the fourth word of a life must be. It changes when the row is loaded from a dump, or the database copied."""
STANDS = (
    f"starts_with(m.value, {_SERVER}) AND {_STAMP} = coalesce(nullif(split_part(m.value, ' ', 4), ''),"
    " (SELECT s.value FROM meta s WHERE s.name = 'life_stamp'), '')"
)
"""Whether the life in this row of ``meta`` began in this database, on the server as it runs now, and the row was
not loaded since. Every write tests it, because a pooler keeps a connection while another database takes the place
of this one. So it must be false wherever the origin can have changed. A life that a release before 0.4.0 began
has no fourth word, so the row ``life_stamp`` has it instead (``_stamp_old_life``)."""
VERSION = "tables"
"""``meta`` has this row from version 2 of the containers' tables on, which have an origin."""


class Seen:
    """The highest end of each partition that a process has seen, and in which life. All its connections share it.

    The log may be shorter than these ends, with or without a new life. A server that was away for long lacks whole
    lives, and a virtual machine can be reset to a snapshot while it runs. The first process that notices this
    begins another life."""

    def __init__(self) -> None:
        self.life = ""
        self.ends: dict[int, int] = {}
        self.lock = threading.Lock()

    def copy(self) -> dict[int, int]:
        with self.lock:
            return dict(self.ends)

    def see(self, ends: Mapping[int, int]) -> None:
        with self.lock:
            for partition, end in ends.items():
                self.ends[partition] = max(end, self.ends.get(partition, 0))


class Lives:
    """The present life of the log, and where the earlier ones have ended."""

    def __init__(self, life: str, rows: list[tuple[int, int, int]]) -> None:
        """``rows``: (place, count, the place at which the partition ended), by place."""
        self.life = life
        self._places = [place for place, _, _ in rows]
        self._rows = rows

    def is_past(self, place: int) -> bool:
        """Whether the place belongs to an earlier life, and the task that was there has another place now."""
        at = bisect_right(self._places, place) - 1
        return at >= 0 and place < self._rows[at][0] + self._rows[at][1]

    @property
    def bases(self) -> dict[int, int]:
        """The offset at which each partition began the present life. Leaves out partitions in their first life."""
        return {place >> SHIFT: (place + count) & OFFSETS for place, count, _ in self._rows}

    def lost(self, former: Lives, ends: Mapping[int, int]) -> int:
        """Returns how many tasks are gone, if the partitions had these ends when ``former`` was the present
        life."""
        tasks = 0
        for partition, end in ends.items():
            known = former._of(partition)
            rows = self._of(partition)
            at = next((at for at, row in enumerate(rows) if row not in known), None)
            if at is not None:
                then = (partition << SHIFT | end) - sum(count for _, count, _ in known)
                tasks += max(0, then - (rows[at][2] - sum(count for _, count, _ in rows[:at])))
        return tasks

    def _of(self, partition: int) -> list[tuple[int, int, int]]:
        return [row for row in self._rows if row[0] >> SHIFT == partition]

    def write(self, file: Path, ends: Mapping[int, int]) -> None:
        """Remembers the log for the next start of this process. The file is not synced, because it only serves to
        tell people of losses."""
        fresh = file.with_suffix(".new")
        fresh.write_bytes(msgspec.json.encode((self.life, self._rows, dict(ends))))
        fresh.replace(file)


def read_lives(file: Path) -> tuple[Lives, dict[int, int]]:
    """Returns what ``Lives.write`` has written, or the marks of no log. Raises LogUnusable if the file is newer."""
    try:
        text = after_format_line(file.read_text("utf-8", "replace"), LIVES_FORMAT)
        kept = msgspec.json.decode(text, type=tuple[str, list[tuple[int, int, int]], dict[int, int]])
    except OSError, msgspec.DecodeError:
        return Lives("", []), {}  # the file is not synced, so a power cut may have damaged it
    except ValueError as error:
        raise LogUnusable(
            f"{file}: {error}. Or delete the file: it only serves to tell of lost tasks"
        ) from None
    return Lives(kept[0], kept[1]), kept[2]


def is_short(ends: Mapping[int, int], seen: Mapping[int, int]) -> bool:
    """Whether a partition ends before the offset up to which it was seen."""
    return any(ends.get(partition, 0) < end for partition, end in seen.items())


def follow_life(connection: Connection, seen: Seen) -> Lives:
    """Returns the marks of the present life. Begins a new one if the server was started since the last one began.
    Raises psycopg.Error."""
    with seen.lock:
        while True:
            # Read the life before the marks: if a new life begins in between, the next write notices it.
            ((life, stands, has_origin),) = connection.execute(
                f"SELECT value, {STANDS}, EXISTS (SELECT FROM meta WHERE name = '{VERSION}')"
                " FROM meta m WHERE name = 'life'"
            ).fetchall()
            if has_origin:
                follow_origin(connection)  # before our first task, which then cannot have run elsewhere
            elif not stands and not seen.life:
                stands = _stamp_old_life(connection, life)
            rows = connection.execute(
                "SELECT place, count, crc FROM batches WHERE first_id = ? ORDER BY place", (LIFE_MARK,)
            )
            marks = Lives(life, rows.fetchall())
            ends = marks.bases
            if life == seen.life:
                ends = dict(connection.execute('SELECT partition, "end" FROM partitions').fetchall())
            if stands and not is_short(ends, seen.ends):
                seen.life = life
                return marks
            with connection.patient(), connection.transaction():
                _begin(connection, life, seen.ends)


def _stamp_old_life(connection: Connection, life: str) -> bool:
    """Lets an older release's life go on, unless it was stamped elsewhere. Returns whether it stands.

    During an upgrade, old nodes still work in that life. Beginning another would move the tasks that they are
    reading. And they would answer it with a life of their own, which lacks the stamp again, and so on. The stamp
    has its own row, because any change of the life's text is a new life to them."""
    with connection.transaction():
        connection.execute(
            f"INSERT INTO meta SELECT 'life_stamp', {_STAMP} FROM meta m"
            " WHERE name = 'life' AND split_part(m.value, ' ', 4) = '' ON CONFLICT DO NOTHING"
        )
    found = connection.execute(f"SELECT value, {STANDS} FROM meta m WHERE name = 'life'").fetchall()
    return found == [(life, True)]


def _begin(connection: Connection, former: str, ends: Mapping[int, int]) -> None:
    """Begins a life that is above these ends, unless another process was faster."""
    # The user's own limits may be too short for millions of rows.
    for limit in ("statement_timeout", "lock_timeout"):
        connection.execute(f"SET LOCAL {limit} = 0")
    # The order of the locks is that of all writers: first the life, then the partitions.
    ((life,),) = connection.execute("SELECT value FROM meta WHERE name = 'life' FOR UPDATE").fetchall()
    if life != former:
        return
    partitions = connection.execute(
        'SELECT partition, "end", committed FROM partitions ORDER BY partition FOR UPDATE'
    ).fetchall()
    for partition, end, committed in partitions:
        low = partition << SHIFT
        # A batch that is committed in part moves as a whole.
        ((first,),) = connection.execute(
            "SELECT coalesce(min(place), ?) FROM batches WHERE place >= coalesce("
            " (SELECT max(place) FROM batches WHERE place >= ? AND place <= ?), ?)"
            " AND place + count > ? AND place < ?",
            (low | committed, low, low | committed, low, low | committed, low | end),
        ).fetchall()
        up = (low | max(end, ends.get(partition, 0))) - first + LIFE_OFFSETS
        for table in ("batches", "keys", "delayed"):
            connection.execute(
                f"UPDATE {table} SET place = place + ? WHERE place >= ? AND place < ?",
                (up, first, low | end),
            )
        connection.execute(
            "INSERT INTO batches VALUES (?, ?, ?, 0, ?, ?)", (first, up, LIFE_MARK, low | end, b"")
        )
        connection.execute(
            'UPDATE partitions SET "end" = ?, committed = ? WHERE partition = ?',
            (end + up, committed + up, partition),
        )
    begin_life(connection)


def begin_life(connection: Connection) -> None:
    connection.execute(f"UPDATE meta AS m SET value = {LIFE} WHERE name = 'life'")
