"""A cluster's data directory on this machine: its nodes and where they listen, its secret, and which nodes run.

Only ``cluster.json`` says which nodes there are. It is always written as a whole, atomically. The ports are
chosen when the directory is made, and never change, so that clients and peers can rely on them.
"""

from __future__ import annotations

import json
import os
import secrets
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import cast

from oncekeeper.connection.discovery import SECRET_BYTES
from oncekeeper.encryption.private_files import exposure
from oncekeeper.host.systems import wait_for_lock
from oncekeeper.node.cluster.addresses import Address, check_hosts
from oncekeeper.node.cluster.config import (
    FORMAT,
    ConfigError,
    PeerAddress,
    check_app,
    check_environment,
    parse_config,
    read_shared,
)
from oncekeeper.node.cluster.files import CertFiles, ClusterError, write_atomically
from oncekeeper.node.cluster.free_ports import (
    free_ports,
    port_is_free,
)
from oncekeeper.node.cluster.locks import lock_holder
from oncekeeper.raft.members import OBSERVERS_MAX, VOTERS_MAX
from oncekeeper.text.text_files import BadText, read_json, read_text

# The file says that a node has no data yet. The node removes it when it stores its first data
# (raft/storage/store.py).
UNBORN = "unborn"
UNBORN_TEXT = (
    "This node has never held anything of its cluster. Do not make this file again: it would let a node that\n"
    "lost its disk vote as if it had forgotten nothing. A new node needs no such file.\n"
)
PARTITIONS = 12
CONSOLE_LOCK = "console.lock"  # in the data directory; the web console holds it
CERTS = "certs"  # the directory of the certificates, in the data directory
HTTP_TLS_DEFAULT = True  # docs/operate/security.md says what it costs
# If each node has a machine of its own.
RAFT_PORT = 7001
HTTP_PORT = 8001
WAKE_PORT = 9001


@dataclass(frozen=True, slots=True)
class ClusterDirectory:
    dir: Path
    cluster_id: str
    app: str
    app_dir: Path
    peers: Mapping[str, PeerAddress]
    tls: bool = False
    http_tls: bool = False
    certs_dir: Path = Path()

    def node_dir(self, node: str) -> Path:
        return self.dir / "nodes" / node

    def config_path(self, node: str) -> Path:
        return self.node_dir(node) / "node.toml"

    @property
    def here(self) -> tuple[str, ...]:
        """The nodes that run on this machine: those that have their files here."""
        found = tuple(node for node in self.peers if self.config_path(node).exists())
        return found or self._on_loopback  # if all are lost, the next command says which file is missing

    @property
    def lost(self) -> tuple[str, ...]:
        """The nodes of this machine whose files are gone, while others have theirs. They cannot be started."""
        return tuple(node for node in self._on_loopback if node not in self.here)

    @property
    def _on_loopback(self) -> tuple[str, ...]:
        """The nodes at 127.0.0.1, as ``cluster up`` makes them. They cannot be on another machine."""
        return tuple(node for node, peer in self.peers.items() if peer.raft.host == "127.0.0.1")

    @property
    def staying(self) -> tuple[str, ...]:
        """The nodes of this machine that are not being removed. A removed node stops by itself, and stays down."""
        return tuple(node for node in self.here if not self.peers[node].leaves)

    @property
    def has_other_machines(self) -> bool:
        return len(self.here) + len(self.lost) < len(self.peers)

    def node_lock(self, node: str) -> Path:
        return self.node_dir(node) / "node.lock"

    @property
    def supervisor_lock(self) -> Path:
        return self.dir / "supervisor.lock"

    def running(self) -> dict[str, int]:
        """Returns the pid of each running node."""
        found = {node: lock_holder(self.node_lock(node)) for node in self.here}
        return {node: pid for node, pid in found.items() if pid}


# --- making and opening ---------------------------------------------------------------------------


def exists(directory: Path) -> bool:
    return (directory / "cluster.json").exists()


