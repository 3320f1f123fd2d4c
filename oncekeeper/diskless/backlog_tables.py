"""The view ``queue_backlog``, from which an autoscaler learns whether containers are needed.

SQL cannot read the ledger. So a process that has the ledger counts the tasks, and stores a *report*
(node/diskless/backlog_reporter.py). The view adds what has happened since:

- Time has passed, so delayed tasks, retries and schedules have become due.
- Programs have appended tasks. The view reads queue and due time from the beginning of their messages, which is
  never encrypted (oncekeeper/message/rows.py). It reads a bounded number of rows, and takes the rest to be alike.
- The ledger has changed, and no new report has come in time: a container was killed. Nobody knows then what is left
  to do, so the view asks for one container, which makes a new report.

Submits pay nothing for this. The query is in a function, because a view would depend on the tables, and so keep
``pg_restore --clean`` from dropping them. It has its owner's rights, so a reader needs none on the tables.
"""

from __future__ import annotations

from typing import Final

SCHEMA: Final = r"""
CREATE TABLE IF NOT EXISTS {schema}.backlog_report (
    only_row boolean PRIMARY KEY DEFAULT true CHECK (only_row),
    ledger_number bigint NOT NULL,  -- the last row of the ledger that the report knows
    next_report timestamptz NOT NULL,  -- the latest time at which another one comes
    report jsonb NOT NULL,  -- a BacklogReport (node/views/counts/backlog.py)
    handlers bytea  -- those of the application, for commands while no container runs
) WITH (fillfactor = 10);

CREATE OR REPLACE FUNCTION {schema}.queue_backlog() RETURNS TABLE (
    queue text, backlog bigint, waiting bigint, running bigint, oldest_wait interval, next_due timestamptz,
    paused boolean, estimated boolean
) LANGUAGE sql STABLE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp SET jit = off SET enable_seqscan = off AS $$
WITH stored AS MATERIALIZED (
    SELECT report, coalesce(report -> 'paused', '[]') AS paused,
        CASE WHEN report IS NULL
            OR next_report < now() AND ledger_number <> (SELECT max(number) FROM {schema}.ledger_rows)
            THEN now() ELSE to_timestamp((report ->> 'wake_ms')::float8 / 1000) END AS wake
    FROM (SELECT) AS always LEFT JOIN {schema}.backlog_report ON true LIMIT 1
), unreported AS MATERIALIZED (
    SELECT (partition::bigint << 44) + start AS low, (partition::bigint << 44) + "end" AS high
    FROM {schema}.partitions, stored,
        greatest(committed, (report -> 'ends' ->> partition::text)::bigint) AS start
    WHERE start < "end" LIMIT 4096
), heads AS MATERIALIZED (
    SELECT low, high, place + count AS above, least(count, place + count - low) AS tasks, stored_ms,
        -- An encrypted message has 40 bytes before its text. Each key takes 36 bytes before the due time.
        encode(substring(message FROM CASE get_byte(substring(message FOR 1), 0) WHEN 254 THEN 41 ELSE 1 END
            FOR 240), 'escape') AS first_text,
        encode(substring(message FROM CASE WHEN first_id IS NULL THEN 36 * count::integer ELSE 1 END
            FOR 640), 'escape') AS later_text
    FROM unreported, LATERAL (
        SELECT * FROM {schema}.batches
        WHERE place >= coalesce((SELECT max(place) FROM {schema}.batches WHERE place <= low), low) AND place < high
        ORDER BY place LIMIT (SELECT 1 + 6000 / greatest(1, count(*)) FROM unreported)
    ) AS first_rows
    WHERE place + count > low AND length(message) > 0
), samples AS MATERIALIZED (
    SELECT low, CASE WHEN max(above) < high THEN (high - low) / sum(tasks) ELSE 1 END AS weight
    FROM heads GROUP BY low, high
), groups AS MATERIALIZED (
    SELECT queue, running, tasks, to_timestamp(since_ms / 1000) AS since, to_timestamp(due_ms / 1000) AS due
    FROM stored, jsonb_to_recordset(report -> 'groups')
        AS reported (queue text, running bigint, tasks numeric, since_ms float8, due_ms float8)
    UNION ALL
    SELECT split_part(first_text, '"', 6), 0, tasks * weight, to_timestamp(stored_ms / 1000.0),
        CASE WHEN due_text ~ '^"\d\d\d\d-\d\d-\d\dT[\d:.]+Z"' AND strpos(due_text, '"enqueued"') <> 35
            THEN split_part(due_text, '"', 2)::timestamptz ELSE 'epoch' END
    FROM heads JOIN samples USING (low), left(split_part(later_text, '"due":', 2), 44) AS due_text
), queues AS MATERIALIZED (
    SELECT queue, is_paused, sum(running)::bigint AS running,
        coalesce(ceil(sum(tasks) FILTER (WHERE due <= now() AND NOT is_paused)), 0)::bigint AS waiting,
        min(greatest(since, due)) FILTER (WHERE due <= now() AND tasks > 0 AND NOT is_paused) AS since,
        min(due) FILTER (WHERE due > now() AND NOT is_paused) AS next_due
    FROM groups, stored, jsonb_exists(paused, queue) AS is_paused GROUP BY queue, is_paused
), whole AS (
    SELECT wake, EXISTS (SELECT FROM samples WHERE weight <> 1) AS is_sampled,
        coalesce((report -> 'is_estimated')::boolean, false) AS is_estimated
    FROM stored
)
SELECT queue, waiting + running AS backlog, waiting, running,
    CASE WHEN since IS NOT NULL THEN greatest(now() - since, '0') END AS oldest_wait,
    next_due, is_paused AS paused, is_sampled OR is_estimated AS estimated
FROM queues, whole
UNION ALL
-- What needs a container of any kind. If a queue has a backlog, one comes anyway.
SELECT NULL,
    CASE WHEN (wake <= now() OR is_sampled) AND NOT EXISTS (SELECT FROM queues WHERE waiting + running > 0)
        THEN 1 ELSE 0 END::bigint,
    0, 0, NULL, CASE WHEN wake > now() THEN wake END, false, is_sampled OR is_estimated
FROM whole
$$;
CREATE OR REPLACE VIEW {schema}.queue_backlog AS SELECT * FROM {schema}.queue_backlog();
"""


def store_report(schema: str) -> str:
    """Takes the ledger's row, the seconds until the next report, the report, and the handlers or NULL."""
    return (
        f'INSERT INTO "{schema}".backlog_report AS stored VALUES (true, ?1::bigint,'
        " now() + ?2::bigint * interval '1 s', convert_from(?3::bytea, 'UTF8')::jsonb, ?4::bytea)"
        " ON CONFLICT (only_row) DO UPDATE SET ledger_number = excluded.ledger_number,"
        " next_report = excluded.next_report, report = excluded.report,"
        " handlers = coalesce(excluded.handlers, stored.handlers)"
        # A newer report stays, unless the ledger went back behind it.
        " WHERE stored.ledger_number <= excluded.ledger_number"
        f' OR stored.ledger_number > (SELECT max(number) FROM "{schema}".ledger_rows) RETURNING 1'
    )


def read_handlers(schema: str) -> str:
    return f'SELECT handlers FROM "{schema}".backlog_report WHERE handlers IS NOT NULL'
