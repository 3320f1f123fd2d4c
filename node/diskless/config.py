"""Makes the configuration of a container from its defaults, ``ONCEKEEPER_*`` variables and flags, in this order,
and from what the database says of the cluster."""

from __future__ import annotations

import re
import secrets
import socket
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

from oncekeeper.diskless.schema import Identity
from oncekeeper.node.cluster.config import ConfigError, NodeConfig, parse_config, read_environment
from oncekeeper.text.variables import PREFIX

DEFAULTS: Final[Mapping[str, object]] = {
    # Docker and Cloud Run send SIGKILL after ten seconds. In the rest of them the node reports what it has killed.
    "drain_ms_max": 9_500,
    # A container without a quota sees all cores of its host, but has not the memory for a process on each.
    "cpu_workers": 1,
    "history_days": 7,  # the database may be small
}
_REFUSED: Final = {
    "node_id cluster_dir data_dir": "a container gets a new name and a temporary folder at each start",
    "cluster_id bloom_seed members_at": "the database has the cluster's identity",
    "raft http wake tls http_tls certs_dir": "a container talks only to the database",
    "log history kafka_replication kafka_acks kafka_properties kafka_protocol": (
        "tasks and their history are in the database that ONCEKEEPER_CLUSTER names"
    ),
    "history_keep_ms": "ONCEKEEPER_HISTORY_DAYS says how long the database keeps the history",
    "deploy_keys": "new code comes with a new container",
    "coordinate_only": "remote workers cannot connect to a container",
}
# A node must have addresses. Nothing listens on these, and nothing connects to them.
_NOWHERE: Final = {"raft": "127.0.0.1:1", "http": "127.0.0.1:2", "wake": 3}


def new_name() -> str:
    """Returns a name that no node has had. Pods differ only in the ends of their host names, so the end is kept."""
    host = re.sub("[^A-Za-z0-9]+", "-", socket.gethostname())[-21:].strip("-")
    return f"{host or 'node'}-{secrets.token_hex(5)}"


def given_settings(flags: Mapping[str, object]) -> dict[str, object]:
    """Raises ConfigError."""
    variables = read_environment(None)
    for names, why in _REFUSED.items():
        for name in variables.keys() & names.split():
            raise ConfigError(f"{PREFIX}{name.upper()} is only for nodes with disks: {why}. Unset it", name)
    return {**DEFAULTS, **variables, **flags}


def own_config(settings: Mapping[str, object], folder: Path) -> NodeConfig:
    """Checks all that needs no database. The result is of no cluster yet. Raises ConfigError."""
    name = new_name()
    own = {"node_id": name, "peers": {name: _NOWHERE}, "cluster_dir": folder, "data_dir": folder}
    return parse_config({**settings, **own, "cluster_id": "0" * 32}, Path.cwd())


def in_cluster(config: NodeConfig, identity: Identity) -> NodeConfig:
    return replace(
        config,
        cluster_id=identity.cluster_id,
        bloom_seed=identity.bloom_seed,
        partitions=identity.partitions,
        log=identity.log.url,
    )


def check_partitions(wanted: int, identity: Identity) -> None:
    if wanted != identity.partitions:
        raise ConfigError(
            f"partitions={wanted}, but the cluster was created with {identity.partitions}, which cannot change",
            "partitions",
        )
