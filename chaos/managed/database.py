"""A PostgreSQL as a provider runs it: one address that stays, and servers behind it that change.

    containers ── front ──┬── (PgBouncer) ── endpoint ── primary
    programs ─────────────┘

The containers have a role and a relay of their own, so that their connections can be counted.
"""

from __future__ import annotations

import secrets
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import psycopg
from psycopg.conninfo import make_conninfo

from oncekeeper.chaos.harness.postgres_server import PostgresServer, find_pgbouncer, find_postgres, pooled
from oncekeeper.chaos.harness.relay import Relay
from oncekeeper.chaos.harness.waiting import eventually

NAME = "shop"
"""The name of the database, of its owner, and of the containers' role."""
_PROGRAMS = "programs"  # the role of all but the containers, and its password


class ManagedDatabase:
    def __init__(self, stack: ExitStack, *, has_pooler: bool) -> None:
        """Starts the first server. ``stack`` ends all that is started here, now or later."""
        self._stack = stack
        self._password = secrets.token_hex(8)
        self.has_pooler = has_pooler
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="oncekeeper-managed-")))
        self.folder.chmod(0o755)  # PgBouncer may run as another user
        self.primary = self.empty_server()
        self.sql(f"CREATE DATABASE {NAME} OWNER {NAME}", database="postgres")
        self.endpoint = stack.enter_context(closing(Relay(self.primary.port)))
        self._port = self.endpoint.port
        if has_pooler:
            pooler = pooled(
                find_pgbouncer(), self._port, self.folder, _PROGRAMS, passwords=self._write_passwords()
            )
            self._port = stack.enter_context(pooler)
        self.front = stack.enter_context(closing(Relay(self._port)))

    @property
    def containers_url(self) -> str:
        return f"postgres://{NAME}:{self._password}@127.0.0.1:{self.front.port}/{NAME}"

    def programs_url(self, database: str = NAME) -> str:
        return f"postgres://{_PROGRAMS}:{_PROGRAMS}@127.0.0.1:{self._port}/{database}"

    def direct_url(self) -> str:
        """Works while the endpoint is closed."""
        return f"postgres://{_PROGRAMS}@127.0.0.1:{self.primary.port}/{NAME}"

    def sql(self, *statements: str, database: str = NAME, on: PostgresServer | None = None) -> list[Any]:
        """Runs statements as the administrator, and returns the first column of the last one."""
        port = (on or self.primary).port
        with psycopg.connect(host="127.0.0.1", port=port, user="postgres", dbname=database) as admin:
            admin.autocommit = True
            answers = [admin.execute(each.encode()) for each in statements]
            return [row[0] for row in answers[-1]] if answers[-1].description else []

    def is_reached(self) -> bool:
        """Whether a plain client of each role gets an answer. A pooler logs in for each role by itself."""
        for url in (self.programs_url(), make_conninfo(self.containers_url, port=self._port)):
            try:
                with psycopg.connect(url, autocommit=True) as client:
                    client.execute("SELECT 1")
            except psycopg.OperationalError:
                return False
        return True

    def backends(self) -> list[str]:
        """Returns what each of the containers' server processes does; none while the server is down."""
        try:
            return self.sql(
                "SELECT concat_ws(' ', state, wait_event, left(query, 50)) FROM pg_stat_activity"
                f" WHERE usename = '{NAME}' AND backend_type = 'client backend'",
                database="postgres",
            )
        except psycopg.OperationalError:
            return []

    # --- servers --------------------------------------------------------------------------------------------

    def empty_server(self) -> PostgresServer:
        """Starts a server that has our roles, and no database of ours."""
        server = self._kept(PostgresServer(find_postgres()))
        rules = server.data / "pg_hba.conf"
        rules.write_text(f"host all {NAME} 127.0.0.1/32 scram-sha-256\n{rules.read_text()}")
        server.start()
        self.sql(
            "SET password_encryption = 'scram-sha-256'",
            f"CREATE ROLE {NAME} LOGIN PASSWORD '{self._password}'",
            f"CREATE ROLE {_PROGRAMS} LOGIN IN ROLE {NAME}",
            f"ALTER ROLE {_PROGRAMS} SET role = {NAME}",  # so the containers own what a program creates
            database="postgres",
            on=server,
        )
        return server

    def base_backup(self) -> PostgresServer:
        """Returns a server that is not started."""
        return self._kept(PostgresServer(find_postgres(), self.primary, follows=False))

    def replica(self) -> PostgresServer:
        server = self._kept(PostgresServer(find_postgres(), self.primary))
        server.start()
        self.wait_for(server)
        return server

    def wait_for(self, replica: PostgresServer) -> None:
        """Waits until the replica has all that the primary has committed by now."""
        (now,) = self.sql("SELECT pg_current_wal_flush_lsn()::text")
        has_it = f"SELECT pg_last_wal_replay_lsn() >= '{now}' AND EXISTS (SELECT FROM pg_stat_wal_receiver)"
        eventually("the replica has caught up", lambda: self.sql(has_it, on=replica)[0])

    def serve_from(self, server: PostgresServer) -> None:
        """Opens the endpoint to this server. Another one that was the primary is deleted."""
        if server is not self.primary:
            self.primary.remove()
        self.primary = server
        self.endpoint.point_to(server.port)

    def _kept(self, server: PostgresServer) -> PostgresServer:
        self._stack.callback(server.remove)
        return server

    # --- what an administrator does -------------------------------------------------------------------------

    def close_endpoint(self) -> None:
        """Shuts out all clients, and waits until the server has no connection to our database."""
        self.endpoint.point_to(None)
        end_all = f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{NAME}'"
        eventually("all clients have left", lambda: not self.sql(end_all, database="postgres"))

    def dump(self) -> Path:
        self.primary.run_client("pg_dump", "--format=custom", "--file", file := self.folder / "dump", NAME)
        return file

    def load(self, dump: Path, server: PostgresServer, database: str = NAME) -> None:
        """Restores a dump into a new database."""
        self.sql(f"CREATE DATABASE {database} OWNER {NAME}", database="postgres", on=server)
        server.run_client("pg_restore", "--dbname", database, dump)

    @contextmanager
    def setting(self, name: str, value: str) -> Iterator[None]:
        """Changes a setting of the present primary, also for its open connections."""
        server = self.primary
        self.sql(f"ALTER SYSTEM SET {name} = '{value}'", "SELECT pg_reload_conf()")
        yield
        if server is self.primary:
            self.sql(f"ALTER SYSTEM RESET {name}", "SELECT pg_reload_conf()")

    def change_password(self) -> None:
        """Open connections stay."""
        self._password = secrets.token_hex(8)
        self.sql(
            "SET password_encryption = 'scram-sha-256'", f"ALTER ROLE {NAME} PASSWORD '{self._password}'"
        )
        if self.has_pooler:
            self._write_passwords()
            with psycopg.connect(self.programs_url("pgbouncer"), autocommit=True) as console:
                console.execute("RELOAD")

        def is_accepted() -> bool:
            try:
                psycopg.connect(self.containers_url).close()
            except psycopg.OperationalError:
                return False
            return True

        eventually("the new password is accepted", is_accepted, pause_s=0.5)

    def _write_passwords(self) -> Path:
        file = self.folder / "passwords"
        file.write_text(f'"{NAME}" "{self._password}"\n"{_PROGRAMS}" "{_PROGRAMS}"\n')
        file.chmod(0o644)
        return file
