"""`oncekeeper run` behaves as a platform expects it of a container."""

from __future__ import annotations

import http.client
import json
import os
import re
import shlex
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import psycopg
import pytest

from oncekeeper import Client, SubmitFailed, UnknownSubmit
from oncekeeper.chaos.harness.waiting import WAIT_S, eventually
from oncekeeper.log.postgresql.rush import Rush
from oncekeeper.node.cluster.free_ports import free_ports
from oncekeeper.node.diskless.database_watch import REFUSED_S
from tests.support.diskless_shop import TASKS, DisklessShop, diskless_shop
from tests.support.places import SHORT_GRACES
from tests.support.postgres import PostgresServer, running_server
from tests.support.procedures import listing, procedure
from tests.support.programs import ROOT, children

nightly = pytest.mark.nightly
PATH = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}


@pytest.fixture
def server() -> Iterator[PostgresServer]:
    with running_server() as server:
        yield server


@pytest.fixture
def shop(server: PostgresServer, tmp_path: Path) -> Iterator[DisklessShop]:
    with diskless_shop(tmp_path, server.port) as shop:
        yield shop


def probe(port: int, path: str) -> int:
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=WAIT_S)) as connection:
        connection.request("GET", path)
        return connection.getresponse().status


def troubles(port: int) -> list[str]:
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=WAIT_S)) as connection:
        connection.request("GET", "/v1/health")
        return json.load(connection.getresponse())["troubles"]


def alarms(port: int) -> set[str]:
    """Returns the metrics that say that the container cannot work."""
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=WAIT_S)) as connection:
        connection.request("GET", "/metrics")
        text = connection.getresponse().read().decode()
    return set(re.findall(r"(?m)^oncekeeper_((?:takes_work|raft_has_quorum) 0|troubles{.*} 1)$", text))


def test_it_waits_for_the_database_and_lets_its_task_end_when_it_is_replaced(
    shop: DisklessShop, server: PostgresServer
) -> None:
    server.stop()
    (port,) = free_ports(1)
    shop.start("old", "--health", f"127.0.0.1:{port}", "--drain", "5m")
    shop.wait_up(line="waiting for the database")
    assert [probe(port, path) for path in ("/v1/health", "/v1/health?ready=1", "/v1/status")] == [
        200,
        503,
        404,
    ]
    assert troubles(port) == ["start: the database cannot be reached"]
    assert alarms(port) == {"takes_work 0", "raft_has_quorum 0", 'troubles{part="start"} 1'}
    server.start()
    eventually("it is ready", lambda: probe(port, "/v1/health?ready=1") == 200)
    slow = shop.submit("wait", "slow")
    shop.wait_for("slow-began")

    shop.start("new")
    shop.signal("old", signal.SIGTERM)
    shop.wait_up("old", line="stopping")
    shop.submit("note", "next")
    shop.wait_for("next")
    (shop.app_dir / "slow").touch()
    assert shop.ended("old") == 0
    assert (slow.status(), shop.effects()) == ("executed", ["next", "slow", "slow-began"])


@nightly
def test_the_next_container_shows_the_dead_letter_and_the_one_task_that_outlasted_the_drain(
    shop: DisklessShop,
) -> None:
    """Its code has lost the handler of that task."""
    shop.start("old", "--threads", "1", "--drain", "0.5")
    dead = shop.client.submit("shop.note", {"wrong": 1}, queue="default")
    shop.wait_up(line="dead letter")
    endless = shop.submit("wait", "endless")
    shop.wait_for("endless-began")
    behind = [shop.submit("note", f"n{n}") for n in range(5)]
    assert shop.stop("old", seconds=WAIT_S) == [0]

    (shop.app_dir / "tasks.py").write_text(TASKS.replace("def wait", "def renamed"))
    shop.start("new", settings={"check_wait_ms": 1000})
    assert [each.result(WAIT_S) for each in behind] == ["n0", "n1", "n2", "n3", "n4"]
    eventually("a person is asked", lambda: shop.client.request("GET", "/v1/status")["held"])
    assert "not registered any more" in str(shop.command("in-doubt", "list"))
    assert (endless.status(), len(shop.effects())) == ("suspect", 6)
    (need,) = (
        each for each in shop.client.request("GET", "/v1/attention")["needs"] if each["kind"] == "cause"
    )
    assert [row["id"] for row in shop.command(*need["command"].split()[1:])["tasks"]] == [dead.id]


