"""The life of a container: waits for the database, and runs its node."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

from oncekeeper.diskless.schema import open_cluster
from oncekeeper.errors import LogUnusable
from oncekeeper.host.background import keep_running
from oncekeeper.log.postgresql.address import parse_url
from oncekeeper.node.diskless.admission import admit_application
from oncekeeper.node.diskless.config import check_partitions, given_settings, in_cluster, own_config
from oncekeeper.node.diskless.container_metrics import ContainerMetrics
from oncekeeper.node.diskless.database_wait import when_database_answers
from oncekeeper.node.diskless.database_watch import DatabaseWatch
from oncekeeper.node.diskless.health import Health
from oncekeeper.node.diskless.system import run_container
from oncekeeper.node.local_api import LocalNodeApi
from oncekeeper.node.node import Node

_log = logging.getLogger("oncekeeper.node")


class ContainerRunner:
    """``folder`` is temporary. Raises ConfigError."""

    def __init__(self, url: str, flags: Mapping[str, object], folder: Path) -> None:
        self._url = url
        self._settings = given_settings(flags)
        self.config = own_config(self._settings, folder)
        self.node: Node | None = None
        self._watch = DatabaseWatch(url)
        self.metrics = ContainerMetrics(self.health)
        self._is_stopped = False
        self._duties: list[asyncio.Task[object]] = []

    async def run(self, on_built: Callable[[], None] = lambda: None) -> int:
        """Returns the exit code. Raises ConfigError or OncekeeperError."""

        def built(node: Node, api: LocalNodeApi) -> None:
            self.node = node
            node.admit_application = partial(admit_application, node.config.log)
            self._duties.append(keep_running("the watch of the database", partial(self._watch.run, node)))
            self.metrics.follow(node, api)
            on_built()

        ask = partial(open_cluster, self._url, create=True, partitions=self.config.partitions)
        self._duties.append(opening := asyncio.create_task(when_database_answers(ask)))
        try:
            if not self._is_stopped:
                await asyncio.wait((opening,))
            if self._is_stopped:
                return 0
            identity = opening.result()
            if "partitions" in self._settings:
                check_partitions(self.config.partitions, identity)
            _log.info("node %s, pid %d, on %s", self.config.node_id, os.getpid(), parse_url(identity.log.url))
            code = await run_container(in_cluster(self.config, identity), identity.secret, built)
            if self._watch.stopped_for:
                raise LogUnusable(self._watch.stopped_for)
            return code
        finally:
            self.stop()

    def stop(self) -> None:
        self._is_stopped = True
        for duty in self._duties:
            duty.cancel()
        if self.node is not None:
            self.node.stop()

    def health(self) -> Health:
        takes_work = self.node is not None and self.node.takes_work and not self.node.holds_claims
        return Health(takes_work, self._watch.troubles(self.node))
