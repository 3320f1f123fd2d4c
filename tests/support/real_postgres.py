"""Real clusters whose task log is in a real PostgreSQL."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from oncekeeper.log.plugins import LogAddress, plugin_of
from oncekeeper.log.port import TaskLog
from tests.support.postgres import running_postgres
from tests.support.real_cluster import RealCluster
from tests.support.served_cluster import ServedCluster

PARTITIONS = 6
_schemas = itertools.count()


def log_url(*ports: int) -> str:
    """The URL of a log that is not there yet, on the first of these servers that takes writes."""
    hosts = ",".join(f"127.0.0.1:{port}" for port in ports)
    return f"postgresql://postgres@{hosts}/postgres?schema=log_{next(_schemas)}"


class PostgresCluster(ServedCluster):
    def __init__(self, folder: Path, url: str, **options: Any) -> None:
        super().__init__(folder, log_settings={"log": url, "partitions": PARTITIONS}, **options)
        self.url = url
        self.open_log(create=True).close()

    def open_log(self, *, create: bool = False) -> TaskLog:
        place = LogAddress(
            url=self.url,
            directory=self.cluster.dir,
            cluster_id=self.cluster.cluster_id,
            partitions=PARTITIONS,
        )
        return plugin_of(self.url).open(place, create=create)


@contextmanager
def cluster_on(kind: str, folder: Path, **options: Any) -> Iterator[RealCluster]:
    """Makes a cluster with the log "embedded" or "postgresql". "remote" is embedded, with a remote worker."""
    if kind == "postgresql":
        with running_postgres() as port, PostgresCluster(folder, log_url(port), **options) as cluster:
            yield cluster
    else:
        with RealCluster(folder, is_remote={"embedded": False, "remote": True}[kind], **options) as cluster:
            yield cluster
