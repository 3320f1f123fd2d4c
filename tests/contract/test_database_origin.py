"""What counts as a copy of the containers' database, what does not, and what a copy can do."""

from __future__ import annotations

import asyncio
import time
from contextlib import closing

import psycopg
import pytest

from oncekeeper.console.access import LINK, SESSION, Person, Signer
from oncekeeper.dedup.ids import Ids
from oncekeeper.diskless import schema
from oncekeeper.diskless.passes import DatabasePasses
from oncekeeper.diskless.schema import open_cluster
from oncekeeper.log.former_data import SKEW_MS
from oncekeeper.log.plugins import open_place
from oncekeeper.log.port import Fetched
from oncekeeper.log.postgresql.address import parse_url
from oncekeeper.log.postgresql.origin import first_id, leave_origin, read_former_data, read_origin
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.times import wall_ms
from oncekeeper.node.cluster.files import ClusterError
from oncekeeper.node.diskless.staging import make_staging
from oncekeeper.raft.stored.postgresql import append_act, read_standing
from oncekeeper.raft.stored.rows import Act
from tests.support.database_copies import SETTINGS, Site
from tests.support.postgres import PostgresServer, pooled
from tests.support.stored_replicas import connected


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.nightly)


WORK = [
    ("dump", "rows"),
    slow("dump_with_clean", "rows"),
    ("data_only_dump", "rows"),
    slow("data_only_dump_after_delete", "rows"),
    slow("dump_to_another_server", "rows"),
    slow("logical_replication", "rows"),
    ("template", "database"),
    ("base_backup", "backup"),
    slow("promotion", "timeline"),
    slow("files_on_another_port", "port"),
    slow("restart", ""),
    ("crash", ""),
    ("refresh_of_all_views", ""),
    slow("vacuum_full", ""),
    slow("cluster_and_reindex", ""),
    ("rewrite_of_all_rows", ""),
    slow("reset_of_statistics", ""),
    slow("rename", ""),
    slow("new_owner_and_password", ""),
    slow("backups_of_it", ""),
    slow("upgrade_in_place", ""),
]


def is_for_search(test, work="", way="direct", **_):
    """A pooler hides the server's address and session, whatever the work was. So one work of each cause will do."""
    return way == "pooled" and work not in (
        "dump",
        "template",
        "base_backup",
        "promotion",
        "files_on_another_port",
        "crash",
    )


@pytest.fixture(scope="module")
def server():
    server = PostgresServer()
    try:
        server.start(SETTINGS)
        yield server
    finally:
        server.remove()


@pytest.fixture
def site(server, tmp_path):
    with Site(server, tmp_path) as site:
        yield site


def log_at(url):
    return closing(open_place(open_cluster(url, create=True, migrate=False, partitions=1).log))


def submit(log, number):
    ids = Ids(((number, 1),))
    log.append([TaskBatch(handler="pay", queue="default", submitted_ms=wall_ms(), ids=ids, bodies=(b"{}",))])


def submit_to(url, number):
    with log_at(url) as log:
        submit(log, number)


def origin_at(url):
    with connected(url) as connection:
        return read_origin(connection)


def may_have_run(url):
    """Begins a recovery, and returns the tasks that it would put in doubt."""
    with connected(url) as connection, log_at(url) as log:
        append_act(connection, Act.RECOVER)
        former = read_former_data(connection, read_standing(connection).origin)
        items = []
        at = 0
        while page := log.read(0, at, 100, 1 << 20):
            items = items + page
            at = page[-1].end
        return [task for item in items if isinstance(item, Fetched) for task in former.among(item)]


@pytest.mark.thinned(3)
@pytest.mark.parametrize("way", ["direct", slow("pooled")])
@pytest.mark.parametrize(("work", "cause"), WORK)
def test_each_copy_is_noticed_with_the_tasks_that_it_had_and_no_routine_work_is(
    site, tmp_path, work, cause, way
):
    if (
        work == "upgrade_in_place"
        and site.sql("SELECT current_setting('server_version_num')::int >= 180000")[0][0]
    ):
        pytest.skip("there is no newer version")
    submit_to(site.url, 1)
    before = origin_at(site.url)
    site.meanwhile = lambda: submit_to(site.url, 2)
    getattr(site, work)()
    url = site.url
    if way == "pooled":
        port = site.enter_context(pooled(site.server.port, tmp_path, site.user))
        url = url.replace(f":{site.server.port}/", f":{port}/")
    submit_to(url, 3)
    after = origin_at(url)
    assert (after.name != before.name, after.cause) == (bool(cause), cause)
    if cause:
        assert may_have_run(url) == [1]


