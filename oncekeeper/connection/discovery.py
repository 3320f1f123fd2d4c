"""Finds a cluster: by its data directory on this machine, by the addresses of its nodes, or by its database."""

from __future__ import annotations

import base64
import hashlib
import os
import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from oncekeeper.connection.cluster_names import CLUSTER_VARIABLE as CLUSTER_VARIABLE
from oncekeeper.connection.cluster_names import DIRECTORY_DEFAULT as DIRECTORY_DEFAULT
from oncekeeper.connection.cluster_names import TOKEN_VARIABLE as TOKEN_VARIABLE
from oncekeeper.connection.cluster_names import DatabasePlace, as_written, place_of
from oncekeeper.connection.pem_files import authorities_in, pem_of
from oncekeeper.errors import LogUnusable, NoCluster
from oncekeeper.host import fork_safety
from oncekeeper.log.plugins import LogAddress, plugin_of
from oncekeeper.log.postgresql.provider_urls import private_url
from oncekeeper.text.text_files import BadText, read_json, read_text
from oncekeeper.text.variables import variable

if TYPE_CHECKING:
    import ssl

CLUSTER_FORMAT = 1
CA_VARIABLE = "ONCEKEEPER_CA"
CA_INLINE = "base64:"
"""Begins a value of ONCEKEEPER_CA that has the certificates themselves (DER) and no path. So a program on another
machine needs no file of the cluster."""
DEV_MARK = "made-by-dev"  # in a data directory that `oncekeeper dev` has made, and deletes when it ends
DEV_LOCK = "dev.lock"  # `dev` holds it, also in the directory of a cluster that keeps its data
DEV_TERMINAL = "dev.terminal"  # has the path of the terminal in which `dev` runs
SECRET_BYTES = 32
_HOME_VARIABLE = "_ONCEKEEPER_HOME"
"""A container tells its workers the cluster's id and URL. They must know the id also while the database is away."""
_NODE_VARIABLE = "_ONCEKEEPER_NODE"
"""A node tells its workers the cluster's id, and a container also its address and token (``OwnNode``)."""
_INDEX_VARIABLE = "_ONCEKEEPER_INDEXES"
"""A node with a disk tells its workers where its indexes of the log are."""


class NodeAddress(msgspec.Struct, frozen=True):
    """One node in ``cluster.json``."""

    raft: str
    http: str
    wake: int = 0


class ClusterFile(msgspec.Struct, frozen=True, kw_only=True):
    """``cluster.json``, with the fields that clients need. The others are ignored."""

    format: int
    cluster_id: str
    log: str = "embedded"
    partitions: int = 12
    kafka_acks: str = "all"
    kafka_properties: str = ""  # relative to the file's directory
    encryption_keys: str = ""  # a path in it is relative to the file's directory
    http_tls: bool = False
    certs_dir: str = "certs"  # relative to the file's directory
    nodes: dict[str, NodeAddress]


class OwnCluster(msgspec.Struct, frozen=True):
    """What a process of a remote worker has learned of its cluster (worker/remote_cluster.py)."""

    cluster_id: str
    has_marks: bool


own_clusters: dict[str, OwnCluster] = {}
"""Has one item in a process of a remote worker, and in its forked children. The key is the worker's token, which
only that cluster takes, at whichever address."""


class OwnNode(msgspec.Struct, frozen=True):
    """The node that has started this process. Both fields are empty if it has a disk: ``cluster.json`` names it."""

    address: str = ""  # HOST:PORT, on loopback
    token: str = ""


