"""A disk that takes no more: what is asked for is refused with a clear error, and nothing is half-written."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.errors import SubmitFailed
from tests.support.real_cluster import RealCluster
from tests.support.small_disk import fill, mounted

pytestmark = pytest.mark.nightly

# A restarted node keeps its former work journals until it has testified. If all three restart, they need 163 MiB.
DISK_BYTES = 320 << 20


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    with mounted(tmp_path / "disk", DISK_BYTES) as place:
        yield place


def submit_on(cluster: RealCluster) -> None:
    for _ in range(1000):  # the log's file may have some room inside
        cluster.submit("once", count=200)


def restarted(cluster: RealCluster) -> bool:
    """As a supervisor does: whoever stops is started again, also if that takes it a while."""
    for node in set(cluster.nodes) - set(cluster.running()):
        cluster.start(node)
    return cluster.all_take_work()


def test_a_full_disk_refuses_submits_and_loses_nothing(tmp_path: Path, small_disk: Path) -> None:
    with RealCluster(tmp_path, data=small_disk / "data") as cluster:
        cluster.up()
        cluster.submit("once", count=200)
        ballast = fill(small_disk)
        with pytest.raises(SubmitFailed, match="full"):
            submit_on(cluster)
        # Who cannot write can be no leader's majority, so two stop; the third may never get so far as to write.
        ended: dict[str, int] = {}
        while len(ended) < 2:
            ended |= cluster.ended()
        assert set(ended.values()) == {1}, ended
        ballast.unlink()
        eventually("all three take work", partial(restarted, cluster))
        cluster.submit("once", count=100)
        cluster.check(troubled=cluster.nodes)