def create(
    directory: Path,
    *,
    nodes: int = 0,
    voters: int = VOTERS_MAX,
    hosts: Sequence[str] = (),
    app: str,
    app_dir: Path,
    log_settings: Mapping[str, object] | None = None,
    settings: Mapping[str, object] | None = None,
    tls: bool = True,
    http_tls: bool = HTTP_TLS_DEFAULT,
) -> ClusterDirectory:
    """Makes a data directory. ``log_settings`` go to cluster.json, ``settings`` to every node.toml.

    Either all ``nodes`` run on this machine, or each runs on one of ``hosts``, of which the first is this machine.
    The first ones vote, up to ``voters``.
    All settings are checked before anything is written.
    """
    check_nodes(nodes or len(hosts), voters)
    names = [f"n{number}" for number in range(1, (nodes or len(hosts)) + 1)]
    addresses = dict(zip(names, on_machines(hosts) if hosts else addresses_on_loopback(nodes), strict=True))
    content = new_content(addresses, app, app_dir, log_settings or {}, voters)
    content |= {"tls": tls, "http_tls": http_tls}
    begin(directory, content, settings or {})
    try:
        (directory / "nodes").mkdir()  # fails if another process is making a cluster here, too
    except FileExistsError:
        raise ClusterError(f"{directory}: another command is making a cluster there") from None
    write_secret(directory)
    (directory / "log").mkdir(exist_ok=True)
    if tls or http_tls:
        from oncekeeper.node.cluster.certs import DAYS_UNWATCHED, make_all

        cluster_id = str(content["cluster_id"])
        certified = {names[0]: hosts[:1]} if hosts else dict.fromkeys(names, ())
        make_all(CertFiles(directory / CERTS), cluster_id, certified, days=DAYS_UNWATCHED)
    for name in names[:1] if hosts else names:
        make_home(directory, name, settings or {}, is_new=True)
    return complete(directory, content)


def complete(directory: Path, content: Mapping[str, object]) -> ClusterDirectory:
    """Writes ``cluster.json``. That comes last, so that a directory with this file is complete."""
    _write_content(directory, content)
    return open_cluster(directory)


def _write_content(directory: Path, content: Mapping[str, object]) -> None:
    write_atomically(directory / "cluster.json", json.dumps(content, indent=2) + "\n", mode=0o600)


def check_nodes(nodes: int, voters: int = VOTERS_MAX) -> None:
    if not 1 <= voters <= VOTERS_MAX:
        raise ConfigError(f"voters={voters} must be from 1 to {VOTERS_MAX}", "voters")
    most = voters + OBSERVERS_MAX
    if not 1 <= nodes <= most:
        raise ConfigError(
            f"nodes={nodes} must be from 1 to {most}: {voters} that vote, and {OBSERVERS_MAX} observers",
            "nodes",
        )


def new_content(
    addresses: Mapping[str, dict[str, object]],
    app: str,
    app_dir: Path,
    log_settings: Mapping[str, object],
    voters: int = VOTERS_MAX,
) -> dict[str, object]:
    return {
        "format": FORMAT,
        "cluster_id": secrets.token_hex(16),
        "app": app,
        "app_dir": str(app_dir.absolute()),
        "log": "embedded",
        "partitions": max(PARTITIONS, len(addresses)),  # otherwise some nodes would get no tasks
        **log_settings,
        "bloom_seed": secrets.randbits(32),
        "session_timeout_ms": 4000,
        "tls": True,
        "http_tls": True,
        "certs_dir": CERTS,
        "nodes": {
            name: address | ({"observes": True} if number >= voters else {})
            for number, (name, address) in enumerate(addresses.items())
        },
    }


def begin(directory: Path, content: Mapping[str, object], settings: Mapping[str, object]) -> None:
    """Checks everything, and makes the directory. ``settings`` are those of each node."""
    check_app(str(content["app"]))
    if directory.exists() and not directory.is_dir():
        raise ClusterError(f"{directory}: is a file; name a directory")
    if directory.exists() and any(directory.iterdir()):
        raise ClusterError(
            f"{directory}: is not empty and holds no cluster.json; name a new or empty directory"
        )
    shared = {key: value for key, value in content.items() if key not in ("format", "nodes", "certs_dir")}
    peers = cast(Mapping[str, object], content["nodes"])
    own = {"peers": peers, "node_id": next(iter(peers)), "cluster_dir": directory, "data_dir": directory}
    values = shared | own | dict(settings)
    parse_config(values, base=directory)
    check_environment(shared, values)
    directory.mkdir(parents=True, exist_ok=True)
    directory.chmod(0o700)


