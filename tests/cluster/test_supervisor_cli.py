"""Three real nodes, steered by the commands that a user types."""

import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from importlib.metadata import version
from pathlib import Path

import pytest
from playwright.sync_api import expect

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.connection.api_client import ApiClient
from oncekeeper.connection.discovery import find_cluster, role_token, tls_context
from oncekeeper.node.cluster.directory import create, open_cluster
from oncekeeper.node.cluster.locks import is_held, lock_holder
from oncekeeper.node.cluster.spawning import child_environment
from tests.support.browser import PATIENCE_MS, chromium
from tests.support.cli_shop import ask_nodes, command, oncekeeper, show_task, whole_answer, write_app
from tests.support.postgres import running_postgres
from tests.support.programs import run_program
from tests.support.prometheus import asked_metrics
from tests.support.real_postgres import log_url


@pytest.fixture
def folder(tmp_path):
    write_app(tmp_path)
    yield tmp_path
    if (tmp_path / "oncekeeper-data" / "cluster.json").exists():
        oncekeeper(tmp_path, "cluster", "down", "--timeout", "5")


def up(folder, *more):
    return oncekeeper(folder, "cluster", "up", "--app", "mini:app", "--detach", *more)


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    """Three nodes that run, for tests that leave them as they are."""
    folder = tmp_path_factory.mktemp("shared")
    write_app(folder)
    with (folder / "mini.py").open("a") as file:
        file.write('\n@app.task(on_doubt="rerun")\ndef weigh(a: float, b: float, c: float) -> None: ...\n')
    started = up(folder)
    assert [row["takes_work"] for row in started["nodes"]] == [True, True, True]
    yield folder
    oncekeeper(folder, "cluster", "down", "--timeout", "5")


def ended(folder, task_id):
    """What `task show` says of a task that has ended."""
    oncekeeper(folder, "wait", "--idle", "--timeout", "120")
    return show_task(folder, task_id)


def test_a_task_has_a_result_and_a_story(shared):
    assert leader(shared) in ("n1", "n2", "n3")
    (task_id,) = oncekeeper(shared, "submit", "mini.add", "--body", '{"a": 1, "b": 2}')["ids"]
    assert ended(shared, task_id)["attempts"][-1]["result"] == 3
    assert whole_answer(shared, "why", task_id)["story"][-1].startswith("It is executed, for good")


def test_a_command_shows_numbers_with_the_digits_that_were_submitted(shared):
    body = '{"a":19.90,"b":12345678901234567890.123456789012345678,"c":0.5}'
    (task_id,) = oncekeeper(shared, "submit", "mini.weigh", "--body", body, "--delay", "1h")["ids"]
    shown = ask_nodes("task", "show", task_id, folder=shared)[1]
    oncekeeper(shared, "task", "cancel", task_id)
    assert body in shown


def test_a_program_elsewhere_submits_with_three_variables_and_may_do_nothing_else(shared, tmp_path):
    variables = oncekeeper(shared, "cluster", "env")
    write_app(tmp_path)  # another machine: it has the code, and no file of the cluster
    code = "import mini; handle = mini.add.submit(1, 2); print(handle.result(timeout=60)); handle.retry()"
    ran = run_program(
        [sys.executable, "-c", code], cwd=tmp_path, env={**child_environment(), **variables}, expect=None
    )
    assert ran.stdout == "3\n", ran.stderr
    assert "the role of this token is submit; this needs operate" in ran.stderr


def test_a_dead_letter_is_found_and_tried_again(shared):
    (task_id,) = oncekeeper(shared, "submit", "mini.fail")["ids"]
    assert ended(shared, task_id)["state"] == "dead"
    (found,) = whole_answer(shared, "task", "list", "--state", "dead")["tasks"]
    assert (found["id"], found["handler"]) == (task_id, "mini.fail")
    assert oncekeeper(shared, "task", "retry", task_id)["outcome"] == "revived"
    eventually("it was tried again", lambda: len(ended(shared, task_id)["attempts"]) == 2)


