"""A check that cannot tell now is asked again, because what it asks may be restarting."""

from __future__ import annotations

import pytest

from oncekeeper import App, InDoubt
from oncekeeper.chaos.testing import InMemoryCluster

app = App("bank")
asked_ms: list[int] = []
answer: list[bool | None] = [None]


@app.task(on_doubt="check")
def pay(order: int) -> None:
    if not asked_ms:
        raise InDoubt("the bank did not answer")


@pytest.fixture(autouse=True)
def clean(oncekeeper_cluster: InMemoryCluster) -> None:
    asked_ms.clear()

    def is_paid(order: int) -> bool | None:
        asked_ms.append(oncekeeper_cluster.now_ms)
        if answer[0] is None:
            raise ConnectionError("the bank is down")
        return answer[0]

    pay.handler.check_function = is_paid


def test_a_task_survives_an_outage_of_what_its_check_asks(oncekeeper_cluster: InMemoryCluster) -> None:
    answer[0] = None
    handle = oncekeeper_cluster.submit(pay, 7)
    oncekeeper_cluster.advance("2m")
    assert (handle.status(), oncekeeper_cluster.suspects()) == ("suspect", {})
    answer[0] = True
    oncekeeper_cluster.run_until_idle()
    assert (handle.status(), oncekeeper_cluster.runs(handle)) == ("executed", 1)
    assert len(asked_ms) < 15


def test_after_five_minutes_a_person_is_asked(oncekeeper_cluster: InMemoryCluster) -> None:
    answer[0] = None
    handle = oncekeeper_cluster.submit(pay, 7)
    oncekeeper_cluster.run_until_idle()
    assert handle.status() == "suspect"
    assert "the bank is down" in oncekeeper_cluster.suspects()[handle.id]
    assert asked_ms[-1] - asked_ms[0] in range(300_000, 301_000)