def write_secret(directory: Path) -> None:
    write_atomically(directory / "secret", secrets.token_hex(SECRET_BYTES) + "\n", mode=0o600)


def addresses_on_loopback(nodes: int) -> Iterable[dict[str, object]]:
    ports = iter(free_ports(3 * nodes))
    for _ in range(nodes):
        raft = next(ports)
        http = next(ports)
        wake = next(ports)
        yield {"raft": f"127.0.0.1:{raft}", "http": f"127.0.0.1:{http}", "wake": wake}


def on_machines(hosts: Sequence[str]) -> Iterable[dict[str, object]]:
    for number, host in enumerate(check_hosts(hosts), 1):
        yield address_on_machine(host, number)


def address_on_machine(host: str, number: int) -> dict[str, object]:
    """Returns where node ``number`` listens if it has a machine of its own."""
    # The wake ports differ, because wake datagrams go to this machine's own loopback: one for n2 must not wake n1.
    raft = Address(host, RAFT_PORT)
    http = Address(host, HTTP_PORT)
    return {"raft": str(raft), "http": str(http), "wake": WAKE_PORT + number - 1}


def make_home(directory: Path, node: str, settings: Mapping[str, object], *, is_new: bool) -> None:
    """Makes the directory of one node. ``is_new``: the node has never stored anything, on any machine."""
    home = directory / "nodes" / node
    home.mkdir(parents=True, exist_ok=True)
    if is_new:
        write_atomically(home / UNBORN, UNBORN_TEXT)
    write_atomically(home / "node.toml", _node_toml(node, settings))


def open_cluster(directory: Path) -> ClusterDirectory:
    """Opens a data directory. Raises ClusterError if there is none, and ConfigError if its files are damaged or
    newer than this program."""
    path = directory / "cluster.json"
    if not path.exists():
        raise ClusterError(
            f"{directory}: holds no cluster (no cluster.json); make one with: oncekeeper cluster up"
        )
    shared = read_shared(path)
    peers = shared.get("peers")
    node = next(iter(peers)) if isinstance(peers, dict) and peers else "n1"
    try:
        config = parse_config(
            shared | {"node_id": node, "cluster_dir": directory, "data_dir": directory}, base=directory
        )
    except ConfigError as error:
        # In the file, the field ``peers`` is called ``nodes``.
        raise ConfigError(f"{path}: {error}".replace(" peers", " nodes"), error.field) from error
    read_secret(directory)
    return ClusterDirectory(
        dir=directory.absolute(),
        cluster_id=config.cluster_id,
        app=config.app,
        app_dir=config.app_dir,
        peers=config.peers,
        tls=config.tls,
        http_tls=config.http_tls,
        certs_dir=config.certs_dir,
    )


def refuse_nodeless(cluster: ClusterDirectory) -> None:
    """Raises ClusterError if this machine has no node that could run."""
    if cluster.staying:
        return
    if cluster.here or any((cluster.dir / "nodes").glob("*/node.toml")):
        raise ClusterError(
            f"{cluster.dir}: the node of this machine was removed from the cluster, so nothing can run here"
        )
    raise ClusterError(
        f"{cluster.dir / 'nodes'}: the files of this machine's node are gone, so it cannot run. Move {cluster.dir} "
        "away, run `oncekeeper cluster invite NODE` on the machine that has certs/ca.key, and join with the token"
    )


def was_removed(cluster: ClusterDirectory, node: str) -> bool:
    """Whether this node has lost its place in the cluster.

    Reads ``cluster.json`` again, because the nodes write the new list before the removed one ends."""
    peer = open_cluster(cluster.dir).peers.get(node)
    return peer is None or peer.leaves


