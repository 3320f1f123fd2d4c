"""The handler of docs/start/from-celery.md does what its comments say of their counterparts in Celery."""

from __future__ import annotations

from typing import Any

from oncekeeper.chaos.testing import InMemoryCluster
from tests.support.docs import examples


def test_a_double_click_makes_one_invoice_after_the_delay_and_a_retry(
    oncekeeper_cluster: InMemoryCluster,
) -> None:
    shop: dict[str, Any] = {"__name__": __name__}
    exec(examples("start/from-celery.md", "python")[-1], shop)
    oncekeeper_cluster.use(shop["app"])
    handle = shop["app"].handle(shop["ordered"](7))
    assert shop["ordered"](7) == handle.id
    runs = []
    for duration in ("50s", "50m", "1h"):
        oncekeeper_cluster.advance(duration)
        runs.append(oncekeeper_cluster.runs(handle))
    assert runs == [0, 1, 2]
    assert handle.result() == "invoice of order 7"
