"""Makes the files of a cluster whose nodes run in containers.

A container cannot join by a token, because all containers are started from the same description. So all of them get
the same directory, which they only read: Kubernetes mounts it from a Secret. The variable ONCEKEEPER_NODE_ID says
which node a container runs, and the node's data is in a volume of its own.
"""

from __future__ import annotations

import ipaddress
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Final

from oncekeeper.encryption.key_source import Source
from oncekeeper.node.cluster.addresses import ConfigError
from oncekeeper.node.cluster.certs import DAYS_UNWATCHED, make_all
from oncekeeper.node.cluster.config import NodeConfig, load_config
from oncekeeper.node.cluster.directory import (
    HTTP_PORT,
    RAFT_PORT,
    ClusterDirectory,
    begin,
    check_nodes,
    complete,
    new_content,
    on_machines,
    open_cluster,
    write_secret,
)
from oncekeeper.node.cluster.files import CertFiles, write_atomically
from oncekeeper.node.cluster.joining import KAFKA_PROPERTIES, KEYS, keys_in_file
from oncekeeper.node.cluster.restored import is_in_container
from oncekeeper.text.text_files import read_text

APP_DIR: Final = Path("/app")
NODE_TOML: Final = f"""\
# Settings of every node, in its container. ONCEKEEPER_NODE_ID says which node it is.
# docs/reference/settings.md lists all settings; what must be the same for ever stands in cluster.json.
format = 1
cluster_dir = "."
data_dir = "/var/lib/oncekeeper"
raft = "0.0.0.0:{RAFT_PORT}"
http = "0.0.0.0:{HTTP_PORT}"
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class ContainerDirectory(ClusterDirectory):
    """The cluster's files as a command in a container sees them: with that container's node."""

    config: NodeConfig

    def node_dir(self, node: str) -> Path:
        return self.config.data_dir

    def config_path(self, node: str) -> Path:
        return self.dir / "node.toml"

    @property
    def here(self) -> tuple[str, ...]:
        return (self.config.node_id,)


def open_here(directory: Path) -> ClusterDirectory:
    """Does ``open_cluster``, and finds the node of this container if the command runs in one."""
    cluster = open_cluster(directory)
    if "ONCEKEEPER_NODE_ID" not in os.environ or not (directory / "node.toml").exists():
        return cluster
    config = load_config(directory / "node.toml")
    if not is_in_container(config):
        return cluster
    return ContainerDirectory(
        **{each.name: getattr(cluster, each.name) for each in fields(cluster)}, config=config
    )


def write_files(
    directory: Path, hosts: Sequence[str], app: str, log_settings: Mapping[str, object]
) -> ClusterDirectory:
    """Writes all files into ``directory``, without folders, because a Secret has none.

    Each node has the name of its host up to the first dot: that is the name of its pod."""
    check_nodes(len(hosts))
    names = [_node_at(host, number) for number, host in enumerate(hosts, 1)]
    if len(set(names)) < len(names):
        raise ConfigError(f"hosts: the names up to the first dot must differ: {', '.join(names)}", "hosts")
    addresses = dict(zip(names, on_machines(hosts), strict=True))
    content = new_content(addresses, app, APP_DIR, log_settings) | {"certs_dir": "."}
    begin(directory, content, {})
    write_secret(directory)
    certified = {name: [host] for name, host in zip(names, hosts, strict=True)}
    make_all(CertFiles(directory), str(content["cluster_id"]), certified, days=DAYS_UNWATCHED)
    if properties := content.get("kafka_properties"):
        write_atomically(directory / KAFKA_PROPERTIES, read_text(Path(str(properties))), mode=0o600)
        content["kafka_properties"] = KAFKA_PROPERTIES
    if keys := content.get("encryption_keys"):
        write_atomically(directory / KEYS, keys_in_file(Source.parse(str(keys), directory)), mode=0o600)
        content["encryption_keys"] = f"file:{KEYS}"
    write_atomically(directory / "node.toml", NODE_TOML)
    return complete(directory, content)


def _node_at(host: str, number: int) -> str:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return host.partition(".")[0]
    return f"n{number}"
