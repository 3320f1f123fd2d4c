"""Remote control and events with Celery's own workers, and the real Flower in a real browser."""

from __future__ import annotations

import signal
import socket
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import httpx
import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.node.cluster.free_ports import free_ports
from tests.support.browser import chromium
from tests.support.celery_programs import START_S, Programs, Watched, watched
from tests.support.programs import ROOT
from tests.support.recorder import lines

pytestmark = pytest.mark.nightly

WAIT_S = 60
A = "a@host"


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Watched]:
    with watched(tmp_path_factory.mktemp("control")) as made:
        made.worker("a", "-E", "--max-tasks-per-child", "1", **made.role("worker"))
        yield made


def ask(site: Watched, command: str, name: str = A) -> Any:
    return getattr(site.app.control.inspect([name], timeout=WAIT_S), command)()[name]


def test_a_health_check_with_a_submitters_token_reaches_the_worker(site: Watched):
    assert f"{A}: OK" in site.run("status", "-d", A, "-t", str(WAIT_S), **site.role("submit"))
    assert site.app.control.ping(["nobody@host"], timeout=0.1) == []


def test_inspect_tells_what_the_worker_has_and_what_waits_for_it(site: Watched):
    eta = datetime.now(UTC) + timedelta(hours=1)
    running = site.app.send_task("note", ["running", "go"])
    later = site.app.send_task("note", ["x" * 70_000], eta=eta)
    site.app.send_task("note", ["elsewhere"], eta=eta, queue="other")
    active = eventually("the task runs", lambda: ask(site, "active"))
    assert [(each["id"], each["args"]) for each in active] == [(running.id, ["running", "go"])]
    (one,) = eventually("the task is listed", lambda: ask(site, "scheduled"))
    assert (one["eta"], one["request"]["id"], one["request"]["args"]) == (
        eta.isoformat(),
        later.id,
        ["x" * 70_000],
    )
    (site.cluster.home / "go").touch()


def test_a_queue_tells_its_length_and_is_purged(site: Watched):
    for countdown in (None, None, None, 3600):
        site.app.send_task("note", ["purged"], queue="no worker", countdown=countdown)
    with site.app.connection() as connection:
        channel = connection.default_channel
        assert channel.queue_declare("no worker", passive=True) == ("no worker", 3, 0)
        assert channel.queue_declare("celery").consumer_count == 1
        assert (channel.queue_purge("no worker"), channel.client.llen("no worker")) == (4, 0)


def test_a_purge_with_a_weak_token_names_the_role_that_is_enough(site: Watched):
    assert "needs operate" in site.run("purge", "-f", expect=1, **site.role("submit"))


def test_a_monitor_hears_the_worker_and_its_short_lived_processes(site: Watched):
    heard: list[Any] = []
    with site.app.connection() as connection:
        receiver = site.app.events.Receiver(connection, {"*": heard.append}, "task.#")
        with receiver.consumer_context() as (listening, _, _):
            task_id = site.app.send_task("tell").id
            while len(kinds := [each["type"] for each in heard if each["uuid"] == task_id]) < 4:
                listening.drain_events(timeout=WAIT_S)
    assert sorted(kinds) == ["task-received", "task-started", "task-succeeded", "task-told"]


def test_commands_reach_the_workers_of_each_pool_while_nodes_die_and_freeze(tmp_path: Path):
    pools = ["prefork", "threads", "solo"]
    names = [f"{pool}@host" for pool in pools]

    def all_reply() -> None:
        assert site.app.control.inspect(names, timeout=WAIT_S).ping() == {
            name: {"ok": "pong"} for name in names
        }

    with watched(tmp_path, 3) as site:
        for pool in pools:
            site.app.send_task("note", ["revoked"], queue=pool).revoke()  # no worker can hear it yet
        workers = [site.worker(pool, "-P", pool, "-Q", pool, **site.role("worker")) for pool in pools]
        for node in site.cluster.nodes:
            site.cluster.kill(node)
            for pool in pools:
                site.app.send_task("note", [f"{node}-{pool}"], queue=pool)
            all_reply()
            site.cluster.up(node)
        site.cluster.pause("n1")
        all_reply()
        site.cluster.signal("n1", signal.SIGCONT)
        wanted = sorted(f"{node}-{pool}" for node in site.cluster.nodes for pool in pools)
        eventually("all have run", lambda: len(site.notes()) >= len(wanted), START_S)
        to_all = "-d", ",".join(names), "-t", str(WAIT_S)
        site.run("control", *to_all, "rate_limit", "note", "5/m", **site.role("operate"))
        assert [name for name in names if "note [rate_limit=5/m]" in ask(site, "registered", name)] == names
        assert "needs operate" in site.run("control", "shutdown", expect=69, **site.role("submit"))
        site.app.control.shutdown()
        assert [worker.wait(WAIT_S) for worker in workers] == [0, 0, 0]
        assert "No nodes replied" in site.run("status", expect=69)
        assert sorted(site.notes()) == wanted
        assert [pool for pool in pools if "Traceback" in site.log(pool)] == []


