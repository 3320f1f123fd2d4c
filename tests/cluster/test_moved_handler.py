"""A team changes the queue of a handler, and its programs submit old keys again."""

from __future__ import annotations

from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from tests.support.cli_shop import oncekeeper
from tests.support.places import cluster_up, imported_app, up_and_down

SOURCE = """
from pathlib import Path
from oncekeeper import App

app = App("moving")

def record(line):
    with Path(__file__).with_name("effects").open("a") as file:
        print(line, file=file)

@app.task(queue="QUEUE")
def send(order: int) -> None:
    record(f"send {order}")

@app.task
def pay(order: int) -> None:
    record(f"pay {order}")
"""


@pytest.mark.nightly
def test_a_repeated_key_waits_for_a_person_after_a_restart_with_another_queue(tmp_path: Path) -> None:
    with (
        imported_app(tmp_path, "moving", SOURCE.replace("QUEUE", "default")) as old,
        cluster_up(tmp_path, "moving:app", grace_ms=2_000),
    ):
        old.send.options(key="order-1").submit(1).result(timeout=30)
        old.pay.options(key="order-2").submit(2).result(timeout=30)
    with imported_app(tmp_path, "moving", SOURCE.replace("QUEUE", "mail")) as new, up_and_down(tmp_path):
        repeat = new.send.options(key="order-1").submit(1)
        new.send.options(key="order-2").submit(2).result(timeout=30)
        told = "a task with the same key may have run in the queue default"
        eventually("the repeat is held", lambda: told in str(oncekeeper(tmp_path, "in-doubt", "list")))
        oncekeeper(tmp_path, "in-doubt", "resolve", repeat.id, "--executed", "--reason", "a repeat")
    assert (tmp_path / "effects").read_text().splitlines() == ["send 1", "pay 2", "send 2"]
