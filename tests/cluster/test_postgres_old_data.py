"""What each release stored in PostgreSQL opens whole: log, history, outbox, and the marks of effects."""

from __future__ import annotations

from pathlib import Path

import psycopg
import pytest

from tests.support import old_containers
from tests.support.old_services import go_on, put_into_postgres
from tests.support.postgres import running_postgres
from tests.support.releases import LAST, RELEASES, SECOND, THIRD, has_runs

EFFECTS = ["ann", "dead", "delayed", "outbox", "outbox-after", "paused", "sent-to-ann", "suspect", "waiting"]


@pytest.mark.nightly
@pytest.mark.parametrize("release", [SECOND, THIRD, LAST])
def test_the_tasks_of_a_release_are_what_they_were_and_each_takes_effect_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, release: str
) -> None:
    with running_postgres() as port:
        url = put_into_postgres(tmp_path, release, port, monkeypatch)
        for file in tmp_path.glob("oncekeeper-data/nodes/n1/history.db*"):
            file.unlink()  # Now only PostgreSQL knows the attempts.

        assert go_on(tmp_path, monkeypatch) == EFFECTS

        check_shop(url)


@pytest.mark.nightly
@pytest.mark.parametrize("release", [*filter(has_runs, RELEASES)])
def test_containers_go_on_with_the_tables_of_a_release(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, release: str
) -> None:
    with running_postgres() as port:
        url = old_containers.put_into_postgres(tmp_path, release, port)
        effects = old_containers.go_on(tmp_path, url, monkeypatch)
        assert effects == [each for each in EFFECTS if each != "sent-to-ann"]
        check_shop(url)


def check_shop(url: str) -> None:
    with psycopg.connect(url) as shop:
        assert [number for (number,) in shop.execute("SELECT * FROM charges ORDER BY 1")] == [*range(11)]
        assert shop.execute(
            "SELECT count(*) FROM oncekeeper_effects WHERE cluster NOT LIKE '+%'"
        ).fetchall() == [(11,)]
        assert shop.execute("SELECT * FROM oncekeeper_outbox").fetchall() == []