def test_a_paused_queue_is_consumed_again_after_resume(shared):
    oncekeeper(shared, "queue", "pause", "default")
    (task_id,) = oncekeeper(shared, "submit", "mini.add", "--body", '{"a": 1, "b": 2}')["ids"]
    # If a node answers too late, all that it has not committed counts as waiting.
    wait = "wait", "--idle", "--timeout", "0.3"
    eventually(
        "the wait names the task", lambda: ": 1 waiting" in oncekeeper(shared, *wait, expect=1)["error"]
    )
    oncekeeper(shared, "queue", "resume", "default")
    assert ended(shared, task_id)["state"] == "executed"


def test_live_nodes_tell_prometheus_what_the_alerts_and_the_dashboard_ask_for(shared):
    oncekeeper(shared, "submit", "mini.add", "--body", '{"a": 1, "b": 2}')
    oncekeeper(shared, "wait", "--idle", "--timeout", "120")
    cluster = find_cluster(shared / "oncekeeper-data")
    addresses = [url.partition("://")[2] for url in cluster.urls]
    nodes = ApiClient(addresses, role_token(cluster.token, "metrics"), tls_context(cluster.ca))
    answers = [nodes.ask_one(each, "GET", "/v1/metrics", timeout_s=60, connect_s=60) for each in addresses]
    texts = [answer.content for answer in answers]
    nodes.close()
    for text in texts:
        told = set(re.findall(r"# TYPE (\w+)", text.decode()))
        # No suspect is held, and the history does not go to PostgreSQL.
        absent = {"oldest_held_timestamp_seconds", "history_unshipped_timestamp_seconds"}
        assert asked_metrics() - told <= {f"oncekeeper_{name}" for name in absent}
        assert not re.search(r"oncekeeper_journal_sync_seconds_count 0\n", text.decode())
    done = re.findall(r'handler="mini.add",ending="done"} (\d+)', b"".join(texts).decode())
    assert sum(map(int, done)) >= 1


def test_a_directory_that_is_up_is_not_started_twice(shared):
    again = oncekeeper(shared, "cluster", "up", "--app", "mini:app", "--detach", expect=1)
    assert "is up already" in again["error"]
    assert len(open_cluster(shared / "oncekeeper-data").running()) == 3


def leader(folder):
    found = []

    def is_known():
        found[:] = [row["node"] for row in whole_answer(folder, "nodes")["nodes"] if row["role"] == "leader"]
        return len(found) == 1

    eventually("one node leads", is_known)
    return found[0]


def kill_and_await(folder, node):
    """Kills a node, and waits until its next process takes work."""
    cluster = open_cluster(folder / "oncekeeper-data")
    killed = cluster.running()[node]
    os.kill(killed, signal.SIGKILL)
    eventually(f"{node} is another process", lambda: cluster.running().get(node, killed) != killed)

    def takes_work_again():
        rows = {row["node"]: row for row in oncekeeper(folder, "nodes")["nodes"]}
        return rows[node]["up"] and rows[node]["pid"] != killed and rows[node]["takes_work"]

    eventually(f"{node} takes work", takes_work_again)


@pytest.mark.nightly
def test_an_act_in_the_console_goes_on_though_the_leader_is_killed(shared):
    expect.set_options(timeout=PATIENCE_MS)
    oncekeeper(shared, "queue", "pause", "default")
    tasks = oncekeeper(shared, "submit", "mini.add", "--body", '{"a": 1, "b": 2}', "--count", "24")["ids"]
    running = subprocess.Popen(
        command("console", "--for", "ann"), cwd=shared, env=child_environment(), stdout=subprocess.PIPE
    )
    try:
        with chromium() as browse, browse([]) as page:
            page.goto(running.stdout.readline().decode().strip())
            page.get_by_label("Find tasks").fill("state:waiting")
            page.keyboard.press("Enter")
            page.get_by_role("button", name="Cancel all that match").click()
            page.get_by_label("Rate").select_option("10 per second")
            page.get_by_role("button", name="Cancel 24 tasks").click()
            expect(page.get_by_role("progressbar")).to_be_visible()
            kill_and_await(shared, leader(shared))
            # If an answer was lost, the tasks are refused the second time. They are cancelled all the same.
            expect(page.get_by_text("24 cancelled")).to_be_visible()
            expect(page.get_by_text("live", exact=True)).to_be_visible()
    finally:
        running.terminate()
        running.communicate()
        oncekeeper(shared, "queue", "resume", "default")
    assert {oncekeeper(shared, "task", "show", task)["state"] for task in tasks} == {"cancelled"}


