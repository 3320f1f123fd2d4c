"""New code comes to all nodes while tasks run, and goes again: each task takes effect once, whatever runs it."""

from __future__ import annotations

import json
import time
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.dedup.ids import TaskId
from tests.support.cli_shop import ask_nodes
from tests.support.programs import ROOT
from tests.support.real_cluster import RealCluster

NEW = "import os\nos.environ['ONCE_TEST_NEW_APP'] = '1'\n"
MODULE = "tests/support/real_app.py"


def wheel(folder: Path, version: int, first: str) -> str:
    """The application of these tests, with other first lines."""
    path = folder / f"real-{version}-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as archive:
        source = (ROOT / MODULE).read_text().replace("from __future__ import annotations\n", first, 1)
        archive.writestr(MODULE, source)
        archive.writestr(f"real-{version}.dist-info/METADATA", f"Name: real\nVersion: {version}\n")
    return str(path)


@pytest.mark.nightly
def test_new_code_comes_and_goes_while_tasks_run_and_a_node_is_killed(tmp_path: Path) -> None:
    keys = []
    for name in ("ours", "strangers"):
        code, out, error = ask_nodes("certs", "deployer", str(tmp_path / name))
        assert code == 0, error
        keys.append(json.loads(out)["public_key"])
    with RealCluster(tmp_path, settings={"deploy_keys": keys[0]}) as cluster:

        def deploy(*arguments: str, key: str = "ours", expect: int = 0) -> Any:
            """Other tasks are submitted until the command has ended."""
            with ThreadPoolExecutor(1) as thread:
                command = ("deploy", *arguments, "--key", str(tmp_path / key))
                answer = thread.submit(cluster.cli, *command, expect=expect)
                while not answer.done():
                    cluster.submit("once", count=10)
                    cluster.submit("reckon", count=10)
                    time.sleep(0.2)
            return answer.result()

        def run() -> dict[str, str]:
            return {row["node"]: row.get("code", "") for row in cluster.api().get("/v1/nodes")["nodes"]}

        cluster.up()
        held: list[TaskId] = [*cluster.submit("once", count=3, wait="before")]
        held += cluster.submit("reckon", wait="before")
        for task_id in held:
            cluster.caught(task_id)

        refused = deploy(wheel(tmp_path, 1, NEW), key="strangers", expect=1)
        assert refused["error"] == "signature: no key in deploy_keys has signed this code"
        assert set(run().values()) == {""}

        cluster.kill("n3")
        second = wheel(tmp_path, 2, NEW)
        assert deploy(second)["code"] == "real-2"
        cluster.start("n3")
        novel = [*cluster.submit("novel", count=30)]
        cluster.wait_up()
        second_runs = dict.fromkeys(cluster.nodes, "real-2 (1)")
        eventually("n3 has got the new code, too", lambda: run() == second_runs)
        eventually("the new handler's tasks have run", lambda: cluster.effects_of(novel) == [1] * 30)

        assert deploy("--back")["lost"] == ["real.novel"]
        assert run() == dict.fromkeys(cluster.nodes, "as installed (2)")
        novel += cluster.submit("novel", count=30)
        waits = "tasks of 'real.novel' wait for the next deployment"
        eventually(
            "they wait",
            lambda: any(
                waits in note for row in cluster.api().get("/v1/nodes")["nodes"] for note in row["notes"]
            ),
        )
        for task_id in held:
            cluster.release(task_id)
        deploy(second)
        cluster.check()
        assert cluster.effects_of([*held, *novel]) == [1] * (len(held) + len(novel))
        counts = cluster.wait_idle()
        assert (counts["tasks"]["dead"], counts["held"]) == (0, 0)
