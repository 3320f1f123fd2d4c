"""The rules for values under faults, on the embedded log: tests/support/values_suite.py."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.real_cluster import RealCluster
from tests.support.value_stage import APP, Stage, staged
from tests.support.values_suite import *  # noqa: F403


@pytest.fixture(scope="module")
def stage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stage]:
    folder = tmp_path_factory.mktemp("values")
    with staged(RealCluster(folder, app=APP)) as running:
        yield running
