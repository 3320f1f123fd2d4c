"""What an operator and an autoscaler see of a cluster in PostgreSQL, also while no container runs."""

from __future__ import annotations

import asyncio
import json
import os
import re
import subprocess
import sys
import urllib.request
from contextlib import closing
from datetime import UTC, datetime, timedelta
from uuid import uuid4

import psycopg
import pytest
import yaml
from psycopg.rows import namedtuple_row

from oncekeeper import Client
from oncekeeper.chaos.harness.container_processes import ContainerProcesses
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.cli.program import run
from oncekeeper.cli.stand_in_client import StandInClient
from oncekeeper.console.node_client import ContainerClient
from oncekeeper.diskless import backlog_tables
from oncekeeper.diskless.schema import open_cluster
from oncekeeper.log.postgresql.address import parse_url
from oncekeeper.log.postgresql.connection import Connection
from oncekeeper.log.postgresql.origin import follow_origin, leave_origin
from oncekeeper.message.times import wall_ms
from oncekeeper.node.cluster.free_ports import free_ports
from oncekeeper.node.diskless.lost_times import SHOWN_MS, forget_lost_times, read_lost_times, record_lost_time
from oncekeeper.node.telemetry.metrics import METRICS
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.stored.postgresql import append_act, load_ledger, read_standing
from oncekeeper.raft.stored.rows import Act
from tests.support.postgres import running_server
from tests.support.prometheus import ROOT

KEDA = ROOT / "deploy" / "kubernetes" / "diskless-autoscaler.yaml"
TASKS = """
import time
from pathlib import Path
from oncekeeper import App, InDoubt, workflows

app, home = App("shop", time_limit="5m"), Path(__file__).parent

@app.task()
def note(text: str) -> None:
    with open(home / "effects", "a") as file:
        file.write(text + "\\n")

@app.task(queue="mail")
def mail(text: str) -> None:
    note(text)

@app.task(on_doubt="hold")
def wait(text: str) -> None:
    note(text + "-began")
    while not (home / text).exists():
        time.sleep(0.02)

@app.task(queue="doubts")
def doubt(text: str) -> None:
    if not (home / text).exists():
        raise InDoubt("who knows")
    note(text)

@app.task(queue="letters", retries=0, per="text", ordered=True)
def fail(text: str) -> None:
    raise ValueError("no luck")

@app.task(queue="retries", retries=3, retry_delay="50m", retry_delay_max="1h")
def again(text: str) -> None:
    raise ValueError("not yet")

@app.workflow(queue="flows")
def nap(text: str) -> None:
    workflows.sleep("2h")
"""


class Shop(ContainerProcesses):
    """The view is read as KEDA's example does it: by its user, and with its query."""

    def submit(self, handler, text, queue="default", **options):
        return self.client.submit(f"shop.{handler}", {"text": text}, queue=queue, **options)

    def effects(self):
        return sorted((self.app_dir / "effects").read_text().split())

    def start(self, name):
        (self.ports[name],) = free_ports(1)
        super().start(name, "--health", f"127.0.0.1:{self.ports[name]}")

    def up(self, name):
        self.start(name)
        self.wait_up(name)

    def view(self):
        return {row.queue: row for row in self.keda.execute("TABLE oncekeeper.queue_backlog")}

    def backlogs(self):
        return {queue: row.backlog for queue, row in self.view().items() if row.backlog}

    def minutes_until_due(self):
        due = {queue: row.next_due for queue, row in self.view().items() if row.next_due}
        return {
            queue: round((at - datetime.now(UTC)) / timedelta(minutes=10)) * 10 for queue, at in due.items()
        }

    def wanted(self):
        (trigger,) = next(yaml.safe_load_all(KEDA.read_text()))["spec"]["triggers"]
        return self.keda.execute(trigger["metadata"]["query"]).fetchone()[0]

    def ledger(self):
        identity = open_cluster(self.url, create=False)
        ledger = Ledger(identity.bloom_seed)
        with closing(Connection(parse_url(identity.log.url))) as connection:
            load_ledger(connection, ledger)
        return ledger

    def ledger_rows(self):
        return self.admin.execute("SELECT max(number) FROM oncekeeper.ledger_rows").fetchone()[0]

    def command(self, *words, expect=0):
        self.capsys.readouterr()
        code = run([*map(str, words), "--json", "--cluster", self.url])
        said = self.capsys.readouterr()
        assert code == expect, said
        return json.loads(said.out)


@pytest.fixture(scope="module")
def server():
    with running_server() as running:
        yield running


