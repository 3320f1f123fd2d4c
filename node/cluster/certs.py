"""The certificates of a cluster: one authority, and for each node a key and a certificate that it signed.

A node needs ``ca.pem``, ``NODE.pem`` and ``NODE.key`` from ``DIR/certs``. ``ca.key`` is only needed to make more
certificates. Of several machines, only the first one has it. Keys have mode 0600. ``ca.pem`` may hold
several authorities, so that a cluster can change from an old one to a new one.

A node's certificate names the node and the cluster by a URI (raft/transport/tls.py), and the hosts by which
clients reach the node. Keys are P-256 and signatures use SHA-256, which every TLS library supports.

Import this module only where it is needed: that takes longer than most commands, and a running node does not make
certificates.
"""

from __future__ import annotations

import datetime
import ipaddress
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from oncekeeper.connection.pem_files import Kind, read_pem
from oncekeeper.node.cluster.addresses import NODE_ID, NODE_ID_RULE, ConfigError, check_hosts
from oncekeeper.node.cluster.files import CertFiles, ClusterError, check_private, write_atomically
from oncekeeper.raft.transport.tls import SCHEME, node_uri
from oncekeeper.text.text_files import BadText

DAYS: Final = 825
"""How long a node's certificate is valid if a person has asked for it, and so knows that it must be renewed."""
DAYS_UNWATCHED: Final = 3650
"""How long an authority is valid, and the certificates that ``cluster up`` makes without being asked: nobody
would think of renewing them."""
DAYS_MAX: Final = 36_500
LOCAL_HOSTS: Final = ("localhost", "127.0.0.1", "::1")
_SKEW: Final = datetime.timedelta(hours=1)  # valid from an hour ago, for nodes whose clocks are behind


@dataclass(frozen=True, slots=True)
class CertInfo:
    """What people are shown of a certificate."""

    file: str
    subject: str
    names: tuple[str, ...]
    valid_from: datetime.datetime
    expires: datetime.datetime
    days_left: int
    key: bool
    """Whether its key is there, too."""
    trusted: bool
    """Whether an authority in ``ca.pem`` has signed it."""


def _now() -> datetime.datetime:
    return datetime.datetime.now(datetime.UTC)


# --- making -------------------------------------------------------------------------------------------------------


def make_all(
    files: CertFiles, cluster_id: str, hosts: Mapping[str, Iterable[str]], *, days: int = DAYS
) -> None:
    """Makes an authority, and a certificate for each node in ``hosts``.
    Raises ClusterError if there is an authority already."""
    check_days(days)
    for node, its_hosts in hosts.items():
        _check_node(node)
        check_hosts(its_hosts)
    if files.authority.exists() or files.authority_key.exists():
        raise ClusterError(
            f"{files.dir}: holds an authority already; another would cut its nodes off. "
            "For one more certificate: oncekeeper certs add NODE"
        )
    files.dir.mkdir(parents=True, exist_ok=True)
    files.dir.chmod(0o700)
    _write(files.authority, files.authority_key, *new_authority(cluster_id, max(days, DAYS_UNWATCHED)))
    for node, its_hosts in hosts.items():
        issue(files, cluster_id, node, its_hosts, days=days)


def issue(
    files: CertFiles,
    cluster_id: str,
    node: str,
    hosts: Iterable[str],
    *,
    days: int = DAYS,
    replace: bool = False,
) -> None:
    """Makes a key and a certificate for ``node``, with the URI of this node and the names in ``hosts``."""
    if files.certificate(node).exists() and not replace:
        raise ClusterError(f"{files.certificate(node)}: exists; --replace makes a new key and certificate")
    key = new_key()
    certificate = certify(files, cluster_id, node, hosts, key.public_key(), days=days)
    _write(files.certificate(node), files.key(node), certificate, key)


