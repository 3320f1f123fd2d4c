"""The StatefulSet of deploy/kubernetes: its pods find each other, are ready when they take work, and drain."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.cli.api import connect_directory
from oncekeeper.cli.output import CliError
from oncekeeper.client import Client
from oncekeeper.encryption.key_source import id_of_key
from oncekeeper.node.cluster.addresses import Address
from tests.support.pods import SESSION_MS, Pods
from tests.support.postgres import PostgresServer, running_server
from tests.support.real_postgres import log_url

APP = """
import time
from pathlib import Path
from oncekeeper import App, current_task

app = App("letters")


@app.task(ttr=600, on_doubt="hold")
def ring(folder: str) -> None:
    (Path(folder) / "ringing").touch()
    while not (Path(folder) / "answered").exists():
        time.sleep(0.01)


@app.task(on_doubt="hold")
def post(folder: str, letter: str) -> None:
    with (Path(folder) / "posted").open("a") as file:
        print(letter, current_task().id, file=file)
"""


@pytest.fixture(scope="module")
def server() -> Iterator[PostgresServer]:
    with running_server() as server:
        yield server


@pytest.fixture
def pods(server: PostgresServer, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Pods]:
    (tmp_path / "letters.py").write_text(APP)
    with Pods(tmp_path, "letters:app", log_url(server.port), getattr(request, "param", SESSION_MS)) as made:
        yield made


def new_ids(pods: Pods, name: str) -> range | None:
    """Ids that the ledger gives out through this pod; None if it has no majority."""
    api = connect_directory(pods.files)
    api.keep_only([Address.parse(pods.addresses[name], "http")])
    try:
        answer = api.post("/v1/ids", {"count": 10})
    except CliError:
        return None
    return range(answer["start"], answer["start"] + answer["count"])


@pytest.mark.nightly
# With a short session, a pod that stands still for two seconds would lose its lease, and kill the task.
@pytest.mark.parametrize("pods", [20_000], ids=["long sessions"], indirect=True)
def test_pods_are_ready_with_a_majority_and_finish_their_tasks_before_they_stop(pods: Pods) -> None:
    first, *others = pods.names
    pods.start(first)
    eventually("the first pod has started", lambda: pods.probe(first, "startup"))
    assert (pods.probe(first, "liveness"), pods.probe(first, "readiness")) == (True, False)
    pods.start(*others)
    eventually("all pods are ready", lambda: all(pods.probe(name, "readiness") for name in pods.names))

    with Client(pods.files) as client:
        task = client.submit("letters.ring", {"folder": str(pods.folder)})
        eventually("the task runs", (pods.folder / "ringing").exists)
        eventually("each pod knows it", lambda: [pods.backlog(name) for name in pods.names] == [1, 1, 1])
        for name in pods.names:
            pods.terminate(name)
        eventually("no pod is ready", lambda: not any(pods.probe(name, "readiness") for name in pods.names))
        # The pods without tasks could end now. But then the last one would lose its session, and kill its task.
        api = connect_directory(pods.files)
        eventually("only one pod has a session", lambda: len(api.get("/v1/nodes")["sessions"]) == 1)
        # The leader writes an entry twice a second, but only while a majority of the pods is there.
        index = api.get("/v1/node")["applied_index"]
        eventually("the ledger goes on", lambda: api.get("/v1/node")["applied_index"] >= index + 4)
        eventually("it still has a majority", lambda: api.get("/v1/status")["fresh"])
        (pods.folder / "answered").touch()
        assert [pods.exit_code(name) for name in pods.names] == [0, 0, 0]
        pods.start(*pods.names)
        eventually("a pod is ready again", lambda: any(pods.probe(name, "readiness") for name in pods.names))
        # If the task had been killed, it would wait for a person now.
        assert task.result(timeout=60) is None


@pytest.mark.nightly
def test_a_pod_with_a_new_volume_takes_nothing_back(pods: Pods) -> None:
    one, two, three = pods.names
    pods.start(one, two, three)
    first = eventually("a leader gives out ids", lambda: new_ids(pods, one))
    pods.kill(three)
    second = eventually("two are a majority", lambda: new_ids(pods, one))
    pods.kill(one, two)
    pods.lose_volume(two)
    pods.start(two, three)
    eventually("the second waits for the first", lambda: f"cannot reach: {one}" in pods.output(two))
    assert new_ids(pods, three) is None, "the first alone knows what was acknowledged"
    pods.start(one)
    third = eventually("all are there again", lambda: new_ids(pods, two))
    assert first.stop <= second.start < second.stop <= third.start


def post(pods: Pods, *letters: str) -> None:
    eventually("all pods are ready", lambda: all(pods.probe(name, "readiness") for name in pods.names))
    submit(pods, *letters)
    assert pods.exec(pods.names[0], "wait", "--idle", "--timeout", "60")[0] == 0


def submit(pods: Pods, *letters: str) -> None:
    with Client(pods.files) as client:
        for letter in letters:
            body = {"folder": str(pods.folder), "letter": letter}
            client.submit("letters.post", body, key=letter if letter.startswith("keyed") else None)


def posted(pods: Pods) -> list[str]:
    return sorted(line.split()[0] for line in (pods.folder / "posted").read_text().splitlines())


def shared_files(pods: Pods) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in pods.files.iterdir()}


@pytest.mark.nightly
def test_workers_are_scaled_by_the_backlog_from_zero_and_finish_their_tasks_before_they_stop(
    server: PostgresServer, tmp_path: Path
) -> None:
    (tmp_path / "letters.py").write_text(APP)
    with Pods(tmp_path, "", log_url(server.port), 20_000, coordinate_only=True) as pods:

        def await_backlog(count: int) -> None:
            eventually(
                f"the backlog is {count}", lambda: {pods.backlog(name) for name in pods.names} == {count}
            )

        pods.start(*pods.names)
        eventually("all pods are ready", lambda: all(pods.probe(name, "readiness") for name in pods.names))
        await_backlog(0)
        pods.start_worker("worker-1", pods.names[0])
        eventually(
            "the nodes know its handlers", lambda: "letters.ring" in pods.exec(pods.names[1], "handlers")[1]
        )
        with Client(pods.files) as client:
            task = client.submit("letters.ring", {"folder": str(tmp_path)})
            eventually("the task runs", (tmp_path / "ringing").exists)
            await_backlog(1)
            pods.terminate("worker-1")
            eventually("it drains", lambda: "running tasks may finish" in pods.output("worker-1"))
            pods.terminate("worker-1")  # a second SIGTERM changes nothing
            await_backlog(1)
            (tmp_path / "answered").touch()
            assert (pods.exit_code("worker-1"), task.result(timeout=60)) == (0, None)
        await_backlog(0)
        submit(pods, "a", "b", "keyed")
        await_backlog(3)
        pods.start_worker("worker-2", pods.names[2])
        await_backlog(0)
        assert posted(pods) == ["a", "b", "keyed"]


@pytest.mark.nightly
def test_pods_are_recovered_from_the_one_volume_that_is_left(pods: Pods) -> None:
    *lost, last = pods.names
    shared = shared_files(pods)
    pods.start(*pods.names)
    post(pods, "a", "keyed")
    pods.kill(*lost)
    submit(pods, "keyed-in-the-outage")
    assert f"{lost[0]} does not answer" in pods.exec(last, "cluster", "recover")[1]
    for name in lost:
        pods.lose_volume(name)
    pods.start(*lost)
    eventually("the new pods run", lambda: all(pods.probe(name, "startup") for name in lost))
    assert "has no ledger" in pods.exec(lost[0], "cluster", "recover")[1]
    code, said = pods.exec(last, "cluster", "recover")
    assert (code, pods.exit_code(last)) == (0, 0), said
    pods.start(last)
    post(pods, "keyed", "b")

    def voters() -> int:
        return sum(row["votes"] for row in connect_directory(pods.files).get("/v1/members")["members"])

    eventually("all vote again", lambda: voters() == 3)
    pods.kill(last)
    eventually("the two new pods are a majority", lambda: new_ids(pods, lost[0]))
    assert (posted(pods), shared_files(pods)) == (["a", "b", "keyed", "keyed-in-the-outage"], shared)


@pytest.mark.nightly
def test_keys_are_listed_and_a_backup_is_made_in_a_pod(server: PostgresServer, tmp_path: Path) -> None:
    key = bytes(range(32))
    backup = str(tmp_path / "backup")
    (tmp_path / "letters.py").write_text(APP)
    (tmp_path / "keys").write_text(key.hex())
    (tmp_path / "keys").chmod(0o600)
    with Pods(
        tmp_path, "letters:app", log_url(server.port), encryption_keys=f"file:{tmp_path / 'keys'}"
    ) as pods:
        shared = shared_files(pods)
        second = pods.names[1]
        pods.start(*pods.names)
        post(pods, "a")
        code, said = pods.exec(second, "keys", "list", "--json")
        assert code == 0, said
        (row,) = json.loads(said)["keys"]
        assert (row["key"], row["nodes"], bool(row["needed_by"])) == (id_of_key(key), pods.names, True)
        for command in ("create", "verify"):
            code, said = pods.exec(second, "backup", command, backup)
            assert code == 0, said
        assert (posted(pods), shared_files(pods)) == (["a"], shared)


@pytest.mark.nightly
@pytest.mark.parametrize("has_backup", [False, True])
def test_pods_that_have_all_lost_their_volumes_run_nothing_until_they_are_recovered(
    pods: Pods, has_backup: bool
) -> None:
    first = pods.names[0]
    backup = str(pods.folder / "backup")
    shared = shared_files(pods)

    pods.start(*pods.names)
    post(pods, "a", "b")
    if has_backup:
        assert pods.exec(first, "backup", "create", backup)[0] == 0
    post(pods, "c", "keyed")
    assert "does not wait for a recovery" in pods.exec(first, "cluster", "recover")[1]
    for name in pods.names:
        pods.terminate(name)
    for name in pods.names:
        pods.exit_code(name)
        pods.lose_volume(name)

    if has_backup:
        for name in pods.names:
            code, said = pods.exec(name, "cluster", "recover", "--from", backup)
            assert code == 0, said
        pods.start(*pods.names)
    else:
        pods.start(*pods.names)
        eventually("all refuse", lambda: all("ledger is empty" in pods.output(name) for name in pods.names))
        assert (new_ids(pods, first), pods.probe(first, "readiness")) == (None, False)
        code, said = pods.exec(first, "cluster", "recover")
        assert code == 0, said
    post(pods, "keyed", "d", "e")
    letters, ids = zip(*map(str.split, (pods.folder / "posted").read_text().splitlines()), strict=True)
    assert (sorted(letters), len(set(ids))) == (["a", "b", "c", "d", "e", "keyed"], 6)
    assert shared_files(pods) == shared
