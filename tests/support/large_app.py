"""Handlers that take and return megabytes, and the way of such tasks through a real cluster."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from oncekeeper import App, current_task
from tests.support.recorder import home, record, wait_for_file

if TYPE_CHECKING:
    from tests.support.real_cluster import RealCluster

APP = "tests.support.large_app:app"
PDF = "ü" + "x" * 5_000_000
app = App("large", on_doubt="rerun", retries=1, ttr=120)


@app.task(keep_result=True)
def mail(way: str, pdf: str) -> str:
    if way == "dead" and not (home() / "mended").exists():
        raise OSError("the mail server is down")
    record("mails", way, pdf.startswith(PDF))
    return pdf


@app.task
def forward(pdf: str) -> None:
    mail.submit("handler", pdf)


@app.task
def measure() -> int:
    return len(current_task().after.results(mail)[0])


@app.task(kind="io", concurrency=2, ttr=600)
def archive(number: int, pdf: str) -> None:
    wait_for_file("open")
    record("archived", number, pdf == PDF)


def send_in_all_ways(cluster: RealCluster) -> None:
    cluster.up()
    client = cluster.client
    largest = PDF + "x" * ((16 << 20) - 5_000_100)
    first = client.submit("large.mail", {"way": "python", "pdf": largest})
    after = client.submit("large.measure", {}, after=first)
    dead = client.submit("large.mail", {"way": "dead", "pdf": PDF})
    client.submit("large.mail", {"way": "delay", "pdf": PDF}, delay=2.5)
    client.submit("large.mail", {"way": "enqueue", "pdf": PDF}, delay=2.5, then="enqueue")
    client.submit("large.forward", {"pdf": PDF})
    file = cluster.home / "tasks.jsonl"
    file.write_text(json.dumps({"handler": "large.mail", "body": {"way": "command", "pdf": PDF}}))
    cluster.cli("submit", "--file", str(file))
    assert first.result(timeout=120) == largest
    assert after.result(timeout=120) == len(largest)

    from oncekeeper.chaos.harness.waiting import eventually  # workers need not import it

    eventually("a dead letter", lambda: dead.status() == "dead" or None)
    assert client.request("GET", f"/v1/tasks/{dead.id}")["body"] == {"way": "dead", "pdf": PDF}
    (cluster.home / "mended").touch()
    dead.retry()
    mails = cluster.home / "mails"
    eventually("all mails", lambda: len(mails.read_text().splitlines()) >= 6 or None)
    cluster.wait_idle()
    ways = "command", "dead", "delay", "enqueue", "handler", "python"
    assert sorted(mails.read_text().splitlines()) == [f"{way} True" for way in ways]
