"""The rules for values under faults, on a real PostgreSQL: tests/support/values_suite.py."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.postgres import running_postgres
from tests.support.real_postgres import PostgresCluster, log_url
from tests.support.value_stage import APP, Stage, staged
from tests.support.values_suite import *  # noqa: F403

pytestmark = pytest.mark.nightly


@pytest.fixture(scope="module")
def stage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stage]:
    folder = tmp_path_factory.mktemp("values")
    with running_postgres() as port, staged(PostgresCluster(folder, log_url(port), app=APP)) as running:
        yield running
