"""The rules for values under faults: tests/support/values_suite.py."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.real_postgres import cluster_on
from tests.support.value_stage import APP, Stage, staged
from tests.support.values_suite import *  # noqa: F403

NIGHTLY = [pytest.param(kind, marks=pytest.mark.nightly) for kind in ("postgresql", "remote")]


@pytest.fixture(scope="module", params=["embedded", *NIGHTLY])
def stage(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stage]:
    folder = tmp_path_factory.mktemp("values")
    settings = {"worker_lease_ms": 10_000}
    with cluster_on(request.param, folder, app=APP, settings=settings) as cluster, staged(cluster) as running:
        yield running
