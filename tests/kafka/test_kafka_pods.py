"""The pods of deploy/kubernetes, with their tasks on a real broker."""

from __future__ import annotations

from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.local_kafka.broker import Kafka
from oncekeeper.client import Client
from oncekeeper.connection.discovery import http_token, role_token
from oncekeeper.node.cluster.directory import read_secret
from tests.support.pods import Pods

pytestmark = pytest.mark.nightly

APP = """
from oncekeeper import App

app = App("letters")


@app.task(on_doubt="rerun")
def double(number: int) -> int:
    return 2 * number
"""


def test_pods_make_their_topics_and_run_tasks_of_programs_without_files(
    kafka: Kafka, prefix: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "letters.py").write_text(APP)
    with Pods(tmp_path, "letters:app", f"kafka://{kafka.bootstrap()}/{prefix}") as pods:
        pods.start(*pods.names)
        eventually("all pods are ready", lambda: all(pods.probe(name, "readiness") for name in pods.names))
        monkeypatch.setenv("ONCEKEEPER_CA", str(pods.files / "ca.pem"))
        monkeypatch.setenv("ONCEKEEPER_TOKEN", role_token(http_token(read_secret(pods.files)), "submit"))
        with Client(",".join(f"https://{address}" for address in pods.addresses.values())) as client:
            assert client.submit("letters.double", {"number": 21}).result(timeout=60) == 42
