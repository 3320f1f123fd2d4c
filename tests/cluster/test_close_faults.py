"""Two people close and retry the same dead letters while all nodes are killed."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from oncekeeper import ClusterUnreachable, Refused
from oncekeeper.chaos.harness.waiting import eventually
from tests.support.real_postgres import cluster_on

pytestmark = pytest.mark.nightly


@pytest.mark.parametrize(("log", "nodes"), [("embedded", 3), ("postgresql", 1)])
def test_a_closed_dead_letter_never_runs_and_a_retried_one_runs_once(
    tmp_path: Path, log: str, nodes: int
) -> None:
    with cluster_on(log, tmp_path, nodes=nodes) as cluster:
        cluster.up(*cluster.nodes)
        ids = list(cluster.submit("spoilt", count=60))
        eventually("all are dead letters", lambda: len(list(cluster.client.tasks("dead"))) == len(ids))
        (cluster.home / "released" / "spoilt").touch()
        answers: dict[tuple[str, object], bool] = {}

        def ask(verb: str, task_id) -> bool:
            """Returns whether the nodes have said yes or no."""
            try:
                getattr(cluster.client.handle(task_id), verb)()
            except ClusterUnreachable:
                return False
            except Refused as error:
                if error.status >= 500:
                    return False
                answers[verb, task_id] = False
            else:
                answers[verb, task_id] = True
            return True

        with ThreadPoolExecutor(2) as people:
            asked = [
                people.submit(eventually, f"{verb} is answered", lambda v=verb, t=task_id: ask(v, t))
                for at, task_id in enumerate(ids)
                for verb in (("close", "retry"), ("retry", "close"))[at % 2]
            ]
            eventually("a third is answered", lambda: len(answers) >= 40)
            cluster.kill(*cluster.nodes)
            cluster.start(*cluster.nodes)
            for each in asked:
                each.result()
        states = ["cancelled" if answers["close", each] else "executed" for each in ids]
        eventually("all have ended", lambda: [*map(cluster.state, ids)] == states)
        cluster.wait_idle()
        assert set(states) == {"cancelled", "executed"}
        assert [each for each in ids if answers["close", each] and answers["retry", each]] == []
        assert list(cluster.client.tasks("dead")) == []
        assert cluster.effects_of(ids) == [int(state == "executed") for state in states]
