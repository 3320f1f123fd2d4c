"""Renews the certificates of all nodes, and replaces their authority, on the machine that has ``ca.key``.

A node of another machine gets one file: a bundle of the authorities, its certificate and its key. So a
node that shows the certificate of one step also trusts the authorities of that step. Before the next step, the
command can therefore check that it cuts no node off.
"""

from __future__ import annotations

import ssl
import tempfile
from collections.abc import Mapping
from dataclasses import replace
from enum import StrEnum
from pathlib import Path
from typing import Final

import msgspec

from oncekeeper.message.formats import too_new
from oncekeeper.node.cluster import certs
from oncekeeper.node.cluster.addresses import ConfigError, check_hosts
from oncekeeper.node.cluster.config import load_config
from oncekeeper.node.cluster.directory import ClusterDirectory
from oncekeeper.node.cluster.files import CertFiles, ClusterError, write_atomically
from oncekeeper.node.cluster.tls import load_tls
from oncekeeper.text.text_files import BadText, read_json

OUTGOING: Final = "outgoing"
"""The folder with the bundles, and with a copy of the certificate in each."""
NEXT_KEY: Final = "ca.next.key"
"""The key of an authority that nodes trust already, and that signs nothing yet."""
ASK_S: Final = 5.0


class Step(StrEnum):
    """What happens to the authority."""

    KEEP = "keep"
    TRUST = "trust"
    USE = "use"
    ONLY = "only"
    NOW = "now"


BUNDLE_FORMAT = 1


class _Numbered(msgspec.Struct, frozen=True):
    format: int


class CertBundle(_Numbered, frozen=True):
    node: str
    authorities: str
    certificate: str
    key: str


def is_elsewhere(cluster: ClusterDirectory, node: str) -> bool:
    """Whether the node reads its certificate from another directory. Containers all get copies of this one."""
    return bool(cluster.here) and node not in (*cluster.here, *cluster.lost)


def lagging(cluster: ClusterDirectory) -> dict[str, str]:
    """Returns the nodes that do not show the certificate which was made for them last, and why."""
    found = {}
    for node, peer in cluster.peers.items():
        try:
            # It is only compared with our copy, so it need not be verified.
            shown = ssl.get_server_certificate((peer.http.host, peer.http.port), timeout=ASK_S)
            if shown.encode() not in certs.pem_in(_kept(cluster, node).certificate(node), "CERTIFICATE"):
                found[node] = "it runs with a former certificate"
        except OSError as error:
            found[node] = str(error)
    return found


def _kept(cluster: ClusterDirectory, node: str) -> CertFiles:
    return CertFiles(cluster.certs_dir / OUTGOING if is_elsewhere(cluster, node) else cluster.certs_dir)


def check_order(cluster: ClusterDirectory, step: Step) -> None:
    """Raises ClusterError if this step cannot come now. Each step may be repeated."""
    files = CertFiles(cluster.certs_dir)
    if step is Step.NOW:
        return
    if not files.authority_key.exists():
        raise ClusterError(
            f"{files.dir}: has no ca.key: run this command on the machine where the cluster was made, or put your "
            "copy of that file there. If it is lost: oncekeeper certs renew --authority now"
        )
    is_prepared = (files.dir / NEXT_KEY).exists()
    if step is Step.USE and not is_prepared and certs.count_authorities(files) < 2:
        raise ClusterError("there is no new authority. First: oncekeeper certs renew --authority trust")
    is_signed = all(
        certs.is_of_signer(files, path)
        for node in (cluster.peers if step is Step.ONLY else ())
        if (path := _kept(cluster, node).certificate(node)).exists()
    )
    if step is Step.ONLY and (is_prepared or not is_signed):
        raise ClusterError(
            "nodes still need the old authority. First: oncekeeper certs renew --authority use"
        )


def renew(
    cluster: ClusterDirectory, step: Step, hosts: Mapping[str, list[str]], days: int
) -> dict[str, Path]:
    """Makes a key and a certificate for each node. Returns the bundles for other machines, by node.

    A certificate names the node's ``hosts``, and those of its former one if that is known here."""
    files = CertFiles(cluster.certs_dir)
    certs.check_days(days)
    names = {
        node: check_hosts([*hosts[node], *certs.hosts_of(_kept(cluster, node), node)])
        for node in cluster.peers
    }
    _change_authority(files, cluster.cluster_id, step, days)
    bundles = {}
    for node in cluster.peers:
        if not is_elsewhere(cluster, node):
            certs.issue(files, cluster.cluster_id, node, names[node], days=days, replace=True)
            continue
        key = certs.new_key()
        certificate = certs.certify(files, cluster.cluster_id, node, names[node], key.public_key(), days=days)
        bundle = CertBundle(
            BUNDLE_FORMAT,
            node,
            certs.pem_in(files.authority, "CERTIFICATE").decode(),
            certificate.decode(),
            certs.key_text(key),
        )
        kept = _kept(cluster, node)
        kept.dir.mkdir(mode=0o700, exist_ok=True)
        bundles[node] = kept.dir / f"{node}.certs"
        write_atomically(bundles[node], msgspec.json.encode(bundle), mode=0o600)
        write_atomically(kept.certificate(node), certificate)
    return bundles


def _change_authority(files: CertFiles, cluster_id: str, step: Step, days: int) -> None:
    next_key = files.dir / NEXT_KEY
    if step is Step.NOW or (step is Step.TRUST and not next_key.exists()):
        certificate, key = certs.new_authority(cluster_id, max(days, certs.DAYS_UNWATCHED))
        former = certs.pem_in(files.authority, "CERTIFICATE") if step is Step.TRUST else b""
        write_atomically(files.authority, former + certificate)
        write_atomically(next_key, certs.key_text(key), mode=0o600)
    if step in (Step.USE, Step.NOW) and next_key.exists():
        next_key.replace(files.authority_key)
    if step is Step.ONLY:
        write_atomically(files.authority, certs.signer_text(files))


def install(cluster: ClusterDirectory, path: Path) -> str:
    """Puts the files of a bundle into place, and returns the name of its node.

    Raises ClusterError, and changes nothing, if the node could not start with them."""
    try:
        content = read_json(path)
        if why := too_new(msgspec.convert(content, _Numbered).format, BUNDLE_FORMAT):
            raise ClusterError(f"{path}: {why}")
        bundle = msgspec.convert(content, CertBundle)
    except OSError as error:
        raise ClusterError(f"{path}: cannot be read: {error.strerror}") from error
    except (msgspec.MsgspecError, BadText) as error:
        raise ClusterError(f"{path}: is no file of `oncekeeper certs renew`: {error}") from error
    if bundle.node not in cluster.here:
        raise ClusterError(f"{path}: is for {bundle.node!r}, and this machine has {', '.join(cluster.here)}")
    config = load_config(cluster.config_path(bundle.node))
    with tempfile.TemporaryDirectory(dir=config.certs_dir) as trial:
        _unpack(bundle, CertFiles(Path(trial)))
        try:
            load_tls(replace(config, certs_dir=Path(trial)))
        except ConfigError as error:
            raise ClusterError(f"{path}: nothing was changed: {error}".replace(f"{trial}/", "")) from error
    _unpack(bundle, CertFiles(config.certs_dir))
    return bundle.node


def _unpack(bundle: CertBundle, files: CertFiles) -> None:
    write_atomically(files.authority, bundle.authorities)
    write_atomically(files.key(bundle.node), bundle.key, mode=0o600)
    write_atomically(files.certificate(bundle.node), bundle.certificate)
