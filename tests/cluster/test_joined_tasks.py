"""Real nodes join single submits, and each task still takes effect once, also if a node is killed."""

from __future__ import annotations

import json
import signal
from pathlib import Path

import pytest

from oncekeeper.dedup.ids import Ids, ids_of
from oncekeeper.message.envelope import TaskBatch
from tests.support.real_cluster import RealCluster

pytestmark = pytest.mark.nightly

PROGRAMS = 3
EACH = 40


def test_joined_tasks_take_effect_once_though_their_node_is_killed(tmp_path: Path) -> None:
    with RealCluster(tmp_path, nodes=1) as cluster:
        cluster.up()
        first = cluster.client._allocate(PROGRAMS * EACH)[0]
        ids = [first + program * EACH + at for at in range(EACH) for program in range(PROGRAMS)]
        trapped = ids[len(ids) // 2]
        rows = []
        for task_id in ids:
            name = cluster.keys[task_id] = cluster.name()
            body = {"name": name, **({"wait": "after"} if task_id == trapped else {})}
            bodies = (json.dumps(body).encode(),)
            rows.append(
                TaskBatch(handler="real.once", ids=ids_of([task_id]), bodies=bodies, submitted_ms=task_id)
            )
        (cluster.home / "traps" / cluster.keys[trapped]).touch()
        log = cluster.open_log()
        log.append_to([(0, row) for row in rows])
        cluster.acknowledged(Ids(((first, len(ids)),)), "once")
        cluster.caught(trapped)
        assert log.committed()[0] <= ids.index(trapped)
        cluster.signal("n1", signal.SIGKILL)
        cluster.died()
        cluster.release(trapped)
        cluster.up("n1")
        history = cluster.check()
        assert cluster.effects_of(ids) == [1] * len(ids)
        # They were joined: the ledger got them by their ids, and not in the order of the log.
        assert list(dict.fromkeys(each.id for each in history.decisions))[:3] == sorted(ids)[:3]
