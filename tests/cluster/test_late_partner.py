"""A bank that answers too late charges each order once, on nodes and on remote workers."""

import pytest

from oncekeeper.chaos.harness.waiting import WAIT_S, eventually
from tests.support import late_app
from tests.support.late_bank import late_bank
from tests.support.places import both_places
from tests.support.real_cluster import RealCluster

pytestmark = pytest.mark.nightly


@both_places
def test_each_order_is_charged_once_and_what_its_handler_submitted_runs_once(tmp_path, is_remote):
    app = f"{late_app.__name__}:app"
    with late_bank() as bank, RealCluster(tmp_path, nodes=1, app=app, is_remote=is_remote) as cluster:
        cluster.up()
        handles = {}
        for kind in late_app.KINDS:
            for how in ("late", "slow", "reset", "504", "lost"):
                order = f"{how}-{kind}"
                arguments = {"urls": [bank.url(order)], "thanks": bank.url(f"200-{order}")}
                # The wait for a lost request is longer than this time to run.
                handles[order] = cluster.client.submit(f"late.{kind}", arguments, queue="default", ttr=5)
        for handle in handles.values():
            handle.result(WAIT_S)
        orders = [*handles, *(f"200-{order}" for order in handles)]
        eventually("all have run", lambda: cluster.client.request("GET", "/v1/status")["idle"])
        assert {order: bank.charges(order) for order in orders} == dict.fromkeys(orders, 1)
        assert [each.ending for each in handles["lost-cpu"].info().attempts] == ["retry", "done"]
        story = cluster.client.request("GET", f"/v1/tasks/{handles['slow-threads'].id}/why")["story"]
        assert "although it raised TimeoutError" in " ".join(story)