@pytest.fixture
def shop(server, tmp_path, capsys):
    name = f"d{uuid4().hex[:8]}"
    address = f"127.0.0.1:{server.port}"
    with psycopg.connect(f"postgres://postgres@{address}/postgres", autocommit=True) as admin:
        admin.execute(f"CREATE DATABASE {name}")
    url = f"postgres://postgres:hush-hush@{address}/{name}"
    open_cluster(url, create=True)
    (tmp_path / "tasks.py").write_text(TASKS)
    (tmp_path / "effects").touch()
    with (
        Shop(url, "tasks", tmp_path, tmp_path / "containers") as made,
        closing(Client(url)) as made.client,
        psycopg.connect(url, autocommit=True) as made.admin,
    ):
        made.admin.execute(backlog_tables.SCHEMA.format(schema="oncekeeper"))  # a migration may be repeated
        for statement in re.findall(r"^#   ((?:CREATE|GRANT) .*)", KEDA.read_text(), re.M):
            made.admin.execute(statement.replace("keda", name))
        reader = f"postgres://{name}@{address}/{name}"
        with psycopg.connect(reader, autocommit=True, row_factory=namedtuple_row) as made.keda:
            made.capsys = capsys
            made.ports = {}
            yield made


@pytest.mark.nightly
def test_view_commands_and_console_need_no_container(shop):
    assert shop.backlogs() == {None: 1}, "only a container can tell the schedules of the code"
    task = shop.submit("mail", "letter", "mail")
    shop.submit("note", "later", delay=1800)
    assert (shop.wanted(), shop.backlogs(), shop.minutes_until_due()) == (1, {"mail": 1}, {"default": 30})
    rows = shop.ledger_rows()
    assert "No container runs" in shop.command("why", task.id)["summary"][-1]
    (need,) = shop.command("attention", "--check", expect=6)["needs"]
    assert (need["title"], shop.ledger_rows()) == ("Tasks wait, and no container runs", rows)
    database = shop.client.cluster.database
    console = ContainerClient(database, StandInClient(database).ask_stand_in)
    asked = [("POST", "/v1/queues/mail/pause", b"{}"), ("POST", f"/v1/tasks/{task.id}/cancel", b"{}")]
    assert [asyncio.run(console.ask(*each)).status for each in asked] == [200, 503]
    asyncio.run(console.close())
    assert (shop.wanted(), shop.command("status")["paused"]) == (0, 1)


@pytest.mark.nightly
def test_a_cluster_is_scaled_to_zero_is_steered_there_and_comes_back(shop, monkeypatch):
    doubted = shop.submit("doubt", "doubt", "doubts", key="order-7")
    dead = shop.submit("fail", "x", "letters")
    shop.submit("note", "behind", after=[dead])
    retried = shop.submit("again", "x", "retries")
    shop.submit("note", "later", delay=1800)
    shop.submit("wait", "long")
    assert shop.backlogs() == {"default": 2, "doubts": 1, "letters": 1, "retries": 1}
    shop.up("a")
    shop.command(
        "schedule", "put", "tick", "--every", "360d", "--handler", "shop.mail", "--body", '{"text": "tick"}'
    )
    eventually("only the running task counts", lambda: shop.backlogs() == {"default": 1})
    assert shop.view()["default"].running == 1
    eventually("the ledger knows the database's time", lambda: shop.ledger().database_ms)
    (shop.app_dir / "long").touch()
    assert shop.stop("a") == [0]
    assert (shop.wanted(), shop.backlogs()) == (0, {})
    due = shop.minutes_until_due()
    assert (set(due), due["default"]) == ({"default", "retries", "mail"}, 30)

    rows = shop.ledger_rows()
    status = shop.command("status")
    assert (status["no_container"], status["nodes"], status["held"]) == (True, [], 1)
    assert [status["tasks"][state] for state in ("waiting", "delayed", "executed", "dead")] == [1, 2, 1, 1]
    assert "No container runs" in " ".join(shop.command("why", dead.id)["summary"])
    assert shop.command("task", "show", dead.id)["state"] == "dead"
    assert [row["id"] for row in shop.command("in-doubt", "list")["suspects"]] == [str(doubted.id)]
    assert shop.command("nodes")["nodes"] == []
    assert "no container runs" in shop.command("task", "cancel", dead.id, expect=3)["error"]
    with monkeypatch.context() as later:
        later.setattr("oncekeeper.node.views.task.lookup.wall_ms", lambda: wall_ms() + 3_700_000)
        assert shop.command("task", "show", retried.id)["state"] == "waiting"
        for module in ("views.search.suspects", "http.attention"):
            later.setattr(f"oncekeeper.node.{module}.wall_ms", lambda: wall_ms() + 3_700_000)
        (listed,) = shop.command("in-doubt", "list")["suspects"]
        (need,) = (each for each in shop.command("attention")["needs"] if each["kind"] == "suspects")
        assert min(listed["since_ms_ago"], need["since"]) > 3_600_000
    assert shop.ledger_rows() == rows, "questions write nothing"

    def lacks_container():
        needs = shop.command("attention", "--check", expect=6)["needs"]
        return "Tasks wait, and no container runs" in [need["title"] for need in needs]

    shop.submit("mail", "letter", "mail")
    assert (shop.wanted(), lacks_container()) == (1, True)
    assert timedelta(0) <= shop.view()["mail"].oldest_wait < timedelta(minutes=1)
    shop.command("queue", "pause", "mail")
    shop.submit("mail", "parcel", "mail", key="parcel")
    assert (shop.wanted(), lacks_container(), shop.view()["mail"].paused) == (0, False, True)
    (shop.app_dir / "doubt").touch()
    shop.command("in-doubt", "resolve", "order-7", "--not-executed", "--reason", "the bank has none")
    assert shop.backlogs() == {"doubts": 1}
    assert "the bank has none" in str(shop.command("why", doubted.id))
    shop.command("queue", "resume", "mail")
    assert (shop.backlogs(), shop.effects()) == ({"doubts": 1, "mail": 2}, ["long-began"])

    shop.up("b")
    eventually("nothing is left", lambda: len(shop.effects()) == 4)
    assert shop.stop("b") == [0]
    assert (shop.wanted(), shop.effects()) == (0, ["doubt", "letter", "long-began", "parcel"])
    assert "the bank has none" in str(shop.command("why", doubted.id))
    shop.submit("note", "soon", delay=100, key="soon")
    assert (shop.wanted(), shop.backlogs()) == (1, {})


