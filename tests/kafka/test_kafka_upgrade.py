"""The last release is upgraded on Kafka, while it runs tasks and workflows."""

from __future__ import annotations

import pytest

from oncekeeper.raft.ledger.versions import NEWEST
from tests.cluster.test_releases import Shop, shop, wheel_of
from tests.support.releases import LAST, TODAY

__all__ = ["shop", "wheel_of"]

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]


def test_old_and_new_nodes_work_together_and_each_task_takes_effect_once(kafka, prefix, shop: Shop) -> None:
    shop.start(LAST, "--log", f"kafka://{kafka.bootstrap()}/{prefix}", "--partitions", "3")
    shop.change_to(TODAY)
    shop.start_program("new")
    shop.kill("n2")  # it comes back with the new release
    assert len(set(shop.each("build"))) == 2
    shop.says("cluster", "upgrade")
    shop.finish()
    assert shop.each("ledger_version") == [NEWEST] * 3
    shop.count_effects()
