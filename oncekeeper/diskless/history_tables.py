"""The tables for those parts of the history that nodes with disks keep only in their files. The tables of attempts
and events are the same as for such nodes (node/history/postgres.py)."""

from __future__ import annotations

from typing import Final

SCHEMA: Final = """
CREATE TABLE {schema}.task_outputs (
    id bigserial PRIMARY KEY, task text NOT NULL, at_ms bigint NOT NULL, node text NOT NULL, fence bigint NOT NULL,
    attempt integer NOT NULL, lines bytea NOT NULL
);
CREATE INDEX ON {schema}.task_outputs (task);
CREATE TABLE {schema}.task_decisions (
    kind integer, entry bigint, number integer, what text NOT NULL, at_ms bigint NOT NULL, tasks bigint NOT NULL,
    event bytea NOT NULL, PRIMARY KEY (kind, entry, number)
);
-- Each container has rows of its own, so none waits for a paused one.
CREATE TABLE {schema}.task_sums (
    step_ms bigint, at_ms bigint, node text, queue text, handler text, executed bigint, failed bigint, dead bigint,
    waits bigint, waited_ms float8, runs bigint, ran_us float8, waited_ms_max bigint,
    PRIMARY KEY (step_ms, at_ms, node, queue, handler)
) WITH (fillfactor = 70);
"""