@pytest.mark.nightly
def test_nodes_are_restarted_one_after_the_other_while_tasks_run(shared):
    former = open_cluster(shared / "oncekeeper-data").running()
    before = oncekeeper(shared, "status")["tasks"]
    restarting = subprocess.Popen(
        command("cluster", "restart", "--json"), cwd=shared, env=child_environment(), stdout=subprocess.PIPE
    )
    sent = 0
    while restarting.poll() is None:
        oncekeeper(shared, "submit", "mini.add", "--body", '{"a": 1, "b": 2}', "--count", "20")
        sent += 20
        time.sleep(0.2)  # the pace of the submits
    assert restarting.returncode == 0, restarting.stdout.read()
    now = open_cluster(shared / "oncekeeper-data").running()
    assert now.keys() == former.keys()
    assert not set(now.values()) & set(former.values())
    oncekeeper(shared, "wait", "--idle", "--timeout", "120")
    after = oncekeeper(shared, "status")["tasks"]
    assert after["executed"] - before["executed"] == sent
    assert (after["suspect"], after["dead"]) == (0, before["dead"])


@pytest.mark.nightly
def test_nodes_change_to_another_release_and_a_person_ends_the_upgrade(folder, monkeypatch):
    former = folder / "former" / "oncekeeper-0.0.9.dist-info"  # the nodes take this for their own release
    former.mkdir(parents=True)
    (former / "METADATA").write_text("Metadata-Version: 2.1\nName: oncekeeper\nVersion: 0.0.9\n")
    with monkeypatch.context() as installed:
        installed.setenv("PYTHONPATH", str(former.parent))
        installed.setenv("GIVEN_AT_THE_START", "yes")
        up(folder, "--nodes", "1")
    shutil.rmtree(former)

    def release():
        (row,) = oncekeeper(folder, "nodes")["nodes"]
        return row["version"]

    assert release() == "0.0.9"
    lock = folder / "oncekeeper-data" / "supervisor.lock"
    supervisor = lock_holder(lock)
    upgraded = oncekeeper(folder, "cluster", "upgrade")
    assert lock_holder(lock) not in (0, supervisor)
    # The nodes keep the environment of the first supervisor, and do not get that of the command.
    (node,) = open_cluster(lock.parent).running().values()
    assert b"\0GIVEN_AT_THE_START=yes\0" in b"\0" + Path(f"/proc/{node}/environ").read_bytes()
    assert (upgraded["restarted"], upgraded["finished"], release()) == (["n1"], False, version("oncekeeper"))
    ended = oncekeeper(folder, "cluster", "upgrade", "--finish")
    assert (ended["restarted"], ended["finished"]) == (["n1"], True)


@pytest.fixture
def database():
    """The URL of a new schema in a real PostgreSQL."""
    with running_postgres() as port:
        yield log_url(port)


def test_a_cluster_goes_down_and_is_resumed_with_all_it_knew_unless_a_port_is_taken(folder, database):
    up(folder, "--nodes", "1", "--log", database, "--history", database)
    oncekeeper(folder, "submit", "mini.add", "--body", '{"a": 1, "b": 2}', "--count", "50")
    oncekeeper(folder, "wait", "--idle", "--timeout", "120")
    down = oncekeeper(folder, "cluster", "down")
    assert down == {"dir": str(folder / "oncekeeper-data"), "stopped": ["n1"], "killed": []}
    cluster = open_cluster(folder / "oncekeeper-data")
    assert cluster.running() == {}
    oncekeeper(folder, "status", expect=3)

    port = cluster.peers["n1"].raft.port
    with socket.socket() as taker:
        taker.bind(("127.0.0.1", port))
        taker.listen()
        refused = oncekeeper(folder, "cluster", "up", "--detach", expect=1)
    assert f"port {port} (tcp), the raft port of n1, is taken" in refused["error"]
    assert "cluster.json" in refused["error"]
    assert cluster.running() == {}

    oncekeeper(folder, "cluster", "up", "--detach")
    assert oncekeeper(folder, "status")["tasks"]["executed"] == 50


