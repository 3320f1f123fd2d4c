"""Loads a node's certificates, and tries them out before the node listens anywhere.

If the certificate has expired, belongs to another node or cluster, or does not match its key, the other nodes
would refuse every connection. If it lacks the node's address, clients and commands would refuse it. So the node
first makes a TLS handshake with itself, in memory. If that fails, it refuses to start and says why.
"""

from __future__ import annotations

import datetime
import ipaddress
import logging
import ssl
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

from oncekeeper.connection.pem_files import Kind, pem_of
from oncekeeper.host.systems import file_in_memory
from oncekeeper.node.cluster.addresses import ConfigError
from oncekeeper.node.cluster.config import NodeConfig
from oncekeeper.node.cluster.files import CertFiles, ClusterError, check_private
from oncekeeper.raft.transport.tls import (
    WRONG_ID,
    Channel,
    TlsRefused,
    certified_node,
    check_each,
    client_context,
    server_context,
)
from oncekeeper.text.text_files import BadText

_log = logging.getLogger("oncekeeper.tls")

WARN_DAYS: Final = 30
_TURNS_MAX: Final = 8  # the most turns of a handshake in memory, which takes three


class PeerContexts(dict[str, ssl.SSLContext]):
    """The context for requests to each node, made when it is first needed, because nodes may be added later."""

    def __init__(self, make: Callable[[str], ssl.SSLContext]) -> None:
        super().__init__()
        self._make = make

    def __missing__(self, node: str) -> ssl.SSLContext:
        context = self[node] = self._make(node)
        return context


@dataclass(frozen=True)
class NodeTls:
    link_server: ssl.SSLContext
    link_client: ssl.SSLContext
    http_server: ssl.SSLContext
    http_peers: Mapping[str, ssl.SSLContext]
    """The context for requests to each other node. The node must prove its name before we send it our token."""
    hosts: frozenset[str]
    """The names in our certificate, by which clients may call us."""
    expires_s: int
    """When our certificate expires, in seconds since the epoch."""
    http_refused: Counter[str] = field(default_factory=Counter)


def load_tls(config: NodeConfig) -> NodeTls | None:
    """Loads and tries the certificates. Returns None if the configuration wants no TLS.

    Raises ConfigError. The message names the file and what is wrong with it.
    """
    if not (config.tls or config.http_tls):
        return None
    files = CertFiles(config.certs_dir)
    node = config.node_id
    cluster_id = config.cluster_id
    paths = (files.authority, files.certificate(node), files.key(node))
    for path in paths:
        if not path.is_file():
            raise ConfigError(
                f"{path}: does not exist, and tls is on; make it by: oncekeeper certs init (or: certs add {node})",
                "certs_dir",
            )
    try:
        check_private(files.key(node))
    except ClusterError as error:
        raise ConfigError(str(error), "certs_dir") from error
    refused: Counter[str] = Counter()

    def count(reason: str) -> None:
        refused[reason] += 1

    def is_node(name: str, certificate: Mapping[str, Any] | None) -> None:
        found = certified_node(certificate, cluster_id)
        if found != name:
            raise TlsRefused(WRONG_ID, f"asked {name}, and {found} answered")

    def to_node(name: str) -> ssl.SSLContext:
        try:
            with clean_files(paths) as clean:
                return check_each(client_context(*clean), partial(is_node, name))
        except ConfigError as error:  # the node runs by now, so only this request fails
            raise OSError(str(error)) from None

    def is_ours(certificate: Mapping[str, Any] | None) -> None:
        # Clients have the token and need no certificate. But if a client shows one,
        # it must be that of a node of this cluster.
        if certificate:
            certified_node(certificate, cluster_id)

    try:
        with clean_files(paths) as clean:
            link_server = server_context(*clean)
            link_client = client_context(*clean)
            http_server = server_context(*clean, clients=ssl.CERT_OPTIONAL)
        own = _try_out(link_server, link_client, node, cluster_id)
        tls = NodeTls(
            link_server,
            link_client,
            check_each(http_server, is_ours, count),
            PeerContexts(to_node),
            frozenset(
                value for kind, value in own.get("subjectAltName", ()) if kind in ("DNS", "IP Address")
            ),
            int(ssl.cert_time_to_seconds(own["notAfter"])),
            refused,
        )
    except TlsRefused as error:
        raise ConfigError(_unfit(files.certificate(node), error, node), "certs_dir") from error
    except OSError as error:
        raise ConfigError(f"{config.certs_dir}: {_readable(error, paths)}", "certs_dir") from error
    host = config.peers[node].http.host
    if config.http_tls and not any(_names_host(name, host) for name in tls.hosts):
        raise ConfigError(
            f"{files.certificate(node)}: is for {', '.join(sorted(tls.hosts))}, and not for {host}, the address of "
            f"{node}: clients would refuse it. Where ca.key is, run: oncekeeper certs renew --hosts {node}={host}",
            "certs_dir",
        )
    _warn_of_end(files.certificate(node), tls.expires_s)
    return tls


