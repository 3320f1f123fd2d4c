"""All that an administrator may do to a real PostgreSQL database: the ways to copy it, and routine work."""

from __future__ import annotations

import subprocess
from contextlib import ExitStack
from pathlib import Path
from uuid import uuid4

import psycopg

from oncekeeper.chaos.harness import postgres_server
from oncekeeper.chaos.harness.waiting import eventually
from tests.support.postgres import PostgresServer
from tests.support.programs import tool

SETTINGS = f"{postgres_server.FAST} -c wal_level=logical"
_TABLES = (
    "SELECT oid::regclass::text FROM pg_class WHERE relnamespace = 'oncekeeper'::regnamespace AND relkind = 'r'"
    " AND relpersistence = 'p'"
)


class Site(ExitStack):
    """A new database of an ordinary user. After a copy, ``url`` names the copy. ``meanwhile`` is called between
    making a copy and using it."""

    def __init__(self, server: PostgresServer, folder: Path) -> None:
        super().__init__()
        self.server = self._first = server
        self._dump = folder / "dump"
        self.user = self.database = f"shop_{uuid4().hex[:8]}"
        self.meanwhile = lambda: None
        self.admin(f"CREATE ROLE {self.user} LOGIN", f"CREATE DATABASE {self.user} OWNER {self.user}")
        self.callback(self._drop_databases)

    def _drop_databases(self) -> None:
        """Each would make all later copies of the server slower."""
        self.server = self._first
        self.admin("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname LIKE 'shop%'")
        for (name,) in self.admin("SELECT datname FROM pg_database WHERE datname LIKE 'shop%'"):
            self.admin(f"DROP DATABASE {name}")

    @property
    def url(self) -> str:
        return f"postgresql://{self.user}@127.0.0.1:{self.server.port}/{self.database}"

    def admin(self, *statements: str, database: str = "postgres") -> list[tuple]:
        url = f"postgresql://postgres@127.0.0.1:{self.server.port}/{database}"
        with psycopg.connect(url, autocommit=True) as admin:
            last = [admin.execute(each.encode()) for each in statements][-1]
            return last.fetchall() if last.description else []

    def sql(self, *statements: str) -> list[tuple]:
        return self.admin(*statements, database=self.database)

    def _each_table(self, *statements: str) -> None:
        self.sql(*(each.format(table) for (table,) in self.sql(_TABLES) for each in statements))

    def _make_dump(self, *options: str) -> None:
        self.server.run_client("pg_dump", "-Fc", "-f", self._dump, *options, self.database)
        self.meanwhile()

    def _load_dump(self, *options: str) -> None:
        self.server.run_client("pg_restore", "-d", self.database, *options, self._dump)

    def _new_database(self, options: str = "") -> None:
        self.database = f"{self.database}_copy"
        self.admin(f"CREATE DATABASE {self.database} OWNER {self.user} {options}")

    def _new_server(self, server: PostgresServer) -> PostgresServer:
        self.callback(server.remove)
        return server

    def _replace_server(self, other: PostgresServer) -> None:
        self._first.stop()
        self.callback(self._first.start, SETTINGS)
        other.port = self._first.port
        self.server = self._new_server(other)
        other.start()

    # --- copies ---------------------------------------------------------------------------------------------------

    def dump(self) -> None:
        self._make_dump()
        self._new_database()
        self._load_dump()

    def dump_with_clean(self) -> None:
        self._make_dump()
        self._load_dump("--clean")

    def data_only_dump(self) -> None:
        self._make_dump("--data-only")
        self.sql(f"TRUNCATE {', '.join(table for (table,) in self.sql(_TABLES))}")
        self._load_dump("--disable-triggers")

    def data_only_dump_after_delete(self) -> None:
        self._make_dump("--data-only")
        self._each_table("DELETE FROM {}")
        self._load_dump()

    def dump_to_another_server(self) -> None:
        self._make_dump()
        self.server = self._new_server(PostgresServer())
        self.server.start()
        self.admin(f"CREATE ROLE {self.user} LOGIN")
        self._new_database()
        self._load_dump()

    def template(self) -> None:
        self.admin(f"CREATE DATABASE {self.database}_copy OWNER {self.user} TEMPLATE {self.database}")
        self.meanwhile()
        self.database += "_copy"

    def template_under_the_same_name(self) -> None:
        name = self.database
        self.admin(f"SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE datname = '{name}'")
        self.template()
        self.admin(f"DROP DATABASE {name} WITH (FORCE)", f"ALTER DATABASE {self.database} RENAME TO {name}")
        self.database = name

    def base_backup(self) -> None:
        backup = PostgresServer(of=self.server, follows=False)
        self.meanwhile()
        self._replace_server(backup)

    def promotion(self) -> None:
        replica = PostgresServer(of=self.server)
        self.meanwhile()
        self._replace_server(replica)
        replica.promote()

    def files_on_another_port(self) -> None:
        branch = self._new_server(PostgresServer())
        self.server.stop()
        subprocess.run(["rm", "-r", branch.data], check=True)
        subprocess.run(["cp", "-a", self.server.data, branch.data], check=True)
        self.server.start(SETTINGS)
        self.meanwhile()
        self.server = branch
        branch.start()

    def logical_replication(self) -> None:
        source = f"host=127.0.0.1 port={self.server.port} user=postgres dbname={self.database}"
        self.sql("CREATE PUBLICATION whole FOR ALL TABLES")
        self.sql(f"SELECT pg_create_logical_replication_slot('{self.user}', 'pgoutput')")
        self.server.run_client("pg_dump", "-Fc", "-f", self._dump, "-s", "--no-publications", self.database)
        original = self.database
        self._new_database()
        self._load_dump()
        self.sql(
            f"CREATE SUBSCRIPTION {self.user} CONNECTION '{source}' PUBLICATION whole WITH (create_slot = off)"
        )
        copying = "SELECT FROM pg_subscription_rel WHERE srsubstate NOT IN ('s', 'r')"
        eventually("all tables are copied", lambda: not self.sql(f"SELECT 1 WHERE EXISTS ({copying})"))
        self.sql(f"DROP SUBSCRIPTION {self.user}")
        copy = self.database
        self.database = original
        self.meanwhile()
        self.database = copy

    def snapshot_of_the_disk(self) -> None:
        """Nothing tells it from a crash."""
        self.server.copy()
        self.meanwhile()
        self.server.put_back()
        self.callback(self.restart)

    # --- routine work ---------------------------------------------------------------------------------------------

    def restart(self) -> None:
        self.server.stop()
        self.server.start(SETTINGS)

    def crash(self) -> None:
        self.server.kill()
        self.server.start(SETTINGS)

    def refresh_of_all_views(self) -> None:
        self.sql("CREATE MATERIALIZED VIEW revenue AS SELECT 1")
        views = self.sql("SELECT oid::regclass::text FROM pg_class WHERE relkind = 'm'")
        self.sql(*(f"REFRESH MATERIALIZED VIEW {view}" for (view,) in views))
        assert views == [("revenue",)]  # the transaction of such a job locks nothing of ours

    def vacuum_full(self) -> None:
        self._each_table("VACUUM (FULL, FREEZE) {}")

    def cluster_and_reindex(self) -> None:
        keys = self.sql(
            "SELECT indrelid::regclass::text, relname FROM pg_index JOIN pg_class c ON c.oid = indexrelid"
            " WHERE indisprimary AND relnamespace = 'oncekeeper'::regnamespace"
        )
        self.sql(*(f"CLUSTER {table} USING {key}" for table, key in keys), "REINDEX SCHEMA oncekeeper")

    def rewrite_of_all_rows(self) -> None:
        """Like pg_repack, it writes each row anew, into a new file."""
        self._each_table("ALTER TABLE {} SET UNLOGGED", "ALTER TABLE {} SET LOGGED")

    def reset_of_statistics(self) -> None:
        self.sql("SELECT pg_stat_reset(), pg_stat_reset_shared('bgwriter'), pg_switch_wal()", "CHECKPOINT")

    def rename(self) -> None:
        self.admin(f"ALTER DATABASE {self.database} RENAME TO {self.database}_renamed")
        self.database += "_renamed"

    def new_owner_and_password(self) -> None:
        self.sql(
            f"CREATE ROLE {self.user}_2 LOGIN PASSWORD 'new'",
            f"REASSIGN OWNED BY {self.user} TO {self.user}_2",
        )
        self.user += "_2"

    def backups_of_it(self) -> None:
        self._make_dump()
        self._new_server(PostgresServer(of=self.server, follows=False))
        self.restart()

    def upgrade_in_place(self) -> None:
        programs = Path(tool("get-postgres", "18"))
        newer = self._new_server(postgres_server.PostgresServer(programs))
        self.server.stop()
        self.callback(self._first.start, SETTINGS)
        owner = newer.data.stat()
        account = {"user": owner.st_uid, "group": owner.st_gid, "cwd": newer.data.parent, "check": True}
        subprocess.run([programs / "pg_checksums", "--disable", "--no-sync", newer.data], **account)
        old = ("-b", tool("get-postgres"), "-d", self.server.data)
        subprocess.run([programs / "pg_upgrade", "-U", "postgres", "-N", *old, "-D", newer.data], **account)
        self.server = newer
        newer.start()