@pytest.mark.nightly
def test_nodes_are_added_replaced_and_removed_and_the_last_one_stays(folder):
    def run(*arguments, expect=0):
        return oncekeeper(folder, "node", *arguments, expect=expect)

    up(folder, "--nodes", "1")
    assert run("add")["node"] == "n2"
    members = run("replace", "n1")
    assert (members["node"], [row["node"] for row in members["members"]]) == ("n3", ["n2", "n3"])
    eventually(
        "n3 takes work", lambda: all(row.get("takes_work") for row in oncekeeper(folder, "nodes")["nodes"])
    )
    assert run("remove", "n2")["removed"] == ["n1", "n2"]
    assert run("remove", "n3", expect=1)["error"].startswith("node=n3 is the last one that votes")
    assert run("add", "10.0.0.9", expect=2)["error"].startswith("log=embedded is a file on one machine")
    assert oncekeeper(folder, "cluster", "down")["stopped"] == ["n3"]
    assert [row["node"] for row in oncekeeper(folder, "cluster", "up", "--detach")["nodes"]] == ["n3"]


@pytest.mark.nightly
def test_without_restart_a_killed_node_is_started_by_hand(folder):
    up(folder, "--no-restart")
    cluster = open_cluster(folder / "oncekeeper-data")
    os.kill(cluster.running()["n3"], signal.SIGKILL)
    eventually("n3 is gone", lambda: not is_held(cluster.node_lock("n3")))
    rows = {row["node"]: row for row in oncekeeper(folder, "nodes")["nodes"]}
    assert (rows["n3"]["up"], len(rows)) == (False, 3)
    started = oncekeeper(folder, "cluster", "start", "n3")
    assert (started["node"], started["takes_work"]) == ("n3", True)
    assert "n3 is running already" in oncekeeper(folder, "cluster", "start", "n3", expect=1)["error"]
    assert oncekeeper(folder, "cluster", "down")["stopped"] == ["n1", "n2", "n3"]


@pytest.mark.nightly
def test_in_the_foreground_an_interrupt_drains_the_nodes(folder):
    process = subprocess.Popen(
        command("cluster", "up", "--app", "mini:app", "--nodes", "1"),
        cwd=folder,
        env=child_environment(),
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        for line in process.stderr:
            if " runs mini:app" in line:
                break
        process.send_signal(signal.SIGINT)
        _, said = process.communicate(timeout=240)
    finally:
        process.kill()
        process.wait()
    assert process.returncode == 0
    assert said.count("exited with 0") == 1
    assert open_cluster(folder / "oncekeeper-data").running() == {}


@pytest.mark.nightly
@pytest.mark.parametrize("is_new", [True, False], ids=["new", "existing"])
def test_of_two_ups_at_once_one_wins_and_its_cluster_runs(folder, is_new):
    if not is_new:
        create(folder / "oncekeeper-data", nodes=1, app="mini:app", app_dir=folder)
    arguments = ("cluster", "up", "--app", "mini:app", "--nodes", "1", "--detach", "--json")
    both = [
        subprocess.Popen(
            command(*arguments),
            cwd=folder,
            env=child_environment(),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        for _ in range(2)
    ]
    answers = [process.communicate(timeout=240) for process in both]
    assert sorted(process.returncode for process in both) == [0, 1], answers
    rows = oncekeeper(folder, "nodes")["nodes"]
    assert [row["up"] and row["takes_work"] for row in rows] == [True]
