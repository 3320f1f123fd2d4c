"""`oncekeeper database move` takes all that containers knew to Raft nodes, once."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

import psycopg
import pytest
from msgspec.structs import replace

from oncekeeper import Client, ClusterUnreachable
from oncekeeper.chaos.harness.node_processes import NodeProcesses
from oncekeeper.chaos.harness.waiting import WAIT_S, eventually
from oncekeeper.node.cluster.directory import exists, open_cluster
from tests.support.diskless_shop import PASSWORD, DisklessShop, diskless_shop
from tests.support.places import SHORT_GRACES
from tests.support.postgres import running_postgres
from tests.support.programs import run_program

pytestmark = [pytest.mark.nightly, pytest.mark.slow]

MOVE = "database", "move", "--app", "tasks"
CRASH_AFTER = """
import os, sys
from oncekeeper.cli import main
from oncekeeper.node.cluster import first_use
from oncekeeper.node.diskless import move

name = sys.argv.pop(1)
if name == "first rename":
    first_use.OS_FILES = type("Crashing", (), {"sync_directory": lambda _: os._exit(9)})
else:
    step = getattr(move, name)
    setattr(move, name, lambda *given: (step(*given), os._exit(9)))
main()
"""


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[DisklessShop]:
    with running_postgres() as port, diskless_shop(tmp_path, port) as shop:
        yield shop


def test_nothing_is_lost_although_the_command_crashes_at_each_step(shop: DisklessShop) -> None:
    data = shop.app_dir / "oncekeeper-data"
    shop.start("a", settings=SHORT_GRACES)
    shop.wait_up()
    shop.command("queue", "pause", "mail")
    key = shop.command("access", "add", "reader", "--role", "view")["key"]
    shop.command(
        "schedule", "put", "yearly", "--handler=shop.note", "--cron", "0 0 29 2 *", "--body", '{"text": "x"}'
    )
    done = shop.submit("note", "done", key="k")
    held = shop.submit("doubt", "held")
    paused = shop.submit("mail", "paused")
    later = shop.submit("note", "later", delay="1h")
    killed = shop.submit("wait", "killed")
    shop.wait_for("done", "held", "killed-began")
    assert "containers still run" in shop.command(*MOVE, expect=1)["error"]
    shop.kill("a")
    shop.submit("note", "before")

    for step in ("change_shared", "seal", "_give_ledger", "_draft", "first rename"):
        command = [sys.executable, "-c", CRASH_AFTER, step, *MOVE]
        run_program(command, 9, cwd=shop.app_dir, env={**os.environ, "ONCEKEEPER_CLUSTER": shop.url})
        assert not exists(data)
    assert shop.command(*MOVE) == shop.command(*MOVE) == {"dir": str(data), "nodes": ["n1", "n2", "n3"]}
    assert f"moved already, to {data}" in shop.command(*MOVE, "--dir", "second", expect=1)["error"]
    assert "moved to Raft nodes" in shop.command("run", "tasks", expect=2)["error"]
    assert PASSWORD not in (data / "cluster.json").read_text()

    with NodeProcesses(open_cluster(data)) as nodes, closing(Client(shop.url)) as new_program:
        for node in nodes.names:
            nodes.start_node(node)
        nodes.wait_up()
        shop.submit("note", "old-program")
        new_program.submit("shop.note", {"text": "new-program"}, queue="default")
        with psycopg.connect(
            shop.url
        ) as admin:  # the killed container is still listed, however slow the move was
            admin.execute("UPDATE oncekeeper.containers SET until = 'infinity'")
        with pytest.raises(ClusterUnreachable, match="moved to Raft nodes"):
            done.status()
        client = nodes.client
        client.submit("shop.note", {"text": "done"}, key="k")
        client.submit("shop.note", {"text": "after"})
        shop.wait_for("before", "old-program", "new-program", "after")
        eventually("the killed task is in doubt", lambda: client.handle(killed.id).status() == "suspect")
        states = [client.handle(each.id).status() for each in (done, held, paused, later)]
        assert states == ["executed", "suspect", "waiting", "delayed"]
        assert client.handle(done.id).result(WAIT_S) == "done"
        assert [each["name"] for each in client.request("GET", "/v1/schedules")["schedules"]] == ["yearly"]
        with Client(replace(client.cluster, directory=None, log=None, token=key)) as reader:
            assert reader.handle(done.id).status() == "executed"
        assert "paused" not in shop.effects()
        shop.command("queue", "resume", "mail", ONCEKEEPER_CLUSTER=str(data))
        client.handle(later.id).cancel()
        nodes.wait_idle()
    assert " ".join(shop.effects()) == "after before done held killed-began new-program old-program paused"


def test_a_cluster_that_never_had_a_container_moves_with_its_tasks(shop: DisklessShop) -> None:
    shop.submit("note", "early")
    with NodeProcesses(open_cluster(Path(shop.command(*MOVE, "--nodes", "1")["dir"]))) as nodes:
        nodes.start_node("n1")
        nodes.wait_idle()
    assert shop.effects() == ["early"]


def test_a_cluster_whose_containers_have_run_no_task_moves_without_a_recovery(shop: DisklessShop) -> None:
    shop.start("a")
    shop.wait_up()
    shop.stop("a")
    shop.submit("note", "first")
    with NodeProcesses(open_cluster(Path(shop.command(*MOVE, "--nodes", "1")["dir"]))) as nodes:
        nodes.start_node("n1")
        nodes.wait_idle()
    assert shop.effects() == ["first"]


def test_nodes_need_the_password_beside_the_url_and_a_new_node_gets_the_ledger(shop: DisklessShop) -> None:
    with psycopg.connect(shop.url, autocommit=True) as admin:
        admin.execute(f"ALTER ROLE postgres PASSWORD '{PASSWORD}'")
        Path(admin.execute("SHOW hba_file").fetchone()[0]).write_text("host all all 127.0.0.1/32 md5\n")
        admin.execute("SELECT pg_reload_conf()")
    wrong = shop.url.replace(PASSWORD, "wrong")
    assert (
        "authentication failed" in shop.command("run", "tasks", expect=1, ONCEKEEPER_CLUSTER=wrong)["error"]
    )
    done = shop.submit("note", "done")
    assert "PGPASSWORD" in shop.command(*MOVE, expect=1)["error"]
    shop.start("a")  # the refused move has changed nothing
    assert (done.result(WAIT_S), shop.stop("a")) == ("done", [0])

    data = shop.command(*MOVE, "--nodes", "1", PGPASSWORD=PASSWORD)["dir"]
    command = partial(shop.command, PGPASSWORD=PASSWORD, ONCEKEEPER_CLUSTER=data)
    try:
        command("cluster", "up", "--detach")
        command("node", "replace", "n1", "--wait", "60")
        assert command("status")["tasks"]["executed"] == 1
    finally:
        command("cluster", "down")
    assert shop.effects() == ["done"]


def test_nodes_find_the_dead_letters_of_containers_beside_their_own(shop: DisklessShop) -> None:
    shop.start("a")
    old = shop.client.submit("shop.note", {"wrong": 1}, queue="default")
    shop.wait_up(line="dead letter")
    shop.stop("a")
    data = shop.command(*MOVE, "--nodes", "1")["dir"]
    with NodeProcesses(open_cluster(Path(data))) as nodes:
        nodes.start_node("n1")
        new = shop.client.submit("shop.note", {"wrong": 1}, queue="default")
        nodes.wait_idle()
        get = partial(nodes.client.request, "GET")
        eventually("both count", lambda: [row["dead"] for row in get("/v1/errors")["errors"]] == [2])
        path = f"/v1/tasks?state=dead&limit=1&cause={get('/v1/errors')['errors'][0]['cause']}"
        first = get(path)
        rows = first["tasks"] + get(f"{path}&after={first['next']}")["tasks"]
        assert [row["id"] for row in rows] == [new.id, old.id]


def test_a_move_is_refused_before_the_seal_if_connections_are_too_few(shop: DisklessShop) -> None:
    with psycopg.connect(shop.url, autocommit=True) as admin:
        admin.execute("CREATE ROLE few LOGIN CONNECTION LIMIT 20; GRANT CREATE ON DATABASE postgres TO few")
    shop.url = shop.url.replace("//postgres:", "//few:")
    shop.command("database", "migrate")
    assert "allows 20 connections, but the nodes need 22" in shop.command(*MOVE, expect=1)["error"]
    shop.start("a")
    shop.wait_up()
    assert shop.stop("a") == [0]
    assert shop.command(*MOVE, "--nodes", "1")["nodes"] == ["n1"]
