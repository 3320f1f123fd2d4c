"""A node that was set up by hand, without `cluster up`, on a machine where others may read what is new."""

import json
import os
import secrets
import subprocess
import sys

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.client import Client
from oncekeeper.connection.discovery import http_token
from oncekeeper.errors import OncekeeperError
from oncekeeper.node.cluster.directory import read_secret
from oncekeeper.node.cluster.free_ports import free_ports
from oncekeeper.node.cluster.spawning import child_environment

APP = """
from pathlib import Path
from oncekeeper import App

app = App("mini")

@app.task(on_doubt="rerun")
def write(path: str) -> str:
    Path(path).write_text("for all to read")
    return "a result that is nobody else's"
"""


@pytest.fixture
def others_may_read():
    before = os.umask(0o022)
    yield
    os.umask(before)


def submitted(url, path):
    client = Client(url)
    try:
        return client.send("mini.write", [json.dumps({"path": str(path)}).encode()])
    except OncekeeperError:
        return None  # it is starting
    finally:
        client.close()


def test_nobody_else_can_read_a_nodes_files_but_those_that_handlers_make(
    tmp_path, others_may_read, monkeypatch
):
    (tmp_path / "mini.py").write_text(APP)
    raft, http, wake = free_ports(3)
    secret = tmp_path / "secret"
    secret.write_text(secrets.token_hex(32))
    secret.chmod(0o600)
    monkeypatch.setenv("ONCEKEEPER_TOKEN", http_token(read_secret(tmp_path)))
    config = tmp_path / "node.toml"
    config.write_text(
        f"""
        node_id = "n1"
        cluster_id = "{secrets.token_hex(16)}"
        cluster_dir = "."
        data_dir = "var/n1"
        app = "mini:app"
        app_dir = "."
        cpu_workers = 0
        tls = false
        http_tls = false
        [peers.n1]
        raft = "127.0.0.1:{raft}"
        http = "127.0.0.1:{http}"
        wake = {wake}
        """
    )
    node = subprocess.Popen(
        [sys.executable, "-P", "-m", "oncekeeper.node", "--config", str(config)],
        env=child_environment(),
        stderr=(tmp_path / "stderr").open("wb"),
    )
    made = tmp_path / "made"
    try:
        eventually("the node takes a task", lambda: submitted(f"http://127.0.0.1:{http}", made))
        eventually("the task has run", made.exists)
    finally:
        node.terminate()
        assert node.wait(30) == 0
    data = tmp_path / "var" / "n1"
    assert (data / "history.db").exists()
    open_to_others = [path for path in (data, *data.rglob("*")) if path.stat().st_mode & 0o077]
    assert open_to_others == []
    assert made.stat().st_mode & 0o777 == 0o644
