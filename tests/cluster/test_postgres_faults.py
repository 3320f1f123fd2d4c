"""The task log in PostgreSQL, while nodes and the database are killed; each whole history is judged."""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import psycopg
import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.dedup.ids import parse_id
from oncekeeper.node.cluster.supervisor import EXIT_BAD_CONFIG
from oncekeeper.node.session.generation import read_restored_ids
from tests.support.cli_shop import ask_nodes
from tests.support.postgres import PostgresServer, pooled, running_server
from tests.support.real_postgres import PostgresCluster, log_url
from tests.support.restored_suite import (
    a_lost_log_stops_the_node_until_a_person_accepts_that,
    a_task_in_doubt_that_the_log_has_lost_is_shown,
    nodes_go_back_and_the_log_does_not,
    the_log_goes_back_and_the_nodes_do_not,
    the_nodes_go_back_and_the_log_knows_of_later_reschedules,
)
from tests.support.served_cluster import Load
from tests.support.served_queues import nodes_serve_their_queues

FAR_MS = 4_000_000_000_000


@pytest.fixture(scope="module")
def server() -> Iterator[PostgresServer]:
    with running_server() as server:
        yield server


@pytest.fixture
def cluster(server: PostgresServer, tmp_path: Path) -> Iterator[PostgresCluster]:
    with PostgresCluster(tmp_path, log_url(server.port)) as cluster:
        cluster.up()
        yield cluster


@pytest.mark.nightly
def test_a_database_that_is_killed_and_started_again_under_load_costs_no_task(
    cluster: PostgresCluster, server: PostgresServer
) -> None:
    with Load(cluster) as load:
        cluster.progress(200)
        for _ in range(2):
            failures = len(load.told)
            server.kill()
            eventually("submitters notice", lambda: len(load.told) > failures)  # noqa: B023
            eventually("the nodes say so", lambda: any(cluster.notes().values()))
            server.start()
            cluster.progress(200)
    cluster.judge(load)
    eventually("nothing is wrong any more", lambda: not any(cluster.notes().values()))


@pytest.mark.nightly
@pytest.mark.parametrize("killed_alone", [1, pytest.param(3, marks=pytest.mark.search)])
def test_nodes_and_the_database_killed_under_load_go_on_where_they_were(
    cluster: PostgresCluster, server: PostgresServer, killed_alone: int
) -> None:
    with Load(cluster) as load:
        cluster.progress(200)
        for node in list(cluster.nodes)[:killed_alone]:
            cluster.kill(node)
            cluster.progress(100)
            cluster.start(node)
        cluster.kill(*cluster.nodes)
        server.kill()
        server.start()
        wanted = load.tasks() + 100
        eventually("tasks are submitted while no node runs", partial(load.reached, wanted))
        cluster.up()
    cluster.judge(load)


@pytest.mark.nightly
def test_each_node_takes_only_tasks_of_the_queues_that_it_serves(
    server: PostgresServer, tmp_path: Path
) -> None:
    with PostgresCluster(tmp_path, log_url(server.port)) as cluster:
        nodes_serve_their_queues(cluster)


@pytest.mark.nightly
def test_when_a_replica_takes_over_that_was_behind_no_task_runs_twice_and_the_loss_is_told(
    server: PostgresServer, tmp_path: Path
) -> None:
    replica = PostgresServer(of=server)
    try:
        replica.start()
        with PostgresCluster(tmp_path, log_url(server.port, replica.port)) as cluster:
            cluster.up()
            with Load(cluster) as load:
                cluster.progress(200)
                replica.kill()
                unseen = len(load.ids)
                waiting = cluster.client.send("real.once", [b'{"name": "late"}'] * 50, due_ms=FAR_MS)
                cluster.acknowledged(waiting, "once")
                eventually("they wait", lambda: (cluster.status() or {})["tasks"]["delayed"] == 50)
                cluster.progress(200)
                behind = 50 + sum(map(len, load.ids[unseen:]))
                server.kill()
                replica.start()
                replica.promote()
                cluster.progress(200)
            eventually("all nodes tell of it", lambda: all(map(lost_tasks, cluster.notes().values())))
            assert min(map(lost_tasks, cluster.notes().values())) >= behind
            # Only what no node had read is lost. All else ran, and nothing ran twice.
            there = cluster.content()
            begun = {parse_id(name) for name, _, _ in cluster.sink.read()}
            lost = {each for each in cluster.history.submitted if each not in there and each not in begun}
            assert lost >= set(waiting)
            for each in lost:
                del cluster.history.submitted[each]
            cluster.check(troubled=cluster.nodes)
            names = [name for name, _, _ in cluster.sink.read()]
            assert len(names) == len(set(names)) >= load.tasks() + len(waiting) - len(lost)
    finally:
        replica.remove()
        server.start()


@pytest.mark.nightly
@pytest.mark.parametrize(
    "story", [nodes_go_back_and_the_log_does_not, the_nodes_go_back_and_the_log_knows_of_later_reschedules]
)
def test_nodes_put_back_from_a_backup_learn_from_the_log_what_has_run(
    server: PostgresServer, tmp_path: Path, story
) -> None:
    with PostgresCluster(tmp_path, log_url(server.port), nodes=1) as cluster:
        cluster.up()
        story(cluster, tmp_path)