class Cluster(msgspec.Struct, frozen=True, kw_only=True):
    """How a client reaches its cluster."""

    directory: Path | None  # None: the cluster was given by addresses
    urls: tuple[str, ...]  # http://host:port or https://host[:port], without a slash at the end
    token: str
    ca: str = ""
    """The file with the authorities whose certificates are accepted, or the authorities themselves (CA_INLINE);
    empty: the authorities that this machine trusts."""
    cluster_id: str = ""
    log: LogAddress | None = None
    """None: the cluster was given by addresses, so the client sends its tasks to a node."""
    wake_ports: tuple[int, ...] = ()
    is_of_dev: bool = False
    """Whether `oncekeeper dev` has made it. Each start of `dev` makes a new cluster in the same directory."""
    own: OwnCluster | None = None
    """Set in a process of one of the cluster's remote workers. Then the client uses the log through a node."""
    database: str = ""
    """The URL, without its password, if the cluster is all in PostgreSQL. Then it has no ``urls``, and gets
    ``token``, ``cluster_id`` and ``log`` from ``opened``."""
    own_node: OwnNode | None = None
    """Set in a node of the cluster, and in its workers. If the log refuses their login, a node uses it for them."""

    @property
    def addresses(self) -> list[str]:
        """HOST:PORT of each node, or HOST for port 443."""
        return [url.partition("://")[2] for url in self.urls]

    def __str__(self) -> str:
        return str(self.directory) if self.directory else self.database or ",".join(self.urls)


def http_token(secret: bytes) -> str:
    """Returns the bearer token of the HTTP API. The secret cannot be computed from it."""
    return hashlib.blake2b(secret, digest_size=32, person=b"oncekeeper-http").hexdigest()


WORKER = "worker"
ROLES = {
    "metrics": ("metrics",),
    "submit": ("submit",),
    "pull": ("pull",),
    "view": ("view", "metrics"),
    "operate": ("operate", "submit", "view", "metrics"),
    "deploy": ("deploy",),
    WORKER: (WORKER,),
}
"""What the token of each role may do. The cluster's own token may do everything."""


def role_token(token: str, role: str, queues: Collection[str] = ()) -> str:
    """Returns the token of a role. The cluster's own token, from which it is made, cannot be computed from it.

    A token for some ``queues`` begins with their names. The digest covers them, so its holder cannot add one."""
    text = role_text(role, queues)
    digest = hashlib.blake2b(text.encode(), key=token.encode()[:64], digest_size=32).hexdigest()
    return f"{text}/{digest}" if queues else digest


def role_text(role: str, queues: Collection[str]) -> str:
    """Returns a role and its queues as one text, such as ``worker/mail,video``. No name has a slash or a comma."""
    return f"{role}/{','.join(sorted(set(queues)))}" if queues else role


def role_and_queues(text: str) -> tuple[str, frozenset[str]]:
    """Reads what ``role_text`` returns."""
    role, _, queues = text.partition("/")
    return role, frozenset(queues.split(",") if queues else ())


def find_cluster(
    given: str | os.PathLike[str] | None = None, environ: Mapping[str, str] | None = None
) -> Cluster:
    """Returns the cluster that ``given`` names, or else ONCEKEEPER_CLUSTER, or else ./oncekeeper-data.

    Raises NoCluster, with the reason, if there is none."""
    place = place_of(given, environ)
    if isinstance(place, DatabasePlace):
        return _with_own_node(_by_database(place.url, environ), environ)
    if isinstance(place, tuple):
        found = _by_addresses(place, environ)
        if (own := own_clusters.get(found.token)) is not None:
            return msgspec.structs.replace(found, cluster_id=own.cluster_id, own=own)
        return found
    if place is None and (above := directory_above()) is not None:
        # Only name it. It may be another project's cluster, in which this program's tasks would never run.
        raise NoCluster(
            f"there is no cluster in {Path.cwd()}, but there is one in {above}: run the program in "
            f"{above.parent}, or set {CLUSTER_VARIABLE}={above}"
        )
    try:
        return _with_own_node(_by_directory(place or Path(DIRECTORY_DEFAULT).absolute()), environ)
    except NoCluster as error:
        error.written = as_written(given, environ)
        raise


def _with_own_node(cluster: Cluster, environ: Mapping[str, str] | None) -> Cluster:
    cluster_id, *node = variable(_NODE_VARIABLE, environ).split(" ", 2)
    if not cluster_id or cluster_id != cluster.cluster_id:
        return cluster
    log = cluster.log
    if log is not None and (index_dir := variable(_INDEX_VARIABLE, environ)):
        log = msgspec.structs.replace(log, index_dir=Path(index_dir))
    return msgspec.structs.replace(cluster, own_node=OwnNode(*node), log=log)


