"""The life of a container: opens its port for probes, waits for the database, and runs its node."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Mapping
from contextlib import nullcontext
from functools import partial
from pathlib import Path

from oncekeeper.diskless.schema import open_cluster
from oncekeeper.node.diskless.system import run_container

from oncekeeper.node.cluster.addresses import Address
from oncekeeper.node.diskless.config import check_partitions, given_settings, in_cluster, own_config
from oncekeeper.node.diskless.database_wait import when_database_answers
from oncekeeper.node.diskless.health_port import health_port
from oncekeeper.node.node import Node


class Container:
    """``folder`` is temporary. Raises ConfigError."""

    def __init__(self, url: str, flags: Mapping[str, object], folder: Path) -> None:
        self._url = url
        self._settings = given_settings(flags)
        self.config = own_config(self._settings, folder)
        self.node: Node | None = None

    async def run(self, health: Address | None = None) -> int:
        """Returns the exit code. Raises ConfigError or OncekeeperError."""
        async with health_port(health, self._takes_work) if health else nullcontext():
            ask = partial(open_cluster, self._url, create=True, partitions=self.config.partitions)
            opening = asyncio.create_task(when_database_answers(ask))
            for number in (signal.SIGTERM, signal.SIGINT):
                asyncio.get_running_loop().add_signal_handler(number, opening.cancel)
            await asyncio.wait((opening,))
            if opening.cancelled():
                return 0
            identity = opening.result()
            if "partitions" in self._settings:
                check_partitions(self.config.partitions, identity)
            return await run_container(in_cluster(self.config, identity), identity.secret, self._built)

    def _built(self, node: Node) -> None:
        self.node = node

    def _takes_work(self) -> bool:
        return self.node is not None and self.node.takes_work