def change_shared(directory: Path, changes: Mapping[str, object]) -> ClusterDirectory:
    """Changes settings in ``cluster.json``. The nodes use them from their next start on."""
    with _only_writer(directory):
        content = read_json(directory / "cluster.json")
        _write_content(directory, content | dict(changes))
    return open_cluster(directory)


def keep_members(directory: Path, index: int, peers: Mapping[str, PeerAddress]) -> None:
    """Writes the nodes of the cluster into ``cluster.json``. Does nothing if it has a newer list already.

    All nodes of this machine call this. ``index`` is that of the Raft entry with the list."""
    with _only_writer(directory):
        try:
            content = read_json(directory / "cluster.json")
        except FileNotFoundError:
            return  # the node was set up by hand, and its own file names the peers
        if content.get("members_at", 0) >= index:
            return
        nodes = {
            name: {"raft": str(peer.raft), "http": str(peer.http), "wake": peer.wake}
            | ({"joined": peer.joined} if peer.joined else {})
            | ({"leaves": True} if peer.leaves else {})
            | ({"observes": True} if peer.observes else {})
            for name, peer in peers.items()
        }
        _write_content(directory, content | {"members_at": index, "nodes": nodes})


@contextmanager
def _only_writer(directory: Path) -> Iterator[None]:
    """Waits for others that change ``cluster.json`` at the same time. Otherwise one change could be lost."""
    folder_fd = os.open(directory, os.O_RDONLY | os.O_CLOEXEC)
    try:
        wait_for_lock(folder_fd)
        yield
    finally:
        os.close(folder_fd)


def _node_toml(node: str, settings: Mapping[str, object]) -> str:
    lines = [
        "# Settings of this node alone; what all nodes share stands in ../../cluster.json.",
        "# `oncekeeper config show --config THIS_FILE` lists every setting and where it came from.",
        f"format = {FORMAT}",
        f"node_id = {json.dumps(node)}",
        'cluster_dir = "../.."',
    ]
    # Texts, numbers and booleans are written in the same way in JSON and in TOML.
    lines += [f"{key} = {json.dumps(value)}" for key, value in settings.items()]
    return "\n".join(lines) + "\n"


# --- the secret -----------------------------------------------------------------------------------


def read_secret(directory: Path) -> bytes:
    """Returns the cluster's secret, by which a node proves to its peers that it belongs to the cluster.

    Raises ConfigError if others may read the file.
    """
    path = directory / "secret"
    try:
        exposed = exposure(path.stat())
        text = read_text(path, is_ascii=True).strip()
    except FileNotFoundError:
        raise ConfigError(
            f"{path}: is missing: copy it from another machine of the cluster, or from a backup", "secret"
        ) from None
    except (OSError, BadText) as error:
        raise ConfigError(f"{path}: cannot be read: {error}") from error
    if exposed:
        raise ConfigError(f"{path}: {exposed}; run: chmod 600 {shlex.quote(str(path))}", "secret")
    try:
        secret = bytes.fromhex(text)
    except ValueError:
        secret = b""
    if len(secret) != SECRET_BYTES:
        raise ConfigError(f"{path}: must hold {2 * SECRET_BYTES} hexadecimal digits", "secret")
    return secret


def refuse_taken_ports(cluster: ClusterDirectory, node: str) -> None:
    """Raises ClusterError if a port of the node is taken. The message names the port,
    and the file to change it in."""
    peer = cluster.peers[node]
    local = Address("127.0.0.1", peer.wake)
    for name, address, kind in (
        ("raft", peer.raft, "tcp"),
        ("http", peer.http, "tcp"),
        ("wake", local, "udp"),
    ):
        if not port_is_free(address.port, host=address.host, tcp=kind == "tcp", udp=kind == "udp"):
            raise ClusterError(
                f"port {address.port} ({kind}), the {name} port of {node}, is taken by another process: "
                f"stop that, or change nodes.{node}.{name} in {cluster.dir / 'cluster.json'}"
            )
