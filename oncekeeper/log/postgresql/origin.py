"""The test for "this database went back, or is a copy". It runs in the database, so all processes get one answer.

The answer is a name, the *origin*. It stays through all routine work, and changes when a sign says that tasks may
have run elsewhere since. Each row of the ledger has it (oncekeeper/diskless/ledger_tables.py), and each
program asks for it before its first submit. So the new origin knows where the log ended when it began.

``CAUSES`` lists the signs. All but the first two can change only while the server is down, so they are read once
after each start. Nothing tells a copy of the files on the same port from a restart, or from a crash. Therefore ids
leap over the time in which nobody wrote, after each start of the server.
"""

from __future__ import annotations

from contextlib import nullcontext
from typing import Final, NamedTuple

from oncekeeper.log.delay_table import OFFSETS, SHIFT
from oncekeeper.log.former_data import SKEW_MS, FormerData
from oncekeeper.log.postgresql.connection import Connection
from oncekeeper.log.tables.retention import LIFE_MARK

CAUSES: Final = {
    "rows": "its rows were loaded from a dump, or by logical replication",
    "database": "it was made from a template",
    "server": "its files are on another server",
    "branch": "it is another branch",
    "timeline": "it was promoted, or restored to a point in time",
    "backup": "it was started from a base backup",
    "port": "its server has another port",
    "word": "a person or a container has said that it went back",
}
IDS_A_MS: Final = 64
"""More ids than containers give out on average. It is far below the rate of a recovery's leap, so that a recovery
always leaps further."""

_NOW_MS = "(extract(epoch FROM clock_timestamp()) * 1000)::bigint"
_DATABASE = "(SELECT oid FROM pg_database WHERE datname = current_database())"
_WRITES = "PERFORM set_config('oncekeeper.writes_origin', 'on', true)"
_ENDS = (
    'ARRAY(SELECT "end" - (SELECT coalesce(sum(count), 0)::bigint FROM {schema}.batches'
    f" WHERE first_id = {LIFE_MARK} AND place >> {SHIFT} = partition)"
    " FROM {schema}.partitions ORDER BY partition)"
)
"""How many tasks each partition has ever got. Unlike its end, that is the same in each life of the log."""
_LAST_STORED_MS = (
    f"(SELECT max((SELECT stored_ms FROM {{schema}}.batches WHERE place >= partition::bigint << {SHIFT}"
    f" AND place < (partition + 1)::bigint << {SHIFT} AND stored_ms > 0 ORDER BY place DESC LIMIT 1))"
    " FROM {schema}.partitions)"
)