def variables_of_node(cluster_id: str, node: OwnNode, index_dir: Path | None = None) -> dict[str, str]:
    """Returns what a node adds to its environment, so that its workers find ``Cluster.own_node``."""
    indexes = "" if index_dir is None else str(index_dir.absolute())
    return {_NODE_VARIABLE: f"{cluster_id} {node.address} {node.token}", _INDEX_VARIABLE: indexes}


def _by_database(url: str, environ: Mapping[str, str] | None) -> Cluster:
    """Does not connect: a program must be able to start while its database is away."""
    try:
        with fork_safety.none_meanwhile():
            plugin_of(url).check(LogAddress(url=url, directory=Path()))
            import oncekeeper.diskless.schema  # noqa: F401 - ``opened`` runs under a lock that a fork needs
    except (LogUnusable, ValueError) as error:
        raise NoCluster(str(error).replace("log must be", "the database's URL must be")) from None
    cluster_id, _, home = variable(_HOME_VARIABLE, environ).partition(" ")
    return Cluster(
        directory=None, urls=(), token="", database=url, cluster_id=cluster_id if home == url else ""
    )


def opened(cluster: Cluster, *, create: bool = False) -> Cluster:
    """Returns the cluster with what only its database knows. Raises LogUnusable."""
    if not cluster.database or cluster.log is not None:
        return cluster
    from oncekeeper.diskless.schema import open_cluster

    found = open_cluster(cluster.database, create=create, migrate=False)
    return msgspec.structs.replace(
        cluster, token=http_token(found.secret), cluster_id=found.cluster_id, log=found.log
    )


def variables_for_workers(url: str, cluster_id: str) -> dict[str, str]:
    """Returns what a container adds to the environment of its workers. ``url`` has no password."""
    return {CLUSTER_VARIABLE: private_url(url), _HOME_VARIABLE: f"{cluster_id} {url}"}


def directory_above() -> Path | None:
    """Returns the nearest data directory of this user in a parent of the current folder. Returns None if there is
    none, or if the current folder has one itself."""
    if os.path.lexists(DIRECTORY_DEFAULT):
        return None
    for folder in Path.cwd().parents:
        with suppress(OSError):
            # Anybody may make such a directory in /tmp, and would then get our tasks.
            owner = (folder / DIRECTORY_DEFAULT / "cluster.json").stat().st_uid
            if not hasattr(os, "geteuid") or owner == os.geteuid():
                return folder / DIRECTORY_DEFAULT
    return None


def tls_context(ca: str) -> ssl.SSLContext:
    """Returns a TLS context that accepts a server only if the cluster's authority signed its certificate, for its
    host name.

    Raises NoCluster, which names the file, if ``ca`` cannot be used.
    """
    with fork_safety.importing():
        import ssl  # not at the top: a client on the cluster's own machine often needs none

    try:
        if not ca:
            return ssl.create_default_context()
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # verifies chain and host name
        context.minimum_version = ssl.TLSVersion.TLSv1_2  # for balancers; nodes themselves accept only 1.3
        if ca.startswith(CA_INLINE):
            # Also accept the output of `base64 ca.pem`: it has line breaks, and encodes PEM instead of DER.
            given = base64.b64decode("".join(ca.removeprefix(CA_INLINE).split()), validate=True)
            is_pem = b"-----BEGIN " in given
            context.load_verify_locations(cadata=pem_of(given, "CERTIFICATE").decode() if is_pem else given)
        else:
            context.load_verify_locations(**authorities_in(ca))
    except (ValueError, ssl.SSLError) as error:
        if not ca.startswith(CA_INLINE):
            reason = str(error) if isinstance(error, BadText) else "a certificate in it is damaged"
            raise NoCluster(_no_authority(ca, reason)) from None
        raise NoCluster(f"{CA_VARIABLE}: what follows {CA_INLINE} is no certificate: {error}") from None
    except OSError as error:
        raise NoCluster(_no_authority(ca, error.strerror or str(error))) from None
    return context


