"""The rules for values under faults, on remote workers: tests/support/values_suite.py."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.real_cluster import RealCluster
from tests.support.value_stage import APP, Stage, staged
from tests.support.values_suite import *  # noqa: F403

pytestmark = pytest.mark.nightly


@pytest.fixture(scope="module")
def stage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stage]:
    folder = tmp_path_factory.mktemp("values")
    with staged(
        RealCluster(folder, app=APP, is_remote=True, settings={"worker_lease_ms": 10_000})
    ) as running:
        yield running
