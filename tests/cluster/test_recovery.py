"""The chapter "Recovery" of docs/operate/backup.md, word for word, on hosts of their own."""

from __future__ import annotations

import json
import os
import re
import shutil
import time
from collections import Counter
from collections.abc import Callable, Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

import psycopg
import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.dedup.ids import id_text, keyed_id
from oncekeeper.node.cluster.directory import open_cluster
from oncekeeper.node.session.generation import HORIZON_MS, LEASE_MS
from tests.support.hosts import Hosts
from tests.support.postgres import running_postgres
from tests.support.procedures import follow, procedure

pytestmark = [pytest.mark.nightly, pytest.mark.skipif(os.geteuid() != 0, reason="only root can make hosts")]

APP = """
import time
from pathlib import Path
from oncekeeper import App, current_task

app = App("shop")
EFFECTS = Path(__file__).parents[1] / "effects"


@app.task(on_doubt="hold", ttr=600)
def pay(name: str) -> None:
    with EFFECTS.open("a") as file:
        print(name, file=file)


@app.task(on_doubt="hold", ttr=600, concurrency=1)
def alone(name: str) -> None:
    with EFFECTS.open("a") as file:
        print(name, file=file)
    if name == "running":
        time.sleep(600)


@app.task(on_doubt="hold", retry_delay=3600)
def flaky(name: str) -> None:
    if name == "flaky-retry" and current_task().attempt == 1:
        raise ConnectionError("the bank is down")
    pay(name)
"""
SUBMIT = """
import sys
from oncekeeper import Client

with Client("oncekeeper-data") as client:
    for name in sys.argv[1:]:
        handler = "shop.alone" if name.startswith(("running", "limited")) else "shop.pay"
        handler = "shop.flaky" if name.startswith("flaky") else handler
        client.submit(handler, {"name": name}, key=name, queue="later" if "paused" in name else "default")
"""


@pytest.fixture
def port() -> Iterator[int]:
    with running_postgres() as port:
        yield port


@pytest.fixture
def hosts(tmp_path: Path, port: int) -> Iterator[Hosts]:
    with Hosts(tmp_path) as made:
        with psycopg.connect(host="127.0.0.1", port=port, user="postgres") as connection:
            ((folder,),) = connection.execute("SHOW unix_socket_directories").fetchall()
        made.add_database(100, f"{folder}/.s.PGSQL.{port}")
        for number in range(1, 6):
            (made.add(number) / "shop.py").write_text(APP)
        (tmp_path / "effects").touch()
        _, init = procedure("operate/cluster.md", "Several machines")
        init = init.replace("shop.tasks", "shop").replace("shop@db1/shop", "postgres@10.0.0.100/postgres")
        follow(made, 1, f"{init} --history postgresql://postgres@10.0.0.100/postgres?schema=history")
        yield made


def names(prefix: str) -> list[str]:
    return [f"{prefix}-{number}" for number in range(24)]


def effects(hosts: Hosts) -> Counter[str]:
    return Counter((hosts.folder(1).parent / "effects").read_text().split())


def pay(hosts: Hosts, number: int, *some: str) -> None:
    hosts.run(number, "python", "-c", SUBMIT, *some)
    eventually("all have taken effect", lambda: all(effects(hosts)[name] for name in some))


def lose(hosts: Hosts, *numbers: int, meanwhile: Callable[[], None]) -> None:
    """The hosts vanish while one task runs, and others wait for its limit or in a paused queue."""
    pay(hosts, 1, *names("before"))
    hosts.run(1, "oncekeeper", "wait", "--idle", "--timeout", "60")
    hosts.run(1, "oncekeeper", "queue", "pause", "later")
    hosts.run(1, "python", "-c", SUBMIT, *names("paused"))
    pay(hosts, 1, "running")
    hosts.run(1, "python", "-c", SUBMIT, *names("limited"))
    meanwhile()
    past_s = time.time() + 2 * HORIZON_MS / 1000
    eventually("the horizon of the last claim has passed", lambda: time.time() > past_s)
    for number in numbers:
        hosts.plug(number, is_in=False)


def all_ran_once(hosts: Hosts, number: int, returning: tuple[int, ...], more: list[str]) -> None:
    for old in returning:
        hosts.plug(old, is_in=True)
    hosts.run(number, "oncekeeper", "queue", "resume", "later")
    waited = [*names("paused"), *names("limited"), *names("outage")]
    eventually("the tasks that waited have run", lambda: all(effects(hosts)[name] for name in waited))
    pay(hosts, number, *names("before"), *names("outage"), *names("after"))
    former = [open_cluster(hosts.folder(old) / "oncekeeper-data") for old in returning]
    # The last one may have no majority any more. Then it cannot know that its ledger is complete, and only waits.
    eventually(
        "the old nodes have lost their majority", lambda: sum(len(each.running()) for each in former) < 2
    )
    hosts.run(number, "oncekeeper", "wait", "--idle", "--timeout", "60")
    assert effects(hosts) == Counter(["running", *names("before"), *waited, *more, *names("after")])
    assert json.loads(hosts.run(number, "oncekeeper", "status", "--json"))["held"] == 1
    (task,) = re.findall(r"\bk[0-9a-f]{32}\b", hosts.run(number, "oncekeeper", "suspect", "list", "--json"))
    assert re.search(
        r"was restored.*There\s+is\s+no\s+evidence", hosts.run(number, "oncekeeper", "why", "-v", task), re.S
    )


