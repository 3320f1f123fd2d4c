"""Programs, commands and the console with only the database's URL, and real containers."""

from __future__ import annotations

import asyncio
import gc
import json
import os
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from subprocess import run as run_program
from typing import Any
from uuid import uuid4

import psycopg
import pytest

from oncekeeper import Client, ClusterUnreachable, SubmitFailed, TaskFailed, UnknownTask
from oncekeeper.chaos.harness.container_processes import ContainerProcesses
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.cli.program import run
from oncekeeper.console.node_client import ContainerClient
from oncekeeper.diskless import asker
from oncekeeper.diskless.client import DatabaseClient
from oncekeeper.node.diskless import stand_in
from oncekeeper.raft.ledger.ledger import Ledger
from tests.support.postgres import PostgresServer, pooled, running_server
from tests.support.searches import first

PASSWORD = "hu@sh/1?%"
pooled_first = pytest.mark.parametrize("boxes", first(1, ["pooled", "direct"]), indirect=True)


@pytest.fixture(scope="module")
def server() -> Iterator[PostgresServer]:
    with running_server() as running:
        rules = "host all postgres all trust'), ('host all all all scram-sha-256"
        ((file,),) = rows(running, "SHOW hba_file")
        rows(running, f"COPY (VALUES ('host all +pooled all trust'), ('{rules}')) TO '{file}'")
        rows(running, "CREATE ROLE pooled; SELECT pg_reload_conf()")
        yield running


def rows(server: PostgresServer, statement: str) -> list[Any]:
    with psycopg.connect(f"postgres://postgres@127.0.0.1:{server.port}/postgres") as admin:
        found = admin.execute(statement.encode())
        return found.fetchall() if found.description else []


@pytest.fixture
def user(server: PostgresServer) -> str:
    """A user with a password, who owns only the schema of its name."""
    name = f"u{uuid4().hex[:8]}"
    rows(
        server,
        f"SET password_encryption = 'scram-sha-256'; CREATE ROLE {name} LOGIN PASSWORD '{PASSWORD}';"
        f" CREATE SCHEMA AUTHORIZATION {name}",
    )
    return name