@contextmanager
def clean_files(paths: tuple[Path, Path, Path]) -> Iterator[tuple[Path, Path, Path]]:
    """Yields the authority, certificate and key as clean PEM files, which OpenSSL can read. Raises OSError and
    ConfigError.

    Python's ssl takes a key only from a file. So a file that is not clean gets a copy, which stays in memory."""
    with ExitStack() as copies:

        def clean(path: Path, kind: Kind) -> Path:
            content = path.read_bytes()
            try:
                pem = pem_of(content, kind)
            except BadText as error:
                raise ConfigError(f"{path}: {error}", "certs_dir") from None
            if pem == content:
                return path
            copy = copies.enter_context(open(file_in_memory(path.name), "wb", buffering=0))
            copy.write(pem)
            return Path(f"/proc/self/fd/{copy.fileno()}")

        yield clean(paths[0], "CERTIFICATE"), clean(paths[1], "CERTIFICATE"), clean(paths[2], "PRIVATE KEY")


def _names_host(name: str, host: str) -> bool:
    """Whether a client that calls ``host`` accepts this name in a certificate."""
    try:
        return ipaddress.ip_address(name) == ipaddress.ip_address(host)
    except ValueError:
        return name.lower() in (host.lower(), "*." + host.lower().partition(".")[2])


def _try_out(server: ssl.SSLContext, client: ssl.SSLContext, node: str, cluster_id: str) -> Mapping[str, Any]:
    """Makes a TLS handshake between our own server and client contexts.
    Returns our certificate as other nodes see it.

    Raises TlsRefused if the certificate is not that of this node.
    """
    dials = Channel(client, server_side=False)
    accepts = Channel(server, server_side=True)
    dials.start()
    for _ in range(_TURNS_MAX):
        if dials.established and accepts.established:
            break
        if said := dials.outgoing():
            accepts.feed(said)
        if said := accepts.outgoing():
            dials.feed(said)
    own = accepts.certificate() or {}
    found = certified_node(own, cluster_id)
    if found != node:
        raise TlsRefused(WRONG_ID, f"it is the certificate of {found}")
    return own


def _unfit(path: Path, error: TlsRefused, node: str) -> str:
    ways = f"oncekeeper certs renew, or for this node alone: oncekeeper certs add {node} --replace"
    return f"{path}: {error}; new ones are made where ca.key is, by: {ways}"


def _readable(error: OSError, paths: tuple[Path, ...]) -> str:
    if getattr(error, "reason", "") == "KEY_VALUES_MISMATCH":
        return f"{paths[2].name} is not the key of {paths[1].name}"
    if isinstance(error, ssl.SSLError):
        return f"{', '.join(path.name for path in paths)}: OpenSSL cannot read them: {error.reason or error}"
    return f"cannot be read: {error.strerror or error}"


def _warn_of_end(path: Path, expires_s: int) -> None:
    days = (expires_s - time.time()) / 86_400
    if days < WARN_DAYS:
        end = datetime.datetime.fromtimestamp(expires_s, datetime.UTC)
        _log.warning("%s ends on %s, in %d days: oncekeeper certs renew", path, f"{end:%F}", days)
