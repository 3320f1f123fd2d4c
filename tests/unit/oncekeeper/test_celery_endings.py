"""Celery is told of the ends that no worker has seen."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

from oncekeeper import App
from oncekeeper.celery import endings
from oncekeeper.celery.message import CeleryCall
from oncekeeper.celery.names import APP
from oncekeeper.chaos.testing import InMemoryCluster


def test_a_chain_goes_on_after_a_resolution_although_the_first_node_that_is_asked_lags(
    oncekeeper_cluster: InMemoryCluster, monkeypatch
) -> None:
    app = App(APP)

    @app.task(on_doubt="hold")
    def charge(args: list[Any]) -> None: ...

    runner = Mock()
    endings.declare(app, Mock(), {charge.name: runner})
    oncekeeper_cluster.crash(charge)
    handle = oncekeeper_cluster.submit(charge, [7])
    oncekeeper_cluster.run_until_idle()
    oncekeeper_cluster.resolve(handle, executed=True)
    old_answers = [{"state": "suspect", "stale": True}]
    asked = type(handle._asked())
    task = asked.task
    new_answer = {
        "events": [{"kind": "resolved", "what": "executed"}]
    }  # the cluster in memory lists no events
    monkeypatch.setattr(
        asked, "task", lambda *given: task(*given) | (old_answers.pop() if old_answers else new_answer)
    )
    oncekeeper_cluster.run_until_idle()
    assert old_answers == []
    runner.finish.assert_called_once_with(CeleryCall(args=[7]), handle.id)
