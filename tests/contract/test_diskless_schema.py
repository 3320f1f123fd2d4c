"""How a cluster without disks is created in a real PostgreSQL, and which URLs reach it."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import psycopg
import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.diskless import schema
from oncekeeper.diskless.schema import open_cluster
from oncekeeper.errors import LogUnusable
from oncekeeper.log.plugins import LogAddress, open_place
from oncekeeper.log.port import LogMissing
from oncekeeper.log.postgresql.address import parse_url
from oncekeeper.log.postgresql.provider_urls import private_url, public_url
from tests.support.postgres import pooled, running_server


@pytest.fixture(scope="module")
def port() -> Iterator[int]:
    with running_server() as server:
        yield server.port


def url_of(port: int, query: str = "", user: str = "postgres") -> str:
    return f"postgres://{user}@127.0.0.1:{port}/postgres?{query}"


def run(port: int, statements: str) -> None:
    with psycopg.connect(url_of(port)) as admin:
        admin.execute(statements.encode())


@pytest.mark.parametrize(
    "password",
    ["plain", "a@b", "a/b", "12/b", "a?b", "a?b=c", "a#b", "100%", "%ff", "a:b c", "[é]'\"", "@/?#&="],
)
@pytest.mark.parametrize("form", ["postgres://{}", '"postgresql://{}"\r\n', " 'postgresql+asyncpg://{}'"])
def test_a_password_reaches_libpq_and_no_text(password: str, form: str) -> None:
    url = public_url(form.format(f"shop.ref:{password}@db.example:6543/shop?sslmode=require"))
    assert url == "postgresql://shop.ref@db.example:6543/shop?sslmode=require"
    assert public_url(private_url(url)) == public_url(url) == url
    assert parse_url(url).parameters["password"] == password
    assert repr(parse_url(url)) == "PostgreSQL db.example/shop, schema oncekeeper"


@pytest.mark.parametrize(
    ("given", "read"),
    [
        ("?sslmode=require&channel_binding=require", "?sslmode=require&channel_binding=require"),
        ("?schema=public&pgbouncer=true&connection_limit=1&supa=base-pooler.x", ""),
        ("?schema=shop&oncekeeper_schema=public", "?oncekeeper_schema=public"),
        ("?ssl=true&password=a%40b", "?sslmode=require"),
        ("?sslaccept=strict", "?sslmode=verify-full&sslrootcert=system"),
        ("?options=endpoint=a&user=b@c", "?options=endpoint%3Da&user=b%40c"),
    ],
)
def test_parameters_of_other_libraries_are_translated_or_left_out(given: str, read: str) -> None:
    assert public_url(f"postgres://db.example/shop{given}") == f"postgresql://db.example/shop{read}"


@pytest.mark.parametrize(
    "rest", ["u:hush", "u:hush@h:x/d", "u:hush@h/d?sslmod=require", "u:hush@h/d?schema=A"]
)
def test_a_wrong_url_is_refused_without_its_password(rest: str) -> None:
    with pytest.raises(ValueError, match="must be") as refusal:
        parse_url(public_url(f"postgres://{rest}"))
    assert "hush" not in str(refusal.value)


def test_ten_that_start_at_once_behind_a_pooler_create_one_cluster(port: int, tmp_path: Path) -> None:
    run(port, "CREATE ROLE ten LOGIN; CREATE SCHEMA tasks AUTHORIZATION ten")
    with pooled(port, tmp_path, "ten") as pooler, ThreadPoolExecutor(10) as threads:
        url = url_of(pooler, "schema=tasks", "ten:hush")
        with pytest.raises(LogMissing, match="oncekeeper run"):
            open_cluster(url, create=False)
        found = set(threads.map(lambda _: open_cluster(url, create=True, partitions=3), range(10)))
        assert found == {open_cluster(url, create=False)}
        assert "hush" not in repr(found)
        open_place(found.pop().log).close()


@pytest.mark.parametrize(("user", "name"), [("shop", "shop"), ("guest", "public")])
def test_a_user_with_one_schema_is_told_how_to_use_it(port: int, user: str, name: str) -> None:
    run(
        port,
        f"CREATE ROLE {user} LOGIN; CREATE SCHEMA IF NOT EXISTS {name}; ALTER SCHEMA {name} OWNER TO {user}",
    )
    with pytest.raises(LogUnusable, match=f"oncekeeper_schema={name} in the URL"):
        open_cluster(url_of(port, "", user), create=True)
    url = url_of(port, f"oncekeeper_schema={name}", user)
    for table in ("events", "keys"):
        run(port, f"CREATE TABLE public.{table} ()")
        with pytest.raises(LogUnusable, match=f"in the way .*{table}"):
            open_cluster(url, create=True)
        run(port, f"DROP TABLE public.{table}")
    open_place(open_cluster(url, create=True).log).close()
    run(port, f"DROP SCHEMA {name} CASCADE; CREATE SCHEMA {name}; GRANT USAGE ON SCHEMA {name} TO PUBLIC")


def test_containers_and_nodes_with_disks_refuse_the_schemas_of_each_other(port: int, tmp_path: Path) -> None:
    of_nodes = url_of(port, "schema=nodes")
    of_containers = url_of(port, "schema=containers")
    open_place(LogAddress(url=of_nodes, directory=tmp_path, cluster_id="a"), create=True).close()
    open_cluster(of_containers, create=True)
    with pytest.raises(LogUnusable, match="nodes with disks"):
        open_cluster(of_nodes, create=True)
    with pytest.raises(LogUnusable, match="containers have no disks"):
        open_place(LogAddress(url=of_containers, directory=tmp_path, cluster_id="a"), create=True)


def test_a_migration_runs_once_and_older_versions_refuse_its_result_only_if_it_says_so(
    port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = url_of(port, "schema=aged")
    before = open_cluster(url, create=True)
    after = replace(before, version=before.version + 1)
    with monkeypatch.context() as newer, ThreadPoolExecutor(4) as threads:
        newer.setattr(schema, "MIGRATIONS", (*schema.MIGRATIONS, ("CREATE TABLE {schema}.added ()",)))
        assert open_cluster(url, create=False) == open_cluster(url, create=True, migrate=False) == before
        assert set(threads.map(lambda _: open_cluster(url, create=True), range(4))) == {after}
    assert open_cluster(url, create=True) == after
    run(port, f"UPDATE aged.meta SET value = '{after.version}' WHERE name = 'diskless'")
    with pytest.raises(LogUnusable, match=f"has format {after.version}"):
        open_cluster(url, create=True)


def test_a_migration_that_waits_for_a_table_lets_others_use_it(
    port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = url_of(port, "schema=busy")
    before = open_cluster(url, create=True)
    monkeypatch.setattr(
        schema, "MIGRATIONS", (*schema.MIGRATIONS, ("ALTER TABLE {schema}.keys ADD more int",))
    )
    with ThreadPoolExecutor(1) as threads, psycopg.connect(url_of(port)) as report:
        report.execute("SELECT FROM busy.keys")
        migrated = threads.submit(open_cluster, url, create=True)
        eventually(
            "the migration waits", lambda: report.execute("SELECT FROM pg_locks WHERE NOT granted").rowcount
        )
        run(port, "SET statement_timeout = '10s'; SELECT FROM busy.keys")
    assert migrated.result().version == before.version + 1


def test_a_container_is_not_told_of_the_setting_log(port: int) -> None:
    with pytest.raises(LogUnusable, match=r"^the database's URL must be .*sslmod"):
        open_cluster(url_of(port, "sslmod=require"), create=True)
