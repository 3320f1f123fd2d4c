"""The tables that keep the ledger's list of commands, and its snapshots. raft/stored/postgresql.py uses them.

Rows are only inserted and deleted, never updated. So a long transaction of somebody else does not slow appends
down.

This is version 1, which never changes. Version 2 replaces ``ledger_copy`` and ``ledger_origin``
(oncekeeper/log/postgresql/origin.py).
"""

from __future__ import annotations

from typing import Final

SCHEMA: Final = """
CREATE TABLE {schema}.ledger_rows (
    number bigint PRIMARY KEY,
    mark bigint NOT NULL,  -- random: after a restore, another row may get the same number
    at_ms bigint NOT NULL,
    origin text NOT NULL,
    body bytea NOT NULL
) WITH (autovacuum_vacuum_scale_factor = 0.05);
ALTER TABLE {schema}.ledger_rows ALTER body SET STORAGE EXTERNAL;
INSERT INTO {schema}.ledger_rows VALUES (0, 0, 0, '', '');

CREATE TABLE {schema}.ledger_snapshots (
    number bigint,
    mark bigint,
    part integer,  -- part 0 is written last, and makes the snapshot complete
    body bytea NOT NULL,
    PRIMARY KEY (number, mark, part)
) WITH (autovacuum_vacuum_threshold = 10);
ALTER TABLE {schema}.ledger_snapshots ALTER body SET STORAGE EXTERNAL;

-- A restore from a dump computes this anew. The table's oid is not enough: new servers give out the same oids.
CREATE MATERIALIZED VIEW {schema}.ledger_copy AS SELECT extract(epoch FROM clock_timestamp())::text AS stamp;

-- Changes when the table is restored from a dump, and when a replica or a base backup is promoted.
CREATE FUNCTION {schema}.ledger_origin() RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    place text := '{schema}.ledger_rows'::regclass::oid::text;
BEGIN
    BEGIN
        SELECT stamp INTO STRICT place FROM {schema}.ledger_copy;
    EXCEPTION WHEN object_not_in_prerequisite_state THEN
        NULL;  -- a copy by logical replication leaves the view empty, so the oid must do
    END;
    RETURN place || ' ' || left(pg_walfile_name(pg_current_wal_lsn()), 8);
EXCEPTION WHEN insufficient_privilege OR feature_not_supported OR object_not_in_prerequisite_state THEN
    RETURN place;
END $$;

-- An empty row of format 1, for its origin: a dump may be made before the first container writes.
INSERT INTO {schema}.ledger_rows VALUES (1, 1, 0, {schema}.ledger_origin(), decode('0190', 'hex'));

-- Appends new_body, unless it is NULL. Then returns the rows after the known one, and a last one without a mark,
-- which has the highest number. If the known row is missing, that last one is all: -1 trimmed, -2 lost.
CREATE FUNCTION {schema}.ledger_exchange(known bigint, known_mark bigint, new_mark bigint, new_body bytea)
RETURNS SETOF {schema}.ledger_rows LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
DECLARE
    one {schema}.ledger_rows;
    last {schema}.ledger_rows;
    room bigint := 4194304;
BEGIN
    IF known IS NOT NULL
        AND NOT EXISTS (SELECT FROM {schema}.ledger_rows WHERE number = known AND mark = known_mark) THEN
        SELECT CASE WHEN known < min(number) THEN -1 ELSE -2 END INTO last.number FROM {schema}.ledger_rows;
        RETURN NEXT last;
        RETURN;
    END IF;
    IF new_body IS NULL THEN
        SELECT max(number) INTO last.number FROM {schema}.ledger_rows;
    ELSE
        PERFORM pg_advisory_xact_lock(1818584167, '{schema}.ledger_rows'::regclass::oid::integer);
        INSERT INTO {schema}.ledger_rows
            SELECT max(number) + 1, new_mark, extract(epoch FROM clock_timestamp()) * 1000,
                {schema}.ledger_origin(), new_body
            FROM {schema}.ledger_rows RETURNING number INTO last.number;
        -- The answer is sent under the lock. It must fit into the socket, because the client may be paused.
        room := 16384;
    END IF;
    FOR one IN SELECT * FROM {schema}.ledger_rows
        WHERE number > known AND number <= least(last.number, known + 2000) ORDER BY number
    LOOP
        IF one.mark = new_mark THEN
            one.body := NULL;
        END IF;
        room := room - 80 - coalesce(length(one.body), 0);
        EXIT WHEN room < 0 AND new_body IS NOT NULL;
        RETURN NEXT one;
        EXIT WHEN room < 0;
    END LOOP;
    RETURN NEXT last;
END $$;
"""
