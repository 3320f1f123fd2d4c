"""Nothing that a cluster with keys stores shows what its tasks are about (tests/support/secret_tasks.py)."""

from __future__ import annotations

from pathlib import Path

import psycopg
import pytest

from tests.support.places import both_places
from tests.support.postgres import running_server
from tests.support.secret_tasks import no_file_shows_a_task


@both_places
def test_no_file_of_a_cluster_shows_a_task(tmp_path: Path, is_remote: bool) -> None:
    no_file_shows_a_task(tmp_path, is_remote=is_remote)


@pytest.mark.nightly
def test_no_file_of_postgresql_shows_a_task(tmp_path: Path) -> None:
    with running_server() as server:
        url = f"postgresql://postgres@127.0.0.1:{server.port}/postgres"
        with psycopg.connect(url) as db:
            ((home,),) = db.execute("SHOW data_directory").fetchall()
        options = "--log", f"{url}?schema=log", "--history", f"{url}?schema=history"
        no_file_shows_a_task(tmp_path, options, [Path(home)])
