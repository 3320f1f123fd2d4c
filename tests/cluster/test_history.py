"""A real node whose history goes to a real PostgreSQL, which is away for a while."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import psycopg
import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.dedup.ids import id_text
from tests.support.postgres import running_postgres
from tests.support.real_cluster import RealCluster

NOT_US = "pid <> pg_backend_pid()"


@pytest.mark.nightly
def test_tasks_run_while_postgresql_is_away_and_all_their_history_arrives_once(tmp_path: Path) -> None:
    with running_postgres() as port:
        server = psycopg.connect(f"postgresql://postgres@127.0.0.1:{port}/postgres", autocommit=True)
        server.execute("CREATE DATABASE shop")
        url = f"postgresql://postgres:secret@127.0.0.1:{port}/shop"

        def rows() -> list[int]:
            query = "SELECT first, count FROM oncekeeper.attempts ORDER BY first"
            with psycopg.connect(url) as db, suppress(psycopg.errors.UndefinedTable):  # the node makes it
                return [first + at for first, count in db.execute(query) for at in range(count)]
            return []

        with RealCluster(tmp_path, nodes=1, log_settings={"history": url}) as cluster:
            cluster.up()
            first = [*cluster.submit("once", count=20)]
            eventually("the history is in PostgreSQL", lambda: rows() == first)

            server.execute("ALTER DATABASE shop ALLOW_CONNECTIONS false")
            server.execute(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE {NOT_US}")
            later = [*cluster.submit("once", count=20)]
            cluster.wait_idle()
            answer = cluster.api().get(f"/v1/tasks/{id_text(later[-1])}/result?wait_ms=60000")
            assert answer["result"] == cluster.keys[later[-1]]
            eventually("the node says so", lambda: "not currently accepting" in str(cluster.status()))
            assert "history_unshipped_timestamp_seconds" in cluster.api().get("/v1/snapshot")
            assert cluster.cli("task", "list")["unreachable"] == ["PostgreSQL"]

            cluster.kill("n1")
            server.execute("ALTER DATABASE shop ALLOW_CONNECTIONS true")
            cluster.start()
            eventually("the rest arrives", lambda: rows() == first + later)
            cluster.wait_up()
            assert cluster.cli("task", "list")["unreachable"] == []
            eventually(
                "nothing waits",
                lambda: "history_unshipped_timestamp_seconds" not in cluster.api().get("/v1/snapshot"),
            )

            last = [*cluster.submit("once", count=20)]
            cluster.wait_idle()
            cluster.stop()
            assert rows() == first + later + last, "a node that stops copies its last rows"
            for file in tmp_path.rglob("history.db*"):
                file.unlink()
            cluster.up()
            found = cluster.cli("task", "list", "--since", "1h", "--handler", "real.once", "--limit", "60")
            assert sorted(int(row["id"]) for row in found["tasks"]) == first + later + last
            old = cluster.cli("task", "show", id_text(first[0]))
            assert (old["state"], old["attempts"][0]["result"]) == ("executed", cluster.keys[first[0]])
            assert "secret" not in cluster.log_text("n1")
            assert "secret" not in str(cluster.cli("config", "show"))
        server.close()
