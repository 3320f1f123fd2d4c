"""The log, the history and the outbox read the URL of a PostgreSQL in the same way."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import psycopg
import pytest

from oncekeeper.errors import LogUnusable
from oncekeeper.log.plugins import LogAddress, open_place
from oncekeeper.node.cluster.settings import check_history
from oncekeeper.node.history.model import HistoryAway
from oncekeeper.node.history.postgres import HistoryDatabase, open_history
from oncekeeper.node.history.postgres_copy import analyze, drop_partitions, make_partitions
from oncekeeper.sql.engine_outbox import EngineOutbox
from oncekeeper.sql.engines import inner, opened
from tests.support.log_suite import run
from tests.support.postgres import PostgresServer, add_guest, running_server


@pytest.fixture(scope="module")
def ports() -> Iterator[dict[str, int]]:
    with running_server() as server:
        add_guest(server.port, "shop")
        replica = PostgresServer(of=server)
        try:
            replica.start()
            yield {"port": server.port, "replica": replica.port}
        finally:
            replica.remove()


@pytest.mark.parametrize(
    "form",
    [
        "postgres://shop@127.0.0.1:{port}/postgres?schema=short",
        "postgresql+psycopg://shop@127.0.0.1:{port}/postgres?schema=driver",
        "postgresql+psycopg2://shop@127.0.0.1:{port}/postgres?schema=order",
        "postgresql://shop@127.0.0.1:{replica},127.0.0.1:{port}/postgres?schema=two&connect_timeout=17",
    ],
)
def test_one_url_serves_log_history_and_outbox(form: str, ports: dict[str, int], tmp_path: Path) -> None:
    url = form.format(**ports)
    with closing(open_place(LogAddress(url=url, directory=tmp_path, partitions=1), create=True)) as log:
        log.append([run(1, 3)])
        assert log.ends() == {0: 3}
    check_history(url)
    with closing(open_history(url, "c1")) as db, closing(HistoryDatabase(url, "c1")) as reader:
        make_partitions(db, {1000})
        analyze(db)
        assert drop_partitions(db, 2 * 10**12) == ["attempts_19890306", "events_19890306"]
        assert reader.attempts(1) == []
        assert db.info.get_parameters()["connect_timeout"] == ("17" if "connect_timeout" in url else "5")
    engine = inner(opened(url))
    EngineOutbox("shop", engine).create()
    with engine.begin() as connection:
        assert connection.exec_driver_sql("DELETE FROM public.oncekeeper_outbox").rowcount == 0
    engine.dispose()


def test_a_schema_that_would_hide_the_tables_of_the_application_is_refused(
    ports: dict[str, int], tmp_path: Path
) -> None:
    plain = f"postgresql://shop@127.0.0.1:{ports['port']}/postgres"
    url = f"{plain}?schema=shop"
    advice = r"would hide them\. Choose another name, such as \?schema=oncekeeper_shop"
    with pytest.raises(LogUnusable, match=advice):
        open_place(LogAddress(url=url, directory=tmp_path), create=True)
    with pytest.raises(HistoryAway, match=advice):
        open_history(url, "c1")
    with psycopg.connect(plain) as application:
        assert application.execute("SELECT current_schema").fetchall() == [("public",)]


def test_a_user_of_our_own_name_may_have_the_default_schema(ports: dict[str, int], tmp_path: Path) -> None:
    with psycopg.connect(f"postgresql://postgres@127.0.0.1:{ports['port']}/postgres") as admin:
        admin.execute("CREATE ROLE oncekeeper LOGIN; CREATE SCHEMA oncekeeper AUTHORIZATION oncekeeper")
    url = f"postgresql://oncekeeper@127.0.0.1:{ports['port']}/postgres"
    with closing(open_place(LogAddress(url=url, directory=tmp_path, partitions=1), create=True)) as log:
        assert log.ends() == {0: 0}
    open_history(url, "c1").close()