@pytest.mark.nightly
@pytest.mark.parametrize("work", ["template", "dump", "base_backup"])
def test_a_first_submit_to_a_copy_is_new_also_if_it_is_slow(site, work):
    submit_to(site.url, 1)
    site.meanwhile = lambda: time.sleep(1.2 * SKEW_MS / 1000)
    getattr(site, work)()
    slow = TaskBatch(handler="pay", submitted_ms=wall_ms(), ids=Ids(((3, 1),)), bodies=(b"{}",))
    time.sleep(1.2 * SKEW_MS / 1000)
    with log_at(site.url) as log:
        log.append([slow])
    assert may_have_run(site.url) == [1]


@pytest.mark.nightly
@pytest.mark.parametrize(("work", "cause"), [("promotion", "timeline"), ("snapshot_of_the_disk", "word")])
def test_a_slow_first_submit_is_new_also_if_a_container_notices_the_loss_meanwhile(site, work, cause):
    submit_to(site.url, 1)
    name = origin_at(site.url).name
    site.meanwhile = lambda: time.sleep(1.2 * SKEW_MS / 1000)
    getattr(site, work)()
    slow = TaskBatch(handler="pay", submitted_ms=wall_ms(), ids=Ids(((3, 1),)), bodies=(b"{}",))
    time.sleep(1.2 * SKEW_MS / 1000)
    with connected(site.url) as connection:
        leave_origin(connection, name)
    with log_at(site.url) as log:
        log.append([slow])
    assert (may_have_run(site.url), origin_at(site.url).cause) == ([1], cause)


@pytest.mark.nightly
@pytest.mark.parametrize("work", ["base_backup", "promotion"])
def test_restarts_of_a_copy_change_neither_its_origin_nor_its_old_tasks(site, work):
    submit_to(site.url, 1)
    getattr(site, work)()
    name = origin_at(site.url).name
    for number, routine in enumerate((site.crash, site.restart), 2):
        submit_to(site.url, number)
        routine()
    submit_to(site.url, 4)
    assert (origin_at(site.url).name, may_have_run(site.url)) == (name, [1])


@pytest.mark.parametrize(
    ("work", "life"),
    [
        ("data_only_dump", "ours"),
        ("template_under_the_same_name", "ours"),
        slow("template_under_the_same_name", "of 0.3.0"),
        slow("data_only_dump", "of 0.3.0"),
        slow("dump_with_clean", "ours"),
        slow("base_backup", "ours"),
        slow("promotion", "ours"),
    ],
)
def test_a_program_that_a_pooler_keeps_connected_submits_new_tasks_to_a_copy(site, tmp_path, work, life):
    submit_to(site.url, 1)
    if life != "ours":
        three_words = "substring(value FROM '^[^ ]+ [^ ]+ [^ ]+')"
        site.sql(f"UPDATE oncekeeper.meta SET value = {three_words} WHERE name = 'life'")
    port = site.enter_context(pooled(site.server.port, tmp_path, site.user))
    with log_at(site.url.replace(f":{site.server.port}/", f":{port}/")) as log:
        submit(log, 2)
        getattr(site, work)()
        submit(log, 3)
    assert may_have_run(site.url) == [1, 2]


def test_ids_leap_once_over_those_of_a_future_that_was_lost_unnoticed(site):
    def first(allocated):
        with connected(site.url) as connection:
            return first_id(connection, allocated)

    submit_to(site.url, 1)
    assert first(100) == 0
    before = origin_at(site.url)
    lost = []
    site.meanwhile = lambda: lost.append(first(100) + 64)
    site.snapshot_of_the_disk()
    leapt = first(100)
    assert (origin_at(site.url), first(leapt + 5)) == (before, leapt)
    assert leapt > lost[0]


