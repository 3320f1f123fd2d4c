"""The tables through which requests of the HTTP API reach containers that listen on no port.

An asker inserts a *question* (asker.py). One container takes it, and writes the answer into the same row
(node/diskless/answerer.py). The asker deletes the row, with or without an answer. If nobody had taken it by then,
the request was certainly not carried out.

Each step is one statement, so a paused process holds no lock. All times are the database's. Notifications only say
that it is worth looking. The tables are unlogged: a question waits for no disk, and a crash empties them.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import msgspec

ASKED: Final = "question"
ANSWERED: Final = "answer"
"""The topics of notifications. The name of the container that is meant follows, if there is one."""
MOVED: Final = "moved"
"""``meta`` has this row once Raft nodes have taken the cluster over. They take no questions."""
RENEW_S: Final = 1.0
HELD_S: Final = 3
"""A container that has taken a question says every RENEW_S that it still works on it. After this long without that,
another one is asked."""
LISTED_S: Final = 25
"""A killed container stays in ``containers`` for at most this long."""

SCHEMA: Final = """
CREATE UNLOGGED TABLE {schema}.containers (name text PRIMARY KEY, until timestamptz NOT NULL);
CREATE UNLOGGED TABLE {schema}.questions (
    id bigint PRIMARY KEY,
    container text NOT NULL,  -- empty: any, except those that have failed
    failed text[] NOT NULL,
    request bytea NOT NULL,
    until timestamptz NOT NULL,
    channel text NOT NULL,
    asker text NOT NULL,
    taker text,
    held_until timestamptz,
    status integer,
    answer bytea
) WITH (vacuum_truncate = false);  -- truncating would lock the table
CREATE INDEX questions_untaken ON {schema}.questions (until) WHERE taker IS NULL;
"""


class ApiRequest(msgspec.Struct, frozen=True):
    """Stored as MessagePack. Like the answer, it is encrypted if the cluster has keys."""

    method: str
    path: str
    body: bytes | None = None
    kind: str = "application/json"
    token: str = ""  # a person's key; empty: all rights, which every user of the schema has in any case


class Statements(NamedTuple):
    ask: str
    collect: str
    has_work: str
    take: str
    renew: str
    answer: str
    leave: str


def statements(schema: str, container: str = "") -> Statements:
    """``container``: the name of the one that takes questions. Such names need no escaping."""
    questions = f'"{schema}".questions'
    containers = f'"{schema}".containers'
    me = f"'{container}'"
    untaken = (
        f"SELECT id FROM {questions} WHERE taker IS NULL AND until > now() AND container IN ('', {me})"
        f" AND {me} <> ALL(failed)"
    )
    halfway = f"now() + interval '{LISTED_S / 2} s'"
    must_list = f"NOT EXISTS (SELECT FROM {containers} WHERE name = {me} AND until > {halfway})"
    hold = f"held_until = now() + interval '{HELD_S} s'"
    is_moved = f"EXISTS (SELECT FROM meta WHERE name = '{MOVED}')"
    return Statements(
        ask="WITH asked AS ("
        f" INSERT INTO {questions} SELECT ?1, ?2::text, ?3::text[], ?4, now() + ?5 * interval '1 s', ?6, ?7"
        f" WHERE EXISTS (SELECT FROM {containers} WHERE until > now() AND ?2 IN ('', name) AND name <> ALL(?3))"
        f" AND NOT {is_moved} RETURNING pg_notify('{schema}', '{ASKED} ' || container))"
        f" SELECT EXISTS (TABLE asked), {is_moved}",
        # Takes the ids of all questions, of those that are given up, and of those that are if nobody has them.
        collect=f"WITH ended AS (DELETE FROM {questions} WHERE id = ANY(?1::bigint[]) AND (status IS NOT NULL"
        "  OR held_until < now() OR id = ANY(?2::bigint[]) OR taker IS NULL AND id = ANY(?3::bigint[]))"
        "  RETURNING id, taker, status, answer)"
        " SELECT * FROM ended UNION ALL SELECT lost, '', NULL, NULL FROM unnest(?1::bigint[]) lost"
        f" WHERE NOT EXISTS (SELECT FROM {questions} WHERE id = lost)",
        # Says whose work it is, as a notification would; NULL if there is none.
        has_work=f"CASE WHEN {must_list} THEN {me} WHEN EXISTS ({untaken}) THEN '' END",
        # Now and then it also lists this container again, and deletes what dead processes have left.
        take=f"WITH listed AS (INSERT INTO {containers} SELECT {me}, now() + interval '{LISTED_S} s'"
        f"  WHERE {must_list} ON CONFLICT (name) DO UPDATE SET until = excluded.until RETURNING 1),"
        f" gone AS (DELETE FROM {containers} WHERE name IN (SELECT name FROM {containers}"
        f"  WHERE EXISTS (TABLE listed) AND until < now() AND name <> {me} FOR UPDATE SKIP LOCKED)),"
        f" old AS (DELETE FROM {questions} WHERE id IN (SELECT id FROM {questions}"
        "  WHERE EXISTS (TABLE listed) AND until < now() - interval '1 min' FOR UPDATE SKIP LOCKED))"
        f" UPDATE {questions} SET taker = {me}, {hold} WHERE id = ANY(ARRAY({untaken} FOR UPDATE SKIP LOCKED))"
        " RETURNING id, request",
        renew=f"UPDATE {questions} SET {hold}"
        f" WHERE id IN (SELECT id FROM {questions} WHERE id = ANY(?::bigint[]) FOR UPDATE SKIP LOCKED)",
        answer=f"UPDATE {questions} SET status = ?2, answer = ?3, request = '' WHERE id = ?1"
        f" RETURNING pg_notify(channel, '{ANSWERED} ' || asker)",
        leave=f"DELETE FROM {containers} WHERE name = {me}",
    )