@pytest.mark.nightly
def test_a_guest_does_not_vouch_for_a_database_that_may_have_gone_back(shop):
    shop.command("queue", "pause", "default")
    shop.admin.execute("UPDATE oncekeeper.ledger_rows SET origin = 'another server' WHERE number > 0")
    assert (
        "a container must look at it first" in shop.command("queue", "resume", "default", expect=3)["error"]
    )
    assert shop.command("status")["paused_queues"] == ["default"]
    assert shop.command("attention", "--check", expect=6)["needs"][0]["title"].startswith(
        "The database went back"
    )


@pytest.mark.nightly
def test_each_loss_is_shown_for_a_day_with_the_times_that_were_noted_first(shop):
    now_ms = wall_ms()
    with closing(Connection(parse_url(open_cluster(shop.url, create=False).log.url))) as connection:
        for from_ms, until_ms in (
            (1, now_ms),
            (2, now_ms - SHOWN_MS + 60_000),
            (3, now_ms - SHOWN_MS - 60_000),
        ):
            leave_origin(connection, follow_origin(connection))
            record_lost_time(connection, from_ms, until_ms)
            record_lost_time(connection, from_ms + 10, until_ms + 10)
        assert [each.from_ms for each in read_lost_times(connection)] == [1, 2]
        assert forget_lost_times(connection, read_standing(connection)) is None
        append_act(connection, Act.ACCEPT)
        assert len(forget_lost_times(connection, read_standing(connection))) == 2
        assert read_lost_times(connection) == []


@pytest.mark.nightly
def test_the_view_reads_encrypted_tasks_and_many_keys(shop, monkeypatch):
    monkeypatch.setenv("ONCEKEEPER_ENCRYPTION_KEYS", "env:SHOP_KEYS")
    monkeypatch.setenv("SHOP_KEYS", "ab" * 32)
    bodies = [{"text": '"due":null', "due": None}] * 3000
    queue = "q" * 200
    with Client(shop.url) as client:
        client.submit_many("h" * 200, bodies, queue=queue, keys=[f"a{n}" for n in range(3000)], delay=1800)
        client.submit_many("h" * 200, bodies, queue=queue, keys=[f"b{n}" for n in range(3000)])
        client.submit_many("h" * 200, bodies, queue="due", delay=3600)
    assert (shop.backlogs(), shop.minutes_until_due()) == ({queue: 3000}, {queue: 30, "due": 60})


