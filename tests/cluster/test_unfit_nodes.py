"""A node without its log, or without workers, says so and gives its partitions to the others."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterator

import pytest

from oncekeeper.chaos.harness.toxiproxy import DOWN, UP, Proxy
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.cli.output import CliError
from tests.support.delay_stage import proxies
from tests.support.postgres import running_server
from tests.support.programs import children
from tests.support.real_postgres import PostgresCluster
from tests.support.served_cluster import Load

pytestmark = pytest.mark.nightly  # tests/unit/node/session/test_fitness.py has the rule


@pytest.fixture(scope="module")
def stage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[PostgresCluster, Proxy]]:
    """Only n1 reaches the database through the proxy, and only its application can be broken."""
    folder = tmp_path_factory.mktemp("unfit")
    with proxies(folder) as toxiproxy, running_server() as server, pytest.MonkeyPatch.context() as patch:
        patch.setenv("PGPORT", str(server.port))
        proxy = toxiproxy.proxy("log", f"127.0.0.1:{server.port}")
        url = "postgresql://postgres@127.0.0.1/postgres"
        with PostgresCluster(folder, url) as cluster:
            broken = str(cluster.home / "broken")
            cluster.start("n1", env={"PGPORT": proxy.listen.partition(":")[2], "ONCE_TEST_BROKEN": broken})
            cluster.up("n2", "n3")
            yield cluster, proxy


def gives_way(cluster: PostgresCluster, lacks: str, title: str, strike: Callable[[], object]) -> Load:
    def titles(node: str) -> list[str]:
        found = [need["title"] for need in cluster.api(node).get("/v1/attention")["needs"]]
        return [each[: len(title)] for each in found if "almost full" not in each]

    eventually("all own partitions", lambda: set(cluster.owners().values()) == set(cluster.nodes))
    with Load(cluster, batch=5, pause_s=0.2) as load:
        cluster.progress(20)
        strike()
        eventually("the others own all", lambda: set(cluster.owners("n2").values()) == {"n2", "n3"})
        cluster.progress(20)
    eventually("all tasks have run without n1", lambda: (cluster.api("n2").get("/v1/status"))["idle"])
    with pytest.raises(CliError):
        cluster.api("n1").get("/v1/health", ready=1)
    assert f"{{'lacks': '{lacks}', 'value': 1}}" in str(cluster.api("n1").get("/v1/snapshot"))
    for node in ("n1", "n2"):
        eventually(f"{node} shows one entry", lambda: titles(node) == [title])  # noqa: B023
    return load


def comes_back(cluster: PostgresCluster, load: Load) -> None:
    eventually("n1 has its share again", lambda: "n1" in cluster.owners("n2").values())
    eventually("nothing is wrong any more", lambda: not any(cluster.notes().values()))
    cluster.judge(load)


@pytest.mark.parametrize("how", ["refused", "silent"])
def test_a_node_that_cannot_reach_the_log_gives_way_and_comes_back(
    stage: tuple[PostgresCluster, Proxy], how: str
) -> None:
    cluster, proxy = stage

    def cut() -> None:
        if how == "refused":
            proxy.enable(False)
        for direction in (UP, DOWN) if how == "silent" else ():
            proxy.add(f"silent-{direction}", "timeout", direction, {"timeout": 0})

    load = gives_way(cluster, "log", "The task log cannot be used by n1", cut)
    proxy.heal()
    comes_back(cluster, load)


def test_a_node_whose_workers_cannot_start_gives_way_and_comes_back(
    stage: tuple[PostgresCluster, Proxy],
) -> None:
    cluster, _ = stage
    broken = cluster.home / "broken"

    def lose_workers() -> None:
        broken.touch()
        for reaper in children(cluster.processes["n1"].pid):
            for worker in children(reaper):
                os.kill(worker, signal.SIGKILL)

    title = "Node n1: no worker can start: ApplicationError"
    load = gives_way(cluster, "workers", title, lose_workers)
    broken.unlink()
    comes_back(cluster, load)