def create_version_1(url, monkeypatch):
    with monkeypatch.context() as older:
        older.setattr(schema, "MIGRATIONS", schema.MIGRATIONS[:1])
        open_cluster(url, create=True, partitions=1)
    with connected(url) as connection:
        connection.execute("DELETE FROM meta WHERE name = 'tables'")


@pytest.mark.parametrize("work", ["nothing", slow("dump"), slow("promotion"), slow("old_dump")])
def test_an_upgrade_is_no_restore_and_hides_none(site, monkeypatch, work):
    create_version_1(site.url, monkeypatch)
    submit_to(site.url, 1)
    site.sql(f"CREATE ROLE {site.user}_web LOGIN", f"GRANT USAGE ON SCHEMA oncekeeper TO {site.user}_web")
    site.sql(f"GRANT ALL ON ALL TABLES IN SCHEMA oncekeeper TO {site.user}_web")
    if work == "old_dump":
        site.meanwhile = lambda: open_cluster(site.url, create=True)
        with pytest.raises(RuntimeError, match="cannot drop"):  # it goes on, and leaves the newer objects
            site.dump_with_clean()
    elif work != "nothing":
        getattr(site, work)()
    open_cluster(site.url, create=True)
    with connected(site.url.replace("@", "_web@")) as connection:
        assert (read_origin(connection).name == read_standing(connection).origin) == (work == "nothing")


def test_a_copy_can_make_no_link_or_session_for_the_original(site):
    def signer():
        token = open_cluster(site.url, create=True).secret.hex()
        return Signer(token, passes=DatabasePasses(parse_url(site.url)))

    original = signer()
    admin = Person("ann")
    link = original.link(admin)
    session = original.session(admin)
    site.template()
    made = [
        (LINK, link),
        (SESSION, session),
        (LINK, signer().link(admin)),
        (SESSION, signer().session(admin)),
    ]
    assert [asyncio.run(original.is_issued(*each)) for each in made] == [True, True, False, False]


def with_outbox(site):
    submit_to(site.url, 1)
    with psycopg.connect(site.url) as shop:
        shop.execute("CREATE TABLE oncekeeper_outbox AS SELECT 1 AS number")
    return open_cluster(site.url, create=False)


def left_in(site):
    tasks = "SELECT count(*) FROM oncekeeper.batches WHERE first_id > 0"
    return site.sql(f"SELECT ({tasks}), count(*) FROM oncekeeper_outbox")


@pytest.mark.parametrize("work", ["template", slow("dump"), slow("base_backup")])
def test_a_copy_becomes_a_new_cluster_without_tasks(site, work):
    original = with_outbox(site)
    getattr(site, work)()
    assert make_staging(site.url, is_forced=False).outbox_rows == 1
    staging = open_cluster(site.url, create=False)
    assert staging.cluster_id != original.cluster_id
    assert staging.secret != original.secret
    assert left_in(site) == [(0, 0)]
    with connected(site.url) as connection:
        assert read_standing(connection).origin == read_origin(connection).name


@pytest.mark.parametrize(
    ("work", "reason"),
    [("rename", "nothing shows"), slow("promotion", "it was promoted"), ("template", "tasks were submitted")],
)
def test_what_may_be_production_becomes_staging_only_by_force(site, monkeypatch, work, reason):
    with_outbox(site)
    getattr(site, work)()
    submit_to(site.url, 2)
    with pytest.raises(ClusterError, match=f"was not changed: {reason}.*--force"):
        make_staging(site.url, is_forced=False)
    assert left_in(site) == [(2, 1)]
    monkeypatch.setattr("oncekeeper.node.diskless.staging.WRITE_S", 0)
    make_staging(site.url, is_forced=True)
    assert left_in(site) == [(0, 0)]


@pytest.mark.nightly
def test_a_copy_beside_its_original_leaves_their_outbox_alone(site, tmp_path):
    with_outbox(site)
    site.server.run_client("pg_dump", "-Fc", "-f", tmp_path / "one", "-n", "oncekeeper", site.database)
    site.sql("ALTER SCHEMA oncekeeper RENAME TO original")
    site.server.run_client("pg_restore", "-d", site.database, tmp_path / "one")
    assert make_staging(site.url, is_forced=False).shares_database
    assert left_in(site) == [(0, 1)]
