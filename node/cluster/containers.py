"""Makes the files of a cluster whose nodes run in containers.

A container cannot join by a token, because all containers are started from the same description. So all of them get
the same directory, which they only read: Kubernetes mounts it from a Secret. The variable ONCEKEEPER_NODE_ID says
which node a container runs, and the node's data is in a volume of its own.

Remote workers and an autoscaler reach any node by the name of a service. Each certificate has these names, so
each node accepts them in the Host header, too.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Final

from oncekeeper.connection.discovery import (
    CA_VARIABLE,
    CLUSTER_VARIABLE,
    TOKEN_VARIABLE,
    WORKER,
    find_cluster,
    inline_ca,
    role_token,
)
from oncekeeper.encryption.key_source import Source
from oncekeeper.node.cluster.addresses import Address, ConfigError, check_hosts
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
from oncekeeper.text.variables import variable_names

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
    if "ONCEKEEPER_NODE_ID" not in variable_names() or not (directory / "node.toml").exists():
        return cluster
    config = load_config(directory / "node.toml")
    if not is_in_container(config):
        return cluster
    return ContainerDirectory(
        **{each.name: getattr(cluster, each.name) for each in fields(cluster)}, config=config
    )


def write_files(
    directory: Path,
    hosts: Sequence[str],
    app: str,
    log_settings: Mapping[str, object],
    services: Sequence[str] = (),
) -> ClusterDirectory:
    """Writes all files into ``directory``, without folders, because a Secret has none.

    Each node has the name of its host up to the first dot: that is the name of its pod. With ``services``
    there are also worker.env and metrics.env, which name the first of them."""
    check_nodes(len(hosts))
    check_hosts(services)
    names = [_node_at(host, number) for number, host in enumerate(hosts, 1)]
    if len(set(names)) < len(names):
        raise ConfigError(f"hosts: the names up to the first dot must differ: {', '.join(names)}", "hosts")
    addresses = dict(zip(names, on_machines(hosts), strict=True))
    content = new_content(addresses, app, APP_DIR, log_settings) | {"certs_dir": "."}
    begin(directory, content, {})
    write_secret(directory)
    certified = {name: [host, *services] for name, host in zip(names, hosts, strict=True)}
    make_all(CertFiles(directory), str(content["cluster_id"]), certified, days=DAYS_UNWATCHED)
    if properties := content.get("kafka_properties"):
        write_atomically(directory / KAFKA_PROPERTIES, read_text(Path(str(properties))), mode=0o600)
        content["kafka_properties"] = KAFKA_PROPERTIES
    if keys := content.get("encryption_keys"):
        write_atomically(directory / KEYS, keys_in_file(Source.parse(str(keys), directory)), mode=0o600)
        content["encryption_keys"] = f"file:{KEYS}"
    write_atomically(directory / "node.toml", NODE_TOML)
    cluster = complete(directory, content)
    if services:
        _write_variables(directory, Address(services[0], HTTP_PORT))
    return cluster


def _write_variables(directory: Path, service: Address) -> None:
    """Writes what remote workers and an autoscaler need. Neither of them gets the cluster's secret."""
    found = find_cluster(directory)
    for role in (WORKER, "metrics"):
        variables = {
            CLUSTER_VARIABLE: f"https://{service}",
            TOKEN_VARIABLE: role_token(found.token, role),
            CA_VARIABLE: inline_ca(found.ca),
        }
        text = "".join(f"{name}={value}\n" for name, value in variables.items())
        write_atomically(directory / f"{role}.env", text, mode=0o600)


def _node_at(host: str, number: int) -> str:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return host.partition(".")[0]
    return f"n{number}"
