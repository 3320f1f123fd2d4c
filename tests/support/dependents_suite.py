"""Tasks that wait for others on real nodes, which are killed between one task and the next. For each kind of
log."""

from __future__ import annotations

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.dedup.ids import Ids, id_text, united
from tests.support.real_cluster import RealCluster


def kill_between_dependents(cluster: RealCluster, group_size: int) -> None:
    """``cluster`` must take work. Its dependents are in the store of delayed tasks when its nodes are killed."""
    pairs: list[tuple[Ids, Ids]] = []

    def submit(count: int, *after: Ids) -> Ids:
        before = united(Ids(tuple(run for ids in after for run in ids.runs)))
        results = [cluster.keys[task_id] for task_id in before]  # "link" fails unless it gets them
        ids = cluster.send("link", cluster.bodies(count, before=results), after=before)
        pairs.append((before, ids))
        return ids

    first = cluster.submit("link", wait="after")  # it took effect, and no node knows yet
    chain = submit(1, submit(1, first))
    group = submit(group_size, first)
    last = submit(1, group, chain)
    cluster.caught(next(iter(first)))

    def are_stored() -> bool:
        """Whether all positions have passed the dependents, and stand only before the first task."""
        rows = (cluster.status() or {"partitions": []})["partitions"]
        return sum(row["end"] - row["position"] for row in rows) == 1

    eventually("the dependents are stored", are_stored)
    tree = cluster.cli("task", "tree", id_text(next(iter(last))))
    assert sum(sum(part["states"].values()) for part in tree["before"]) == group_size + 1
    cluster.kill(*cluster.running())
    cluster.start()
    cluster.check()
    order = [name for name, _, _ in cluster.sink.read()]
    assert len(order) == len(set(order)) == group_size + 4
    for before, ids in pairs:
        ended = max(order.index(id_text(task_id)) for task_id in before)
        assert min(order.index(id_text(task_id)) for task_id in ids) > ended


def kill_a_handler_that_submits(cluster: RealCluster) -> None:
    """The nodes die before the handler has returned, and after what it submitted is stored."""
    for place in ("after", "stored"):
        ran = len(cluster.sink.read())
        (task_id,) = cluster.submit("split", wait=place)
        cluster.caught(task_id)
        cluster.kill(*cluster.running())
        cluster.up()
        cluster.wait_idle()
        assert cluster.state(task_id) == "executed"
        assert len(cluster.sink.read()) == ran + 2
