"""Keeps the nodes of a data directory running for Celery's workers, if nobody else runs them.

Each companion holds a shared lock. A supervisor that a companion has started ends when nobody holds that lock
(node/cluster/supervisor.py). So the nodes belong to no single worker, and any worker may be the last to stop.

As a program, it keeps the nodes of a directory until it reads a byte or the end of its input. A purge needs that.
"""

from __future__ import annotations

import asyncio
import logging
import os
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

from oncekeeper.host.systems import try_lock
from oncekeeper.node.cluster.config import load_config
from oncekeeper.node.cluster.directory import open_cluster, refuse_taken_ports
from oncekeeper.node.cluster.files import ClusterError
from oncekeeper.node.cluster.locks import Locked, is_held, is_shared
from oncekeeper.node.cluster.supervisor import FOR_WORKERS_LOCK, WORKERS_LOCK, start_supervisor

LOOK_S = 0.5
POLL_S = 0.05
STOP_S = 30.0

_log = logging.getLogger("oncekeeper.companion")


class LocalNodes:
    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._lock = os.open(directory / WORKERS_LOCK, os.O_RDWR | os.O_CREAT, 0o600)
        self._supervisor: subprocess.Popen[bytes] | None = None

    async def keep(self) -> None:
        """Returns if a person or a service manager runs the nodes. Raises ClusterError or ConfigError if they
        cannot start."""
        while not try_lock(self._lock, shared=True):
            await asyncio.sleep(POLL_S)
        cluster = open_cluster(self._directory)
        is_ours = self._are_for_workers() or (
            self._were_left_behind() and not is_held(cluster.supervisor_lock)
        )
        is_running = is_held(cluster.supervisor_lock) or bool(cluster.running())
        if cluster.has_other_machines or (is_running and not (is_ours or self._are_for_workers())):
            return
        for node in cluster.here:
            load_config(cluster.config_path(node))
            try:
                refuse_taken_ports(cluster, node)
            except ClusterError:
                if not (is_held(cluster.node_lock(node)) or is_running):  # or the node itself has the port
                    raise
        while True:
            if self._supervisor is None or self._supervisor.poll() is not None:
                with suppress(Locked):
                    self._supervisor = start_supervisor(cluster, restart=True, for_workers=True)
                    _log.info("starting the cluster in %s; it stops with its last worker", cluster.dir)
            await asyncio.sleep(LOOK_S)

    def _are_for_workers(self) -> bool:
        return is_held(self._directory / FOR_WORKERS_LOCK)

    def _were_left_behind(self) -> bool:
        """Whether a supervisor for workers was killed. The next one adopts its nodes."""
        file = self._directory / FOR_WORKERS_LOCK
        return file.exists() and file.stat().st_size > 0

    async def leave(self) -> None:
        """The last worker waits for the nodes, because a container ends with its first process."""
        os.close(self._lock)
        until = time.monotonic() + STOP_S
        while time.monotonic() < until and not is_shared(self._directory / WORKERS_LOCK):
            if not self._are_for_workers() and (
                self._supervisor is None or self._supervisor.poll() is not None
            ):
                return
            await asyncio.sleep(POLL_S)


async def _keep_until_input(directory: Path) -> None:
    cluster = open_cluster(directory)
    if not all(load_config(cluster.config_path(node)).coordinate_only for node in cluster.here):
        return  # they would run the very tasks that shall be purged
    nodes = LocalNodes(directory)
    keeping = asyncio.create_task(nodes.keep())
    asyncio.get_running_loop().add_reader(0, keeping.cancel)
    with suppress(asyncio.CancelledError):
        await keeping
    asyncio.get_running_loop().remove_reader(0)
    await nodes.leave()


if __name__ == "__main__":
    asyncio.run(_keep_until_input(Path(sys.argv[1])))
