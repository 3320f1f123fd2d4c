"""Real nodes start on an ordered backlog that has more values than they keep in memory."""

from __future__ import annotations

import pytest

from oncekeeper import Client
from oncekeeper.chaos.bench.counting import check_once, effects, wait_for_count
from oncekeeper.chaos.bench.nodes import new_cluster, running_nodes
from oncekeeper.chaos.bench.values import app as values_app

TASKS = 150_000


@pytest.mark.nightly
def test_a_large_ordered_backlog_runs_after_the_first_start_and_after_a_restart(tmp_path, monkeypatch):
    monkeypatch.setenv("BENCH_DIR", str(tmp_path))
    cluster = new_cluster(tmp_path / "cluster", {"log": "embedded"}, 3, 3)
    with Client(cluster.dir) as client:
        values_app.app.use(client)
        values_app.waiting.submit_many((number, number) for number in range(TASKS))
    for wanted in TASKS // 2, TASKS:
        with running_nodes(cluster, False, f"{values_app.__name__}:app") as nodes:
            wait_for_count(effects, wanted, "effects", nodes.refuse_ends)
    check_once(0, TASKS)
