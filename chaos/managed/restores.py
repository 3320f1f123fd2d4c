"""Faults in which another server, or a copy of the database, takes over.

Each comes with containers that keep running, and without: then they are stopped first, and the web application
submits to the new database before the next one starts.
"""

from __future__ import annotations

from collections.abc import Callable

from oncekeeper.chaos.managed.database import NAME, ManagedDatabase
from oncekeeper.chaos.managed.judge import LostTime
from oncekeeper.chaos.managed.production import Production
from oncekeeper.chaos.strike_and_heal import now_ns

PutBack = Callable[[], None]
"""Makes a backup the database, while the endpoint is closed, and opens the endpoint."""


def switchover(production: Production, *, has_containers: bool) -> LostTime | None:
    """The old primary sends all its commits first. For some seconds, clients reach a server that is read-only."""
    database = production.database
    replica = database.replica()
    if not has_containers:
        production.stop_containers()
        production.hold(3)
    kept_ns = now_ns()
    database.primary.stop()
    database.serve_from(replica)
    production.hold(2, 20)
    replica.promote()
    if has_containers:
        return None
    # Nothing tells the new server that no container has run tasks in the old one's last moments.
    lost = production.lost_since(kept_ns, loses_submits=False)
    production.hold(5)
    return lost


def synchronous_failover(production: Production) -> LostTime:
    """The replica hangs, and then the primary dies. What was acknowledged is on the replica. But a commit whose
    wait was cancelled has been visible on the primary, so the containers may have to recover."""
    database = production.database
    replica = database.replica()
    with database.setting("synchronous_standby_names", "*"):
        is_synchronous = "SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync'"
        production.wait("the replica is synchronous", lambda: database.sql(is_synchronous))
        production.hold(2)
        kept_ns = now_ns()
        replica.kill()
        production.hold(20, 40)
        database.primary.kill()
        replica.start()
        replica.promote()
        database.serve_from(replica)
    return production.lost_since(kept_ns, loses_submits=False)


def restore(
    production: Production, back_up: Callable[[Production], PutBack], *, has_containers: bool
) -> LostTime:
    kept_ns = now_ns()
    put_back = back_up(production)
    production.hold(6, 12)
    if not has_containers:
        production.stop_containers()
    production.database.close_endpoint()
    put_back()
    lost = production.lost_since(kept_ns, loses_submits=True)
    production.hold(5)
    return lost


def late_replica(production: Production) -> PutBack:
    """A restore to a point in time ends in the same way, with a new timeline."""
    database = production.database
    replica = database.replica()
    replica.stop()

    def put_back() -> None:
        database.primary.kill()
        replica.start()
        replica.promote()
        database.serve_from(replica)

    return put_back


def base_backup(production: Production) -> PutBack:
    database = production.database
    backup = database.base_backup()

    def put_back() -> None:
        backup.start()
        database.serve_from(backup)

    return put_back


def dump_to_new_server(production: Production) -> PutBack:
    database = production.database
    dump = database.dump()

    def put_back() -> None:
        server = database.empty_server()
        database.load(dump, server)
        database.serve_from(server)

    return put_back


def dump_in_place(production: Production) -> PutBack:
    database = production.database
    dump = database.dump()

    def put_back() -> None:
        database.sql("DROP SCHEMA oncekeeper CASCADE")
        database.primary.run_client("pg_restore", "--dbname", NAME, dump)
        database.serve_from(database.primary)

    return put_back


def template(production: Production) -> PutBack:
    database = production.database
    database.close_endpoint()
    _administer(database, f"CREATE DATABASE earlier TEMPLATE {NAME} OWNER {NAME}")
    return lambda: _administer(database, f"DROP DATABASE {NAME}", f"ALTER DATABASE earlier RENAME TO {NAME}")


def disk_snapshot(production: Production) -> PutBack:
    """It looks like a crash. So if no container has seen the later commits, a person must say what happened."""
    database = production.database
    database.primary.copy()
    production.wait_ready()

    def put_back() -> None:
        database.primary.put_back()
        if not production.platform.serving:
            production.command(database.direct_url(), "database", "recover")
        database.serve_from(database.primary)

    return put_back


def _administer(database: ManagedDatabase, *statements: str) -> None:
    database.sql(*statements, database="postgres")
    database.serve_from(database.primary)


BACKUPS = (late_replica, base_backup, dump_to_new_server, dump_in_place, template, disk_snapshot)