@nightly
def test_it_waits_for_a_free_connection_and_may_be_stopped_meanwhile(
    shop: DisklessShop, server: PostgresServer
) -> None:
    shop.url = server.url.replace("postgres@", "guest@")
    with psycopg.connect(server.url, autocommit=True) as admin:
        admin.execute(
            "CREATE ROLE guest LOGIN CONNECTION LIMIT 0; CREATE SCHEMA oncekeeper AUTHORIZATION guest"
        )
        for name in "ab":
            shop.start(name)
        shop.wait_up(line="too many connections")
        assert shop.stop("a", seconds=WAIT_S) == [0]
        admin.execute("ALTER ROLE guest CONNECTION LIMIT 1")  # enough to create the tables, but not to run
        eventually("it lacks another", lambda: "too many" in shop.log_text("b").partition(", pid ")[2])
        admin.execute("ALTER ROLE guest CONNECTION LIMIT 20")
    shop.wait_up()
    assert shop.submit("note", "one").result(WAIT_S) == "one"


@nightly
def test_it_is_not_ready_while_only_its_history_is_stuck(shop: DisklessShop, server: PostgresServer) -> None:
    (port,) = free_ports(1)
    shop.start("a", "--health", f"127.0.0.1:{port}")
    shop.submit("note", "first").result(WAIT_S)
    with psycopg.connect(server.url) as person:
        made = "SELECT FROM pg_tables WHERE tablename = 'lives'"
        eventually("the history has its tables", lambda: person.execute(made).fetchall())
        person.execute("LOCK oncekeeper.lives")
        shop.submit("note", "second")
        eventually("it says so", lambda: [each.partition(":")[0] for each in troubles(port)] == ["history"])
        assert alarms(port) == {'troubles{part="history"} 1'}
        assert [probe(port, "/v1/health"), probe(port, "/v1/health?ready=1")] == [200, 503]
    eventually("it is ready", lambda: probe(port, "/v1/health?ready=1") == 200)


@nightly
def test_a_refused_container_claims_nothing_and_exits_when_it_has_saved_all(
    shop: DisklessShop, server: PostgresServer
) -> None:
    def allow_logins(word: str) -> None:
        admin.execute(f"ALTER ROLE guest {word}")
        if word == "NOLOGIN":  # it closes this connection by itself, when it has not used it for some seconds
            history = "SELECT FROM pg_stat_activity WHERE query LIKE '/* oncekeeper history%'"
            eventually("the history is closed", lambda: not admin.execute(history).fetchall())

    (port,) = free_ports(1)
    refused = "login: the database refuses the user"
    with psycopg.connect(server.url, autocommit=True) as admin:
        admin.execute("CREATE ROLE guest LOGIN; CREATE SCHEMA oncekeeper AUTHORIZATION guest")
        shop.url = server.url.replace("postgres@", "guest@")
        shop.start("old", "--health", f"127.0.0.1:{port}", "--drain", "0.5")
        shop.wait_up()
        long = shop.submit("wait", "long")
        shop.wait_for("long-began")

        allow_logins("NOLOGIN")
        first = shop.submit("note", "first")
        shop.wait_up(line="claims no new tasks")
        assert (refused in troubles(port), probe(port, "/v1/health?ready=1")) == (True, 503)
        assert alarms(port) >= {"takes_work 0", "raft_has_quorum 0", 'troubles{part="login"} 1'}
        with Client(server.url) as person:
            assert [node["takes_work"] for node in person.request("GET", "/v1/status")["nodes"]] == [False]
        allow_logins("LOGIN")
        eventually("a short refusal is over", lambda: probe(port, "/v1/health?ready=1") == 200)
        eventually("the metrics say so", lambda: not alarms(port))

        allow_logins("NOLOGIN")
        second = shop.submit("note", "second")
        eventually("it is refused again", lambda: shop.log_text("old").count("claims no new tasks") == 2)
        held = shop.submit("note", "held")
        eventually("it gives up", lambda: "and exits" in shop.log_text("old"), 2 * REFUSED_S)
        (shop.app_dir / "long").touch()
        assert shop.ended("old") == 1
        assert shop.effects() == ["first", "long", "long-began", "second"]
        allow_logins("LOGIN")
    shop.start("new")
    assert [each.result(WAIT_S) for each in (first, second, long, held)] == ["first", "second", None, "held"]
    assert shop.effects() == ["first", "held", "long", "long-began", "second"]