def test_after_two_of_three_hosts_are_lost_three_commands_suffice(hosts: Hosts) -> None:
    assert "still runs at" in hosts.run(1, "oncekeeper", "cluster", "recover", expect=1)
    retry = id_text(keyed_id("default", "flaky-retry"))

    def shown() -> dict[str, Any]:
        return dict(json.loads(hosts.run(1, "oncekeeper", "task", "show", retry, "--json")))

    def overtake_a_retry() -> None:
        hosts.run(1, "python", "-c", SUBMIT, "flaky-retry")
        eventually("the first attempt has failed", lambda: shown()["state"] == "delayed")
        old_s = time.time() + (LEASE_MS + 3000) / 1000
        pay(hosts, 1, *names("flaky"))
        eventually("it has failed some time ago", lambda: time.time() > old_s)

    lose(hosts, 2, 3, meanwhile=overtake_a_retry)
    for asking in (("attention",), ("status",)):
        assert re.search(r"oncekeeper\s+cluster\s+recover", hosts.run(1, "oncekeeper", *asking))
    hosts.run(1, "python", "-c", SUBMIT, *names("outage"))
    commands = procedure("operate/backup.md", "From a surviving node")
    assert len(commands) <= 3
    for command in commands:
        follow(hosts, 1, command)
    assert set(open_cluster(hosts.folder(5) / "oncekeeper-data").peers) == {"n1", "n4", "n5"}
    waits = shown()
    assert waits["state"] == "delayed"
    assert datetime.fromisoformat(waits["due"]).timestamp() == pytest.approx(
        time.time() + waits["due_in_ms"] / 1000, abs=10
    )
    assert (
        "attempt 1" in (told := hosts.run(1, "oncekeeper", "why", "-v", retry))
        or "One attempt before" in told
    )
    hosts.run(1, "oncekeeper", "task", "reschedule", retry, "--delay", "1s")
    all_ran_once(hosts, 5, returning=(2, 3), more=["flaky-retry", *names("flaky")])


def test_a_backup_is_recovered_at_another_address(hosts: Hosts, port: int, tmp_path: Path) -> None:
    backup = str(tmp_path / "monday")
    hosts.run(1, "oncekeeper", "backup", "create", backup)

    def finish_behind_tasks_that_wait() -> None:
        pay(hosts, 1, *names("behind"))
        count = "SELECT coalesce(sum(count), 0) FROM history.attempts WHERE ending = 'done'"
        with psycopg.connect(host="127.0.0.1", port=port, user="postgres", autocommit=True) as db:
            eventually(
                "the history has them", lambda: db.execute(count).fetchall() == [(2 * len(names("")),)]
            )

    lose(hosts, 1, 2, 3, meanwhile=finish_behind_tasks_that_wait)
    commands = [
        each.replace("/backup/monday", backup) for each in procedure("operate/backup.md", "From a backup")
    ]
    assert "add --host ADDRESS" in hosts.run(4, *commands[0].split()[:-2], expect=2)
    (hosts.folder(4) / "program").symlink_to(hosts.folder(1) / "oncekeeper-data")
    hosts.run(4, "python", "-c", SUBMIT.replace("oncekeeper-data", "program"), *names("outage"))
    for command in commands:
        follow(hosts, 4, command)
    peers = open_cluster(hosts.folder(4) / "oncekeeper-data").peers
    assert sorted(peer.raft.host for peer in peers.values()) == ["10.0.0.4", "10.0.0.5"]
    all_ran_once(hosts, 5, returning=(1, 2, 3), more=names("behind"))


def test_a_new_machine_takes_the_place_of_a_lost_one_at_its_address_or_at_another(hosts: Hosts) -> None:
    paid = names("before")
    pay(hosts, 1, *paid)
    for heading, number, members in (
        ("Several machines", 2, {"n1", "n2", "n3"}),
        ("Add, replace or remove a node", 4, {"n1", "n3", "n4"}),
    ):
        hosts.run(2, "oncekeeper", "cluster", "down")
        shutil.rmtree(hosts.folder(2) / "oncekeeper-data")
        follow(hosts, 1, *procedure("operate/cluster.md", heading, example=1))
        paid += names(f"after-{number}")
        pay(hosts, number, *paid)
        hosts.run(number, "oncekeeper", "wait", "--idle", "--timeout", "60")
        assert set(open_cluster(hosts.folder(1) / "oncekeeper-data").peers) == members
        assert effects(hosts) == Counter(paid)


@pytest.mark.parametrize("lost", [("n1", "n2"), ("n1", "n2", "n3")])
def test_one_machine_whose_nodes_have_lost_their_data_is_recovered(
    tmp_path: Path, lost: tuple[str, ...]
) -> None:
    with Hosts(tmp_path) as hosts:
        (hosts.add(1) / "shop.py").write_text(APP)
        (tmp_path / "effects").touch()
        hosts.run(1, "oncekeeper", "cluster", "up", "--detach", "--app", "shop:app")
        pay(hosts, 1, *names("before"))
        assert "needs no recovery" in hosts.run(1, "oncekeeper", "cluster", "recover", expect=1)
        hosts.run(1, "oncekeeper", "cluster", "down")
        for home in (hosts.folder(1) / "oncekeeper-data" / "nodes" / node for node in lost):
            shutil.rmtree(home / "raft")
            (home / "incarnation").unlink()
        if len(lost) == 3:
            assert "ledger is empty" in hosts.run(1, "oncekeeper", "cluster", "up", "--detach", expect=1)
        hosts.run(1, "oncekeeper", "cluster", "recover")
        pay(hosts, 1, *names("before"), *names("after"))
        hosts.run(1, "oncekeeper", "wait", "--idle", "--timeout", "60")
        assert effects(hosts) == Counter([*names("before"), *names("after")])
