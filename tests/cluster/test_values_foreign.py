"""Rules for each value hold also for tasks that no Python function runs."""

from __future__ import annotations

import contextlib
import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from oncekeeper import Client
from oncekeeper.chaos.harness.waiting import WAIT_S, eventually
from oncekeeper.log.embedded.log import open_log
from tests.support.foreign_code import c_library, java_classes
from tests.support.places import cluster_up

pytestmark = pytest.mark.nightly

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
APP = """
from oncekeeper import App, Endpoint, JavaClass, NativeLibrary

app = App("bank", retry_delay=0.2)

@app.task(per="account", ordered=True)
@Endpoint("http://127.0.0.1:%d/", secret="only for this test").handler
def post(entry: str, account: str = "main") -> None: ...

@app.task(kind="pulled", per="account", ordered=True)
def close(account: str) -> None: ...

@app.task(kind="pulled", per="account", ordered=True, on_doubt="check", absent_after=0)
def audit(account: str) -> None: ...

@app.task(kind="pulled", per="tenant", concurrency=1, ttr="10m")
def export(tenant: int, name: str) -> None: ...

@app.task(kind="pulled", unique="waiting", ttr="10m")
def index(name: str) -> str: ...

@app.task(debounce="1s")
@NativeLibrary("libpost.so").handler
def in_c(to: str) -> str: ...

@app.task(debounce="1s")
@JavaClass("PostOffice", "post.jar").handler
def in_java(to: str) -> str: ...
"""


class Bank:
    def __init__(self, home: Path, posted: list[str]) -> None:
        self.home = home
        self.posted = posted
        self.client = Client(home / "oncekeeper-data")

    def pull(self, handler: str, wait_ms: int = 1000) -> list[dict[str, Any]]:
        asked = {"handlers": [handler], "request": str(uuid4()), "tasks_max": 10, "wait_ms": wait_ms}
        return self.client.request("POST", "/v1/pull", json=asked)["tasks"]

    def next(self, handler: str) -> list[dict[str, Any]]:
        return eventually(f"{handler} has a task", lambda: self.pull(handler))

    def done(self, task: dict[str, Any], ended: str = "done") -> None:
        answer = {"task": task["task"], "fence": task["fence"], "ended": ended, "result": task["task"]}
        self.client.request("POST", "/v1/pull/answers", json={"answers": [answer]})


@pytest.fixture(scope="module")
def bank(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Bank]:
    home = tmp_path_factory.mktemp("bank")
    posted = []

    class Posting(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            task = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            posted.append(entry := task["arguments"]["entry"])
            self.send_response(429 if (entry, task["attempt"]) == ("flaky", 1) else 204)
            self.send_header("Content-Length", "0")
            self.end_headers()

    c_library(EXAMPLES / "native" / "post.c", home / "libpost.so")
    java_classes(home / "post.jar", EXAMPLES / "java" / "PostOffice.java")
    with ThreadingHTTPServer(("127.0.0.1", 0), Posting) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        (home / "bank.py").write_text(APP % server.server_port)
        try:
            with cluster_up(home, "bank:app", "--nodes", "1"):
                yield Bank(home, posted)
        finally:
            server.shutdown()


def test_an_endpoint_and_a_program_that_pulls_share_an_order(bank: Bank):
    bank.client.submit("bank.post", {"entry": "flaky"})
    bank.client.submit("bank.post", {"entry": "second", "account": "main"})
    bank.client.submit("bank.close", {"account": "main"})
    last = bank.client.submit("bank.post", {"entry": "last"})
    (closing,) = bank.next("bank.close")
    bank.client.submit("bank.post", {"entry": "other", "account": "other"}).result(WAIT_S)
    assert bank.posted == ["flaky", "flaky", "second", "other"]
    bank.done(closing)
    last.result(WAIT_S)
    assert bank.posted[4:] == ["last"]


def test_a_task_in_doubt_that_was_read_twice_does_not_hold_its_partition(bank: Bank):
    bank.client.submit("bank.audit", {"account": "twice"})
    (task,) = bank.next("bank.audit")
    with contextlib.closing(open_log(bank.home / "oncekeeper-data")) as log:
        (copy,) = log.find(int(task["task"]))
        log.append_to([(copy.partition, copy.batch)])
        bank.done(task, "doubt")

        def in_doubt() -> int:
            return sum(each["suspect"] for each in bank.client.request("GET", "/v1/status")["partitions"])

        eventually("both copies wait for their checks", lambda: in_doubt() == 2)

        def has_passed() -> bool:
            for check in bank.pull("bank.audit"):
                assert check["mode"] == "check"
                bank.done(check)
            return log.committed().get(copy.partition) == log.ends()[copy.partition]

        eventually("the position has passed both copies", has_passed)
    assert bank.client.request("GET", f"/v1/tasks/{task['task']}")["state"] == "executed"


def test_programs_pull_only_as_many_tasks_of_a_tenant_as_may_run(bank: Bank):
    bank.client.submit_many("bank.export", [{"tenant": 1, "name": name} for name in "ab"])
    (first,) = bank.next("bank.export")
    bank.client.submit("bank.export", {"tenant": 2, "name": "other"})
    (other,) = bank.next("bank.export")
    bank.done(first)
    (second,) = bank.next("bank.export")
    bank.done(other)
    bank.done(second)
    assert [each["arguments"]["name"] for each in (first, other, second)] == ["a", "other", "b"]


def test_a_program_pulls_one_of_equal_tasks_that_wait_and_again_one_that_came_later(bank: Bank):
    handles = bank.client.submit_many("bank.index", [{"name": "a"}] * 3)
    (first,) = bank.next("bank.index")
    later = bank.client.submit("bank.index", {"name": "a"})
    (second,) = bank.next("bank.index")
    bank.done(first)
    bank.done(second)
    assert [each.result(WAIT_S) for each in (*handles, later)] == [first["task"]] * 3 + [later.id]


@pytest.mark.parametrize("language", ["c", "java"])
def test_code_in_the_worker_runs_once_for_a_burst(bank: Bank, language: str):
    handles = bank.client.submit_many(f"bank.in_{language}", [{"to": language}] * 3)
    assert [each.result(WAIT_S) for each in handles] == ["sent"] * 3
    assert [each.read_text() for each in bank.home.glob("*.letter")].count(f"Dear {language}\n") == 1