@pytest.mark.nightly
def test_what_only_a_person_or_time_can_move_keeps_no_container(shop):
    shop.command("queue", "pause", "mail")
    shop.up("a")
    shop.client.submit_many("shop.mail", [{"text": "paused"}] * 200_000, queue="mail")
    shop.client.submit_many("shop.note", [{"text": "later"}] * 200_000, queue="default", delay=1800)
    program = "import tasks; [tasks.fail.submit('one') for _ in range(700)]; tasks.nap.submit('x')"
    env = {**os.environ, "ONCEKEEPER_CLUSTER": shop.url}
    subprocess.run([sys.executable, "-c", program], cwd=shop.app_dir, env=env, check=True)
    eventually("the run sleeps", lambda: shop.minutes_until_due().get("flows") == 120)
    eventually("nothing is wanted", lambda: shop.wanted() == 0, 120)
    assert shop.stop("a") == [0]
    assert (shop.wanted(), shop.minutes_until_due()) == (0, {"default": 30, "flows": 120})
    shop.command("queue", "resume", "mail")
    assert shop.backlogs() == {"mail": 200_000}
    assert shop.effects() == []


@pytest.mark.nightly
def test_a_large_backlog_is_estimated_while_a_container_works_on_it(shop):
    for _ in range(10):
        shop.client.submit_many("shop.wait", [{"text": "long"}] * 100_000, queue="default")
    assert shop.backlogs() == {"default": 1_000_000}
    shop.up("a")

    def is_counted():
        row = shop.view()["default"]
        assert row.backlog == pytest.approx(1_000_000, rel=0.05)
        return row.running and row.estimated

    eventually("it has counted", is_counted, 120, pause_s=1)


@pytest.mark.nightly
def test_what_a_killed_container_leaves_asks_for_another_one(shop):
    shop.up("a")
    task = shop.submit("wait", "long")
    eventually("it runs", lambda: (row := shop.view().get("default")) and row.running)
    name = shop.node_of("a")
    shop.kill("a")
    status = shop.command("status")
    assert (status["tasks"]["running"], status["unreachable"], shop.wanted()) == (1, [name], 1)
    shop.up("b")
    second = shop.node_of("b")
    eventually("it is absent", lambda: shop.command("status")["absent"])
    shop.command("node", "lost", name)
    eventually("a person is asked", lambda: shop.command("status")["held"] and not shop.wanted())
    shop.command("in-doubt", "resolve", task.id, "--not-executed", "--reason", "it had not")
    shop.kill("b")
    eventually("the report is outdated", shop.wanted)
    (shop.app_dir / "long").touch()
    shop.up("c")
    # The kill may have come between b's claim and the handler's first line. Then the task waits for b, visibly.
    eventually("it runs or waits", lambda: len(shop.effects()) == 2 or shop.command("status")["absent"])
    if len(shop.effects()) == 1:
        shop.command("node", "lost", second)
        eventually("a person is asked again", lambda: shop.command("status")["held"])
        shop.command("in-doubt", "resolve", task.id, "--not-executed", "--reason", "nor this time")
    eventually("it runs again", lambda: shop.effects() == ["long-began"] * 2)


@pytest.mark.nightly
def test_the_health_port_has_the_metrics_of_a_node_also_without_the_database(shop, server):
    promtool = subprocess.check_output([ROOT / "tools" / "get-promtool"], text=True).strip()

    def scrape(name):
        with urllib.request.urlopen(f"http://127.0.0.1:{shop.ports[name]}/metrics", timeout=10) as answer:
            text = answer.read().decode()
        subprocess.run([promtool, "check", "metrics"], input=text, text=True, check=True)
        assert [word for word in ("hush", "private", "no luck") if word in text] == []
        return text

    shop.up("a")
    shop.submit("fail", "private", "letters")
    eventually("it is counted", lambda: 'oncekeeper_ledger_tasks{state="dead"} 1' in scrape("a"))
    text = scrape("a")
    assert {"oncekeeper_diskless 1", "oncekeeper_raft_has_quorum 1"} <= set(text.splitlines())
    assert set(METRICS) - set(re.findall(r"# TYPE oncekeeper_(\w+)", text)) == {
        "certificate_expiry_timestamp_seconds",
        "history_unshipped_timestamp_seconds",
        "oldest_held_timestamp_seconds",
    }
    server.kill()
    try:
        shop.start("b")
        shop.wait_up("b", line="waiting for the database")
        eventually(
            "both say so", lambda: all("\noncekeeper_raft_has_quorum 0" in scrape(name) for name in "ab")
        )
        assert 'oncekeeper_ledger_tasks{state="dead"} 1' in scrape("a")
        assert "error" in shop.command("attention", "--check", expect=3)
    finally:
        server.start()
    eventually("it is back", lambda: "\noncekeeper_raft_has_quorum 1" in scrape("a"))
