"""Delayed tasks and schedules under faults: tests/support/delay_faults_suite.py."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.delay_faults_suite import *  # noqa: F403
from tests.support.delay_stage import APP, Stage, staged
from tests.support.real_postgres import cluster_on

pytestmark = pytest.mark.nightly


@pytest.fixture(scope="module", params=["embedded", "postgresql"])
def stage(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stage]:
    folder = tmp_path_factory.mktemp("faults")
    with cluster_on(request.param, folder, app=APP) as cluster, staged(cluster, folder) as running:
        yield running
