"""Mutual TLS 1.3 without I/O, and the node id in a certificate.

A node's certificate contains exactly one URI of the form ``oncekeeper://CLUSTER_ID/NODE_ID`` (RFC 5280,
subjectAltName). The signature of the cluster's authority proves that the certificate belongs to the cluster, and
the URI says which node may use it. Host names and addresses are not checked, because links may go through proxies,
and several nodes may run on one machine.

``Channel`` runs OpenSSL on buffers in memory, like asyncio's own TLS, but the caller keeps the socket. So a link
has only one write buffer, its deadlines cover the TLS handshake too, and we learn why a handshake failed: asyncio
does not report that to a server.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

SCHEME: Final = "oncekeeper://"
RECORD_BYTES: Final = 16_384
"""The most plain text in one TLS record, and so the most that one read can return."""

# The reasons for which TLS refuses a connection. The list is fixed, so that counters by reason stay few.
PLAIN_TEXT: Final = "plain_text"
NO_CERTIFICATE: Final = "no_certificate"
UNKNOWN_ISSUER: Final = "unknown_issuer"
EXPIRED: Final = "expired"
NOT_YET_VALID: Final = "not_yet_valid"
BAD_CERTIFICATE: Final = "bad_certificate"
NO_NODE_ID: Final = "no_node_id"
OTHER_CLUSTER: Final = "other_cluster"
WRONG_ID: Final = "wrong_id"
TLS_FAILED: Final = "tls_failed"
REFUSED_BY_PEER: Final = "refused_by_peer"

_HANDSHAKE_RECORD: Final = 22
"""With ``_ALERT_RECORD``: the first bytes with which a TLS connection may begin."""
_ALERT_RECORD: Final = 21
_BY_VERIFY_CODE: Final = {
    2: UNKNOWN_ISSUER,
    9: NOT_YET_VALID,
    10: EXPIRED,
    18: UNKNOWN_ISSUER,  # self-signed
    19: UNKNOWN_ISSUER,
    20: UNKNOWN_ISSUER,
    21: UNKNOWN_ISSUER,
}
"""Our reason for each of OpenSSL's codes of a failed certificate check. All others are BAD_CERTIFICATE."""
_PLAIN_TEXT_REASONS: Final = ("HTTP_REQUEST", "WRONG_VERSION_NUMBER", "PACKET_LENGTH_TOO_LONG")
"""OpenSSL's errors that mean that the other end does not speak TLS."""


class TlsRefused(Exception):
    """We refused the other end, or it refused us. ``reason`` is one of the constants above."""

    def __init__(self, reason: str, text: str) -> None:
        super().__init__(f"{reason}: {text}")
        self.reason = reason


def node_uri(cluster_id: str, node_id: str) -> str:
    return f"{SCHEME}{cluster_id}/{node_id}"


def certified_node(certificate: Mapping[str, Any] | None, cluster_id: str) -> str:
    """Returns the node id in a certificate of this cluster (a result of ``getpeercert()``). Raises TlsRefused."""
    if not certificate:
        raise TlsRefused(NO_CERTIFICATE, "the peer showed no certificate")
    names: list[str] = [value for kind, value in certificate.get("subjectAltName", ()) if kind == "URI"]
    ours = [name for name in names if name.startswith(SCHEME)]
    if len(ours) != 1:
        # With no such URI the certificate was not made for a node. With several we cannot know which one is meant.
        raise TlsRefused(NO_NODE_ID, f"the certificate names {len(ours)} nodes; it must name one")
    cluster, slash, node_id = ours[0].removeprefix(SCHEME).partition("/")
    if cluster != cluster_id:
        raise TlsRefused(OTHER_CLUSTER, f"the certificate is of cluster {cluster[:64]!r}")
    if not slash or not node_id or "/" in node_id:
        raise TlsRefused(NO_NODE_ID, f"{ours[0][:200]!r} names no node")
    return node_id


def reason_of(error: ssl.SSLError) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return _BY_VERIFY_CODE.get(getattr(error, "verify_code", 0), BAD_CERTIFICATE)
    reason = error.reason or ""
    if reason == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
        return NO_CERTIFICATE
    if "ALERT" in reason:
        return REFUSED_BY_PEER
    return PLAIN_TEXT if reason in _PLAIN_TEXT_REASONS else TLS_FAILED


# --- contexts -----------------------------------------------------------------------------------------------------