# All objects may exist: `pg_restore --clean` of a dump of version 1 leaves them, and the migration runs again.
SCHEMA: Final = f"""
-- It only claims to be immutable. A dump has no generated columns, so loading a row calls it again. Rewriting the
-- table does not. Logical replication goes on after it has loaded the row, so that time would say nothing.
CREATE OR REPLACE FUNCTION {{schema}}.ledger_loaded_at(origin text) RETURNS timestamptz
LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
    RETURN CASE WHEN current_setting('oncekeeper.writes_origin', true) = 'on' THEN NULL
        WHEN current_setting('session_replication_role') = 'replica' THEN 'infinity' ELSE clock_timestamp() END;
END $$;

CREATE TABLE IF NOT EXISTS {{schema}}.ledger_origins (
    is_present boolean PRIMARY KEY DEFAULT true CHECK (is_present),
    name text NOT NULL,
    loaded_at timestamptz GENERATED ALWAYS AS ({{schema}}.ledger_loaded_at(name)) STORED,
    -- How this origin began.
    cause text NOT NULL DEFAULT '',
    noticed_ms bigint NOT NULL DEFAULT {_NOW_MS},
    written_ms bigint NOT NULL DEFAULT {_NOW_MS},  -- the data of the former origin is older than this
    after_row bigint,  -- the last row of the ledger
    ends bigint[],
    -- The last look at the server.
    looked_ms bigint NOT NULL DEFAULT {_NOW_MS},
    server_start timestamptz,
    database_oid oid,
    file text,  -- of this table. Its path has the database's oid, and is much quicker to get
    signs jsonb NOT NULL DEFAULT jsonb_build_object(),
    -- Ids have yet to leap over this much time, and have last leapt to this id.
    silent_ms bigint NOT NULL DEFAULT 0,
    first_id bigint NOT NULL DEFAULT 0
);

-- Leaves out the signs that this server or this user lacks.
CREATE OR REPLACE FUNCTION {{schema}}.ledger_signs() RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
    signs jsonb := jsonb_build_object(
        'version', current_setting('server_version_num')::integer / 10000,
        'port', current_setting('port'),
        'branch', current_setting('neon.timeline_id', true));
BEGIN
    BEGIN
        signs := signs || jsonb_build_object('server', (pg_control_system()).system_identifier::text);
    EXCEPTION WHEN insufficient_privilege OR feature_not_supported OR undefined_function THEN
        NULL;
    END;
    BEGIN
        signs := signs || jsonb_build_object('timeline', left(pg_walfile_name(pg_current_wal_lsn()), 8));
    EXCEPTION WHEN insufficient_privilege OR feature_not_supported OR object_not_in_prerequisite_state THEN
        NULL;
    END;
    BEGIN
        -- A base backup ends by closing its file of the write-ahead log. So its replay ends between two files.
        IF mod(pg_last_wal_replay_lsn() - '0/0', pg_size_bytes(current_setting('wal_segment_size'))) = 0 THEN
            signs := signs || jsonb_build_object('backup', pg_last_wal_replay_lsn()::text);
        END IF;
    EXCEPTION WHEN insufficient_privilege OR feature_not_supported THEN
        NULL;
    END;
    RETURN jsonb_strip_nulls(signs);
END $$;

-- Reads all signs, and returns the origin. Also begins a new one if the present one has the name went_back.
CREATE OR REPLACE FUNCTION {{schema}}.ledger_look(went_back text) RETURNS text LANGUAGE plpgsql SET jit = off AS $$
DECLARE
    one {{schema}}.ledger_origins;
    last {{schema}}.ledger_rows;
    found_signs jsonb := {{schema}}.ledger_signs();
    found_cause text;
    written timestamptz := clock_timestamp();
BEGIN
    {_WRITES};
    INSERT INTO {{schema}}.ledger_origins (name) VALUES ('') ON CONFLICT DO NOTHING;
    SELECT * INTO one FROM {{schema}}.ledger_origins FOR UPDATE;
    SELECT * INTO last FROM {{schema}}.ledger_rows ORDER BY number DESC LIMIT 1;
    IF one.name = '' OR one.loaded_at IS NOT NULL THEN
        found_cause := 'rows';
        written := least(written, one.loaded_at);
    ELSIF one.signs -> 'version' <> found_signs -> 'version' THEN
        NULL;  -- only pg_upgrade gives the same files to another version, and it needs a clean stop
    ELSIF one.database_oid <> {_DATABASE} THEN
        found_cause := 'database';
    ELSE
        SELECT sign INTO found_cause
            FROM unnest(ARRAY['server', 'branch', 'timeline', 'backup', 'port']) WITH ORDINALITY AS s (sign, rank)
            WHERE one.signs -> sign <> found_signs -> sign ORDER BY rank LIMIT 1;
        IF found_cause IS NOT NULL THEN
            written := greatest(pg_postmaster_start_time(), pg_last_xact_replay_timestamp());
        END IF;
    END IF;
    -- A sign goes first, because it tells the time better.
    IF found_cause IS NULL AND one.name = went_back THEN
        found_cause := 'word';
        -- If no container has written since the server's start, the files went back before that.
        IF pg_postmaster_start_time() > to_timestamp(last.at_ms / 1000.0) THEN
            written := pg_postmaster_start_time();
        END IF;
    END IF;
    IF found_cause IS NOT NULL THEN
        -- Readers add the skew of programs' clocks. That is needed only behind the newest data, and would make the
        -- first new task look old. A task that the log has deleted is older than the ledger's last row. Nothing
        -- but the data says when a template was made.
        written := least(written, greatest(to_timestamp(greatest(last.at_ms, {_LAST_STORED_MS}) / 1000.0),
            CASE WHEN found_cause <> 'database' THEN written - interval '{SKEW_MS} ms' END));
        one.name := md5(clock_timestamp()::text || random());
        UPDATE {{schema}}.ledger_origins SET name = one.name, cause = found_cause, noticed_ms = {_NOW_MS},
            written_ms = extract(epoch FROM written) * 1000, after_row = last.number, ends = {_ENDS};
    END IF;
    IF one.server_start <> pg_postmaster_start_time() THEN
        one.silent_ms := one.silent_ms + greatest(0, {_NOW_MS} - greatest(last.at_ms, one.looked_ms));
    END IF;
    UPDATE {{schema}}.ledger_origins SET looked_ms = {_NOW_MS}, silent_ms = one.silent_ms,
        server_start = pg_postmaster_start_time(), database_oid = {_DATABASE},
        file = pg_relation_filepath(tableoid),
        signs = jsonb_build_object('backup', '') || signs || found_signs;
    RETURN one.name;
END $$;

-- Returns the id below which a ledger that has allocated so many must give out no more.
CREATE OR REPLACE FUNCTION {{schema}}.ledger_first_id(allocated bigint) RETURNS bigint LANGUAGE plpgsql AS $$
BEGIN
    PERFORM {{schema}}.ledger_origin();
    {_WRITES};
    UPDATE {{schema}}.ledger_origins SET first_id = greatest(first_id, allocated) + silent_ms * {IDS_A_MS},
        silent_ms = 0 WHERE silent_ms > 0 AND loaded_at IS NULL;
    RETURN (SELECT first_id FROM {{schema}}.ledger_origins);
END $$;

-- The first origin has the name that the test of version 1 gives, so that an upgrade changes nothing. Appends
-- wait meanwhile, because one that had begun the old test would fail.
DO $$
BEGIN
    PERFORM pg_advisory_xact_lock(1818584167, '{{schema}}.ledger_rows'::regclass::oid::integer);
    {_WRITES};
    INSERT INTO {{schema}}.ledger_origins (name) VALUES ({{schema}}.ledger_origin())
        ON CONFLICT (is_present) DO UPDATE SET name = '';
    PERFORM {{schema}}.ledger_look(NULL);
END $$;

CREATE OR REPLACE FUNCTION {{schema}}.ledger_origin() RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    present text;
BEGIN
    SELECT name INTO present FROM {{schema}}.ledger_origins WHERE is_present AND loaded_at IS NULL
        AND server_start = pg_postmaster_start_time() AND file = pg_relation_filepath(tableoid);
    IF NOT FOUND THEN
        present := {{schema}}.ledger_look(NULL);
    END IF;
    RETURN present;
END $$;

DROP MATERIALIZED VIEW IF EXISTS {{schema}}.ledger_copy;
"""
WENT_BACK: Final = "SELECT {}.ledger_look(?::text)"
"""Begins a new origin, if the present one has this name."""