@nightly
def test_what_cannot_work_is_refused_at_the_start(shop: DisklessShop) -> None:
    assert [
        shop.command("database", "migrate", *more)["partitions"] for more in (["--partitions=3"], [])
    ] == [3, 3]
    for words, env, code, text in (
        ("tasks", {"ONCEKEEPER_CLUSTER": "./data"}, 2, "must be the URL of a PostgreSQL database"),
        ("tasks", {"ONCEKEEPER_CLUSTER": f"{shop.url}_typo"}, 1, '"postgres_typo" does not exist'),
        ("tasks", {"ONCEKEEPER_NODE_ID": "n1"}, 2, "only for nodes with disks"),
        ("tasks", {"ONCEKEEPER_PARTITIONS": "4"}, 2, "was created with 3"),
        ("tasks --health 127.0.0.1:0", {}, 2, "port from 1 to 65535"),
        ("tasks --queues typo", {}, 1, "names no queue 'typo'"),
        ("typo", {}, 1, "typo"),
    ):
        assert text in shop.command("run", *words.split(), expect=code, **env)["error"]


@pytest.mark.nightly
def test_containers_without_a_partition_use_all_their_threads_for_the_tasks_of_another(
    shop: DisklessShop,
) -> None:
    for name in "abc":
        shop.start(name, "--threads", "2", settings={"partitions": 1})
    shop.wait_up()
    handles = [shop.submit("wait", name) for name in "uvwxyz"]
    shop.wait_for(*(f"{name}-began" for name in "uvwxyz"))
    for name in "uvwxyz":
        (shop.app_dir / name).touch()
    for handle in handles:
        handle.result(WAIT_S)
    assert shop.effects() == [name + end for name in "uvwxyz" for end in ("", "-began")]


@nightly
def test_no_queue_is_left_out_if_there_are_more_containers_than_partitions(shop: DisklessShop) -> None:
    for name, queue in (("a", "default"), ("b", "default"), ("c", "mail")):
        shop.start(name, "--queues", queue, settings={"partitions": 2})
    shop.wait_up()
    for handler in ("mail", "note"):
        shop.submit(handler, handler).result(WAIT_S)
    assert shop.effects() == ["mail", "note"]


@nightly
@pytest.mark.skipif(os.geteuid() != 0, reason="it needs namespaces")
def test_it_runs_as_process_1_with_a_read_only_root(shop: DisklessShop) -> None:
    home = shlex.quote(str(shop.app_dir))
    script = (
        f"mount --bind {home} {home} && mount -t tmpfs -o size=64m none /dev/shm && "
        "for each in /tmp /var/tmp; do mount --rbind $each $each && mount -o remount,bind,ro $each; done && "
        f"mount -o remount,bind,ro / && cd / && unset TMPDIR && exec oncekeeper run tasks --app-dir {home}"
    )
    shop.start_command("a", ["unshare", "--pid", "--mount-proc", "--kill-child", "sh", "-c", script], PATH)
    shop.wait_up()
    shop.submit("wait", "slow")
    shop.wait_for("slow-began")
    (first,) = children(shop.processes["a"].pid)
    assert list(Path(f"/proc/{first}/root/dev/shm").glob("oncekeeper-*/work"))
    os.kill(first, signal.SIGTERM)
    shop.wait_up(line="stopping")
    (shop.app_dir / "slow").touch()
    assert (shop.ended("a"), shop.effects()) == (0, ["slow", "slow-began"])


@nightly
def test_the_manual_and_the_procfile_work_word_for_word(shop: DisklessShop) -> None:
    def shell(name: str, *lines: str) -> None:
        script = "\n".join([f"cd {shlex.quote(str(shop.app_dir))}", *lines])
        shop.start_command(
            name, ["sh", "-ec", script], {**PATH, "DATABASE_URL": shop.url, "ONCEKEEPER_CLUSTER": ""}
        )

    page = "operate/production.md"
    (shop.app_dir / "shop").mkdir()
    (shop.app_dir / "shop/tasks.py").write_text(listing(page, "Prepare the application"))
    export, run = procedure(page, "Start the containers")
    lines = (ROOT / "deploy/heroku/Procfile").read_text().splitlines()
    shell("page", export, f"exec {run}")
    shell("dyno", dict(line.split(": ", 1) for line in lines)["worker"])
    shop.wait_up()
    shell("person", export, *procedure(page, "Start the containers", 1))
    assert (shop.ended("person"), '"pong"' in shop.log_text("person")) == (0, True)
    assert shop.stop("page", "dyno", seconds=WAIT_S) == [0, 0]
    move = procedure("reference/diskless.md", "Move to Raft nodes")
    shell("move", export, "trap 'oncekeeper cluster down' EXIT", *move, "oncekeeper submit shop.ping --wait")
    assert (shop.ended("move"), '"pong"' in shop.log_text("move")) == (0, True)


