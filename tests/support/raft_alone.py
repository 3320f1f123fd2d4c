"""One Raft replica in this process, on a real disk."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from oncekeeper.node.cluster.free_ports import free_ports
from oncekeeper.raft.replica import Replica, ReplicaConfig
from tests.support.raft_machine import TallyMachine, on_loopback


def config(directory: Path, **changes: Any) -> ReplicaConfig:
    settings: dict[str, Any] = {
        "node_id": "n1",
        "cluster_id": "0" * 31 + "1",
        "secret": b"s" * 32,
        "listen": ("127.0.0.1", free_ports(1)[0]),
        "members": on_loopback({"n1": 0}),
        "data_dir": directory,
    }
    return ReplicaConfig(**(settings | changes))


@asynccontextmanager
async def running(
    config: ReplicaConfig, machine: TallyMachine | None = None, **listeners: Any
) -> AsyncIterator[Replica]:
    replica = Replica(config, machine or TallyMachine(), **listeners)
    await replica.start()
    yield replica
    await replica.stop()
