"""Turns a copy of a cluster's database into a new cluster, in one transaction.

Nothing in the database says whether a copy is meant as staging or as production's successor. So without force, only
a copy is emptied that nobody has worked in: all that is deleted is then also in its source.

The new cluster has another id, so the marks of ``checks.sql`` in the copy say nothing of its tasks. It keeps the
schedules, paused, because the application would otherwise declare them again, and they would fire.
"""

from __future__ import annotations

import re
import secrets
import time
from contextlib import closing
from typing import Final, NamedTuple

import psycopg
import psycopg.sql

from oncekeeper.diskless.applications import is_containers_place
from oncekeeper.diskless.schema import HISTORY_TABLES, MIGRATIONS, MOVED, Identity, open_cluster
from oncekeeper.log.postgresql.address import parse_url, unusable
from oncekeeper.log.postgresql.connection import TABLES, Connection
from oncekeeper.log.postgresql.lives import VERSION, begin_life
from oncekeeper.log.postgresql.origin import CAUSES, follow_origin, read_origin
from oncekeeper.log.postgresql.schema import DISKLESS, lock_schema
from oncekeeper.log.postgresql.urls import has_table
from oncekeeper.message.times import wall_ms
from oncekeeper.node.cluster.files import ClusterError
from oncekeeper.raft.ledger.codec import encode_proposal
from oncekeeper.raft.ledger.commands import Command, PauseSchedule, Proposal, PutSchedule, RaiseVersion
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.messages import PAYLOAD, command
from oncekeeper.raft.stored.postgresql import read_standing
from oncekeeper.raft.stored.replica import WRITE_S
from oncekeeper.raft.stored.rows import ListState, ListUnusable, RowBody, encode
from oncekeeper.sql.outbox_table import TABLE as OUTBOX

BY: Final = "make-staging"
_SURE_COPIES: Final = ("rows", "database", "branch", "backup")
"""The other causes of a new origin also occur in production's own life."""
_KEPT_META: Final = ["format", "partitions", "life", "bloom_seed", "encrypts", DISKLESS, VERSION]
_CREATED: Final = re.compile(r"CREATE (?:UNLOGGED )?TABLE (?:IF NOT EXISTS )?\{schema\}\.(\w+)")
_NAMED: Final = (
    "SELECT format('%I.%I', nspname, relname), nspname::text FROM pg_class JOIN pg_namespace n"
    " ON n.oid = relnamespace WHERE relname = ANY(?::name[]) AND relkind IN ('r', 'p')"
)


class Staging(NamedTuple):
    database: str
    cluster_id: str
    schedules: list[str]
    outbox_rows: int
    shares_database: bool
    """Whether another schema of this database has the original, whose outbox must stay."""


def make_staging(url: str, *, is_forced: bool) -> Staging:
    """Raises ClusterError or LogUnusable, and has then deleted nothing."""
    identity = open_cluster(url, create=False)
    address = parse_url(identity.log.url)
    if identity.version < len(MIGRATIONS):
        raise ClusterError(
            f"{address}: its tables are of an older release. First run: oncekeeper database migrate"
        )
    try:
        with closing(Connection(address)) as connection:
            ledger = Ledger(identity.bloom_seed)
            before = read_standing(connection, ledger)
            _refuse_original(connection, before, is_forced)
            if is_forced:
                time.sleep(2 * WRITE_S)  # each running container writes a row in this time
            with connection.patient(), connection.transaction():
                lock_schema(connection)
                connection.execute(
                    f'LOCK "{connection.schema}".ledger_rows, "{connection.schema}".partitions'
                )
                if read_standing(connection).number != before.number:
                    raise ClusterError("containers work in it. If it is a copy, stop them first")
                _refuse_original(connection, before, is_forced)
                return _renew(connection, identity, ledger)
    except (ClusterError, ListUnusable) as error:
        raise ClusterError(f"{address} was not changed: {error}") from None
    except psycopg.Error as error:
        raise unusable(address, error) from error