@nightly
def test_tasks_of_a_new_handler_wait_visibly_for_the_container_that_has_it(shop: DisklessShop) -> None:
    shop.start("old", settings={"stall_ms": 1000})
    shop.wait_up()
    early = shop.submit("added", "early")
    typed = "submit", "shop.added", "--body", '{"text": "typed"}', "--queue=default"
    assert "--new" in shop.command(*typed, expect=1)["error"]
    shop.command(*typed, "--new")
    told = "a node that has their handler"
    eventually("a person is told", lambda: told in str(shop.client.request("GET", "/v1/attention")))
    assert told in str(shop.command("why", early.id)).replace("its handler", "their handler")
    (shop.app_dir / "tasks.py").write_text(TASKS + "@app.task()\ndef added(text: str): note(text)\n")
    shop.start("new")
    shop.wait_up()
    assert shop.stop("old", seconds=WAIT_S) == [0]
    early.result(WAIT_S)
    shop.wait_for("typed")
    assert shop.effects() == ["early", "typed"]


@nightly
def test_without_a_container_submit_stores_its_task_or_says_that_it_has_not(shop: DisklessShop) -> None:
    submit = "submit", "shop.note", "--body", '{"text": "x"}'
    assert "nothing was stored" in shop.command(*submit, expect=3)["error"]
    shop.command(*submit, "--queue=default", "--delay=2s", "--when-due=enqueue", "--time-limit=1m")
    assert "nothing was stored" in shop.command(*submit, "--key=other", expect=3)["error"]
    assert [shop.command(*submit, "--queue=default", "--key=k")["duplicates"] for _ in "12"] == [0, 1]
    shop.start("a")
    eventually("both have run", lambda: len(shop.effects()) >= 2)
    shop.command("wait", "--idle")
    assert shop.effects() == ["x", "x"]


GATED = """
if (home / "gate").exists():
    note("imports")
    while (home / "gate").exists():
        time.sleep(0.02)

@app.task(KIND)
def busy(text: str) -> None:
    wait(text)

@app.task(KIND, length="short")
def quick(text: str) -> None:
    note(text)
"""


@nightly
@pytest.mark.parametrize("kind", ["kind='cpu'", "isolate=True"])
def test_a_task_that_waits_for_a_busy_or_starting_process_is_not_in_doubt_after_a_kill(
    shop: DisklessShop, kind: str
) -> None:
    (shop.app_dir / "tasks.py").write_text(TASKS + GATED.replace("KIND", kind))
    shop.start("a", settings={"partitions": 1, **SHORT_GRACES})
    shop.wait_up()
    running = shop.submit("busy", "running")
    shop.wait_for("running-began")
    (shop.app_dir / "gate").touch()
    waiting = shop.submit("quick", "waiting")
    shop.submit("note", "behind").result(WAIT_S)
    imports = ["imports"] * ("isolate" in kind)
    shop.wait_for(*imports)
    shop.kill("a")
    (shop.app_dir / "gate").unlink()
    shop.start("b", settings=SHORT_GRACES)
    waiting.result(WAIT_S)
    eventually("the running task is in doubt", lambda: running.status() == "suspect")
    assert shop.effects() == ["behind", *imports, "running-began", "waiting"]


@nightly
def test_a_crash_of_the_database_amid_quick_submits_loses_and_doubles_nothing(
    shop: DisklessShop, server: PostgresServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Rush, "count", lambda *_: True)
    shop.start("a")
    shop.wait_up()
    stored = set[str]()
    unknown = set[str]()
    crash = threading.Thread(target=server.kill)
    for text in map(str, range(2000)):
        if text == "500":
            crash.start()
        try:
            shop.submit("note", text)
            stored.add(text)
        except (SubmitFailed, UnknownSubmit) as error:
            if isinstance(error, UnknownSubmit):
                unknown.add(text)
            crash.join()
            server.start()
    shop.wait_for(*stored)
    shop.command("wait", "--idle")
    assert len(stored) == 1999
    assert shop.effects() in (sorted(stored), sorted(stored | unknown))