@pytest.mark.nightly
def test_nodes_in_whose_place_others_were_restored_stay_down(server: PostgresServer, tmp_path: Path) -> None:
    with PostgresCluster(tmp_path, log_url(server.port), nodes=1) as cluster:
        data = cluster.cluster.dir
        before = tmp_path / "before"
        backup = str(tmp_path / "backup")
        cluster.up()
        cluster.cli("backup", "create", backup)
        code, out, _ = ask_nodes("backup", "restore", backup, "--dir", str(tmp_path / "try"))
        assert (code, "still run, and take tasks from" in out) == (1, True), out
        cluster.kill("n1")
        data.rename(before)
        cluster.cli("backup", "restore", backup)
        cluster.up()
        log = cluster.open_log()
        eventually("the restored cluster has left its mark", lambda: read_restored_ids(log))
        log.close()
        cluster.stop()
        shutil.rmtree(data)
        before.rename(data)
        cluster.start()
        assert cluster.ended() == {"n1": EXIT_BAD_CONFIG}
        assert "the restored one takes the tasks now" in cluster.log_text("n1")


@pytest.mark.nightly
def test_a_restore_sees_running_nodes_also_behind_a_pooler(server: PostgresServer, tmp_path: Path) -> None:
    with pooled(server.port, tmp_path) as port, PostgresCluster(tmp_path, log_url(port), nodes=1) as cluster:
        backup = str(tmp_path / "backup")
        restore = ("backup", "restore", backup, "--dir", str(tmp_path / "try"))
        cluster.up()
        cluster.cli("backup", "create", backup)
        assert "still run, and take tasks from" in cluster.cli(*restore, expect=1)["error"]
        cluster.stop()
        cluster.cli(*restore)


@pytest.mark.nightly
def test_a_database_put_back_from_a_backup_runs_nothing_twice_and_the_loss_is_told(
    server: PostgresServer, tmp_path: Path
) -> None:
    with PostgresCluster(tmp_path, log_url(server.port), nodes=1) as cluster:
        cluster.up()

        def copy() -> None:
            # This restarts the server. The node counts lost tasks by what it has heard while it listened.
            server.copy()
            eventually("the node listens again", lambda: "can be reached again" in cluster.log_text("n1"))

        the_log_goes_back_and_the_nodes_do_not(cluster, copy, server.put_back)
        eventually("the node tells of it", lambda: lost_tasks(cluster.notes()["n1"]) >= 50)


def lost_tasks(notes: list[str]) -> int:
    """How many tasks PostgreSQL has lost, as a node tells it."""
    found = re.search(r"has lost at least (\d+) tasks", " ".join(notes))
    return int(found[1]) if found else 0


@pytest.mark.nightly
def test_a_dropped_schema_is_not_replaced_in_silence(server: PostgresServer, tmp_path: Path) -> None:
    url = log_url(server.port)
    database, schema = url.split("?schema=")

    def drop() -> None:
        with psycopg.connect(database) as admin:
            admin.execute(f"DROP SCHEMA {schema} CASCADE")

    with PostgresCluster(tmp_path, url, nodes=1) as cluster:
        cluster.up()
        a_lost_log_stops_the_node_until_a_person_accepts_that(cluster, drop)


@pytest.mark.nightly
def test_a_task_in_doubt_that_a_restored_database_lacks_is_shown(
    server: PostgresServer, tmp_path: Path
) -> None:
    with PostgresCluster(tmp_path, log_url(server.port), nodes=1) as cluster:
        cluster.up()
        a_task_in_doubt_that_the_log_has_lost_is_shown(cluster, server.copy, server.put_back)


@pytest.mark.nightly
def test_a_run_that_a_failover_puts_back_goes_on_and_repeats_no_step(tmp_path: Path) -> None:
    with running_server() as server:  # its own, because the test leaves it dead
        fail_over_under_a_run(server, tmp_path)


def fail_over_under_a_run(server: PostgresServer, tmp_path: Path) -> None:
    replica = PostgresServer(of=server)
    url = log_url(server.port, replica.port)
    try:
        replica.start()
        with PostgresCluster(tmp_path, url, nodes=1, app="tests.support.napping_app:app") as cluster:
            cluster.up()
            notes = cluster.home / "notes"
            run = cluster.client.submit("real.nap", {}).id

            def has_run_in_replica() -> bool:
                query = f"SELECT FROM {url.partition('?schema=')[2]}.aside"
                with psycopg.connect(f"postgresql://postgres@127.0.0.1:{replica.port}/postgres") as database:
                    return len(database.execute(query).fetchall()) >= 2  # its page and its summary

            def state() -> str:
                return str(cluster.api().get(f"/v1/runs/{run}")["state"])

            eventually("the replica has the run", has_run_in_replica)
            replica.kill()
            assert not notes.exists()
            eventually("its first step has run", notes.exists)
            eventually("that is settled", lambda: cluster.executed() >= 3)
            server.kill()
            replica.start()
            replica.promote()
            eventually("the node notices", lambda: "the task log has gone back" in cluster.log_text("n1"))
            cluster.forget_client()
            cluster.cli("workflow", "send", run, "go")
            eventually("the next step is in doubt", lambda: (cluster.status() or {})["tasks"]["suspect"] == 1)
            assert (state(), notes.read_text()) == ("running", "a")
            assert "workflow trust" in str(cluster.api().get("/v1/attention"))
    finally:
        replica.remove()