def server_context(
    authority: Path, certificate: Path, key: Path, *, clients: ssl.VerifyMode = ssl.CERT_REQUIRED
) -> ssl.SSLContext:
    """Returns the TLS context for a listening port. ``clients``: whether clients must show a certificate.

    Raises OSError (ssl.SSLError)."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.num_tickets = 0  # a resumed session would skip the check of the certificate
    context.verify_mode = clients
    return _loaded(context, authority, certificate, key)


def client_context(authority: Path, certificate: Path, key: Path) -> ssl.SSLContext:
    """Returns the TLS context for dialling another node.

    It does not check the host name. The caller must check the node id instead (``certified_node``)."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    return _loaded(context, authority, certificate, key)


def _loaded(context: ssl.SSLContext, authority: Path, certificate: Path, key: Path) -> ssl.SSLContext:
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    # Trust only the cluster's authority, and not those that the machine trusts for web sites.
    context.load_verify_locations(cafile=authority)
    context.load_cert_chain(certificate, key)
    return context


def check_each(
    context: ssl.SSLContext,
    check: Callable[[Mapping[str, Any] | None], object],
    refused: Callable[[str], None] = lambda reason: None,
) -> ssl.SSLContext:
    """Makes a context call ``check`` with the peer's certificate, before any data is exchanged.

    Returns the context. This works in every library that uses the context. If ``check`` raises TlsRefused, the
    handshake fails. For every failed handshake ``refused`` is called with the reason.
    """

    class Checked(ssl.SSLObject):
        def do_handshake(self) -> None:
            try:
                super().do_handshake()
                check(self.getpeercert())
            except ssl.SSLWantReadError, ssl.SSLWantWriteError:
                raise
            except ssl.SSLError as error:
                refused(reason_of(error))
                raise
            except TlsRefused as error:
                refused(error.reason)
                raise ssl.SSLCertVerificationError(1, str(error)) from error

    context.sslobject_class = Checked
    return context


# --- one connection -----------------------------------------------------------------------------------------------


class Channel:
    """One end of a TLS connection. It translates between the bytes of the socket and plain text."""

    def __init__(self, context: ssl.SSLContext, *, server_side: bool) -> None:
        self._in = ssl.MemoryBIO()
        """The encrypted bytes that have arrived, and were not read yet."""
        self._out = ssl.MemoryBIO()
        """The encrypted bytes that must be sent."""
        self._tls = context.wrap_bio(self._in, self._out, server_side=server_side)
        self._heard = False
        """Whether any byte has arrived. The first one shows whether the peer speaks TLS."""
        self.established = False
        """Whether the TLS handshake has succeeded."""

    def start(self) -> None:
        """Begins the TLS handshake. Only the side that has opened the connection calls it, and must then send
        ``outgoing``."""
        self._shake()

    def outgoing(self) -> bytes:
        """Returns the bytes that must be sent now. After a refusal this is a TLS alert."""
        return self._out.read() if self._out.pending else b""

    def certificate(self) -> Mapping[str, Any] | None:
        return self._tls.getpeercert()

    def feed(self, data: bytes) -> list[bytes]:
        """Takes bytes from the socket, and returns the plain text.

        After TlsRefused the connection must be closed."""
        if not self._heard:
            self._heard = True
            if data[0] not in (_HANDSHAKE_RECORD, _ALERT_RECORD):
                raise TlsRefused(PLAIN_TEXT, "the peer does not speak TLS")
        self._in.write(data)
        if not self.established:
            self._shake()
        return self._read() if self.established else []

    def seal(self, data: bytes) -> bytes:
        """Encrypts ``data``. Returns the bytes that must be sent, including any that were waiting before."""
        view = memoryview(data)
        at = 0
        while at < len(view):
            at += self._tls.write(view[at:])  # into memory, so it never has to wait
        return self._out.read()

    def _shake(self) -> None:
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            return
        except ssl.SSLError as error:
            raise TlsRefused(reason_of(error), str(error)) from error
        self.established = True

    def _read(self) -> list[bytes]:
        found: list[bytes] = []
        try:
            while part := self._tls.read(RECORD_BYTES):
                found.append(part)
                if not (self._in.pending or self._tls.pending()):
                    return found  # all is read. A further read would raise, which costs more than this check
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            return found
        except ssl.SSLZeroReturnError as error:
            raise TlsRefused(REFUSED_BY_PEER, "the peer closed the session") from error
        except ssl.SSLError as error:
            raise TlsRefused(reason_of(error), str(error)) from error
        raise TlsRefused(REFUSED_BY_PEER, "the peer closed the session")