def certify(
    files: CertFiles,
    cluster_id: str,
    node: str,
    hosts: Iterable[str],
    key: ec.EllipticCurvePublicKey,
    *,
    days: int = DAYS,
) -> bytes:
    """Returns a certificate for ``node``, in PEM. ``key`` is the public half of the node's key."""
    check_days(days)
    _check_node(node)
    hosts = [*dict.fromkeys((*LOCAL_HOSTS, *check_hosts(hosts)))]
    authority, authority_key = _read_authority(files)
    names = [x509.UniformResourceIdentifier(node_uri(cluster_id, node)), *map(_host_name, hosts)]
    usages = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    authority_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority_key.public_key())
    certificate = (
        _builder(f"{node} of {cluster_id}", key, days, authority.not_valid_after_utc)
        .issuer_name(authority.subject)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(authority_id, critical=False)
    )
    return _sign(certificate, authority_key)


def new_authority(cluster_id: str, days: int) -> tuple[bytes, ec.EllipticCurvePrivateKey]:
    """Returns the certificate of a new authority, in PEM, and its key."""
    key = new_key()
    name = f"authority of cluster {cluster_id}"
    certificate = (
        _builder(name, key.public_key(), days)
        .issuer_name(_subject(name))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(signs_certificates=True), critical=True)
    )
    return _sign(certificate, key), key


def new_key() -> ec.EllipticCurvePrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


def _subject(name: str) -> x509.Name:
    return x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, "oncekeeper"),
            x509.NameAttribute(NameOID.COMMON_NAME, name[:64]),  # at most 64 characters (RFC 5280)
        ]
    )


