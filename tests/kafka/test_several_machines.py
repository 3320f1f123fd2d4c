"""Three machines form a cluster with one command on each, and one of them is lost and replaced while tasks run.

Each machine is a data directory of its own and an address of its own. They share only the Kafka broker."""

from __future__ import annotations

import json
import re
import shutil
import signal
import subprocess
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.local_kafka.broker import Kafka
from oncekeeper.node.cluster.directory import open_cluster
from oncekeeper.node.cluster.free_ports import free_ports
from oncekeeper.node.cluster.locks import is_held, signal_holder
from oncekeeper.node.cluster.spawning import child_environment
from tests.support.cli_shop import command, oncekeeper

APP = """
from pathlib import Path

from oncekeeper import App, current_task

app = App("stamps", absent_after=0)
DONE = Path(__file__).with_name("done")


@app.task(on_doubt="check")
def stamp(number: int) -> None:
    (DONE / f"{number}-{current_task().fence}").touch(exist_ok=False)


@stamp.check
def is_stamped(number: int) -> bool:
    return any(DONE.glob(f"{number}-*"))
"""


@contextmanager
def inviting(folder: Path, *arguments: str) -> Iterator[dict[str, list[str]]]:
    """Runs a command that invites machines, and yields for each node the arguments with which it joins.

    The command must end by itself when all have joined."""
    port = str(free_ports(1)[0])
    with (folder / "inviting.log").open("w+") as log:
        running = subprocess.Popen(
            command(*arguments, "--port", port),
            cwd=folder,
            env=child_environment(),
            stdout=log,
            stderr=subprocess.STDOUT,
        )
        said = Path(log.name)
        try:
            eventually("tokens", lambda: "waiting for" in said.read_text() or running.poll() is not None)
            found = re.findall(r"oncekeeper (node join \S+ --token (n\d)\.\S+)", said.read_text())
            assert found, said.read_text()
            yield {node: line.split() for line, node in found}
            assert running.wait(60) == 0, said.read_text()
        finally:
            running.kill()
            running.wait()


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[Path]:
    (tmp_path / "stamps.py").write_text(APP)
    (tmp_path / "done").mkdir()
    yield tmp_path
    for machine in tmp_path.glob("m*/cluster.json"):
        subprocess.run(
            command("cluster", "down", "--dir", str(machine.parent), "--timeout", "20"),
            env=child_environment(),
            capture_output=True,
            check=False,
        )


@pytest.mark.nightly  # tests/cluster/test_members.py replaces a dead node, too
def test_a_lost_machine_is_replaced_while_tasks_run_and_each_runs_once(
    folder: Path, kafka: Kafka, prefix: str
) -> None:
    log = f"kafka://{kafka.bootstrap()}/{prefix}"
    hosts = ("127.0.0.2", "127.0.0.3", "127.0.0.4")
    with inviting(
        folder, "cluster", "init", *hosts, "--app", "stamps:app", "--log", log, "--dir", "m1"
    ) as joins:
        for node in ("n2", "n3"):
            oncekeeper(folder, *joins[node], "--dir", f"m{node[1]}")
    numbers = iter(range(10_000))

    def submit(count: int) -> None:
        tasks = ({"handler": "stamps.stamp", "body": {"number": next(numbers)}} for _ in range(count))
        (folder / "tasks.jsonl").write_text("\n".join(map(json.dumps, tasks)))
        oncekeeper(folder, "submit", "--file", "tasks.jsonl", "--cluster", "m3")

    submit(10)
    lost = open_cluster(folder / "m2")
    for lock in (lost.supervisor_lock, lost.node_lock("n2")):
        signal_holder(lock, signal.SIGKILL)
    shutil.rmtree(lost.dir)
    submit(10)
    with inviting(folder, "cluster", "invite", "n2", "--dir", "m1") as joins:
        submit(5)
        rows = oncekeeper(folder, *joins["n2"], "--dir", "m2")["nodes"]
    assert {row["node"]: row["takes_work"] for row in rows} == dict.fromkeys(("n1", "n2", "n3"), True)
    submit(5)
    oncekeeper(folder, "wait", "--idle", "--timeout", "60", "--cluster", "m2")
    stamped = Counter(int(path.name.split("-")[0]) for path in (folder / "done").iterdir())
    assert stamped == Counter(range(30))