class PresentOrigin(NamedTuple):
    name: str
    cause: str
    """A key of CAUSES; "" for the first origin."""
    has_new_tasks: bool


def follow_origin(connection: Connection) -> str:
    """Returns the name of the origin. Raises psycopg.Error, like the other functions."""
    return str(_write(connection, "SELECT {}.ledger_origin()"))


def leave_origin(connection: Connection, name: str) -> None:
    _write(connection, WENT_BACK, name)


def first_id(connection: Connection, allocated: int) -> int:
    """Returns the lowest id that no future of this database that was lost unnoticed can have given out."""
    return int(str(_write(connection, "SELECT {}.ledger_first_id(?::bigint)", allocated)))


def _write(connection: Connection, statement: str, *values: object) -> object:
    # Without a transaction, a paused process holds no lock.
    with connection.transaction() if connection.has_other_isolation else nullcontext():
        return connection.execute(statement.format(f'"{connection.schema}"'), values).fetchall()[0][0]


def read_origin(connection: Connection) -> PresentOrigin:
    follow_origin(connection)
    statement = f"SELECT name, cause, coalesce(ends <> {_ENDS}, false) FROM {{schema}}.ledger_origins"
    return PresentOrigin(*connection.execute(statement.format(schema=f'"{connection.schema}"')).fetchall()[0])


def read_beginning(connection: Connection) -> tuple[str, int]:
    """Returns why the present origin began, in words, and the time of the ledger's last row before it, or 0."""
    # A copy of the files shows no sign, so containers may have written into it before one of them noticed.
    statement = (
        "SELECT cause, coalesce(least((SELECT at_ms FROM {0}.ledger_rows WHERE number = after_row),"
        " (SELECT max(at_ms) FROM {0}.ledger_rows WHERE cause = 'word' AND at_ms > 0"
        " AND at_ms < extract(epoch FROM pg_postmaster_start_time()) * 1000)), 0) FROM {0}.ledger_origins"
    )
    ((cause, row_ms),) = connection.execute(statement.format(f'"{connection.schema}"')).fetchall()
    return CAUSES.get(cause, ""), row_ms


def read_former_data(connection: Connection, name: str) -> FormerData | None:
    """Returns None unless this is the present origin, and it began with the tables as they are now."""
    schema = f'"{connection.schema}"'
    found = connection.execute(
        "SELECT ends, written_ms, noticed_ms, (SELECT value FROM meta WHERE name = 'life'),"
        f" ARRAY(SELECT ARRAY[place, count] FROM batches WHERE first_id = {LIFE_MARK} ORDER BY place)"
        f" FROM {schema}.ledger_origins WHERE name = ? AND cardinality(ends) = (SELECT count(*) FROM partitions)"
        f" AND name = (SELECT origin FROM {schema}.ledger_rows WHERE number = after_row + 1)",
        (name,),
    ).fetchone()
    if found is None:
        return None
    counts, written_ms, noticed_ms, life, marks = found
    ends = dict(enumerate(counts))
    for place, count in marks:  # each life has moved up all that was at or above its mark
        if place & OFFSETS <= ends[place >> SHIFT]:
            ends[place >> SHIFT] += count
    ((submitted_ms,),) = connection.execute(
        f"SELECT min((SELECT stored_ms FROM batches WHERE place >= start AND place <= start | {OFFSETS}"
        " AND stored_ms > 0 ORDER BY place LIMIT 1)) FROM unnest(?::bigint[]) start",
        ([partition << SHIFT | end for partition, end in ends.items()],),
    ).fetchall()
    return FormerData(ends, life, written_ms, noticed_ms, submitted_ms)