def test_a_purge_on_one_machine_needs_no_running_worker(tmp_path: Path):
    env = {"ONCE_TEST_HOME": str(tmp_path), "PYTHONPATH": str(ROOT)}
    with Programs(tmp_path, env | {"CELERY_BROKER_URL": f"oncekeeper://{tmp_path}/data"}) as site:
        site.run("call", "note", "--args", '["by the command"]')
        assert "Purged 1 message" in site.run("purge", "-f", "-Q", "celery,other")
        assert "is stopped" in site.run("status", expect=69)
        site.run("call", "note", "--args", '["by the option"]')
        worker = site.worker("a", "--purge")
        site.run("call", "note", "--args", '["kept"]')
        eventually("a task has run", lambda: lines(tmp_path / "notes"))
        worker.terminate()
        assert (worker.wait(WAIT_S), lines(tmp_path / "notes")) == (0, ["kept"])


def test_hosted_workers_and_celerys_own_each_reply_once(tmp_path: Path):
    with watched(tmp_path, is_hosted=True) as site:
        site.cluster.workers.start("hosted")
        site.cluster.workers.wait_connected()
        site.worker("a")
        site.worker("twin", "-n", twin := f"celery@{socket.gethostname()}")
        eventually("they mingle", lambda: f"sync with {twin}" in site.log("a"))
        later = site.app.send_task("note", ["later"], countdown=3600)
        names = sorted([A, twin, "celery@n1"])
        assert sorted(name for each in site.app.control.ping(timeout=5) for name in each) == names
        inspect = site.app.control.inspect(timeout=5)
        assert inspect.registered() == {name: ["fail", "note", "tell", "tick"] for name in names}
        assert [one["request"]["id"] for each in inspect.scheduled().values() for one in each] == [later.id]


def test_flower_shows_workers_and_tasks_and_terminates_one(tmp_path: Path):
    (port,) = free_ports(1)
    url = f"http://127.0.0.1:{port}"

    def metrics() -> str:
        with suppress(httpx.TransportError):
            return httpx.get(f"{url}/metrics", trust_env=False).text
        return ""

    def wait_for_event(task: str, kind: str, count: int) -> None:
        line = f'flower_events_total{{task="{task}",type="task-{kind}",worker="{A}"}} {count}.0'
        eventually(line, lambda: line in metrics())

    with watched(tmp_path, 3) as site, chromium() as browse, browse([]) as page:
        worker = site.worker("a", **site.role("worker"))
        options = (
            "--address=127.0.0.1",
            f"--port={port}",
            "--inspect_timeout=5000",
            "--tasks_columns=name,args,result,state",
        )
        site.start("flower", "flower", *options, FLOWER_UNAUTHENTICATED_API="true", **site.role("operate"))
        eventually("Flower has asked for events", lambda: "enabled by remote" in site.log("a"), START_S)
        eventually(
            "Flower hears the worker", lambda: f'flower_worker_online{{worker="{A}"}} 1.0' in metrics()
        )
        site.app.send_task("note", ["first"])
        site.app.send_task("fail")
        wait_for_event("note", "succeeded", 1)
        wait_for_event("fail", "failed", 1)
        site.cluster.kill("n1")  # Flower and the worker listen there
        endless = site.app.send_task("note", ["endless", "never"])
        wait_for_event("note", "started", 2)

        page.goto(url)
        page.get_by_role("row").filter(has_text=A).filter(has_text="Online").get_by_role(
            "link", name=A
        ).click()
        page.get_by_text("Max concurrency").first.wait_for()
        page.goto(f"{url}/tasks")
        for text, state in (("FIRST", "SUCCESS"), ("fail", "FAILURE"), ("endless", "STARTED")):
            page.get_by_role("row").filter(has_text=text).filter(has_text=state).wait_for()
        page.goto(f"{url}/task/{endless.id}")
        page.on("dialog", lambda dialog: dialog.accept())
        page.get_by_role("button", name="Terminate").click()
        wait_for_event("note", "revoked", 1)
        worker.terminate()
        eventually("the worker is offline", lambda: f'flower_worker_online{{worker="{A}"}} 0.0' in metrics())
        assert site.notes() == ["first", "endless"]
        assert "Traceback" not in site.log("flower")