@pytest.mark.nightly
def test_a_machine_is_added_and_one_that_is_gone_is_replaced_by_another(
    folder: Path, kafka: Kafka, prefix: str
) -> None:
    log = f"kafka://{kafka.bootstrap()}/{prefix}"
    # The other test has 127.0.0.2 to 4, and may run at the same time: each machine uses the same port numbers.
    first = ("127.0.0.12", "--app", "stamps:app", "--log", log, "--dir", "m1")
    oncekeeper(folder, "cluster", "init", *first)
    with inviting(folder, "node", "add", "127.0.0.13", "--dir", "m1") as joins:
        oncekeeper(folder, *joins["n2"], "--dir", "m2")
    with inviting(folder, "node", "add", "127.0.0.14", "--dir", "m1") as joins:
        oncekeeper(folder, *joins["n3"], "--dir", "m3")
    oncekeeper(folder, "submit", "stamps.stamp", "--body", '{"number": 0}', "--cluster", "m3")
    gone = open_cluster(folder / "m2")
    for lock in (gone.supervisor_lock, gone.node_lock("n2")):
        signal_holder(lock, signal.SIGKILL)
    with inviting(folder, "node", "replace", "n2", "127.0.0.15", "--dir", "m1") as joins:
        oncekeeper(folder, *joins["n4"], "--dir", "m4")
    assert all(set(open_cluster(folder / each).peers) == {"n1", "n3", "n4"} for each in ("m1", "m3", "m4"))
    oncekeeper(folder, "submit", "stamps.stamp", "--body", '{"number": 1}', "--cluster", "m4")
    oncekeeper(folder, "wait", "--idle", "--timeout", "60", "--cluster", "m1")
    assert sorted(path.name.split("-")[0] for path in (folder / "done").iterdir()) == ["0", "1"]


@pytest.mark.nightly
def test_after_the_loss_of_all_machines_a_backup_of_one_begins_alone_and_others_join(
    folder: Path, kafka: Kafka, prefix: str
) -> None:
    log = f"kafka://{kafka.bootstrap()}/{prefix}"
    oncekeeper(folder, "cluster", "init", "127.0.0.22", "--app", "stamps:app", "--log", log, "--dir", "m1")
    with inviting(folder, "node", "add", "127.0.0.23", "--dir", "m1") as joins:
        oncekeeper(folder, *joins["n2"], "--dir", "m2")

    def submit(number: int, machine: str) -> None:
        oncekeeper(
            folder, "submit", "stamps.stamp", "--body", f'{{"number": {number}}}', "--cluster", machine
        )
        oncekeeper(folder, "wait", "--idle", "--timeout", "60", "--cluster", machine)

    submit(0, "m1")
    oncekeeper(folder, "backup", "create", "backup", "--dir", "m1")
    submit(1, "m2")
    restore = ("backup", "restore", "backup", "--dir", "m1")
    for machine in ("m1", "m2"):
        lost = open_cluster(folder / machine)
        for lock in (lost.supervisor_lock, lost.node_lock(f"n{machine[1]}")):
            signal_holder(lock, signal.SIGKILL)
            eventually("it has ended", lambda lock=lock: not is_held(lock))
        shutil.rmtree(lost.dir)
        if machine == "m1":
            with pytest.raises(AssertionError, match=r"n2 still runs at 127\.0\.0\.23"):
                oncekeeper(folder, *restore)
    oncekeeper(folder, *restore)
    oncekeeper(folder, "cluster", "up", "--detach", "--dir", "m1")
    with inviting(folder, "node", "add", "127.0.0.24", "--dir", "m1") as joins:
        oncekeeper(folder, *joins["n3"], "--dir", "m3")
    submit(2, "m3")
    assert sorted(path.name.split("-")[0] for path in (folder / "done").iterdir()) == ["0", "1", "2"]