@pytest.fixture(params=["direct", pytest.param("pooled", marks=pytest.mark.nightly)])
def boxes(
    request: pytest.FixtureRequest,
    server: PostgresServer,
    user: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[ContainerProcesses]:
    with ExitStack() as stack:
        port = server.port
        if request.param == "pooled":
            rows(server, f"GRANT pooled TO {user}")
            rows(server, f"ALTER ROLE {user} SET default_transaction_isolation = serializable")
            port = stack.enter_context(pooled(port, tmp_path, user))
        url = f"postgres://{user}:{PASSWORD}@127.0.0.1:{port}/postgres?schema={user}&connection_limit=1"
        monkeypatch.setenv("ONCEKEEPER_CLUSTER", url)
        folder = Path(__file__).parents[1] / "support"
        variables = {"EFFECTS": str(tmp_path / "effects")}
        yield stack.enter_context(ContainerProcesses(url, "asked_app:app", folder, tmp_path, variables))
    for log in tmp_path.glob("?.log"):
        assert [word for word in ("hu@sh", "hu%40sh", "never retrieved") if word in log.read_text()] == []


@pytest.fixture
def client(boxes: ContainerProcesses) -> Iterator[Client]:
    with Client(boxes.url) as made:
        yield made


def start(boxes: ContainerProcesses, *names: str) -> None:
    for name in names:
        boxes.start(name)
    boxes.wait_up(*names)


def submit(client: Client, handler: str, text: str, **options: Any) -> Any:
    return client.submit(f"asked.{handler}", {"text": text}, queue="default", **options)


def effects(boxes: ContainerProcesses) -> list[str]:
    return sorted((boxes.folder / "effects").read_text().split())


def test_tasks_waits_and_history_outlast_all_containers(
    boxes: ContainerProcesses, client: Client, capsys: pytest.CaptureFixture[str]
) -> None:
    relayed = submit(client, "relay", "first")
    failed = submit(client, "fail", "luck")
    later, unwanted = (submit(client, "echo", text, delay=3600) for text in ("later", "unwanted"))
    with pytest.raises(ClusterUnreachable, match="no container runs") as refusal:
        unwanted.cancel()
    assert not refusal.value.maybe

    def history() -> tuple[object, ...]:
        (cause,) = client.request("GET", "/v1/errors")["errors"]
        total = client.request("GET", "/v1/charts")["total"]
        (printed,) = client.request("GET", f"/v1/tasks/{failed.id}/logs")["attempts"]
        return (
            (cause["failed"], cause["dead"], total["executed"], total["failed"]),
            [len(list(client.tasks(state))) for state in ("executed", "cancelled")],
            [row["error"] for row in client.tasks("dead", error="luck")],
            [each["node"] for each in client.why(failed.task_id)["attempts"]],
            (printed["node"], printed["lines"][0]["text"]),
        )

    with ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(later.result, 60)
        start(boxes, "a")
        child = client.handle(relayed.result(60))
        gone = boxes.node_of("a")
        assert child.result(60) == "first"
        with pytest.raises(TaskFailed, match="no luck"):
            failed.result(60)
        unwanted.cancel()
        assert boxes.stop("a") == [0]
        start(boxes, "b")
        assert history() == ((1, 1, 2, 1), [2, 1], ["ValueError: no luck"], [gone], (gone, "about luck"))
        assert child.result(60) == "first"
        later.reschedule(delay=0.01)
        assert waiting.result() == "later"
    assert history()[:2] == ((1, 1, 3, 1), [3, 1])
    assert [run([command]) for command in ("status", "nodes", "attention", "handlers")] == [0] * 4
    said = "".join(capsys.readouterr())
    assert "1 dead letter: ValueError" in said
    assert [word for word in (gone, "vote", "quorum", "down", "hu@sh") if word in said] == []
    assert effects(boxes) == ["first", "later"]


@pytest.mark.parametrize(
    ("command", "instead"),
    [
        ("node add host", "start one more"),
        ("node remove n1", "stop it"),
        ("cluster up", "oncekeeper run"),
        ("cluster recover", "database recover"),
        ("cluster env", "only the database's URL"),
        ("token view", "only the database's URL"),
        ("certs renew", "sslmode"),
        ("logs", "task show"),
    ],
)
def test_a_command_for_nodes_with_disks_says_what_to_do_instead(
    command: str, instead: str, server: PostgresServer, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run([*command.split(), "--json", "--cluster", f"postgres://127.0.0.1:{server.port}/postgres"]) == 2
    assert instead in json.loads(capsys.readouterr().out)["error"]


def test_a_wrong_password_fails_the_submit_and_is_not_shown(server: PostgresServer, user: str) -> None:
    with Client(f"postgres://{user}:wr0ng@127.0.0.1:{server.port}/postgres") as client:
        with pytest.raises(SubmitFailed, match="password authentication failed") as refusal:
            submit(client, "echo", "never")
        assert "wr0ng" not in f"{refusal.value} {client.cluster!r}"
        with pytest.raises(ClusterUnreachable, match="password authentication failed"):
            client.task(1)


@pytest.mark.nightly
@pooled_first
def test_another_container_takes_over_the_question_of_a_paused_one(
    boxes: ContainerProcesses, client: Client, server: PostgresServer, user: str
) -> None:
    start(boxes, "a", "b")
    task = submit(client, "echo", "late", delay=3600)
    takers = f"SELECT taker FROM {user}.questions WHERE asker = ''"
    lost: list[str] = []
    with ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(
            DatabaseClient(client.cluster.database).ask,
            "GET",
            f"/v1/tasks/{task.id}/result?wait_ms=20000",
            timeout_s=60,
            connect_s=60,
            on_lost=lost.append,
        )
        eventually("it is taken", lambda: any(name for (name,) in rows(server, takers)))
        holder, other = "ab" if rows(server, takers) == [(boxes.node_of("a"),)] else "ba"
        boxes.pause(holder)
        task.cancel()
        assert (waiting.result()["state"], lost) == ("cancelled", [boxes.node_of(holder)])
    eventually("it has left", lambda: not client.request("GET", "/v1/status")["unreachable"])
    kept = submit(client, "echo", "kept", delay=12)
    boxes.pause(other)
    with pytest.raises(ClusterUnreachable, match="no container answers") as refusal:
        kept.cancel()
    boxes.resume(other)
    # A container that is paused in the middle of a poll may still take the question.
    assert refusal.value.maybe or (kept.result(60), effects(boxes)) == ("kept", ["kept"])


@pytest.mark.nightly
@pytest.mark.parametrize("boxes", first(1, ["direct", "pooled"]), indirect=True)
def test_a_wait_outlasts_a_crash_of_the_database(
    boxes: ContainerProcesses, client: Client, server: PostgresServer, user: str
) -> None:
    start(boxes, "a")
    with ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(submit(client, "echo", "after", delay=8).result, 90)
        eventually("it is taken", lambda: rows(server, f"SELECT 1 FROM {user}.questions WHERE taker <> ''"))
        server.kill()
        server.start()
        assert waiting.result() == "after"
    assert effects(boxes) == ["after"]


PROGRAM = """
import asyncio, atexit, os, sys
from concurrent.futures import ThreadPoolExecutor
from asked_app import echo
from oncekeeper.host.fork_safety import _process
def report_import(event, details):  # a child that is forked during it would hang
    if event == "import" and details[0] not in sys.builtin_module_names:
        if not (_process.lock._is_owned() or _process.import_lock._is_owned()):
            print("imported while a fork may come:", details[0], file=sys.stderr)
sys.addaudithook(report_import)
def one(text): assert echo.submit(text).result(60) == text
async def later(text): assert await (await echo.submit_async(text)).result_async(60) == text
async def many(): await asyncio.gather(*(later(f"c{n}") for n in range(50)))
atexit.register(one, "exit")
with ThreadPoolExecutor(50) as threads:
    done = threads.map(one, [f"t{n}" for n in range(200)])
    for n in range(3):
        if not os.fork():
            one(f"f{n}")
            os._exit(0)
        assert os.wait()[1] == 0
    list(done)
asyncio.run(many())
one("x" * 50_000)
"""


@pytest.mark.nightly
@pooled_first
def test_threads_forks_and_coroutines_share_few_connections(
    boxes: ContainerProcesses, client: Client, server: PostgresServer, user: str
) -> None:
    rows(server, f"ALTER ROLE {user} CONNECTION LIMIT 20")
    start(boxes, "a", "b")
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", PROGRAM]
    done = run_program(command, cwd=boxes.app_dir, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    assert len(effects(boxes)) == len(set(effects(boxes))) == 255
    assert (
        client.request("GET", "/v1/charts")["total"]["executed"] == len(list(client.tasks("executed"))) == 255
    )
    assert rows(server, f"SELECT id FROM {user}.questions") == []


@pytest.mark.nightly
@pooled_first
def test_the_console_keeps_the_rights_of_a_person(boxes: ContainerProcesses, client: Client) -> None:
    start(boxes, "a")
    key = client.request("PUT", "/v1/access/viewer", json={"role": "view"})["key"]
    console = ContainerClient(client.cluster.database)
    asked = [
        ("GET", "/v1/tasks?text=é x", None, key),
        ("POST", "/v1/queues/default/pause", b"{}", key),
        ("GET", "/v1/status", None, "wrong"),
        ("POST", "/v1/queues/default/pause", b" " * 5_000_000, ""),
    ]
    assert [asyncio.run(console.ask(*each)).status for each in asked] == [200, 403, 401, 413]
    asyncio.run(console.close())
    with pytest.raises(UnknownTask):
        client.task(10**12)


@pytest.mark.nightly
@pooled_first
def test_with_keys_the_database_sees_nothing_of_a_task(
    boxes: ContainerProcesses, server: PostgresServer, user: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = {"ONCEKEEPER_ENCRYPTION_KEYS": f"env:KEYS_{user}", f"KEYS_{user}": os.urandom(32).hex()}
    boxes.environment |= keys
    start(boxes, "a")
    with Client() as keyless, pytest.raises(SubmitFailed, match="ONCEKEEPER_ENCRYPTION_KEYS"):
        submit(keyless, "echo", "private")
    for name, value in keys.items():
        monkeypatch.setenv(name, value)
    with Client() as client:
        assert client.handle(submit(client, "relay", "private").result(60)).result(60) == "private"
        with pytest.raises(TaskFailed, match="no private"):
            submit(client, "fail", "private").result(60)
        boxes.stop("a")
        start(boxes, "b")
        assert len(list(client.tasks("dead", error="private"))) == 1
    for (table,) in rows(server, f"SELECT tablename FROM pg_tables WHERE schemaname = '{user}'"):
        assert "private" not in repr(rows(server, f"TABLE {user}.{table}")), table


@pytest.mark.nightly
@pooled_first
def test_a_broadcast_reaches_the_listeners_of_every_container(
    boxes: ContainerProcesses, client: Client
) -> None:
    start(boxes, "a", "b")
    message = {"topic": "events", "data": "QUJD" * 500_000, "to": ""}
    body = json.dumps({"topics": ["events"], "after": {}, "wait_ms": 10_000}).encode()
    with closing(DatabaseClient(client.cluster.database)) as nodes:
        for name in "ab":  # a status brings its ledger up to date, so that it knows the other container
            nodes.ask_one(boxes.node_of(name), "GET", "/v1/status", timeout_s=30, connect_s=1)
        client.request("POST", "/v1/broker/publish", json={"messages": [message]})
        for name in "ab":
            reply = nodes.ask_one(
                boxes.node_of(name), "POST", "/v1/broker/listen", body, timeout_s=30, connect_s=1
            )
            assert reply.document()["messages"] == [message]


@pytest.mark.parametrize("boxes", ["direct"], indirect=True)
def test_a_command_leaves_no_connection_thread_or_ledger_in_a_program_that_goes_on(
    boxes: ContainerProcesses, server: PostgresServer, user: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(asker, "IDLE_S", 3600)
    monkeypatch.setattr(stand_in, "IDLE_S", 3600)
    before = set(threading.enumerate())

    def ledgers() -> int:
        gc.collect()
        return sum(type(each) is Ledger for each in gc.get_objects())

    ledgers_before = ledgers()

    assert run(["database", "migrate"]) == 0
    assert run(["queue", "list"]) == 0
    assert run(["workflow", "show", "unknown"]) == 1

    connections = f"SELECT application_name FROM pg_stat_activity WHERE usename = '{user}'"
    eventually("the connections are closed", lambda: not rows(server, connections))
    eventually("the threads have ended", lambda: set(threading.enumerate()) <= before)
    assert ledgers() <= ledgers_before