def _no_authority(ca: str, reason: str) -> str:
    return f"{ca}: {reason}; it must be the cluster's ca.pem ({CA_VARIABLE}, or in its directory)"


def inline_ca(file: str | os.PathLike[str]) -> str:
    """Returns the certificates in a PEM file as a value for ONCEKEEPER_CA. Raises NoCluster."""
    context = tls_context(os.fspath(file))
    return CA_INLINE + base64.b64encode(b"".join(context.get_ca_certs(binary_form=True))).decode()


def _by_addresses(urls: tuple[str, ...], environ: Mapping[str, str] | None) -> Cluster:
    token, ca = (variable(name, environ, refusal=NoCluster) for name in (TOKEN_VARIABLE, CA_VARIABLE))
    if not token:
        raise NoCluster(
            f"cluster={','.join(urls)!r}: the token of the cluster must stand in {TOKEN_VARIABLE}"
        )
    # Do not show these values: one is a secret, and may have slipped into the other.
    if not re.fullmatch(r"[!#-&(-~]+", token):
        raise NoCluster(
            f"{TOKEN_VARIABLE} has a space, a quotation mark, a line break or another character that no token has"
        )
    if re.search(r"""^["']|\s(#|[A-Z_]+=[^=\s])""", ca) and not os.path.lexists(ca):
        raise NoCluster(f"{CA_VARIABLE} has a quotation mark, a comment or another variable in its value")
    return Cluster(directory=None, urls=urls, token=token, ca=ca)


def _by_directory(directory: Path) -> Cluster:
    file = directory / "cluster.json"
    secret_file = directory / "secret"
    try:
        # Check the format first, because a file of a newer format may differ in all other fields.
        content = read_json(file)
        standing = content.get("format") if isinstance(content, dict) else None
        if type(standing) is not int:
            raise NoCluster(
                f'{file}: format is no number: it must be written as in "format": {CLUSTER_FORMAT}'
            )
        if standing != CLUSTER_FORMAT:
            raise NoCluster(f"{file}: format is {standing}, this version reads {CLUSTER_FORMAT}")
        found = msgspec.convert(content, ClusterFile)
        secret = bytes.fromhex(read_text(secret_file, is_ascii=True).strip())
    except (FileNotFoundError, NotADirectoryError) as error:
        refusal = NoCluster(
            f"{error.filename} does not exist: name a cluster (its directory or addresses) by --cluster or "
            f"{CLUSTER_VARIABLE}, or make one with `oncekeeper dev MODULE` or `oncekeeper cluster up`"
        )
        refusal.missing = directory if error.filename == str(file) else None
        raise refusal from None
    except OSError as error:
        raise NoCluster(f"{error.filename}: {error.strerror}") from None
    except (BadText, msgspec.MsgspecError) as error:
        raise NoCluster(f"{file}: {error}") from None
    except ValueError:
        secret = b""
    if len(secret) != SECRET_BYTES:
        raise NoCluster(f"{secret_file}: must hold {SECRET_BYTES} bytes in hexadecimal digits")
    return Cluster(
        directory=directory.resolve(),
        urls=tuple(f"{'https' if found.http_tls else 'http'}://{node.http}" for node in found.nodes.values()),
        token=http_token(secret),
        ca=str(directory.resolve() / found.certs_dir / "ca.pem") if found.http_tls else "",
        cluster_id=found.cluster_id,
        log=LogAddress(
            url=found.log,
            directory=directory.resolve(),
            cluster_id=found.cluster_id,
            partitions=found.partitions,
            acks=found.kafka_acks,
            settings_file=str(directory.resolve() / found.kafka_properties) if found.kafka_properties else "",
            encryption_keys=found.encryption_keys,
        ),
        wake_ports=tuple(node.wake for node in found.nodes.values() if node.wake),
        is_of_dev=(directory / DEV_MARK).exists(),
    )