def _builder(
    name: str, key: ec.EllipticCurvePublicKey, days: int, end: datetime.datetime | None = None
) -> x509.CertificateBuilder:
    now = _now().replace(microsecond=0)
    until = now + datetime.timedelta(days=days)
    return (
        x509.CertificateBuilder()
        .subject_name(_subject(name))
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _SKEW)
        .not_valid_after(min(until, end) if end else until)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _host_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _sign(built: x509.CertificateBuilder, signer: ec.EllipticCurvePrivateKey) -> bytes:
    return built.sign(signer, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def _write(
    certificate_file: Path, key_file: Path, certificate: bytes, key: ec.EllipticCurvePrivateKey
) -> None:
    # Write the key first, so that each certificate has a key. If a node reads the files between the two writes,
    # key and certificate do not match, and the node refuses to start.
    write_atomically(key_file, key_text(key), mode=0o600)
    write_atomically(certificate_file, certificate.decode())


def key_text(key: ec.EllipticCurvePrivateKey) -> str:
    kind = serialization.PrivateFormat.PKCS8
    no_passphrase = serialization.NoEncryption()
    return key.private_bytes(serialization.Encoding.PEM, kind, no_passphrase).decode()


def _read_authority(files: CertFiles) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    """Returns the authority to which ``ca.key`` belongs, and that key.
    ``ca.pem`` may hold other authorities, too."""
    path = files.authority_key
    key = read_key(path)
    for authority in _load(files.authority):
        if authority.public_key() == key.public_key():
            if authority.not_valid_after_utc <= _now():
                raise ClusterError(
                    f"{files.authority}: the authority expired on {authority.not_valid_after_utc:%F}"
                )
            return authority, key
    raise ClusterError(f"{files.authority}: holds no certificate of the key in {path}")


def signer_text(files: CertFiles) -> bytes:
    """Returns the certificate of the authority to which ``ca.key`` belongs, in PEM."""
    return _read_authority(files)[0].public_bytes(serialization.Encoding.PEM)


def is_of_signer(files: CertFiles, path: Path) -> bool:
    """Whether ``ca.key`` has signed the certificate in this file."""
    return _info(files, path, _load(path)[0], [_read_authority(files)[0]]).trusted


def count_authorities(files: CertFiles) -> int:
    return len(_load(files.authority))


def public_key_text(key: ec.EllipticCurvePublicKey) -> str:
    kind = serialization.PublicFormat.SubjectPublicKeyInfo
    return key.public_bytes(serialization.Encoding.PEM, kind).decode()


def read_public_key(text: str) -> ec.EllipticCurvePublicKey:
    """Raises ConfigError if the text is no P-256 key in PEM."""
    try:
        key = serialization.load_pem_public_key(text.encode())
    except (ValueError, UnsupportedAlgorithm) as error:
        raise ConfigError(f"key is no public key in PEM: {error}", "key") from error
    if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
        raise ConfigError("key must be of the curve P-256", "key")
    return key


def pem_in(path: Path, kind: Kind) -> bytes:
    """Returns a clean text of what the file has. Raises OSError and ClusterError."""
    try:
        return read_pem(path, kind)
    except BadText as error:
        raise ClusterError(f"{path}: {error}") from None


def read_key(path: Path) -> ec.EllipticCurvePrivateKey:
    check_private(path)
    try:
        key = serialization.load_pem_private_key(pem_in(path, "PRIVATE KEY"), None)
    except (ValueError, TypeError) as error:
        raise ClusterError(f"{path}: the private key in it is damaged: {error}") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise ClusterError(f"{path}: is not a key of the kind that `oncekeeper certs init` makes")
    return key


# --- reading ------------------------------------------------------------------------------------------------------


def describe(files: CertFiles) -> list[CertInfo]:
    """Returns all certificates in the directory, the authorities first."""
    authorities = _load(files.authority)
    found = [_info(files, files.authority, each, authorities) for each in authorities]
    for path in sorted(files.dir.glob("*.pem")):
        if path != files.authority:
            found += [_info(files, path, each, authorities) for each in _load(path)]
    return found


def _info(
    files: CertFiles, path: Path, certificate: x509.Certificate, authorities: list[x509.Certificate]
) -> CertInfo:
    try:
        extension = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
        names = tuple(str(name.value) for name in extension.value)
    except x509.ExtensionNotFound:
        names = ()

    def signed_by(authority: x509.Certificate) -> bool:
        try:
            certificate.verify_directly_issued_by(authority)
        except ValueError, TypeError, InvalidSignature:
            return False
        return True

    key = files.authority_key if path == files.authority else path.with_suffix(".key")
    return CertInfo(
        file=path.name,
        subject=certificate.subject.rfc4514_string(),
        names=names,
        valid_from=certificate.not_valid_before_utc,
        expires=certificate.not_valid_after_utc,
        days_left=(certificate.not_valid_after_utc - _now()).days,
        key=key.exists(),
        trusted=any(map(signed_by, authorities)),
    )


def hosts_of(files: CertFiles, node: str) -> list[str]:
    """Returns the hosts in the node's present certificate,
    for the new one that replaces it. [] if there is none."""
    if not files.certificate(node).exists():
        return []
    try:
        names = _load(files.certificate(node))[0].extensions.get_extension_for_class(
            x509.SubjectAlternativeName
        )
    except x509.ExtensionNotFound:
        return []
    return [
        *names.value.get_values_for_type(x509.DNSName),
        *map(str, names.value.get_values_for_type(x509.IPAddress)),
    ]


def cluster_of(files: CertFiles) -> str | None:
    """Returns the id of the cluster that the certificates name in their URIs, or None if there are none yet."""
    for info in describe(files):
        for name in info.names:
            if name.startswith(SCHEME):
                return name.removeprefix(SCHEME).partition("/")[0]
    return None


def _load(path: Path) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(pem_in(path, "CERTIFICATE"))
    except OSError as error:
        raise ClusterError(
            f"{path}: cannot be read: {error.strerror}; certificates are made by: oncekeeper certs init"
        ) from error
    except ValueError as error:
        raise ClusterError(f"{path}: a certificate in it is damaged: {error}") from error


# --- checks -------------------------------------------------------------------------------------------------------


def check_days(days: int) -> None:
    if not 1 <= days <= DAYS_MAX:
        raise ConfigError(f"days={days} must be from 1 to {DAYS_MAX}", "days")


def _check_node(node: str) -> None:
    if not NODE_ID.fullmatch(node):
        raise ConfigError(f"node {node!r} {NODE_ID_RULE}", "nodes")
    if node == "ca":
        raise ConfigError("node 'ca': ca.pem is the authority's file; name the node otherwise", "nodes")