def _refuse_original(connection: Connection, standing: ListState, is_forced: bool) -> None:
    if standing.is_sealed or connection.execute("SELECT FROM meta WHERE name = ?", (MOVED,)).rowcount:
        raise ClusterError("its cluster was moved to Raft nodes, which may be using it")
    if is_forced:
        return
    origin = read_origin(connection)
    if origin.name == standing.origin:
        doubt = "nothing shows that it is a copy, or containers have used it since it was copied"
    elif origin.cause not in _SURE_COPIES:
        doubt = f"{CAUSES.get(origin.cause, 'it has changed')}, which may also happen to production"
    elif is_containers_place(connection):
        doubt = "containers have used this very address, so it may be production after a restore"
    elif origin.has_new_tasks:
        doubt = "tasks were submitted to it since it was copied"
    else:
        return
    raise ClusterError(f"{doubt}. If you are sure that it is not production, add --force")


def _renew(connection: Connection, identity: Identity, ledger: Ledger) -> Staging:
    shares_database = _has_original(connection, identity.cluster_id)
    outboxes = [] if shares_database else connection.execute(_NAMED, ([OUTBOX],)).fetchall()
    outbox_rows = sum(connection.raw.execute(f"DELETE FROM {name}".encode()).rowcount for name, _ in outboxes)
    cluster_id = secrets.token_hex(16)
    _empty_tables(connection, cluster_id)
    _begin_list(connection, _paused_schedules(ledger))
    database = str(parse_url(identity.log.url))
    return Staging(database, cluster_id, sorted(ledger.schedules), outbox_rows, shares_database)


def _has_original(connection: Connection, cluster_id: str) -> bool:
    for _, schema in connection.execute(_NAMED, (["ledger_rows"],)).fetchall():
        if schema != connection.schema:
            meta = psycopg.sql.Identifier(schema, "meta")
            same = psycopg.sql.SQL("SELECT FROM {} WHERE name = 'cluster_id' AND value = %s").format(meta)
            try:
                with connection.raw.atomic():
                    if connection.raw.execute(same, (cluster_id,)).rowcount:
                        return True
            except psycopg.errors.InsufficientPrivilege:
                return True  # it may be the original
    return False


def _empty_tables(connection: Connection, cluster_id: str) -> None:
    """Keeps the tables themselves, and so the rights that people have given for them."""
    created = [name for migration in MIGRATIONS for part in migration for name in _CREATED.findall(part)]
    emptied = {*TABLES, *created, *HISTORY_TABLES} - {"meta", "partitions", "about"}
    found = connection.execute(_NAMED, (sorted(emptied),)).fetchall()
    connection.raw.execute(
        f"TRUNCATE {', '.join(name for name, schema in found if schema == connection.schema)}".encode()
    )
    connection.execute('UPDATE partitions SET "end" = 0, committed = 0')
    connection.execute("DELETE FROM meta WHERE name <> ALL(?::text[])", (_KEPT_META,))
    rows = [("cluster_id", cluster_id), ("secret", secrets.token_hex(32))]
    connection.executemany("INSERT INTO meta VALUES (?, ?)", rows)
    if has_table(connection.raw, connection.schema, "about"):
        connection.execute(f'UPDATE "{connection.schema}".about SET cluster = ?', (cluster_id,))
    begin_life(connection)


def _paused_schedules(ledger: Ledger) -> list[Command]:
    now_ms = wall_ms()
    commands: list[Command] = [RaiseVersion(version, ()) for version in range(2, ledger.version + 1)]
    for name, schedule in ledger.schedules.items():
        overlap = ledger.overlap(name).rule
        commands.append(PutSchedule(name, schedule.timetable, schedule.owner, BY, now_ms, overlap))
        commands.append(PauseSchedule(name, True, BY, now_ms))
    return commands


def _begin_list(connection: Connection, commands: list[Command]) -> None:
    proposer = secrets.randbits(62) + 1
    entries = tuple(
        command(
            PAYLOAD, proposer, sequence, encode_proposal(Proposal(proposer, sequence, (each,), wall_ms()))
        )
        for sequence, each in enumerate(commands, 1)
    )
    connection.execute(
        f"INSERT INTO \"{connection.schema}\".ledger_rows VALUES (0, 0, 0, '', ''), (1, ?, 0, ?, ?)",
        (proposer, follow_origin(connection), encode(RowBody(commands=entries))),
    )
