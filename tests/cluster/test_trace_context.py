"""The context of a trace goes from a submit through a real node to each kind of handler."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from oncekeeper import Handle
from oncekeeper.dedup.ids import ids_of, keyed_id
from oncekeeper.message.envelope import TaskBatch
from tests.support.places import PLACES
from tests.support.real_cluster import RealCluster

pytestmark = pytest.mark.nightly

PARENT = f"00-{1:032x}-{2:016x}-01"
STATE = "ot=th:8,shop=a b"


@pytest.fixture(scope="module", params=PLACES)
def cluster(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[RealCluster]:
    folder = tmp_path_factory.mktemp("traces")
    with RealCluster(folder, nodes=1, app="tests.support.seeing_app:app", is_remote=request.param) as made:
        made.up()
        yield made


def test_a_handler_gets_the_parent_and_the_state_of_its_own_submit(cluster: RealCluster) -> None:
    handles = [
        (
            cluster.client.submit(
                f"seeing.{kind}",
                {"deed": "sees_its_trace"},
                traceparent=PARENT,
                tracestate=state,
                delay=delay,
            ),
            state,
        )
        for kind in ("threads", "async", "cpu")
        for delay in (None, 2.5)  # by the store of delayed tasks
        for state in (STATE, "")
    ]
    assert [each.result(timeout=120) for each, _ in handles] == [[PARENT, state] for _, state in handles]


def test_each_of_the_single_submits_that_a_node_joins_keeps_its_own_parent(cluster: RealCluster) -> None:
    parents = {keyed_id("default", str(n)): f"00-{n:032x}-{n:016x}-01" for n in range(1, 121)}
    rows = [
        TaskBatch(
            handler="seeing." + ("threads", "async", "cpu")[at % 3],
            ids=ids_of([task_id]),
            bodies=(b'{"deed": "sees_its_trace"}',),
            traceparent=parent,
            tracestate=STATE,
        )
        for at, (task_id, parent) in enumerate(parents.items())
    ]
    cluster.open_log().append_to([(0, row) for row in rows])
    seen = {task_id: Handle(cluster.client, task_id).result(timeout=120) for task_id in parents}
    assert seen == {task_id: [parent, STATE] for task_id, parent in parents.items()}
